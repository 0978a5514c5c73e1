//! Sends individual HTTP requests to one node. Requests are never retried or redirected to another
//! node, so a test sees exactly how that node responded.

use std::time::Duration;

use anyhow::{Context, bail};
use lockring_client::{Call, Connection, Endpoint, Method, Response, Tls};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::options::TOKEN;
use crate::wait::wait_for;

/// A client for the HTTP API of one node.
#[derive(Clone, Debug)]
pub struct Api {
    url: String,
    tls: Option<Tls>,
    token: Option<String>,
}

/// A response from the HTTP API.
#[derive(Clone, Debug, PartialEq)]
pub struct ApiResponse {
    /// HTTP status.
    pub status: u16,
    /// `Lockring-Revision` header.
    pub revision: Option<u64>,
    /// `Lockring-Fence` header.
    pub fence: Option<u64>,
    /// The body, or null if it is not JSON.
    pub body: Value,
}

/// How long [`Api::init`] keeps retrying. Generous, because tests run in parallel on loaded hosts.
const INIT_TIMEOUT: Duration = Duration::from_secs(90);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The server responds to every request within 25 s, even if the request is still waiting for a
/// lock.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

impl Api {
    /// Creates a client for a URL such as `http://127.0.0.1:7420`.
    #[must_use]
    pub fn new(url: &str) -> Self {
        Self {
            url: url.trim_end_matches('/').to_owned(),
            tls: None,
            token: None,
        }
    }

    /// Creates a client for an `https` URL. The server's certificate must be signed by `ca`, a CA
    /// certificate in PEM format.
    ///
    /// # Errors
    /// Returns an error if `ca` is not a certificate.
    pub fn with_ca(url: &str, ca: &str) -> anyhow::Result<Self> {
        Ok(Self {
            tls: Some(Tls::builder().ca_pem(ca.as_bytes()).build()?),
            ..Self::new(url)
        })
    }

    /// Returns a copy of this client that authenticates with the given access token.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self {
            token: Some(token.to_owned()),
            ..self.clone()
        }
    }

    /// The node's base URL, without a trailing slash.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The node's address as `HOST:PORT`.
    #[must_use]
    pub fn address(&self) -> &str {
        let (_, address) = self.url.split_once("://").unwrap_or(("", &self.url));
        address
    }

    /// Sends a GET request.
    ///
    /// # Errors
    /// Returns an error if there is no response.
    pub async fn get(&self, path: &str) -> anyhow::Result<ApiResponse> {
        self.call(Call::get(path)).await
    }

    /// Sends a POST request.
    ///
    /// # Errors
    /// Returns an error if there is no response.
    pub async fn post(&self, path: &str, body: Value) -> anyhow::Result<ApiResponse> {
        self.send(Method::Post, path, None, body).await
    }

    /// Initializes the cluster, retrying until the request succeeds. All nodes must be new, which
    /// means that they have never belonged to a cluster.
    ///
    /// # Errors
    /// Returns an error if the request does not succeed within 90 s.
    pub async fn init(&self) -> anyhow::Result<()> {
        wait_for("a new cluster", INIT_TIMEOUT, async || {
            let init = json!({"single": true, "new_nodes": true});
            self.with_token(TOKEN)
                .post("/v1/cluster", init)
                .await
                .ok()?
                .expect(200)
                .ok()
                .map(drop)
        })
        .await
    }

    /// Sends a PUT request.
    ///
    /// # Errors
    /// Returns an error if there is no response.
    pub async fn put(&self, path: &str, body: Value) -> anyhow::Result<ApiResponse> {
        self.send(Method::Put, path, None, body).await
    }

    /// Sends a POST request with an `Idempotency-Key` header. The request asks for an asynchronous
    /// response, so an acquire request that is queued can return status 202.
    ///
    /// # Errors
    /// Returns an error if there is no response.
    pub async fn post_idempotent(
        &self,
        path: &str,
        idempotency_key: &str,
        body: Value,
    ) -> anyhow::Result<ApiResponse> {
        self.send(Method::Post, path, Some(idempotency_key), body)
            .await
    }

    /// Sends a DELETE request.
    ///
    /// # Errors
    /// Returns an error if there is no response.
    pub async fn delete(&self, path: &str) -> anyhow::Result<ApiResponse> {
        let method = Method::Delete;
        self.call(Call {
            method,
            ..Call::get(path)
        })
        .await
    }

    /// Sends a request with a JSON body.
    async fn send(
        &self,
        method: Method,
        path: &str,
        idempotency_key: Option<&str>,
        body: Value,
    ) -> anyhow::Result<ApiResponse> {
        let body = body.to_string();
        let call = Call {
            method,
            key: idempotency_key,
            prefer: idempotency_key.and(Some("respond-async")),
            body: body.as_bytes(),
            ..Call::get(path)
        };
        self.call(call).await
    }

    /// Sends a request over a new connection and reads the response.
    async fn call(&self, call: Call<'_>) -> anyhow::Result<ApiResponse> {
        let exchange = async {
            let endpoint = Endpoint::parse_with(&self.url, self.tls.as_ref())?;
            let token = self.token.as_deref();
            let mut connection = Connection::open(&endpoint, token, CONNECT_TIMEOUT).await?;
            anyhow::Ok(ApiResponse::from(connection.call(call).await?))
        };
        timeout(RESPONSE_TIMEOUT, exchange)
            .await
            .context("the request timed out")
            .flatten()
            .with_context(|| format!("{:?} {}{}", call.method, self.url, call.path))
    }
}

impl From<Response<'_>> for ApiResponse {
    fn from(response: Response<'_>) -> Self {
        Self {
            status: response.status,
            revision: response.revision,
            fence: response.fence,
            body: serde_json::from_slice(response.body).unwrap_or_default(),
        }
    }
}

impl ApiResponse {
    /// Returns the body if the response has the expected status.
    ///
    /// # Errors
    /// Returns an error if the response has a different status.
    pub fn expect(self, status: u16) -> anyhow::Result<Value> {
        if self.status != status {
            let detail = self.body["detail"]
                .as_str()
                .map(str::to_owned)
                .unwrap_or_else(|| self.body.to_string());
            bail!("status {} instead of {status}: {detail}", self.status);
        }
        Ok(self.body)
    }
}
