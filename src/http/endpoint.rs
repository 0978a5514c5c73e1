//! Runs a call at its endpoint, with the steps that are common to all calls: authentication,
//! authorization, tracing, audit logging and metrics.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;

use axum::http::header::{ALLOW, AUTHORIZATION, CONNECTION};
use axum::http::{HeaderValue, Method, StatusCode};
use futures_util::FutureExt;
use lockring_client::wire::{ErrorCode, route};
use prometheus_client::metrics::histogram::Histogram;
use tokio::time::Instant;
use tracing::Instrument;

use super::api::Api;
use super::audit::AuditRecord;
use super::browser;
use super::call::Call;
use super::error::{ApiError, ErrorResponse, internal, truncate, unauthenticated};
use super::extract::{NoFields, SessionRef, query, segment};
use super::operation::{Operation, Scope};
use super::success::Success;
use crate::access::{AccessScope, Tenant};
use crate::config::Permission;
use crate::trace;

/// The position of the lock name, ring name or session ID in a path such as `/v1/locks/{name}`.
const RESOURCE_SEGMENT: usize = 3;

/// The endpoints that share a path, one for each method.
#[derive(Default)]
pub(super) struct Resource(Vec<Endpoint>);

struct Endpoint {
    api: Api,
    operation: Operation,
    method: Method,
    /// Whether the operation defines any query parameters.
    has_query: bool,
    latency: Histogram,
}

/// Groups operations by the pattern of their path.
pub(super) fn resources(
    api: &Api,
    operations: impl IntoIterator<Item = Operation>,
) -> BTreeMap<String, Resource> {
    let mut resources = BTreeMap::<String, Resource>::new();
    for operation in operations {
        let method = operation.method.to_ascii_uppercase();
        let resource = resources.entry(operation.path.clone()).or_default();
        resource.0.push(Endpoint {
            api: api.clone(),
            method: method.parse().expect("OpenAPI has only HTTP methods"),
            has_query: operation.has_parameters_in("query"),
            latency: api.metrics.latency(&operation.name),
            operation,
        });
    }
    resources
}

impl Resource {
    /// Runs a call, and returns its response, which can also describe an error.
    pub(super) async fn serve(&self, call: Call) -> Success {
        let is_head = call.method == Method::HEAD;
        let method = if is_head { &Method::GET } else { &call.method };
        let Some(endpoint) = self.0.iter().find(|endpoint| endpoint.method == method) else {
            let api = call.client.api;
            return api.finish(self.other_method(&api, call.method).await);
        };

        let started = Instant::now();
        let response = endpoint.serve(call).await;
        endpoint.latency.observe(started.elapsed().as_secs_f64());
        response
    }

    /// Responds to `OPTIONS`, and to methods that the path does not support.
    async fn other_method(&self, api: &Api, method: Method) -> Result<Success, ApiError> {
        let mut methods: Vec<_> = self.0.iter().map(|it| it.method.as_str()).collect();
        if methods.contains(&"GET") {
            methods.push("HEAD");
        }
        methods.push("OPTIONS");
        let allow = methods.join(", ");

        if method == Method::OPTIONS {
            // The default health check of HAProxy uses `OPTIONS`.
            if self.0.iter().any(|it| it.operation.path == route::READYZ) {
                Box::pin(api.service.ready()).await?;
            }
            return Ok(Success::no_content().text_header(ALLOW, &allow));
        }
        let method = truncate(method.as_str());
        let detail = format!("this path supports {allow}, not {method}");
        let error = ErrorResponse::new(ErrorCode::MethodNotAllowed, detail);
        Err(error.with_header(ALLOW, allow).into())
    }
}

