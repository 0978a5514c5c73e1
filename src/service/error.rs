//! The errors that the service returns.

use std::borrow::Cow;
use std::time::Duration;

use lockring_core::{NodeId, Outcome, Refusal};

use crate::consensus::{MembershipError, ProposeError};

/// The reason why a call failed. Each variant specifies whether the call may have taken effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// The state machine rejected the operation. The operation had no effect.
    #[error("rejected: {refusal:?}")]
    Refused {
        /// The revision of the operation, or of the state that was read.
        revision: u64,
        /// The reason.
        refusal: Refusal,
    },
    /// This node or the cluster cannot process the call at the moment. The call had no effect.
    #[error("{why}")]
    Unready {
        /// The leader, if known.
        leader: Option<NodeId>,
        /// The reason.
        why: Cow<'static, str>,
    },
    /// The outcome is unknown. The call may have taken effect, or may take effect later.
    #[error(
        "the outcome is unknown; if you sent an idempotency key, retry the request with the same \
         key"
    )]
    Indeterminate,
    /// The outcome of a membership change or a leadership transfer is unknown. The change may have
    /// taken effect, or may take effect later.
    #[error("the outcome is unknown: {why}")]
    IndeterminateChange {
        /// The reason.
        why: String,
    },
    /// The operation needs a higher feature level than the cluster uses. The call had no effect.
    #[error("{why}")]
    UpgradeIncomplete {
        /// The reason.
        why: String,
    },
    /// A value is outside its bounds. The request had no effect.
    #[error("`{field}` must be {bound}, got {value}")]
    Invalid {
        /// The name of the field.
        field: &'static str,
        /// The value.
        value: String,
        /// The requirement that the value violates, phrased to follow "must be".
        bound: String,
    },
    /// An acquire request asks to wait longer than a single call may block, and the client does not
    /// use polling. The request had no effect.
    #[error("`wait_ms` must be at most {} without polling, got {wait_ms}", max.as_millis())]
    WaitTooLong {
        /// The requested wait.
        wait_ms: u64,
        /// The longest time for which a single call may wait.
        max: Duration,
    },
    /// An acquire request with [`super::Polling::Short`] asks to wait, but lacks the idempotency
    /// key that polling requires. The request had no effect.
    #[error("`wait_ms` must be 0 without an idempotency key, got {wait_ms}")]
    WaitWithoutKey {
        /// The requested wait.
        wait_ms: u64,
    },
    /// A request to initialize the cluster, change its membership or transfer leadership was
    /// rejected. The request had no effect.
    #[error("{why}")]
    Rejected {
        /// The request field or setting that caused the rejection.
        field: &'static str,
        /// The reason.
        why: String,
    },
    /// The requested object, such as a node or a session, does not exist. The call had no effect.
    #[error("there is no {what}")]
    NotFound {
        /// A description of the missing object.
        what: String,
    },
    /// This node has reached one of its limits. The call had no effect.
    #[error("this node has reached its `{limit}` limit")]
    Busy {
        /// The name of the limit.
        limit: &'static str,
    },
    /// The state machine returned an outcome that does not match the operation, which indicates a
    /// bug. The call may have taken effect.
    #[error("the outcome does not belong to the operation: {0:?}")]
    Mismatch(Box<Outcome>),
}

impl ServiceError {
    pub(super) fn unready(why: impl Into<Cow<'static, str>>) -> Self {
        Self::Unready {
            leader: None,
            why: why.into(),
        }
    }

    pub(super) fn invalid(
        field: &'static str,
        value: impl std::fmt::Display,
        bound: impl Into<String>,
    ) -> Self {
        Self::Invalid {
            field,
            value: value.to_string(),
            bound: bound.into(),
        }
    }
}

impl From<ProposeError> for ServiceError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Unready { leader } => Self::Unready {
                leader,
                why: "the cluster has no leader that is ready to serve requests".into(),
            },
            ProposeError::Indeterminate => Self::Indeterminate,
            ProposeError::Stopped => Self::unready("this node has stopped"),
            ProposeError::UpgradeIncomplete { .. } => Self::UpgradeIncomplete {
                why: error.to_string(),
            },
        }
    }
}

impl From<MembershipError> for ServiceError {
    fn from(error: MembershipError) -> Self {
        match error {
            MembershipError::NotFound(id) => Self::NotFound {
                what: format!("node {id}"),
            },
            MembershipError::Refused(why) => Self::Rejected { field: "id", why },
            MembershipError::Unready => {
                Self::unready("the cluster has no leader that is ready to serve requests")
            }
            MembershipError::Indeterminate(why) => Self::IndeterminateChange { why },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indeterminate_change_of_the_members_keeps_its_reason() {
        let why = "node 4 has not caught up yet; retry the join";
        let error = ServiceError::from(MembershipError::Indeterminate(why.to_owned()));
        assert_eq!(error.to_string(), format!("the outcome is unknown: {why}"));
    }
}
