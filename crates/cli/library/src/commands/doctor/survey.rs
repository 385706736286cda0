//! Collects the measurements of all servers and nodes.

use std::time::Duration;

use gantry_client::session::Target;
use gantry_client::{Client, Config, Context};
use gantry_doctor::{ServerView, Survey};
use gantry_env::{Env, System};
use gantry_model::{ApiError, ErrorCode, Timestamp};
use gantry_proto::api::{DiagnoseRequest, Empty};
use gantry_rpc::diagnostics::clock_skew_ms;
use tokio::task::JoinSet;

use crate::args::Global;

/// The quorum may be lost after it was seen.
const CA_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks every server of the context about itself and its peers, and then the best informed one about the nodes.
///
/// # Errors
/// Fails if no server replies and one refuses the request, which is not a problem of the cluster.
pub async fn collect(global: &Global, client: &Client, workloads: bool) -> Result<Survey, ApiError> {
    let config = Config::from(global);
    // The certificate of a session is short-lived by design.
    let identity = Context::load(&config).ok().filter(|_| Target::read(&config).is_none());
    let mut survey = ask_servers(client).await;
    // An election may be in progress, or the majority may consist of servers that the context does not know.
    if let Some(status) = survey.status().filter(|status| status.leader.is_empty()) {
        client.add_servers(&config, status);
        survey = ask_servers(client).await;
    }
    survey.own_certificate = identity.and_then(|(identity, _)| identity.peer().ok());
    survey.now = System.now();
    if let Some(error) = refusal(&survey).filter(|_| survey.views.is_empty()) {
        return Err(error);
    }
    if survey.has_quorum()
        && let Ok(Ok(ca)) = tokio::time::timeout(CA_TIMEOUT, client.keys().get_ca(&Empty {})).await
    {
        survey.ca_rotation_started_at = (!ca.new_root.is_empty()).then_some(Timestamp(ca.started_at_ms));
    }
    let Some(best) = survey.views.first_mut() else {
        return Ok(survey);
    };
    let request = DiagnoseRequest {
        servers: false,
        nodes: true,
        workloads,
    };
    match client.diagnostics(&best.address, request).await {
        Ok(reply) => {
            best.reply.nodes = reply.nodes;
            best.reply.nodes_skipped = reply.nodes_skipped;
            best.reply.services = reply.services;
            best.reply.replicas = reply.replicas;
        }
        Err(error) => survey.nodes_failure = Some(error),
    }
    Ok(survey)
}

async fn ask_servers(client: &Client) -> Survey {
    let mut survey = Survey::default();
    let mut calls = JoinSet::new();
    for address in client.servers() {
        calls.spawn(ask(client.clone(), address));
    }
    for result in calls.join_all().await {
        match result {
            Ok(view) => survey.views.push(view),
            Err(failure) => survey.failures.push(failure),
        }
    }
    survey.failures.sort_by(|first, other| first.0.cmp(&other.0));
    survey.rank_views();
    survey
}

fn refusal(survey: &Survey) -> Option<ApiError> {
    let mut problems = survey.failures.iter().map(|(_, error)| error);
    problems
        .find(|error| matches!(error.code, ErrorCode::Denied | ErrorCode::Invalid))
        .cloned()
}

async fn ask(client: Client, address: String) -> Result<ServerView, (String, ApiError)> {
    let request = DiagnoseRequest {
        servers: true,
        ..DiagnoseRequest::default()
    };
    let sent = System.now();
    let result = client.diagnostics(&address, request).await;
    match result {
        Ok(reply) => {
            let report = reply.report.as_ref();
            let clock_skew_ms = report.map_or(0, |report| clock_skew_ms(report, sent, System.now()));
            Ok(ServerView {
                address,
                reply,
                clock_skew_ms,
            })
        }
        Err(error) => Err((address, error)),
    }
}
