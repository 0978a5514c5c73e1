//! Renews, looks up and lists sessions.
//!
//! A session's full ID is a secret, because any client that knows the ID can use the session. Other
//! clients see only the ID prefix, which is the first 8 hex characters (32 bits), and use the
//! prefix to refer to the session.

use lockring_core::{
    Machine, Refusal, Renewal, RevokedLease, SessionEndCause, SessionId, SessionView, TokenId,
    limits,
};

use super::{Freshness, Service, ServiceError, ServiceResponse};
use crate::planted::{self, Plant};

/// The number of bits that follow the 32-bit prefix in a session ID.
const SUFFIX_BITS: u32 = u128::BITS - u32::BITS;

/// The result of renewing one session.
#[derive(Clone, Debug)]
pub struct RenewedSession {
    /// The session's new deadline, or the reason why the session has ended.
    ///
    /// The list in `revoked` has a maximum length, so the client may not learn of every revoked
    /// lease. In that case, the reported deadline is no later than the end of the first omitted
    /// lease, so that the client cannot use that lease for too long.
    pub renewal: Renewal,
    /// Whether the session was renewed for its full TTL, and has no revoked lease.
    pub is_plain: bool,
    /// The number of leases that the session holds.
    pub leases: u32,
    /// The session's revoked leases, in the order in which they end.
    pub revoked: Vec<RevokedLease>,
}

impl Service {
    /// Renews sessions on behalf of a client with the given access token. Returns one result for
    /// each session, in the order of `sessions`.
    ///
    /// A client extends its local lease deadlines after a renewal, so the result must tell the
    /// client which of its leases have been revoked. This node has applied the renewal, so its
    /// state includes every earlier revocation.
    ///
    /// A revoked lease can end between the commit of the renewal and the moment at which this
    /// method reads the state. Such a lease is not listed, which is safe. A revoked lease never
    /// ends before the deadline that its holder tracks locally. That deadline has therefore passed
    /// when the holder receives this result, and it is too late to extend the deadline. See
    /// [`lockring_core::Revoke`].
    ///
    /// # Errors
    /// Returns an error if the renewal could not be committed. A session that has ended is reported
    /// in the result, not as an error.
    pub async fn renew(
        &self,
        token_id: TokenId,
        sessions: &[SessionId],
    ) -> Result<ServiceResponse<Vec<RenewedSession>>, ServiceError> {
        let response = self.renew_in_batches(token_id, sessions).await?;
        let with_revoked = |renewals: Vec<Renewal>| {
            self.view(|machine| {
                let mut remaining = limits::LISTED_MAX;
                sessions
                    .iter()
                    .zip(renewals)
                    .map(|(id, renewal)| with_revoked_leases(machine, *id, renewal, &mut remaining))
                    .collect()
            })
        };
        Ok(response.map(with_revoked))
    }

    /// Returns the session whose ID starts with `prefix`.
    ///
    /// If no live session matches, the lookup falls back to the ended sessions that the cluster
    /// still retains. A request that specifies a session by its prefix can therefore be retried
    /// after the session has ended.
    ///
    /// # Errors
    /// [`ServiceError::NotFound`] if no session matches, [`ServiceError::Invalid`] if multiple live
    /// sessions match, and the errors of [`Service::read`].
    pub async fn session_with_prefix(&self, prefix: u32) -> Result<SessionId, ServiceError> {
        let error = match self.live_session_with_prefix(prefix).await {
            Err(error @ ServiceError::NotFound { .. }) => error,
            result => return result,
        };
        let from = SessionId::from_bits(u128::from(prefix) << SUFFIX_BITS);
        let inspect = |machine: &Machine, _| machine.ended_session(from, last_with_prefix(prefix));
        let ended = self.read(Freshness::default(), inspect).await?;
        ended.body.ok_or(error)
    }

    async fn live_session_with_prefix(&self, prefix: u32) -> Result<SessionId, ServiceError> {
        // Start just before the first ID with this prefix. Two sessions are enough to tell whether
        // the prefix is ambiguous.
        let after = prefix.checked_sub(1).map(last_with_prefix);
        let inspect = |machine: &Machine, _| machine.sessions(None, after, 2);
        let views = self.read(Freshness::default(), inspect).await?.body;
        let mut matching = views
            .iter()
            .map(|view| view.session)
            .filter(|id| prefix_of(*id) == prefix);
        match (matching.next(), matching.next()) {
            (Some(only), None) => Ok(only),
            (None, _) => Err(ServiceError::NotFound {
                what: format!("live session whose ID starts with {prefix:08x}"),
            }),
            (Some(_), Some(_)) => Err(ServiceError::invalid(
                "id",
                format_args!("{prefix:08x}"),
                "an ID prefix (8 hex characters) that matches exactly one live session",
            )),
        }
    }
}

