//! `/metrics` and the service discovery of a server. See `docs/reference/operations/monitoring.md`.
//!
//! **Invariant:** a scrape needs no quorum and visits no replica. It reads counters, and the records of services, nodes and volumes.
//! **Invariant:** only the leader exports a series per service, node, volume or secret, so that each exists once.

mod cluster;
mod discovery;
mod raft;
pub(crate) mod tasks;
mod volumes;
mod workloads;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Extension, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use gantry_raft::Health;
use gantry_rpc::task;
use gantry_rpc::{Caller, Credentials};
use gantry_telemetry::{Refusal, Scrape, Visibility, describe_process};
use hyper::HeaderMap;
use hyper::header::CONTENT_TYPE;
use tokio::sync::Semaphore;

use crate::access::authorize_scrape;
use crate::context::Context;

/// How long a scrape waits for a quorum before it reports none.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// Responses that are computed at once. Each takes a thread.
const RESPONSES_MAX: usize = 2;

#[derive(Clone)]
struct Exporter {
    context: Arc<Context>,
    credentials: Credentials,
    data_dir: PathBuf,
    responses: Arc<Semaphore>,
}

/// Returns the paths, which authorize their callers: `/metrics`, which pods reach too, and those of the service discovery.
pub fn paths(context: &Arc<Context>, credentials: Credentials, data_dir: PathBuf) -> (Router, Router) {
    let exporter = Exporter {
        context: context.clone(),
        credentials,
        data_dir,
        responses: Arc::new(Semaphore::new(RESPONSES_MAX)),
    };
    let discovery = Router::new()
        .route("/discovery/servers", get(servers))
        .route("/discovery/nodes", get(nodes))
        .with_state(exporter.clone());
    (
        Router::new().route("/metrics", get(metrics)).with_state(exporter),
        discovery,
    )
}

async fn metrics(
    State(exporter): State<Exporter>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
) -> Result<Response, Refusal> {
    let visibility = authorize_scrape(&exporter.context, &caller, &headers)?;
    let health = exporter.context.raft.health(QUORUM_TIMEOUT).await;
    exporter
        .respond(move |exporter| exporter.scrape(&visibility, health).into_response())
        .await
}

async fn servers(
    State(exporter): State<Exporter>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
) -> Result<Response, Refusal> {
    authorize_scrape(&exporter.context, &caller, &headers)?;
    Ok(json(&discovery::servers(&exporter.context.raft.members())))
}

async fn nodes(
    State(exporter): State<Exporter>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
) -> Result<Response, Refusal> {
    authorize_scrape(&exporter.context, &caller, &headers)?;
    exporter
        .respond(|exporter| json(&discovery::nodes(&exporter.context.raft.state())))
        .await
}

fn json(value: &serde_json::Value) -> Response {
    ([(CONTENT_TYPE, "application/json")], value.to_string()).into_response()
}

impl Exporter {
    /// Computes a response off the async workers, since its cost grows with the cluster.
    async fn respond(self, compute: impl FnOnce(&Self) -> Response + Send + 'static) -> Result<Response, Refusal> {
        let permit = self.responses.clone().acquire_owned().await;
        let computed = task::spawn_blocking(move || {
            let _permit = permit;
            compute(&self)
        });
        let failed = |error| Refusal::Unavailable(format!("failed to compute the response: {error}"));
        computed.await.map_err(failed)
    }

    fn scrape(&self, visibility: &Visibility, health: Health) -> Scrape {
        let context = &self.context;
        let mut scrape = Scrape::default();
        let state = context.raft.state();
        let is_leader = health.leader == Some(context.server);
        if *visibility == Visibility::Cluster {
            describe_process(&mut scrape, &self.credentials.identity(), &self.data_dir);
            context.instruments.describe(&mut scrape);
            raft::describe(&mut scrape, context, health);
            raft::describe_agreement(&mut scrape, context, is_leader, &self.data_dir);
            cluster::describe_totals(&mut scrape, &state);
            if is_leader {
                cluster::describe_nodes(&mut scrape, &state);
                tasks::describe(&mut scrape, context.task_statuses.reports(context.env.monotonic()));
            }
        }
        if is_leader {
            workloads::describe(&mut scrape, &state, visibility);
            volumes::describe(&mut scrape, &state, visibility, context.env.now());
        }
        scrape
    }
}
