//! Commits the operations of a client, if its token may use the session.
//!
//! A session can only be used with the token that it was opened with, and counts towards that
//! token's quotas. These are part of the command, because only the state machine knows what other
//! requests at the same time use.

use lockring_core::{
    About, Acquire, Machine, Op, Outcome, Refusal, RingOp, Rules, Sender, SessionId, TokenId,
};
use postcard::ser_flavors::Size;

use super::{AccessError, AccessScope, Tenant, Turn};
use crate::config::Permission;
use crate::service::{Acquired, Allowance, Answer, Freshness, Key, Service, ServiceError};

/// An operation on more locks keeps the state machine busy for more than 0.1 ms, like a change of
/// a ring.
const MANY_LOCKS: usize = 64;
/// So many bytes of an operation take about as long as another lock.
const BYTES_PER_LOCK: usize = 256;

/// A client that was authenticated.
pub(crate) struct Caller {
    pub(crate) service: Service,
    pub(crate) tenant: Tenant,
    /// Whether an acquire may wait for its lock before it responds.
    pub(crate) may_wait: bool,
}

impl Caller {
    /// As [`Service::commit`], after checking that the client may do this.
    pub(crate) async fn commit<T>(
        &self,
        key: Key,
        op: Op,
        take: impl FnOnce(Outcome) -> Result<T, Outcome>,
    ) -> Result<Answer<T>, AccessError> {
        let is_heavy = matches!(op, Op::Ring(_)) || op.rules().about.locks().len() > MANY_LOCKS;
        let commit = async {
            let allowance = self.admit(&op).await?;
            self.note(self.service.commit_within(&allowance, key, op, take).await)
        };
        // Without tokens, there is no other client for which to leave time.
        match is_heavy && self.tenant.token_id().is_some() {
            true => Box::pin(self.tenant.pace(commit)).await,
            false => commit.await,
        }
    }

    /// As [`Service::acquire`], after checking that the client may do this.
    pub(crate) async fn acquire(
        &self,
        key: Key,
        acquire: Acquire,
    ) -> Result<Answer<Acquired>, AccessError> {
        let allowance = self.admit(&Op::Acquire(acquire.clone())).await?;
        let acquired = self.service.acquire(allowance, key, acquire, self.may_wait);
        self.note(acquired.await)
    }

    /// Counts the refusal of an operation, if it exceeds a quota.
    fn note<T>(&self, done: Result<T, ServiceError>) -> Result<T, AccessError> {
        if let Err(ServiceError::Refused { refusal, .. }) = &done
            && matches!(refusal, Refusal::Limit { limit } if limit.is_quota())
        {
            self.tenant.count_refusal();
        }
        Ok(done?)
    }

    /// See [`Tenant::turn`].
    pub(crate) async fn turn(&self, is_long: bool) -> Turn {
        self.tenant.turn(&self.service, is_long).await
    }

    /// Checks that the client may use these sessions.
    pub(crate) async fn check_sessions(&self, sessions: &[SessionId]) -> Result<(), AccessError> {
        let Some(token_id) = self.tenant.token_id() else {
            return Ok(());
        };
        let token_ids = |machine: &Machine| {
            let token_ids = sessions.iter().map(|id| machine.token_id_of(*id));
            token_ids.collect::<Vec<_>>()
        };
        let mut found = self.service.view(token_ids);
        if found.contains(&None) {
            // The session may have been opened at another node just now, so read the newest state.
            let look = |machine: &Machine, _| token_ids(machine);
            found = self.service.read(Freshness::default(), look).await?.body;
        }
        // `None`: there is no such session, so the operation will be refused when it is applied.
        // Default: the session was opened before tokens were configured, so any token can use it.
        let allowed = [None, Some(TokenId::default()), Some(token_id)];
        let foreign = found
            .iter()
            .position(|token_id| !allowed.contains(token_id));
        match foreign {
            None => Ok(()),
            Some(at) => Err(AccessError::ForeignSession(sessions[at])),
        }
    }

    /// Checks that the client may send this operation, and waits until it can be committed.
    async fn admit(&self, op: &Op) -> Result<Allowance, AccessError> {
        let rules = op.rules();
        self.check_rights(&rules).await?;
        let only_releases = match op {
            Op::Release(_) | Op::Close(_) | Op::Ring(RingOp::Release(_)) => true,
            Op::Keys(keys) => keys.only_releases(),
            _ => false,
        };
        let window = match only_releases {
            true => &self.tenant.load().releases,
            false => &self.tenant.load().changes,
        };
        let room = Some(self.tenant.room(window, size_of(op, &rules)).await?);
        let quotas = self.tenant.quotas();
        Ok(Allowance { quotas, room })
    }

    /// Checks that the client may send an operation with these rules.
    async fn check_rights(&self, rules: &Rules<'_>) -> Result<(), AccessError> {
        let (permission, session) = match rules.sender {
            Sender::Session(session) => (Permission::Lock, Some(session)),
            Sender::NewSession(_) => (Permission::Lock, None),
            Sender::Operator => (Permission::Operate, None),
            Sender::Anyone(_) => return Ok(()),
        };
        let check = |on| self.tenant.check(permission, on);
        match &rules.about {
            About::Sessions => check(AccessScope::Some),
            About::OtherSession(_) => check(AccessScope::Everything),
            About::Ring(ring, _) => check(AccessScope::Ring(ring.as_str())),
            About::Locks(locks) => {
                let mut locks = locks.iter();
                locks.try_for_each(|lock| check(AccessScope::Lock(lock.as_str())))
            }
        }?;
        match session {
            Some(session) => self.check_sessions(&[session]).await,
            None => Ok(()),
        }
    }
}

/// How much room an operation takes: 1 for each lock, and more for long names and values, because
/// they take time on the disks and in the network.
fn size_of(op: &Op, rules: &Rules<'_>) -> usize {
    let bytes = postcard::serialize_with_flavor(op, Size::default());
    let bytes: usize = bytes.expect("counting bytes cannot fail");
    rules.about.locks().len().max(1) + bytes / BYTES_PER_LOCK
}
