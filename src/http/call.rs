//! Calls and their handlers.
//!
//! A [`Call`] is one invocation of an API operation: either an HTTP request, or an entry of a
//! batch. A handler is an async function whose arguments implement [`FromCall`], so it serves both
//! without knowing the difference.

use std::sync::Arc;

use axum::body::Body;
use axum::http::header::AsHeaderName;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use futures_util::future::BoxFuture;
use lockring_client::wire::header;

use super::api::Api;
use super::error::ApiError;
use super::peer::Peer;
use super::success::Success;
use crate::access::Tenant;

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static(header::IDEMPOTENCY_KEY);

pub(super) struct Call {
    pub(super) client: Client,
    pub(super) method: Method,
    pub(super) uri: Uri,
    pub(super) input: Input,
}

/// What all calls of one HTTP request share.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) api: Api,
    pub(super) peer: Arc<Peer>,
    /// `None` until the request has been authenticated.
    pub(super) tenant: Option<Tenant>,
}

/// The parts of a call whose form depends on how the call has arrived.
pub(super) enum Input {
    Request {
        headers: HeaderMap,
        body: Body,
    },
    Entry {
        idempotency_key: Option<String>,
        seen: Option<u64>,
        body: Vec<u8>,
    },
}

impl Call {
    /// The headers of an HTTP request, or `None` for an entry of a batch.
    pub(super) const fn headers(&self) -> Option<&HeaderMap> {
        match &self.input {
            Input::Request { headers, .. } => Some(headers),
            Input::Entry { .. } => None,
        }
    }

    pub(super) fn header(&self, name: impl AsHeaderName) -> Option<&HeaderValue> {
        self.headers()?.get(name)
    }

    /// The client's idempotency key, which has not been validated.
    pub(super) fn idempotency_key(&self) -> Option<&[u8]> {
        match &self.input {
            Input::Request { headers, .. } => {
                headers.get(IDEMPOTENCY_KEY).map(|key| key.as_bytes())
            }
            Input::Entry {
                idempotency_key, ..
            } => idempotency_key.as_deref().map(str::as_bytes),
        }
    }
}

/// An argument of a handler. The arguments are extracted in order, and the first error is the
/// result of the call.
pub(super) trait FromCall: Sized + Send {
    fn from_call(call: &mut Call) -> impl Future<Output = Result<Self, ApiError>> + Send;
}

/// A handler together with the extraction of its arguments.
pub(super) type Handler =
    Box<dyn Fn(Call) -> BoxFuture<'static, Result<Success, ApiError>> + Send + Sync>;

/// An async function that can serve calls. `Arguments` is the tuple of its argument types.
pub(super) trait IntoHandler<Arguments> {
    fn into_handler(self) -> Handler;
}

/// The return type of a handler, which need not be a `Result`.
pub(super) trait IntoResult {
    fn into_result(self) -> Result<Success, ApiError>;
}

impl IntoResult for Success {
    fn into_result(self) -> Result<Success, ApiError> {
        Ok(self)
    }
}

impl IntoResult for Result<Success, ApiError> {
    fn into_result(self) -> Self {
        self
    }
}

macro_rules! into_handler {
    ($($argument:ident: $type:ident),*) => {
        impl<Function, Handled, $($type: FromCall),*> IntoHandler<($($type,)*)> for Function
        where
            Function: Fn($($type),*) -> Handled + Clone + Send + Sync + 'static,
            Handled: Future<Output: IntoResult> + Send,
        {
            #[allow(unused_mut, reason = "a handler may have no arguments")]
            fn into_handler(self) -> Handler {
                Box::new(move |mut call| {
                    let function = self.clone();
                    Box::pin(async move {
                        $(let $argument = $type::from_call(&mut call).await?;)*
                        // hyper can reuse its read buffer only when the headers are gone.
                        drop(call);
                        function($($argument),*).await.into_result()
                    })
                })
            }
        }
    };
}

into_handler!();
into_handler!(a: A);
into_handler!(a: A, b: B);
into_handler!(a: A, b: B, c: C);
into_handler!(a: A, b: B, c: C, d: D);
into_handler!(a: A, b: B, c: C, d: D, e: E);
into_handler!(a: A, b: B, c: C, d: D, e: E, f: F);
