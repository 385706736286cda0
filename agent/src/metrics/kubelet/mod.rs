//! The paths of the kubelet that monitoring systems read. See `docs/reference/kubernetes/monitoring.md`.
//!
//! **Invariant:** they only read, and every caller is a server or has a token that a server has authorized.

mod exposition;
mod logs;
mod sample;
mod summary;

use std::net::IpAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use gantry_model::ApiError;
use gantry_model::object::Role;
use gantry_model::system_ports::KUBELET_PORT;
use gantry_proto::api::Empty;
use gantry_proto::internal::session_client::SessionClient;
use gantry_rpc::{Caller, Idempotency, WithLimits};
use gantry_telemetry::Refusal;
use hyper::header::CONTENT_TYPE;
use tokio::net::TcpListener;
use tonic::transport::Channel;

use self::sample::NodeSample;
use super::Exporter;
use crate::host::blocking;

/// The interval over which the summary measures the CPU.
const CPU_WINDOW: Duration = Duration::from_secs(1);

const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const JSON: &str = "application/json";

/// Listens on the kubelet's port, or on any other if a kubelet or another agent has it. The Node shows which.
pub(crate) async fn listen(address: IpAddr) -> Result<TcpListener, ApiError> {
    if let Ok(listener) = TcpListener::bind((address, KUBELET_PORT)).await {
        return Ok(listener);
    }
    let listener = TcpListener::bind((address, 0)).await;
    listener.map_err(|error| ApiError::unavailable("agent", format!("failed to listen on {address}: {error}")))
}

/// Returns the route table.
pub(super) fn paths(exporter: &Exporter) -> Router {
    let text = |describe: fn(&NodeSample) -> String| {
        get(move |State(exporter): State<Exporter>| async move {
            let sample = measure(&exporter).await?;
            Ok::<_, Refusal>(([(CONTENT_TYPE, TEXT)], describe(&sample)).into_response())
        })
    };
    let guarded = |resources: &'static [&'static str], router: Router<Exporter>| {
        router.route_layer(middleware::from_fn_with_state((exporter.clone(), resources), authorize))
    };
    let metrics = Router::new()
        .route("/metrics", get(kubelet_metrics))
        .route("/metrics/cadvisor", text(exposition::cadvisor))
        // The usual ServiceMonitor scrapes these two, and a missing path raises the alert `TargetDown`.
        .route("/metrics/probes", get(|| async { ([(CONTENT_TYPE, TEXT)], "") }))
        .route("/metrics/slis", get(|| async { ([(CONTENT_TYPE, TEXT)], "") }))
        .route("/metrics/resource", text(exposition::resource));
    let stats = Router::new().route("/stats/summary", get(stats_summary));
    let health = Router::new().route("/healthz", get(|| async { "ok" }));
    let pods = Router::new()
        .route("/pods", get(list_pods))
        .route("/pods/", get(list_pods));
    let files = Router::new()
        .route("/logs", get(logs::serve))
        .route("/logs/", get(logs::serve))
        .route("/logs/{*path}", get(logs::serve));
    guarded(&["nodes/metrics"], metrics)
        .merge(guarded(&["nodes/log", "nodes/proxy"], files))
        .merge(guarded(&["nodes/stats"], stats))
        .merge(guarded(&["nodes/healthz", "nodes/proxy"], health))
        .merge(guarded(&["nodes/pods", "nodes/proxy"], pods))
        .with_state(exporter.clone())
}

/// The caller must be allowed to get one of the resources. A server has already authorized the user of its node proxy.
async fn authorize(
    State((exporter, resources)): State<(Exporter, &'static [&'static str])>,
    request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    let (head, body) = request.into_parts();
    let caller = head.extensions.get::<Caller>();
    if caller.is_none_or(|caller| caller.require(&[Role::Server]).is_err()) {
        exporter.tokens.authorize(&head.headers, resources).await?;
    }
    Ok(next.run(Request::from_parts(head, body)).await)
}

async fn measure(exporter: &Exporter) -> Result<NodeSample, Refusal> {
    let permit = exporter.scrapes.clone().acquire_owned().await;
    let sources = exporter.sources.clone();
    let sample = blocking(move || {
        let _permit = permit;
        NodeSample::take(&sources)
    });
    sample.await.map_err(|error| Refusal::Unavailable(error.to_string()))
}

async fn measure_with_volumes(exporter: &Exporter) -> Result<NodeSample, Refusal> {
    let mut sample = measure(exporter).await?;
    sample.volumes = exporter.sources.shared.csi.stats().await;
    Ok(sample)
}

async fn kubelet_metrics(State(exporter): State<Exporter>) -> Result<Response, Refusal> {
    let sample = measure_with_volumes(&exporter).await?;
    Ok(([(CONTENT_TYPE, TEXT)], exposition::kubelet(&sample)).into_response())
}

async fn stats_summary(State(exporter): State<Exporter>) -> Result<Response, Refusal> {
    let before = measure(&exporter).await?;
    tokio::time::sleep(CPU_WINDOW).await;
    let now = measure_with_volumes(&exporter).await?;
    Ok(([(CONTENT_TYPE, JSON)], summary::of(&before, &now).to_string()).into_response())
}

/// An agent has no Pod objects, so it asks a server.
async fn list_pods(State(exporter): State<Exporter>) -> Result<Response, Refusal> {
    let call = |channel: Channel| async move { SessionClient::new(channel).with_limits().list_pods(Empty {}).await };
    let list = exporter.sources.servers.call(Idempotency::Idempotent, call).await;
    let list = list.map_err(|error| Refusal::Unavailable(error.to_string()))?;
    Ok(([(CONTENT_TYPE, JSON)], list.json).into_response())
}
