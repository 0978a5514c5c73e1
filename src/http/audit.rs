//! The audit log, which records denied requests and requests that modify state.
//!
//! Audit events use the tracing target `audit`, so that they can be filtered and written to a
//! separate file. The following requests are logged:
//!
//! - At level INFO, requests that are denied with status 401 or 403, up to a limit per second.
//! - At level INFO, requests that require the `operate` permission.
//! - At level DEBUG, requests that require the `lock` permission.

use std::borrow::Cow;
use std::net::IpAddr;

use axum::http::StatusCode;

use super::api::Api;
use super::call::Call;
use super::error::truncate;
use super::operation::Operation;
use crate::access::Tenant;
use crate::config::Permission;

/// A guard that writes a request to the audit log when it is dropped, if the request qualifies.
///
/// Logging on drop ensures that a request is recorded even if the client disconnects before the
/// response. The request's command may still take effect in that case.
pub(super) struct AuditRecord<'a> {
    api: &'a Api,
    operation: &'a Operation,
    /// A copy of the request path. Retaining the original would prevent hyper from reusing the
    /// connection's read buffer.
    path: String,
    address: IpAddr,
    /// The required permission.
    pub(super) permission: Option<Permission>,
    /// `None` if the client was not authenticated.
    pub(super) tenant: Option<Tenant>,
    /// `None` if there was no response.
    status: Option<StatusCode>,
}

impl<'a> AuditRecord<'a> {
    pub(super) fn new(api: &'a Api, operation: &'a Operation, call: &Call) -> Self {
        Self {
            api,
            operation,
            path: call.uri.path().to_owned(),
            address: call.client.peer.address,
            permission: operation.permission,
            tenant: None,
            status: None,
        }
    }

    /// Sets the status of the response and drops the guard, which logs the request.
    pub(super) fn finish(mut self, status: StatusCode) {
        self.status = Some(status);
    }
}

/// The length of the public prefix of a session ID, in hex characters.
const ID_PREFIX_LENGTH: usize = 8;

/// Shortens a session ID in the path to its first 8 characters, because the full ID is a secret.
fn redact_session_id(path: &str) -> Cow<'_, str> {
    let id = path.strip_prefix("/v1/sessions/").unwrap_or_default();
    let id = id.split('/').next().unwrap_or_default();
    match id.get(ID_PREFIX_LENGTH..) {
        Some(secret) if !secret.is_empty() => path.replacen(secret, "", 1).into(),
        _ => path.into(),
    }
}

impl Drop for AuditRecord<'_> {
    fn drop(&mut self) {
        // The fields of an event are evaluated only if the event is logged.
        let path = || redact_session_id(&self.path);
        // A variable that is passed to `tracing` without a field name is logged under its own name.
        let call = &*self.operation.name;
        let token_name = self
            .tenant
            .as_ref()
            .and_then(Tenant::name)
            .unwrap_or_default();
        let address = tracing::field::display(self.address);
        let status = self.status.map(|status| status.as_u16());

        if matches!(status, Some(401 | 403)) {
            let log_limiter = &self.api.access.denied;
            // Truncate the path, so that an attacker cannot fill the disk by sending long paths.
            let path = path();
            let path = truncate(&path);
            // These lines are rate limited. `count` records this denial, and returns `None` if the
            // line must be suppressed. Otherwise, it returns the number of lines that were
            // suppressed since the previous line, and resets that number.
            if let Some(left_out) = log_limiter.count() {
                tracing::info!(
                    target: "audit",
                    call, path, token = token_name, address, status, left_out,
                    "denied"
                );
            }
        } else if self.permission == Some(Permission::Operate) {
            tracing::info!(
                target: "audit",
                call, path = &*path(), token = token_name, address, status,
                "operated"
            );
        } else if self.permission == Some(Permission::Lock) {
            tracing::debug!(
                target: "audit",
                call, path = &*path(), token = token_name, address, status,
                "changed"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_ids_are_not_logged() {
        let logged = redact_session_id("/v1/sessions/0123456789abcdef0123456789abcdef/renew");
        assert_eq!(logged, "/v1/sessions/01234567/renew");
        assert_eq!(
            redact_session_id("/v1/sessions/renew"),
            "/v1/sessions/renew"
        );
    }
}
