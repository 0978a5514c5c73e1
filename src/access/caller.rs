//! Authorizes a client's operations and submits them to the service.
//!
//! A session can be used only with the access token that opened it, and counts toward that token's
//! quotas. The quotas are sent as part of the command and enforced by the state machine, because
//! only the state machine sees the usage of concurrent requests.

use std::sync::Arc;

use lockring_core::{
    Acquire, Machine, Op, Outcome, Refusal, Rules, Sender, SessionId, Target, TokenId,
};

use super::budget::WORK_BYTES_MAX;
use super::{AccessError, AccessScope, Charge, ConnectionBudget, Tenant};
use crate::config::Permission;
use crate::service::{
    AcquireOutcome, Freshness, IdempotencyKey, Polling, Proposer, RenewedSession, Service,
    ServiceError, ServiceResponse,
};

/// The number of copies of an operation that are held in memory until it is committed. The
/// operation is copied so that it can be queued and retried.
const OP_COPIES: usize = 3;

/// An authenticated client.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) service: Service,
    pub(crate) tenant: Tenant,
    /// The budget of the client's connection.
    pub(crate) budget: Arc<ConnectionBudget>,
}

impl Caller {
    /// Checks the client's permissions and limits, and then calls [`Service::commit`].
    pub(crate) async fn commit<T>(
        &self,
        key: IdempotencyKey,
        op: Op,
        extract: impl FnOnce(Outcome) -> Result<T, Outcome>,
    ) -> Result<ServiceResponse<T>, AccessError> {
        let (proposer, _charge) = self.admit(&op).await?;
        self.count_if_over_quota(self.service.commit(&proposer, key, op, extract).await)
    }

    /// Checks the client's permissions and limits, and then calls [`Service::acquire`].
    pub(crate) async fn acquire(
        &self,
        key: IdempotencyKey,
        acquire: Acquire,
        polling: Polling,
    ) -> Result<ServiceResponse<AcquireOutcome>, AccessError> {
        let (proposer, _charge) = self.admit(&Op::Acquire(acquire.clone())).await?;
        let result = self.service.acquire(proposer, key, acquire, polling).await;
        self.count_if_over_quota(result)
    }

    /// Calls [`Service::renew`] for the sessions that the client may use. The result for any other
    /// session is `None`.
    pub(crate) async fn renew(
        &self,
        sessions: &[SessionId],
    ) -> Result<ServiceResponse<Vec<Option<RenewedSession>>>, AccessError> {
        let _charge = self.budget.charge(2 * OP_COPIES * size_of_val(sessions));
        let allowed = self.may_use(sessions).await?;
        let own: Vec<_> = sessions
            .iter()
            .zip(&allowed)
            .filter(|(_, is_own)| **is_own)
            .map(|(session, _)| *session)
            .collect();

        let token_id = self.tenant.token_id().unwrap_or_default();
        let response = self.service.renew(token_id, &own).await?;
        Ok(response.map(|renewed| {
            let mut renewed = renewed.into_iter();
            let mut rows = Vec::with_capacity(allowed.len());
            for is_own in allowed {
                let row = if is_own { renewed.next() } else { None };
                rows.push(row);
            }
            rows
        }))
    }

    /// Passes `result` through, counting it as a rejected request if the operation exceeded a
    /// quota.
    fn count_if_over_quota<T>(&self, result: Result<T, ServiceError>) -> Result<T, AccessError> {
        if let Err(ServiceError::Refused { refusal, .. }) = &result
            && matches!(refusal, Refusal::Limit { limit } if limit.is_quota())
        {
            self.tenant.count_refusal();
        }
        Ok(result?)
    }

    /// Checks that the client may use this session.
    pub(crate) async fn check_session(&self, session: SessionId) -> Result<(), AccessError> {
        let allowed = self.may_use(&[session]).await?;
        if !allowed[0] {
            return Err(AccessError::ForeignSession(session));
        }
        Ok(())
    }

    /// Returns, for each session, whether the client may use it.
    async fn may_use(&self, sessions: &[SessionId]) -> Result<Vec<bool>, ServiceError> {
        let Some(token_id) = self.tenant.token_id() else {
            return Ok(vec![true; sessions.len()]);
        };

        let token_ids = |machine: &Machine| {
            sessions
                .iter()
                .map(|id| machine.token_id_of(*id))
                .collect::<Vec<_>>()
        };
        let mut owners = self.service.view(token_ids);
        if owners.contains(&None) {
            // This node may not have applied a session that was just opened through another node,
            // so repeat the lookup with a linearizable read.
            let inspect = |machine: &Machine, _| token_ids(machine);
            owners = self.service.read(Freshness::default(), inspect).await?.body;
        }

        // Besides the client's own sessions, two cases are allowed. If the owner is `None`, the
        // session does not exist, and the state machine will reject the operation. If the owner is
        // the default ID, the session was opened before access tokens were configured, and any
        // tenant may use it.
        let allowed = [None, Some(TokenId::default()), Some(token_id)];
        Ok(owners.iter().map(|owner| allowed.contains(owner)).collect())
    }

    /// Admission control: fails if this connection must not start a new write, because the tenant's
    /// requests in progress already use too much memory. See [`WORK_BYTES_MAX`].
    pub(crate) fn check_room(&self) -> Result<(), AccessError> {
        if !self.budget.has_room() {
            let bytes_max = WORK_BYTES_MAX as u32;
            return Err(self.tenant.over_quota("bytes_in_flight", bytes_max));
        }
        Ok(())
    }

    /// Checks an operation against the rate limit, admission control and the client's permissions,
    /// and charges the operation's memory to the connection.
    ///
    /// High-priority operations are exempt from the rate limit and from admission control.
    async fn admit(&self, op: &Op) -> Result<(Proposer, Charge), AccessError> {
        let charge = self.budget.charge(OP_COPIES * op.size());
        let rules = op.rules();
        let tenant = &self.tenant;
        if !rules.is_high_priority {
            tenant.count_request()?;
            self.check_room()?;
        }
        self.check_permissions(&rules).await?;

        let proposer = Proposer {
            token_id: tenant.token_id().unwrap_or_default(),
            quotas: tenant.quotas(),
            budget: Some(Arc::clone(&self.budget) as _),
        };
        Ok((proposer, charge))
    }

    /// Checks that the client has the permission that `rules` require, and that it may use the
    /// operation's session.
    async fn check_permissions(&self, rules: &Rules<'_>) -> Result<(), AccessError> {
        let (permission, session) = match rules.sender {
            Sender::Session(session) => (Permission::Lock, Some(session)),
            Sender::NewSession(_) | Sender::Token(_) => (Permission::Lock, None),
            Sender::Operator => (Permission::Operate, None),
            Sender::Anyone => return Ok(()),
        };

        let check = |on| self.tenant.check(permission, on);
        match &rules.target {
            Target::Sessions => check(AccessScope::Some),
            Target::OtherSession(_) => check(AccessScope::Everything),
            Target::Ring(ring, _) => check(AccessScope::Ring(ring.as_str())),
            Target::Locks(locks) => locks
                .iter()
                .try_for_each(|lock| check(AccessScope::Lock(lock.as_str()))),
        }?;

        match session {
            Some(session) => self.check_session(session).await,
            None => Ok(()),
        }
    }
}
