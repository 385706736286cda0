//! Exports spans to an OpenTelemetry collector, with OTLP over gRPC.
//!
//! **Invariant:** no request waits for the collector. Spans are queued for a thread, and dropped while the queue is full.

use std::collections::HashMap;
use std::time::Duration;

use axum::http::{HeaderMap, Uri};
use gantry_model::ApiError;
use opentelemetry::KeyValue;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::{Level, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::{Layer, Registry};

/// The target of the spans that are exported. Their level is `debug`, so they are disabled unless there is an exporter.
pub const SPAN_TARGET: &str = "gantry_trace";

/// How long a stopping process waits for its last spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Exports spans until it is dropped.
#[derive(Debug)]
pub struct TraceExporter(SdkTracerProvider);

impl TraceExporter {
    /// Creates the exporter of a process on `host`. It connects on demand, on the current Tokio runtime.
    ///
    /// # Errors
    /// Fails if the endpoint is not an `http` URL, or an `OTEL_EXPORTER_OTLP_*` variable is invalid.
    pub fn start(endpoint: &str, service: &'static str, host: String) -> Result<Self, ApiError> {
        let invalid = |reason: String| ApiError::invalid(format!("OTLP endpoint {endpoint}"), reason);
        if !endpoint
            .parse::<Uri>()
            .is_ok_and(|uri| uri.scheme_str() == Some("http"))
        {
            return Err(invalid("expected http://HOST:PORT".to_string())
                .hint("for TLS, run a collector on this machine and let it forward the traces"));
        }
        let exporter = SpanExporter::builder().with_tonic().with_endpoint(endpoint).build();
        let exporter = exporter.map_err(|error| invalid(error.to_string()))?;
        let resource = Resource::builder().with_service_name(service).with_attributes([
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("host.name", host),
        ]);
        let provider = SdkTracerProvider::builder().with_resource(resource.build());
        Ok(Self(provider.with_batch_exporter(exporter).build()))
    }

    /// Returns the layer that passes the spans of [`SPAN_TARGET`] to this exporter.
    #[must_use]
    pub fn layer(&self) -> Box<dyn Layer<Registry> + Send + Sync> {
        let layer = tracing_opentelemetry::layer::<Registry>()
            .with_tracer(self.0.tracer("gantry"))
            .with_location(false)
            .with_threads(false)
            .with_target(false);
        Box::new(layer.with_filter(Targets::new().with_target(SPAN_TARGET, Level::DEBUG)))
    }
}

impl Drop for TraceExporter {
    fn drop(&mut self) {
        if let Err(error) = self.0.shutdown_with_timeout(FLUSH_TIMEOUT) {
            tracing::warn!(%error, "failed to export the last traces");
        }
    }
}

/// Makes a span that has not been entered a child of the caller's span, if the request has a W3C `traceparent` header.
pub fn continue_trace(span: &Span, headers: &HeaderMap) {
    const HEADER: &str = "traceparent";
    if !span.is_disabled()
        && let Some(parent) = headers.get(HEADER).and_then(|value| value.to_str().ok())
    {
        let carrier = HashMap::from([(HEADER.to_string(), parent.to_string())]);
        // Fails if only the log has enabled the span.
        span.set_parent(TraceContextPropagator::new().extract(&carrier)).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_must_be_an_http_url() {
        for endpoint in ["collector:4317", "https://collector:4317", ""] {
            let error = TraceExporter::start(endpoint, "test", String::new()).unwrap_err();
            assert_eq!(error.reason, "expected http://HOST:PORT");
        }
    }
}
