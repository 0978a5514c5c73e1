//! The state that all requests share, and the headers that are added to all responses.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use axum::http::header::{CACHE_CONTROL, CONNECTION};
use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;
use lockring_client::wire::header;
use lockring_core::NodeId;
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use super::error::ApiError;
use super::metrics::Metrics;
use super::success::Success;
use super::timeouts::Timeouts;
use crate::access::Access;
use crate::service::{Role, Service};

const LEADER: HeaderName = HeaderName::from_static(header::LEADER);
const CLUSTER: HeaderName = HeaderName::from_static(header::CLUSTER);

/// The HTTP API of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Api(Arc<ApiState>);

/// The state that all requests share.
#[derive(Debug)]
pub struct ApiState {
    pub(super) service: Service,
    pub(super) access: Access,
    pub(super) timeouts: Timeouts,
    pub(super) metrics: Metrics,
    role: watch::Receiver<Role>,
    leader: RwLock<CachedLeader>,
    cluster: OnceLock<HeaderValue>,
}

impl Deref for Api {
    type Target = ApiState;

    fn deref(&self) -> &ApiState {
        &self.0
    }
}

/// The leader's API address, cached for the current term.
#[derive(Debug, Default)]
struct CachedLeader {
    /// The term and the leader that the address belongs to.
    key: Option<(u64, NodeId)>,
    api: Option<HeaderValue>,
}

impl Api {
    /// Creates the HTTP API for `service`.
    #[must_use]
    pub fn new(service: Service, access: Access, timeouts: Timeouts) -> Self {
        let state = ApiState {
            metrics: Metrics::new(service.clone(), access.clone()),
            role: service.roles(),
            service,
            access,
            timeouts,
            leader: RwLock::default(),
            cluster: OnceLock::new(),
        };
        Self(Arc::new(state))
    }

    /// Lets another component of the node register its metrics, so that `/metrics` includes them.
    pub fn register(&self, add: impl FnOnce(&mut Registry)) {
        self.metrics.register(add);
    }

    /// Converts an error into its response, and counts it.
    pub(super) fn finish(&self, result: Result<Success, ApiError>) -> Success {
        let mut response = result.unwrap_or_else(|error| {
            let (code, problem) = error.respond(&self.service);
            self.metrics.count_error(code.as_str());
            problem
        });
        response
            .revision
            .get_or_insert_with(|| self.service.revision());
        response
    }

    /// Builds the HTTP response, with the headers that are common to all responses.
    pub(super) fn respond(&self, response: Success) -> Response {
        let mut response = response.into_response();

        // Close the connection if this node has failed the request or cannot reach a quorum. Behind
        // a load balancer, a client can reach another node only by reconnecting. The status alone
        // is not sufficient, because a batch has status 200 even if all of its requests fail.
        let has_failed = response.status().is_server_error();
        let headers = response.headers_mut();
        if has_failed || !self.role.borrow().reaches_quorum {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        // Without this header, a proxy may cache a response, and call a stale token current.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let Some(leader) = self.leader() {
            headers.insert(LEADER, leader);
        }
        if let Some(cluster) = self.cluster() {
            headers.insert(CLUSTER, cluster.clone());
        }
        response
    }

    /// The cluster incarnation as a header value. The value is cached, because it never changes
    /// after this node has joined a cluster.
    fn cluster(&self) -> Option<&HeaderValue> {
        let cached = &self.cluster;
        if cached.get().is_none()
            && let Some(incarnation) = self.service.cluster_incarnation()
        {
            let name = HeaderValue::from_str(&incarnation).expect("the value is ASCII");
            return Some(cached.get_or_init(|| name));
        }
        cached.get()
    }

    /// The leader's API address as a header value, or `None` if no usable leader is known.
    fn leader(&self) -> Option<HeaderValue> {
        let (term, leader) = {
            let role = self.role.borrow();
            (role.term, role.usable_leader()?)
        };
        let cached = self.leader.read();
        if cached.key == Some((term, leader)) && cached.api.is_some() {
            return cached.api.clone();
        }
        drop(cached);

        let api = self.service.api_of(leader)?;
        let api = HeaderValue::try_from(api).ok()?;
        *self.leader.write() = CachedLeader {
            key: Some((term, leader)),
            api: Some(api.clone()),
        };
        Some(api)
    }
}
