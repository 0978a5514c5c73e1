//! Sends the writes of checkpoints, which are ordered by compare-and-set on a version.
//!
//! A write whose outcome is unknown may still arrive. It carries an old version, so the cluster
//! rejects it if the next write has arrived first. Otherwise, the next write learns the new version
//! from its rejection, and is sent again.
//!
//! This is safe under one condition: a write that its caller has given up is never sent with a
//! newer version. [`with_current_version`] must therefore end when its caller does.

use std::sync::Arc;

use super::Transport;
use super::connection::Method;
use super::request::to_json;
use super::result::from_json;
use crate::error::Error;
use crate::wire::{ErrorCode, Release, Released, route};

/// Calls `write` with `version`, and again with the current version for as long as it is stale.
pub(crate) async fn with_current_version<T, F: Future<Output = Result<T, Error>>>(
    mut version: u64,
    mut write: impl FnMut(u64) -> F,
) -> Result<T, Error> {
    loop {
        let error = match write(version).await {
            Err(error) if error.code() == Some(ErrorCode::VersionStale) => error,
            result => return result,
        };
        version = error.problem().and_then(|it| it.version).ok_or(error)?;
    }
}

impl Transport {
    /// Releases a lock, with the write of its checkpoint if `release` has one.
    pub(crate) async fn release(
        self: &Arc<Self>,
        lock: &str,
        release: &Release,
    ) -> Result<Released, Error> {
        let version = release.checkpoint.as_ref().map_or(0, |write| write.version);
        with_current_version(version, |version| {
            let mut release = release.clone();
            if let Some(write) = &mut release.checkpoint {
                write.version = version;
            }
            let mut request = self.request(Method::Post, route::release(lock), to_json(&release));
            request.stops_at_quota = release.checkpoint.is_some();
            async move { Ok(self.call(&mut request, from_json).await?.body) }
        })
        .await
    }
}
