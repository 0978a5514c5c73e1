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
use crate::wire::{CheckpointSaved, ErrorCode, Problem, Release, Released, SaveCheckpoint, route};

/// Calls `write` with `version`, and again with the current version for as long as it is stale.
async fn with_current_version<T, F: Future<Output = Result<T, Error>>>(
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
    /// Writes a checkpoint, unless the cluster reports a tag for which `is_newer` is true. The call
    /// then completes with that newer write.
    pub(crate) async fn save_checkpoint(
        self: &Arc<Self>,
        lock: &str,
        save: &SaveCheckpoint,
        is_newer: impl Fn(u64) -> bool,
    ) -> Result<CheckpointSaved, Error> {
        let newer_write = |problem: &Problem| {
            let version = problem
                .version
                .filter(|_| problem.tag.is_some_and(&is_newer))?;
            Some(CheckpointSaved {
                version,
                replayed: false,
            })
        };
        with_current_version(save.version, |version| {
            let body = to_json(&SaveCheckpoint {
                version,
                ..save.clone()
            });
            let mut request = self.request(Method::Put, route::checkpoint(lock), body);
            request.stops_at_quota = true;
            async move {
                match self.call(&mut request, from_json).await {
                    Ok(response) => Ok(response.body),
                    Err(error) => error.problem().and_then(newer_write).ok_or(error),
                }
            }
        })
        .await
    }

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
