//! Routes each request to its handler, and performs the steps that are common to all requests:
//! authentication, authorization, tracing, audit logging and latency metrics.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{ALLOW, AUTHORIZATION, CONNECTION};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, Route};
use axum::{Extension, Router};
use futures_util::FutureExt;
use lockring_client::wire::{ErrorCode, route};
use tokio::time::Instant;
use tower::{Service as _, layer::layer_fn, service_fn};
use tracing::Instrument;

use super::api::Api;
use super::audit::{AuditRecord, Endpoint};
use super::error::{ApiError, ErrorResponse, internal, truncate, unauthenticated};
use super::extract::{NoFields, SessionRef, query, segment};
use super::operation::{Batching, Operation, Scope};
use super::peer::Peer;
use super::routes::operations;
use super::{browser, ui};
use crate::access::AccessScope;
use crate::config::Permission;
use crate::trace;

/// The position of the lock name, ring name or session ID in a path such as `/v1/locks/{name}`.
const RESOURCE_SEGMENT: usize = 3;

impl Api {
    /// Builds the router for all endpoints. Build the router once, and clone it as needed.
    pub(super) fn router(&self) -> Router {
        let in_batch = Self {
            in_batch: true,
            ..self.clone()
        };
        let batched = operations()
            .into_iter()
            .filter(|operation| operation.batching == Batching::Allowed);
        let batched = in_batch.build_router(batched, Router::new());
        self.build_router(operations(), batched)
    }

    /// Builds a router for the operations in `all`. The batch endpoint dispatches its entries to
    /// the `batched` router.
    fn build_router(&self, all: impl IntoIterator<Item = Operation>, batched: Router) -> Router {
        // For each path, collect the value of the `Allow` header and the handlers of all methods.
        let mut paths = BTreeMap::<String, (String, MethodRouter<Api>)>::new();
        for mut operation in all {
            let handler = std::mem::take(&mut operation.handler);
            let handler = match operation.path.as_str() {
                route::BATCH => handler.layer(Extension(batched.clone())),
                _ => handler,
            };

            let (allow, handlers) = paths.entry(operation.path.clone()).or_default();
            *allow += &format!("{}, ", operation.method.to_ascii_uppercase());
            let endpoint = Arc::new(Endpoint {
                has_query: operation.has_parameters_in("query"),
                latency: self.metrics.latency(&operation.name),
                api: self.clone(),
                operation,
            });
            let handler = handler.route_layer(layer_fn(move |mut handler: Route| {
                let endpoint = Arc::clone(&endpoint);
                service_fn(move |request| serve(Arc::clone(&endpoint), &mut handler, request))
            }));
            *handlers = std::mem::take(handlers).merge(handler);
        }

        let mut router = if self.in_batch {
            Router::new()
        } else {
            ui::add_files(Router::new())
        };
        for (path, (mut allow, handlers)) in paths {
            if allow.contains("GET") {
                allow += "HEAD, ";
            }
            allow += "OPTIONS";
            let is_readyz = path == route::READYZ;
            let other = move |State(api): State<Api>, method: Method| async move {
                // The default health check of HAProxy uses `OPTIONS`.
                if is_readyz
                    && method == Method::OPTIONS
                    && let Err(error) = api.service.ready().await
                {
                    return api.respond(ApiError::from(error).into_response());
                }
                api.respond(other_method(&method, allow))
            };
            router = router.route(&path, handlers.fallback(other));
        }

        let no_route = |State(api): State<Api>, uri: Uri| async move {
            let path = truncate(uri.path());
            let detail = if api.in_batch {
                format!("{path} is not available in a batch")
            } else {
                format!("unknown path {path}; if a lock name contains `/`, encode it as %2F")
            };
            api.respond(ApiError::new(ErrorCode::NotFound, detail).into_response())
        };
        router
            .fallback(no_route)
            // This applies to the paths of `ui::add_files`, which support only GET and have no
            // method fallback.
            .method_not_allowed_fallback(no_route)
            .with_state(self.clone())
    }
}

/// Responds to `OPTIONS`, and to methods that the path does not support.
fn other_method(method: &Method, allow: String) -> Response {
    if method == Method::OPTIONS {
        let allow = HeaderValue::try_from(allow).expect("methods are visible characters");
        return (StatusCode::NO_CONTENT, [(ALLOW, allow)]).into_response();
    }
    let detail = format!(
        "this path supports {allow}, not {}",
        truncate(method.as_str())
    );
    let error = ErrorResponse::new(ErrorCode::MethodNotAllowed, detail).with_header(ALLOW, allow);
    ApiError::from(error).into_response()
}

