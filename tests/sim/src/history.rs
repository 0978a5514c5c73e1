//! The calls of clients and their results, in virtual time.

use std::fmt;
use std::sync::Arc;

use lockring_core::{
    Checkpoint, Fence, Holder, LockName, Mode, NodeId, Op, Outcome, Reply, RequestId, RingName,
    RingView, SessionId,
};

/// One call.
#[derive(Clone, Debug)]
pub struct Call {
    /// The client's number.
    pub client: usize,
    /// The node that was called.
    pub node: NodeId,
    /// When the call was sent.
    pub sent_ms: u64,
    /// When the response arrived, was lost on its way to the client, or the node died. `None` if
    /// the call was still open at the end.
    pub answered_ms: Option<u64>,
    /// The request.
    pub request: Request,
    /// The result.
    pub response: Response,
}

/// A request.
#[derive(Clone, Debug)]
pub enum Request {
    /// A command, proposed directly to the replica, under a request ID.
    Command(RequestId, Op),
    /// A command, sent to the node's service. The service keeps a call open while it waits for a
    /// lock, and undoes it if the client disconnects.
    ServiceCall(RequestId, Op),
    /// A linearizable read of a lock's holders.
    Read(LockName),
    /// A linearizable read of a lock's checkpoint.
    Checkpoint(LockName),
    /// A read of a ring.
    Table(RingName, Fresh),
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fresh {
    /// Includes everything that was acknowledged before the read began.
    Linearizable,
    /// May be outdated.
    Stale,
}

/// The result of a call, as its client sees it.
#[derive(Clone, Debug)]
pub enum Response {
    /// The reply to a command.
    Reply(Reply),
    /// The reply to a renewal, and the revoked leases of the session: their fences, and how many
    /// milliseconds they have left.
    Renewed(Reply, Vec<(Fence, u64)>),
    /// The revision of a read, and the lock's holders.
    Holders(u64, Vec<Holder>),
    /// The revision of a read, and the lock's checkpoint.
    Checkpoint(u64, Option<Checkpoint>),
    /// The revision of a read, and the ring.
    Table(u64, Table),
    /// The request is queued. The client has to repeat the call to get the result.
    Queued,
    /// The command has certainly had no effect.
    NoEffect,
    /// The command may or may not have had an effect.
    Unknown,
}

/// A ring at one epoch. Its `Debug` output is only the epoch, to keep traces short.
#[derive(Clone)]
pub struct Table(pub Arc<RingView>);

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.epoch)
    }
}

/// A lease, as its client knows it.
#[derive(Clone, Debug)]
pub struct Lease {
    /// The session that holds it.
    pub session: SessionId,
    /// The lock.
    pub lock: LockName,
    /// The fencing token.
    pub fence: Fence,
    /// The lock mode.
    pub mode: Mode,
}

impl Request {
    /// The command, whether it was sent to the replica or to the service.
    #[must_use]
    pub fn command(&self) -> Option<(RequestId, &Op)> {
        match self {
            Self::Command(request, op) | Self::ServiceCall(request, op) => Some((*request, op)),
            Self::Read(_) | Self::Checkpoint(_) | Self::Table(..) => None,
        }
    }
}

impl Call {
    /// The reply to a command, if there was one.
    #[must_use]
    pub fn reply(&self) -> Option<&Reply> {
        match &self.response {
            Response::Reply(reply) | Response::Renewed(reply, _) => Some(reply),
            Response::Holders(..)
            | Response::Checkpoint(..)
            | Response::Table(..)
            | Response::Queued
            | Response::NoEffect
            | Response::Unknown => None,
        }
    }

    /// The command and its outcome, if there was a reply.
    #[must_use]
    pub fn outcome(&self) -> Option<(&Op, &Outcome)> {
        let (_, op) = self.request.command()?;
        Some((op, &self.reply()?.outcome))
    }

    /// The revision in the result, if any.
    #[must_use]
    pub fn revision(&self) -> Option<u64> {
        match &self.response {
            Response::Reply(reply) | Response::Renewed(reply, _) => Some(reply.revision),
            Response::Holders(revision, _)
            | Response::Checkpoint(revision, _)
            | Response::Table(revision, _) => Some(*revision),
            Response::Queued | Response::NoEffect | Response::Unknown => None,
        }
    }
}
