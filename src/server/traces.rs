//! Exports traces to an OpenTelemetry collector, using OTLP over HTTP.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use opentelemetry::Key;
use opentelemetry::trace::TracerProvider;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::{EnvResourceDetector, ResourceDetector};
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};
use ureq::Agent;
use ureq::tls::{RootCerts, TlsConfig};

/// The collector of `OTEL_TRACES_EXPORTER=otlp`, if no endpoint is set.
const DEFAULT_COLLECTOR: &str = "http://localhost:4318";
/// The timeout of one request to the collector.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an exiting process waits for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// A guard for the trace exporter. Dropping it flushes the remaining spans.
#[derive(Debug)]
pub(super) struct Traces(SdkTracerProvider);

impl Drop for Traces {
    fn drop(&mut self) {
        // Ignore errors, because the process is exiting anyway.
        let _ = self.0.shutdown_with_timeout(FLUSH_TIMEOUT);
    }
}

/// Returns the URL to which traces are sent, or `None` if tracing is off. `collector` is the value
/// of `--otlp`. The Rust SDK leaves these variables of the [specification] to the application.
///
/// [specification]: https://opentelemetry.io/docs/specs/otel/configuration/
#[must_use]
pub fn traces_url(collector: Option<&str>) -> Option<String> {
    let is_disabled =
        variable("OTEL_SDK_DISABLED").is_some_and(|it| it.eq_ignore_ascii_case("true"));
    let is_otlp = |name: &str| name.trim().eq_ignore_ascii_case("otlp");
    let wants_otlp = variable("OTEL_TRACES_EXPORTER").map(|names| names.split(',').any(is_otlp));
    if is_disabled || wants_otlp == Some(false) || collector == Some("") {
        return None;
    }

    let with_path = |base: &str| format!("{}/v1/traces", base.trim_end_matches('/'));
    collector
        .map(with_path)
        .or_else(|| variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"))
        .or_else(|| {
            variable("OTEL_EXPORTER_OTLP_ENDPOINT")
                .as_deref()
                .map(with_path)
        })
        .or_else(|| wants_otlp.map(|_| with_path(DEFAULT_COLLECTOR)))
}

/// The value of an environment variable. The specification treats an empty value as unset.
fn variable(name: &str) -> Option<String> {
    lockring_client::text::variable(name)?.into_string().ok()
}

fn service_name() -> String {
    let attribute = || {
        EnvResourceDetector::new()
            .detect()
            .get(&Key::new("service.name"))
    };
    variable("OTEL_SERVICE_NAME")
        .or_else(|| attribute().map(|name| name.to_string()))
        .unwrap_or_else(|| "lockring".to_owned())
}

/// Starts exporting traces to `url`.
pub(super) fn start(url: &str) -> Result<(Traces, SdkTracer), String> {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .root_certs(RootCerts::PlatformVerifier);
    let agent = Agent::config_builder().tls_config(tls.build());
    let collector = Collector {
        agent: agent.timeout_global(Some(EXPORT_TIMEOUT)).build().into(),
        is_failing: AtomicBool::new(false),
    };
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(collector)
        .with_protocol(Protocol::HttpJson)
        .with_endpoint(url)
        .build()
        // Redact the URL, because it can contain a password.
        .map_err(|error| error.to_string().replace(url, "URL"))?;
    let provider = SdkTracerProvider::builder()
        .with_resource(
            Resource::builder()
                .with_service_name(service_name())
                .build(),
        )
        .with_batch_exporter(exporter)
        .build();
    let tracer = provider.tracer("lockring");
    Ok((Traces(provider), tracer))
}

/// The HTTP client for the collector. Blocking I/O is safe here, because the exporter runs on a
/// dedicated thread.
#[derive(Debug)]
struct Collector {
    agent: Agent,
    /// Whether the last export failed. Only the first of consecutive failures is logged.
    is_failing: AtomicBool,
}

impl HttpClient for Collector {
    fn send_bytes<'a, 'b>(
        &'a self,
        request: Request<Bytes>,
    ) -> BoxFuture<'b, Result<Response<Bytes>, HttpError>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            let response = self.agent.run(request.map(Vec::from));
            let was_failing = self.is_failing.swap(response.is_err(), Ordering::Relaxed);
            if !was_failing && let Err(error) = &response {
                tracing::warn!(%error, "cannot export traces");
            }
            let (head, mut body) = response?.into_parts();
            Ok(Response::from_parts(head, body.read_to_vec()?.into()))
        })
    }
}
