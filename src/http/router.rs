//! Routes each HTTP request to the endpoints of its path.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::Uri;
use lockring_client::wire::ErrorCode;
use tower::service_fn;

use super::api::Api;
use super::batch::Batchable;
use super::call::{Call, Client, Input};
use super::endpoint::resources;
use super::error::{ApiError, truncate};
use super::operation::Batching;
use super::routes::{operations, operations_with};
use super::ui;

impl Api {
    /// Builds the router for all endpoints. Build the router once, and clone it as needed.
    pub(super) fn router(&self) -> Router {
        let batchable = operations()
            .into_iter()
            .filter(|operation| operation.batching == Batching::Allowed);
        let batchable = Batchable::new(resources(self, batchable));

        let api = self.clone();
        let no_route = move |uri: Uri| async move {
            let path = truncate(uri.path());
            let detail =
                format!("unknown path {path}; if a lock name contains `/`, encode it as %2F");
            api.respond(api.finish(Err(ApiError::new(ErrorCode::NotFound, detail))))
        };
        let mut router = ui::add_files(Router::new())
            .method_not_allowed_fallback(no_route.clone())
            .fallback(no_route);

        for (path, resource) in resources(self, operations_with(batchable)) {
            let shared = Arc::new((self.clone(), resource));
            let service = service_fn(move |request| {
                let shared = Arc::clone(&shared);
                let call = shared.0.call_of(request);
                async move {
                    let (api, resource) = &*shared;
                    Ok::<_, Infallible>(api.respond(resource.serve(call).await))
                }
            });
            router = router.route_service(&path, service);
        }
        router
    }

    fn call_of(&self, request: Request) -> Call {
        let (mut parts, body) = request.into_parts();
        let client = Client {
            api: self.clone(),
            peer: parts.extensions.remove().expect("the listener adds it"),
            tenant: None,
        };
        Call {
            client,
            method: parts.method,
            uri: parts.uri,
            input: Input::Request {
                headers: parts.headers,
                body,
            },
        }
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
