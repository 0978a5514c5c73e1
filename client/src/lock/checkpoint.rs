//! A guard's view of the checkpoint of its lock, and the queue of its writes.
//!
//! One write is in flight at a time. Only the newest text counts, so the calls that arrive in the
//! meantime share the next write. See [`crate::transport::checkpoint`] for how writes are ordered
//! if one of them is given up.

use std::mem::take;
use std::sync::Arc;

use tokio::sync::{oneshot, watch};

use super::release::as_loss;
use crate::error::Error;
use crate::session::Sessions;
use crate::watch::wait_until;
use crate::wire::{CheckpointText, CheckpointWrite, GrantedLease, LockName, Mode, SaveCheckpoint};

/// The checkpoint of a lease, shared between the guard and the background thread.
pub(super) struct CheckpointState {
    lock: LockName,
    state: watch::Sender<State>,
}

struct State {
    /// This field and the next are what the cluster has last reported.
    text: Option<CheckpointText>,
    version: u64,
    /// The calls that wait for the next write, oldest first.
    queue: Vec<Call>,
    is_writing: bool,
}

struct Call {
    body: SaveCheckpoint,
    result: oneshot::Sender<Result<(), Error>>,
}

impl CheckpointState {
    pub(super) fn of(lease: &GrantedLease) -> Arc<Self> {
        let state = State {
            text: lease.checkpoint.clone(),
            version: lease.checkpoint_version.unwrap_or(0),
            queue: Vec::new(),
            is_writing: false,
        };
        Arc::new(Self {
            lock: lease.lock.clone(),
            state: watch::Sender::new(state),
        })
    }

    pub(super) fn text(&self) -> Option<String> {
        let state = self.state.borrow();
        state.text.as_ref().map(|text| text.as_str().to_owned())
    }

    /// Waits until `body`, or the body of a later call, has been written with the current version.
    pub(super) async fn save(
        self: &Arc<Self>,
        sessions: &Arc<Sessions>,
        body: SaveCheckpoint,
    ) -> Result<(), Error> {
        sessions.check_open()?;
        let (result, saved) = oneshot::channel();
        let mut was_writing = false;
        self.state.send_modify(|state| {
            state.queue.push(Call { body, result });
            was_writing = std::mem::replace(&mut state.is_writing, true);
        });

        // The writes run on the background thread, because the caller may have no runtime.
        if !was_writing {
            let this = self.clone();
            let alive = sessions.clone();
            let work = sessions.start_work();
            sessions.spawn(async move {
                while let Some(calls) = this.next_calls() {
                    this.write(&alive, calls).await;
                }
                drop(work);
            });
        }
        saved.await.unwrap_or(Err(Error::Closed))
    }

    /// Takes the calls that are still waiting. If there are none, the writing has ended.
    fn next_calls(&self) -> Option<Vec<Call>> {
        let mut calls = Vec::new();
        self.state.send_modify(|state| {
            calls = take(&mut state.queue);
            calls.retain(|call| !call.result.is_closed());
            state.is_writing = !calls.is_empty();
        });
        (!calls.is_empty()).then_some(calls)
    }

    /// Writes the newest text of `calls`, for as long as one of them waits.
    async fn write(&self, sessions: &Sessions, mut calls: Vec<Call>) {
        let body = SaveCheckpoint {
            version: self.state.borrow().version,
            ..calls.last().expect("there is a call").body.clone()
        };
        let abandoned = async {
            for call in &mut calls {
                call.result.closed().await;
            }
        };
        let save = sessions
            .transport
            .save_checkpoint(self.lock.as_str(), &body, |_| false);
        let saved = tokio::select! {
            biased;
            () = abandoned => return,
            saved = save => saved.map_err(as_loss),
        };

        match &saved {
            Ok(saved) => self.state.send_modify(|state| {
                state.text = body.text;
                state.version = saved.version;
            }),
            Err(error) => sessions.report_to_close(error),
        }
        for call in calls {
            // The caller may have dropped its future.
            let _ = call.result.send(saved.clone().map(drop));
        }
    }

    /// Waits until no call is waiting for a write.
    pub(super) async fn settled(&self) {
        wait_until(&mut self.state.subscribe(), |state| !state.is_writing).await;
    }

    /// Returns the write for a release.
    pub(super) fn last_write(&self, text: CheckpointText) -> CheckpointWrite {
        CheckpointWrite {
            version: self.state.borrow().version,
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
