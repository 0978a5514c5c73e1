//! The representation of a lease in the lock table.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use super::PermitIndex;
use crate::fence::Fence;
use crate::limits;
use crate::mode::Mode;
use crate::name::{LockName, Reason, SessionId};
use crate::time::{ClusterTime, Deadline};
use crate::usage::Usage;

/// One grant of a lock to a session. The type is kept small (40 bytes), because there can be ten
/// million leases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    /// The session that holds the lease.
    pub(crate) session: SessionId,
    /// The fencing token of the lease.
    pub(crate) fence: Fence,
    /// The time of the grant plus 1 ms, so that the value is never 0.
    ///
    /// The compiler can then use the value 0 to represent the variant [`super::Lock::Full`] (niche
    /// optimization). As a result, [`super::Lock`] needs no separate enum tag, and is no larger
    /// than a lease.
    since: NonZeroU64,
    /// Rarely used properties. `None` if every field of [`Extras`] has its default value.
    extras: Option<Box<Extras>>,
}

/// Properties that most leases do not have. They are boxed to keep [`Lease`] small.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extras {
    /// The mode of the lease.
    pub(crate) mode: Mode,
    /// The permit index, if the lease has exactly one permit. The index never changes.
    pub(crate) index: Option<PermitIndex>,
    /// Identifies the caller that waited for the lease and can still abandon it, or 0 if there is
    /// no such caller. See [`crate::QueuedRequest::attachment`].
    pub(crate) attachment: u64,
    /// The time at which the lease ends even if its session is alive, because of its maximum hold
    /// time or a revocation.
    pub(crate) hold_until: Option<Deadline>,
    /// The value of the lease.
    pub(crate) value: Option<Arc<str>>,
    /// The operator's reason, if the lease is revoked. A revoked lease always has a `hold_until`.
    pub(crate) revoked: Option<Reason>,
}

impl Lease {
    pub(crate) fn new(
        session: SessionId,
        fence: Fence,
        since: ClusterTime,
        extras: Extras,
    ) -> Self {
        let extras = (extras != Extras::default()).then(|| Box::new(extras));
        Self {
            session,
            fence,
            since: encode_since(since),
            extras,
        }
    }

    /// Returns the time at which the lease was granted.
    pub(crate) const fn since(&self) -> ClusterTime {
        ClusterTime(self.since.get() - 1)
    }

    pub(crate) const fn set_since(&mut self, since: ClusterTime) {
        self.since = encode_since(since);
    }

    /// See [`Extras::mode`].
    pub(crate) fn mode(&self) -> Mode {
        self.extras
            .as_ref()
            .map_or_else(Mode::default, |extras| extras.mode)
    }

    /// See [`Extras::index`].
    pub(crate) fn index(&self) -> Option<PermitIndex> {
        self.extras.as_ref().and_then(|extras| extras.index)
    }

    /// See [`Extras::attachment`].
    pub(crate) fn attachment(&self) -> u64 {
        self.extras.as_ref().map_or(0, |extras| extras.attachment)
    }

    /// Returns whether the caller with this attachment number can abandon the lease.
    pub(crate) fn can_be_abandoned_by(&self, attachment: u64) -> bool {
        attachment != 0 && self.attachment() == attachment
    }

    /// See [`Extras::hold_until`].
    pub(crate) fn hold_until(&self) -> Option<Deadline> {
        self.extras.as_ref().and_then(|extras| extras.hold_until)
    }

    /// Returns the value of the lease, regardless of its length. See also [`Self::shown_value`].
    pub(crate) fn value(&self) -> Option<&Arc<str>> {
        self.extras
            .as_ref()
            .and_then(|extras| extras.value.as_ref())
    }

    /// The usage that is charged for this lease.
    pub(crate) fn usage(&self, lock: &LockName) -> Usage {
        Usage::lease(lock, self.value().map_or("", |value| value))
    }

    /// Returns the value to include in listings and events. Values longer than
    /// [`limits::VALUE_BYTES_MAX`], which only Redis keys can have, are omitted.
    pub(crate) fn shown_value(&self) -> Option<&Arc<str>> {
        self.value()
            .filter(|value| value.len() <= limits::VALUE_BYTES_MAX)
    }

    /// See [`Extras::revoked`].
    pub(crate) fn revoked(&self) -> Option<&Reason> {
        self.extras
            .as_ref()
            .and_then(|extras| extras.revoked.as_ref())
    }

    /// Modifies the lease's [`Extras`], and frees them if all fields have their default values
    /// afterwards.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Extras)) {
        let mut extras = self
            .extras
            .take()
            .map_or_else(Extras::default, |extras| *extras);
        change(&mut extras);
        *self = Self::new(self.session, self.fence, self.since(), extras);
    }
}

/// Encodes a time for the `since` field of a [`Lease`].
const fn encode_since(since: ClusterTime) -> NonZeroU64 {
    NonZeroU64::MIN.saturating_add(since.0)
}
