//! `/metrics` of an agent. See `docs/reference/operations/monitoring.md`.
//!
//! **Invariant:** nothing is sampled for it between scrapes.
//! Out of scope: standalone containers, which belong to no namespace and are visible only to admins.

mod containers;
pub(crate) mod health;
mod ingress;
pub(crate) mod kubelet;
mod tokens;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use gantry_ingress::Report;
use gantry_rpc::http::KUBELET_PREFIX;
use gantry_rpc::{Credentials, ServerPool};
use gantry_telemetry::{Refusal, Scrape, Visibility, describe_process};
use hyper::HeaderMap;
use tokio::sync::Semaphore;

use crate::drivers::containers::Containers;
use crate::host::blocking;
use crate::node::context::Shared;
use tokens::TokenCache;

/// Scrapes that are computed at once. Each takes a thread.
const SCRAPES_MAX: usize = 2;

/// How long a scrape waits for the ingress process, which must not hide the node's other metrics.
const INGRESS_TIMEOUT: Duration = Duration::from_secs(3);

/// What the metrics are read from.
pub(crate) struct Sources {
    pub(crate) shared: Arc<Shared>,
    pub(crate) containers: Containers,
    pub(crate) credentials: Credentials,
    pub(crate) data_dir: PathBuf,
    /// They authorize the callers.
    pub(crate) servers: ServerPool,
    /// The name of the node.
    pub(crate) node: String,
}

#[derive(Clone)]
struct Exporter {
    sources: Arc<Sources>,
    tokens: Arc<TokenCache>,
    scrapes: Arc<Semaphore>,
}

/// Returns the paths for the agent's own port, and those for the kubelet's.
pub(crate) fn paths(sources: Sources) -> (Router, Router) {
    let exporter = Exporter {
        tokens: Arc::new(TokenCache::new(sources.servers.clone())),
        sources: Arc::new(sources),
        scrapes: Arc::new(Semaphore::new(SCRAPES_MAX)),
    };
    let kubelet = kubelet::paths(&exporter);
    let own = Router::new().route("/metrics", get(metrics)).with_state(exporter);
    (own.nest(KUBELET_PREFIX, kubelet.clone()), kubelet)
}

async fn metrics(State(exporter): State<Exporter>, headers: HeaderMap) -> Result<Response, Refusal> {
    let visibility = exporter.tokens.authorize(&headers, &[]).await?;
    let permit = exporter.scrapes.acquire_owned().await;
    let sources = exporter.sources;
    let report = tokio::time::timeout(INGRESS_TIMEOUT, sources.shared.ingress.report("")).await;
    let report = report.unwrap_or_else(|_| Report {
        problems: vec!["does not respond".to_string()],
        ..Report::default()
    });
    blocking(move || {
        let _permit = permit;
        sources.scrape(&visibility, &report).map(IntoResponse::into_response)
    })
    .await
}

impl Sources {
    fn scrape(&self, visibility: &Visibility, report: &Report) -> Result<Scrape, Refusal> {
        let mut scrape = Scrape::default();
        if *visibility == Visibility::Cluster {
            describe_process(&mut scrape, &self.credentials.identity(), &self.data_dir);
            let has_session = self.shared.has_session.load(Ordering::Relaxed);
            let help = "Whether the agent has a session with the leader";
            scrape.gauge("agent_has_session", help, f64::from(has_session));
            ingress::describe_totals(&mut scrape, report);
        }
        ingress::describe_routes(&mut scrape, report, visibility);
        let records = self.shared.disk.records();
        let mut records = records.map_err(|error| Refusal::Unavailable(error.to_string()))?;
        records.retain(|record| visibility.includes(record.item.namespace.as_str()));
        containers::describe(&mut scrape, &self.shared.outbox, &self.containers, &records);
        Ok(scrape)
    }
}