impl Endpoint {
    /// Admits a call, runs its handler, and records the result in the audit log.
    async fn serve(&self, mut call: Call) -> Success {
        let mut audit_record = AuditRecord::new(&self.api, &self.operation, &call);
        let result = match self.admit(&mut call, &mut audit_record) {
            Ok(()) => {
                // Yield to other tasks if this poll has used up its time. A batch yields before
                // each of its entries, and yielding here could reorder them.
                if call.headers().is_some() {
                    call.client.peer.admitted.budget.step().await;
                }
                self.handle(call).await
            }
            Err(error) => Err(error),
        };

        let response = self.api.finish(result);
        audit_record.finish(response.status);
        if response.status == StatusCode::UNAUTHORIZED {
            // Close the connection, so that an unauthenticated client cannot occupy one of the
            // node's limited connection slots.
            return response.header(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// Runs the handler, and converts a panic into an error, unless the build aborts on panic.
    fn handle(&self, call: Call) -> impl Future<Output = Result<Success, ApiError>> + use<> {
        let span = tracing::trace_span!(target: "trace", "request", call = self.operation.name);
        if !span.is_disabled() {
            let context = call.header(trace::TRACEPARENT);
            trace::continue_from(&span, context.and_then(|context| context.to_str().ok()));
        }

        let handled = (self.operation.handler)(call).instrument(span);
        AssertUnwindSafe(handled).catch_unwind().map(|result| {
            result.unwrap_or_else(|panic| {
                let text = panic
                    .downcast_ref::<&str>()
                    .copied()
                    .or_else(|| panic.downcast_ref::<String>().map(String::as_str));
                Err(internal(text.unwrap_or("no message")).into())
            })
        })
    }

    /// Checks the call's origin, access token and permission, and applies the rate limit to reads.
    /// Also rejects query parameters if the endpoint defines none.
    fn admit(&self, call: &mut Call, audit_record: &mut AuditRecord<'_>) -> Result<(), ApiError> {
        if let Some(mut permission) = self.operation.permission {
            let mut scope = self.operation.scope;
            browser::check(call, &self.operation.path)?;
            // An ID prefix is public, so only an operator may use it to specify a session. A
            // malformed ID is ignored here, because the handler rejects it.
            if scope == Scope::Session {
                let id = segment(&call.uri, "id", RESOURCE_SEGMENT).unwrap_or_default();
                if SessionRef::prefix(&id).is_some() {
                    permission = Permission::Operate;
                    scope = Scope::Everything;
                    audit_record.permission = Some(permission);
                }
            }

            // The entries of a batch have the batch's tenant.
            let tenant = match call.client.tenant.take() {
                Some(tenant) => tenant,
                None => self.authenticate(call, permission)?,
            };
            audit_record.tenant = Some(tenant.clone());
            let tenant = call.client.tenant.insert(tenant);

            let name = |field| segment(&call.uri, field, RESOURCE_SEGMENT);
            match scope {
                Scope::Everything => tenant.check(permission, AccessScope::Everything),
                Scope::Some | Scope::Session => tenant.check(permission, AccessScope::Some),
                Scope::Lock => tenant.check(permission, AccessScope::Lock(&name("name")?)),
                Scope::Ring => tenant.check(permission, AccessScope::Ring(&name("ring")?)),
            }?;

            // `Caller` applies the rate limit to writes, because it knows which operations are
            // exempt.
            if call.method.is_safe() {
                tenant.count_request()?;
            }
        }

        if !self.has_query && call.uri.query().is_some() {
            query::<NoFields>(&call.uri)?;
        }
        Ok(())
    }

    fn authenticate(&self, call: &Call, permission: Permission) -> Result<Tenant, ApiError> {
        let peer = &call.client.peer;
        let authorization = call.header(AUTHORIZATION).map(HeaderValue::as_bytes);
        let tokens = self.api.access.tokens();
        let tenant = tokens
            .authenticate(authorization, peer.certificate.as_ref())
            .ok_or_else(|| unauthenticated(authorization, permission))?;
        peer.admitted.identify(&tenant);
        Ok(tenant)
    }
}
