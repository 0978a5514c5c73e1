//! The metadata of API operations, from which the router and the OpenAPI document are built.

use serde_json::Value;
use utoipa::openapi::{OpenApi, RefOr, Schema};

use super::call::Handler;
use crate::config::Permission;

/// An API operation: an HTTP method and a path, with their handler and metadata.
pub(super) struct Operation {
    /// The required permission, or `None` if the operation does not require an access token.
    pub(super) permission: Option<Permission>,
    pub(super) scope: Scope,
    /// Whether the operation is allowed in a batch. Such an operation must respond promptly and
    /// with a small body.
    pub(super) batching: Batching,
    /// The operation's name in the metrics and in the OpenAPI document.
    pub(super) name: String,
    pub(super) path: String,
    /// The HTTP method in lowercase, as in an OpenAPI document.
    pub(super) method: String,
    /// The operation's entry in the OpenAPI document.
    pub(super) description: Value,
    /// The schemas of the request and response bodies.
    pub(super) schemas: Vec<(String, RefOr<Schema>)>,
    pub(super) handler: Handler,
}

/// The locks and rings for which the client needs the permission. See
/// [`crate::access::AccessScope`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Everything,
    /// At least one lock or ring. The handler checks the permission for the specific locks or rings
    /// that it accesses.
    Some,
    /// The lock in the path.
    Lock,
    /// The ring in the path.
    Ring,
    /// The same as `Some`, unless the path specifies the session by its ID prefix. The prefix is
    /// public, so the client then needs the `operate` permission for all locks and rings.
    Session,
}

/// See [`Operation::batching`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Batching {
    Allowed,
    Forbidden,
}

impl Operation {
    pub(super) fn new(
        permission: Option<Permission>,
        scope: Scope,
        batching: Batching,
        (document, handler): (OpenApi, Handler),
    ) -> Self {
        let components = document.components.unwrap_or_default();
        let (path, item) = document
            .paths
            .paths
            .into_iter()
            .next()
            .expect("a handler has a path");
        let item = serde_json::to_value(item).expect("an OpenAPI document is JSON");
        let Some((method, description)) = item.as_object().and_then(|item| item.iter().next())
        else {
            unreachable!("a handler has a method")
        };
        let name = description["operationId"].as_str();
        Self {
            permission,
            scope,
            batching,
            name: name.unwrap_or_default().to_owned(),
            path,
            method: method.clone(),
            description: description.clone(),
            schemas: components.schemas.into_iter().collect(),
            handler,
        }
    }

    /// Whether the operation defines any parameters in the given location, such as `query`.
    pub(super) fn has_parameters_in(&self, location: &str) -> bool {
        self.description["parameters"]
            .as_array()
            .is_some_and(|parameters| {
                parameters
                    .iter()
                    .any(|parameter| parameter["in"] == location)
            })
    }
}