/// Combines a session's renewal with its revoked leases. Lists at most `remaining` leases, and
/// subtracts the number listed from `remaining`.
fn with_revoked_leases(
    machine: &Machine,
    session: SessionId,
    renewal: Renewal,
    remaining: &mut usize,
) -> RenewedSession {
    let mut all = machine.revoked_leases(session).fuse();
    if planted::is(Plant::HiddenRevocations) {
        all.by_ref().for_each(drop);
    }

    let revoked: Vec<_> = all.by_ref().take(*remaining).collect();
    *remaining -= revoked.len();
    // The client cannot know about a revoked lease that is not listed, so cap the deadline at the
    // end of the first such lease.
    let omitted = all.next();
    let is_plain = matches!(renewal, Renewal::Until(_))
        && machine.is_reusable(session)
        && revoked.is_empty()
        && omitted.is_none();
    let renewal = match (renewal, omitted) {
        (Renewal::Until(expires_at), Some(omitted)) => {
            Renewal::Until(expires_at.min(omitted.until))
        }
        (renewal, _) => renewal,
    };
    RenewedSession {
        renewal,
        is_plain,
        leases: machine.leases_total(session),
        revoked,
    }
}

/// Returns a page of live sessions, ordered by ID, and the cursor for the next page if there are
/// more sessions.
///
/// The cursor is the ID prefix of the last session on the page. Pass the cursor as `after` to get
/// the next page. Because a cursor cannot distinguish sessions with the same prefix, such sessions
/// are never split across pages, and a page can contain more than `page_size` sessions.
#[must_use]
pub fn session_page(
    machine: &Machine,
    owner: Option<&str>,
    after: Option<u32>,
    page_size: usize,
) -> (Vec<SessionView>, Option<u32>) {
    let mut after = after.map(last_with_prefix);
    let mut page = Vec::new();
    loop {
        // The extra row shows whether more sessions follow.
        let mut more = machine.sessions(owner, after, page_size + 1);
        let is_last = more.len() <= page_size;
        page.append(&mut more);
        if is_last {
            return (page, None);
        }
        if let Some(end) = page_end(&page, page_size) {
            page.truncate(end);
            let next = page.last().map(|row| prefix_of(row.session));
            return (page, next);
        }
        // Ending the page here would split sessions with the same ID prefix, so fetch more rows.
        after = page.last().map(|row| row.session);
    }
}

/// The error for a session that has ended or never existed.
pub(super) fn session_gone(
    revision: u64,
    session: SessionId,
    cause: SessionEndCause,
) -> ServiceError {
    ServiceError::Refused {
        revision,
        refusal: Refusal::session_gone(session, cause),
    }
}

/// The first 8 hex characters of a session ID, as a number.
fn prefix_of(session: SessionId) -> u32 {
    u32::try_from(session.to_bits() >> SUFFIX_BITS).expect("32 bits are left")
}

/// The highest session ID that starts with `prefix`.
fn last_with_prefix(prefix: u32) -> SessionId {
    SessionId::from_bits((u128::from(prefix) << SUFFIX_BITS) | (u128::MAX >> u32::BITS))
}

/// Returns the length at which to cut `sessions`, so that the page does not split sessions with the
/// same ID prefix.
///
/// The length is normally `page_size`. If the sessions after the cut have the same prefix as the
/// last session before the cut, the page grows to include them. For example, with the prefixes `a b
/// b c` and a page size of 2, the length is 3.
///
/// Returns `None` if no session with a different prefix follows, in which case the caller must
/// fetch more sessions.
fn page_end(sessions: &[SessionView], page_size: usize) -> Option<usize> {
    (page_size..sessions.len())
        .find(|&at| prefix_of(sessions[at].session) != prefix_of(sessions[at - 1].session))
}

#[cfg(test)]
mod tests {
    use lockring_core::{ClusterTime, Owner, Ttl};

    use super::*;

    fn row(bits: u128) -> SessionView {
        SessionView {
            session: SessionId::from_bits(bits),
            owner: Owner::default(),
            ttl: Ttl::parse(1000).unwrap(),
            expires_at: ClusterTime(0),
            leases: Vec::new(),
            leases_total: 0,
            waits: Vec::new(),
            waits_total: 0,
            lock_delay_ms: 0,
        }
    }

    #[test]
    fn page_does_not_end_between_ids_with_the_same_digits() {
        let rows = [
            1 << SUFFIX_BITS,
            2 << SUFFIX_BITS,
            (2 << SUFFIX_BITS) + 1,
            3 << SUFFIX_BITS,
        ]
        .map(row);
        assert_eq!(page_end(&rows, 1), Some(1));
        assert_eq!(page_end(&rows, 2), Some(3));
        assert_eq!(page_end(&rows, 3), Some(3));
        assert_eq!(page_end(&rows[..3], 2), None);
    }

    #[test]
    fn last_with_is_the_highest_id_with_these_digits() {
        let prefix = prefix_of(SessionId::from_bits(u128::MAX - 5));
        assert_eq!(last_with_prefix(prefix), SessionId::from_bits(u128::MAX));
        assert!(last_with_prefix(7) > SessionId::from_bits((7 << SUFFIX_BITS) + 9));
        assert!(last_with_prefix(7) < SessionId::from_bits(8 << SUFFIX_BITS));
    }
}
