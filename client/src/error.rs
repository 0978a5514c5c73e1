//! Errors of the client, and the reasons why a lease ends.

use std::time::Duration;

use crate::wire::{Certainty, ErrorCode, Problem, Retry, SessionEndCause};

/// Why a call failed.
///
/// [`Self::certainty`] says whether the call may have had an effect anyway.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The cluster rejected the request.
    #[error("{} [{}]", .problem.detail, .problem.code)]
    Refused {
        /// The error response.
        problem: Box<Problem>,
        /// Whether the call may have had an effect. This can be `Unknown` even if `problem` says
        /// `NoEffect`, because an earlier attempt of the same call may have had an effect.
        certainty: Certainty,
    },
    /// No server responded in time.
    #[error("no response within {within:.0?}, last error: {last}")]
    NoAnswer {
        /// The timeout.
        within: Duration,
        /// The error of the last attempt.
        last: String,
        /// Whether the call may have had an effect.
        certainty: Certainty,
    },
    /// The TLS handshake with the last server that was tried has failed, usually because this
    /// client does not trust its certificate.
    #[error("{why}")]
    Distrusted {
        /// The server, and why the handshake failed.
        why: String,
        /// Whether the call may have had an effect.
        certainty: Certainty,
    },
    /// The lease or the session is lost.
    #[error("lease or session lost: {0}")]
    Lost(LostCause),
    /// The response does not come from lockring, but from a proxy or another service.
    #[error("unexpected response with status {status}, check the endpoint: {detail}")]
    Foreign {
        /// HTTP status.
        status: u16,
        /// What is wrong with the response.
        detail: String,
        /// Whether the call may have had an effect.
        certainty: Certainty,
    },
    /// An argument, a setting or something else that the call needs is invalid. The call had no
    /// effect.
    #[error("{what} {why}")]
    Invalid {
        /// What is invalid, for example the name of a setting.
        what: &'static str,
        /// What is wrong with it.
        why: String,
    },
}

impl Error {
    pub(crate) fn invalid(what: &'static str, why: impl std::fmt::Display) -> Self {
        let why = why.to_string();
        Self::Invalid { what, why }
    }

    /// The error code, if the cluster rejected the request.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        self.problem().map(|problem| problem.code)
    }

    /// The error response, if the cluster rejected the request.
    #[must_use]
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::Refused { problem, .. } => Some(problem),
            _ => None,
        }
    }

    /// Whether the call may have had an effect.
    #[must_use]
    pub const fn certainty(&self) -> Certainty {
        match self {
            Self::Refused { certainty, .. }
            | Self::NoAnswer { certainty, .. }
            | Self::Distrusted { certainty, .. }
            | Self::Foreign { certainty, .. } => *certainty,
            // The request may have been sent before the loss.
            Self::Lost(_) => Certainty::Unknown,
            Self::Invalid { .. } => Certainty::NoEffect,
        }
    }

    pub(crate) fn with_certainty(mut self, new: Certainty) -> Self {
        match &mut self {
            Self::Refused { certainty, .. }
            | Self::NoAnswer { certainty, .. }
            | Self::Distrusted { certainty, .. }
            | Self::Foreign { certainty, .. } => *certainty = new,
            Self::Lost(_) | Self::Invalid { .. } => {}
        }
        self
    }

    /// Whether a new call may succeed later or at another server.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            // `StaleRequest`: the revision in the call was too old. A new call has a newer one.
            Self::Refused { problem, .. } => {
                matches!(
                    problem.code,
                    ErrorCode::StaleRequest | ErrorCode::LeaseEnded
                ) || problem.retry() != Retry::Never
            }
            Self::Foreign { status, .. } => matches!(status, 502..=504),
            Self::NoAnswer { .. } => true,
            Self::Distrusted { .. } | Self::Lost(_) | Self::Invalid { .. } => false,
        }
    }

    /// Whether a new call may succeed later, if it uses a new session. A program that only waits
    /// for a lock can continue in this way after a long outage.
    #[must_use]
    pub fn is_temporary_with_new_session(&self) -> bool {
        match self {
            Self::Lost(cause) => *cause != LostCause::Closed,
            _ => self.is_temporary() || self.session_lost().is_some(),
        }
    }

    /// Whether the call failed because another session holds the lock. If the call has waited, the
    /// lock was not granted before the wait timed out.
    #[must_use]
    pub fn is_held(&self) -> bool {
        matches!(self.code(), Some(ErrorCode::Held | ErrorCode::WaitTimeout))
    }

    /// If the cluster rejected the request because the session has ended: why it has ended.
    pub(crate) fn session_lost(&self) -> Option<LostCause> {
        if let Self::Lost(cause @ LostCause::Gone { .. }) = self {
            return Some(cause.clone());
        }
        let problem = self.problem()?;
        (problem.code == ErrorCode::SessionGone).then(|| LostCause::Gone {
            cause: problem.cause.unwrap_or(SessionEndCause::NeverExisted),
            reason: None,
        })
    }
}

/// Why a lease ended, or a session with all its leases.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LostCause {
    /// No renewal succeeded in time, so the session may have expired.
    #[error("no renewal succeeded in time")]
    Unreachable,
    /// The cluster has ended the session.
    #[error("{cause}{}", .reason.as_ref().map_or_else(String::new, |it| format!(": {it}")))]
    Gone {
        /// Why.
        cause: SessionEndCause,
        /// The operator's reason, if an operator ended the session while it held a lock.
        reason: Option<String>,
    },
    /// This client closed the session.
    #[error("closed by this client")]
    Closed,
    /// The maximum hold time was reached.
    #[error("maximum hold time reached")]
    MaxHold,
    /// An operator ended the lease.
    #[error("ended by an operator: {reason}")]
    Broken {
        /// The operator's reason.
        reason: String,
    },
    /// The holder was asked to release the lock, and did not do so in time.
    #[error("revoked: {reason}")]
    Revoked {
        /// The operator's reason.
        reason: String,
    },
    /// The session has a newer lease of the lock.
    #[error("replaced by a newer lease")]
    Replaced,
    /// The lease was released, or has ended for an unknown reason.
    #[error("released, or ended for an unknown reason")]
    Released,
}
