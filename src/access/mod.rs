//! Access control: which clients may connect, and what they may do.
//!
//! All protocols share it, so a client cannot get around a limit by using another protocol.

mod caller;
mod tenant;
mod connections;
mod denied;
mod error;
mod load;
mod slice;
mod tokens;

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};

use crate::config::Limits;

pub(crate) use caller::Caller;
pub(crate) use connections::{Admitted, Connections, accept, log_panic};
pub(crate) use denied::Denied;
pub(crate) use error::AccessError;
pub(crate) use load::{LoadNow, Turn};
pub(crate) use tenant::{AccessScope, Tenant};
pub use tokens::Tokens;

/// The access control of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Access {
    tokens: Arc<ArcSwap<Tokens>>,
    connections: Arc<Connections>,
    denied: Arc<Denied>,
}

impl Access {
    /// Access control with these tokens and limits.
    #[must_use]
    pub fn new(tokens: Tokens, limits: Limits) -> Self {
        Self {
            tokens: Arc::new(ArcSwap::from_pointee(tokens)),
            connections: Arc::new(Connections::new(limits)),
            denied: Arc::default(),
        }
    }

    pub(crate) fn tokens(&self) -> Guard<Arc<Tokens>> {
        self.tokens.load()
    }

    /// Replaces the tokens, for all requests from now on.
    pub(crate) fn set_tokens(&self, mut tokens: Tokens) {
        tokens.keep_unchanged(&self.tokens());
        self.tokens.store(Arc::new(tokens));
    }

    pub(crate) const fn connections(&self) -> &Arc<Connections> {
        &self.connections
    }

    pub(crate) fn denied(&self) -> &Denied {
        &self.denied
    }
}
