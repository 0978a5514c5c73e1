//! Sends traces to a collector, with the HTTP protocol of OpenTelemetry.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use lockring_client::{Call, Connection, Endpoint};
use opentelemetry::trace::TracerProvider;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The export of traces to a collector. Dropping it sends the remaining spans.
#[derive(Debug)]
pub struct Traces(SdkTracerProvider);

impl Drop for Traces {
    fn drop(&mut self) {
        // An error makes no difference, because the process ends anyway.
        let _ = self.0.shutdown_with_timeout(TIMEOUT);
    }
}

/// Starts to send traces to the collector at this URL.
pub(super) fn start(url: &str) -> Result<(Traces, SdkTracer), String> {
    let invalid = |error: &dyn std::fmt::Display| format!("--otlp {url}: {error}");
    let endpoint = Endpoint::parse(url).map_err(|error| invalid(&error))?;
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(Collector(endpoint))
        .with_protocol(Protocol::HttpJson)
        // `Collector` appends the path to that of its endpoint.
        .with_endpoint("http://collector/v1/traces")
        .build()
        .map_err(|error| invalid(&error))?;
    let provider = SdkTracerProvider::builder()
        .with_resource(Resource::builder().with_service_name("lockring").build())
        .with_batch_exporter(exporter)
        .build();
    let tracer = provider.tracer("lockring");
    Ok((Traces(provider), tracer))
}

/// The connection to the collector. The exporter calls it from its own thread, so it may block.
#[derive(Debug)]
struct Collector(Endpoint);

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
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let sent = async {
                let mut connection = Connection::open(&self.0, None, TIMEOUT).await?;
                let call = Call {
                    key: None,
                    ..Call::post(request.uri().path(), "", request.body())
                };
                let response = connection.call(call).await?;
                let reply = Response::builder().status(response.status);
                Ok(reply.body(Bytes::copy_from_slice(response.body))?)
            };
            runtime.block_on(async { tokio::time::timeout(TIMEOUT, sent).await })?
        })
    }
}