/// Admits a request, calls its handler, and records the result in the audit log and the metrics.
///
/// This is a plain tower service instead of an axum middleware, because a middleware would clone
/// the handler for each request.
fn serve(
    endpoint: Arc<Endpoint>,
    handler: &mut Route,
    mut request: Request,
) -> impl Future<Output = Result<Response, Infallible>> + Send + use<> {
    let started = Instant::now();
    let mut audit_record = AuditRecord::new(Arc::clone(&endpoint), &request);
    let admission = endpoint.admit(&request, &mut audit_record);

    let span = tracing::trace_span!(target: "trace", "request", call = endpoint.operation.name);
    let context = request.headers().get(trace::TRACEPARENT);
    trace::continue_from(&span, context.and_then(|context| context.to_str().ok()));

    let handled = match admission {
        Ok(()) => {
            if let Some(tenant) = audit_record.tenant.clone() {
                request.extensions_mut().insert(tenant);
            }
            // Convert a panic in the handler into an error response. This has no effect in a build
            // that aborts on panic.
            Ok(AssertUnwindSafe(handler.call(request).instrument(span)).catch_unwind())
        }
        Err(error) => Err(error),
    };

    async move {
        // Yield to other tasks if this poll has used up its time. Requests inside a batch skip
        // this: the batch already yields before each request, and yielding here could reorder the
        // requests.
        if !endpoint.api.in_batch
            && let Some(peer) = &audit_record.peer
        {
            peer.admitted.budget.step().await;
        }

        let response = match handled {
            Ok(handled) => handled.await.unwrap_or_else(|panic| {
                let text = panic
                    .downcast_ref::<&str>()
                    .copied()
                    .or_else(|| panic.downcast_ref::<String>().map(String::as_str));
                Ok(ApiError::from(internal(text.unwrap_or("no message"))).into_response())
            })?,
            Err(error) => error.into_response(),
        };

        let mut response = endpoint.api.respond(response);
        audit_record.finish(response.status());
        if response.status() == StatusCode::UNAUTHORIZED {
            // Close the connection, so that an unauthenticated client cannot occupy one of the
            // node's limited connection slots.
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(CONNECTION, close);
        }

        endpoint.latency.observe(started.elapsed().as_secs_f64());
        Ok(response)
    }
}

impl Endpoint {
    /// Checks the request's origin, access token and permission, and applies the rate limit to
    /// reads. Also rejects query parameters if the endpoint defines none.
    fn admit(&self, request: &Request, audit_record: &mut AuditRecord) -> Result<(), ApiError> {
        if let Some(mut permission) = self.operation.permission {
            let mut scope = self.operation.scope;
            browser::check(request, &self.operation.path, &self.api)?;
            // An ID prefix is public, so only an operator may use it to specify a session. A
            // malformed ID is ignored here, because the handler rejects it.
            if scope == Scope::Session {
                let id = segment(request.uri(), "id", RESOURCE_SEGMENT).unwrap_or_default();
                if let Ok(SessionRef::Prefix(_)) = SessionRef::parse(&id) {
                    permission = Permission::Operate;
                    scope = Scope::Everything;
                    audit_record.permission = Some(permission);
                }
            }

            let authorization = request
                .headers()
                .get(AUTHORIZATION)
                .map(HeaderValue::as_bytes);
            let peer = request.extensions().get::<Arc<Peer>>();
            let certificate = peer.and_then(|peer| peer.certificate.as_ref());
            let tokens = self.api.access.tokens();
            let tenant = tokens
                .authenticate(authorization, certificate)
                .ok_or_else(|| unauthenticated(authorization, permission))?;

            audit_record.tenant = Some(tenant.clone());
            if let Some(peer) = peer {
                peer.admitted.identify(&tenant);
            }

            let name = |field| segment(request.uri(), field, RESOURCE_SEGMENT);
            match scope {
                Scope::Everything => tenant.check(permission, AccessScope::Everything),
                Scope::Some | Scope::Session => tenant.check(permission, AccessScope::Some),
                Scope::Lock => tenant.check(permission, AccessScope::Lock(&name("name")?)),
                Scope::Ring => tenant.check(permission, AccessScope::Ring(&name("ring")?)),
            }?;

            // `Caller` applies the rate limit to writes, because it knows which operations are
            // exempt.
            if request.method().is_safe() {
                tenant.count_request()?;
            }
        }

        if !self.has_query && request.uri().query().is_some() {
            query::<NoFields>(request.uri())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn operations_have_unique_names() {
        let operations = operations();
        let names: BTreeSet<_> = operations.iter().map(|operation| &operation.name).collect();
        assert_eq!(names.len(), operations.len());
    }
}
