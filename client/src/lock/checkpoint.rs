//! A guard's view of the checkpoint of its lock. See [`crate::transport::checkpoint`] for how
//! writes are ordered.

use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

use crate::error::Error;
use crate::locked;
use crate::session::Sessions;
use crate::transport::checkpoint::with_current_version;
use crate::transport::connection::Method;
use crate::transport::request::to_json;
use crate::transport::result::from_json;
use crate::wire::{
    CheckpointSaved, CheckpointText, CheckpointWrite, GrantedLease, Mode, SaveCheckpoint, route,
};

/// What the cluster last reported about the checkpoint of a lease.
pub(super) struct CheckpointState {
    text: Mutex<Option<CheckpointText>>,
    /// Locked during a write, so that concurrent writes are sent one at a time and in order.
    version: tokio::sync::Mutex<u64>,
}

impl CheckpointState {
    pub(super) fn of(lease: &GrantedLease) -> Self {
        Self {
            text: lease.checkpoint.clone().into(),
            version: lease.checkpoint_version.unwrap_or(0).into(),
        }
    }

    pub(super) fn text(&self) -> Option<String> {
        let text = locked(&self.text);
        text.as_ref().map(|text| text.as_str().to_owned())
    }

    /// Sends `body` with the current version.
    pub(super) async fn save(
        &self,
        sessions: &Arc<Sessions>,
        lock: &str,
        body: SaveCheckpoint,
    ) -> Result<(), Error> {
        let mut known = self.version.lock().await;
        let write = |version| {
            let body = body.clone();
            send(sessions, lock, SaveCheckpoint { version, ..body })
        };
        *known = with_current_version(*known, write).await?.version;
        *locked(&self.text) = body.text;
        Ok(())
    }

    /// Returns the write for a release.
    pub(super) fn last_write(&mut self, text: CheckpointText) -> CheckpointWrite {
        CheckpointWrite {
            version: *self.version.get_mut(),
            text: Some(text),
            delete: None,
        }
    }
}

/// Checks that a lease in this mode can write a checkpoint.
pub(super) fn check_mode(mode: Mode) -> Result<(), Error> {
    if mode != Mode::Exclusive {
        let why = "can only be written with an exclusive lease";
        return Err(Error::invalid("checkpoint", why));
    }
    Ok(())
}

pub(super) fn parse_text(text: &str) -> Result<CheckpointText, Error> {
    CheckpointText::parse(text).map_err(|error| Error::invalid("checkpoint", error))
}

/// Sends one write from the background thread, because the caller may have no runtime.
async fn send(
    sessions: &Arc<Sessions>,
    lock: &str,
    body: SaveCheckpoint,
) -> Result<CheckpointSaved, Error> {
    sessions.check_open()?;
    let path = route::checkpoint(lock);
    let (mut caller, saved) = oneshot::channel();
    let alive = sessions.clone();
    sessions.spawn(async move {
        let transport = &alive.transport;
        let mut request = transport.request(Method::Put, path, to_json(&body));
        request.stops_at_quota = true;
        let result = transport
            .call_until(&mut request, from_json, caller.closed())
            .await;
        // The caller may have dropped its future.
        let _ = caller.send(result.map(|response| response.body));
    });
    saved.await.unwrap_or(Err(Error::Closed))
}
