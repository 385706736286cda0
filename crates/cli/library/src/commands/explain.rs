//! `gantry explain`: explains why an object is not in its desired state or why it was placed where it is. Also shows
//! the headroom for more replicas and the impact of removing a node.

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Client;
use gantry_model::object::Replica;
use gantry_model::resource::Kind;
use gantry_model::{ApiError, ErrorCode, plural};
use gantry_proto::Convert;
use gantry_proto::api::{ExplainReply, ExplainRequest, NodeVerdict};
use serde_json::json;

use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::operations::endpoints::problems;
use crate::operations::names;
use crate::operations::report::excerpt::{self, Culprit};
use crate::operations::report::with_context;
use crate::output::style;

// Arguments of `gantry explain`.
#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// Service, SERVICE.SLOT, replica ID, node, frontend or route
    #[arg(add = ArgValueCompleter::new(complete::replicas))]
    object: String,
    /// Show for each node whether the pending replica (or one more) fits, and if not, why
    #[arg(long)]
    nodes: bool,
}

/// Prints the explanation.
pub async fn run(global: &Global, args: &ExplainArgs) -> Outcome {
    let client = Client::open(global).await?;
    let (namespace, object) = names::resolve(global, &client, &args.object).await?;
    let request = ExplainRequest {
        namespace,
        object,
        nodes: args.nodes,
        ..ExplainRequest::default()
    };
    let reply = client.cluster().explain(&request).await;
    let reply = match reply {
        Err(error) if error.code == ErrorCode::NotFound => explain_endpoints(&client, &request).await.ok_or(error)?,
        reply => reply?,
    };
    let replicas = Vec::<Replica>::from_proto(reply.replicas.clone()).map_err(ApiError::from)?;
    let mut json = json!({
        "object": reply.object, "summary": reply.summary, "reasons": reply.reasons,
        "hint": reply.hint, "replicas": replicas,
    });
    if args.nodes {
        let node = |item: &NodeVerdict| json!({ "node": item.node, "fits": item.rejection.is_empty(), "reason": item.rejection });
        json["nodes"] = reply.nodes.iter().map(node).collect();
    }
    let logs = last_logs(&client, &request).await;
    global.print(&reply.object, &json, || text(&reply, &logs, style::on_stdout()))
}

/// Returns the last log lines of the newest revision of a service or replica, if one of its containers is failing.
async fn last_logs(client: &Client, request: &ExplainRequest) -> String {
    let replicas = client
        .replicas(&request.namespace, &request.object)
        .await
        .unwrap_or_default();
    let newest = replicas.iter().map(|replica| replica.revision).max();
    let service = match replicas.first() {
        Some(replica) => client
            .service(replica.namespace.as_str(), replica.service_name.as_str())
            .await
            .ok(),
        None => None,
    };
    let culprit = newest.and_then(|revision| Culprit::among(&replicas, service.as_ref(), revision));
    let is_ready = |culprit: &Culprit| culprit.replica.is_ready() && culprit.replica.observed.reason.is_none();
    match culprit.filter(|culprit| culprit.is_failing() && culprit.has_run() && !is_ready(culprit)) {
        Some(culprit) => excerpt::read(client, &culprit).await,
        None => String::new(),
    }
}

/// Explains the frontend, or else the route, that the request names. Returns `None` unless the caller can list exactly one.
async fn explain_endpoints(client: &Client, request: &ExplainRequest) -> Option<ExplainReply> {
    for kind in [Kind::Frontend, Kind::Route] {
        let mut found = client.list_with_endpoints(kind, &request.namespace).await.ok()?;
        found.retain(|(resource, _)| resource.metadata.name.as_str() == request.object);
        let [(resource, endpoints)] = found.as_slice() else {
            continue;
        };
        let ready = endpoints.iter().map(|status| status.ready).min()?;
        let reasons: Vec<String> = problems(endpoints).into_iter().map(String::from).collect();
        let hint = match (reasons.is_empty(), ready) {
            (false, _) => format!("run `gantry {kind} inspect` to check its settings"),
            (true, 0) => "run `gantry ps` to see why no replica is ready".to_string(),
            (true, _) => String::new(),
        };
        return Some(ExplainReply {
            object: resource.key().to_string(),
            summary: plural(ready, "ready endpoint"),
            reasons,
            hint,
            ..ExplainReply::default()
        });
    }
    None
}

fn text(reply: &ExplainReply, logs: &str, colored: bool) -> String {
    let mut text = format!("{}: {}\n", reply.object, reply.summary);
    for reason in reply
        .reasons
        .iter()
        .filter(|reason| !reply.summary.ends_with(reason.as_str()))
    {
        text.push_str(&format!("  - {reason}\n"));
    }
    for node in &reply.nodes {
        let verdict = if node.rejection.is_empty() {
            "fits"
        } else {
            &node.rejection
        };
        text.push_str(&format!("  {}: {verdict}\n", node.node));
    }
    text.push_str(logs);
    if !reply.hint.is_empty() {
        text.push_str(&format!(
            "{} {}\n",
            style::help("help:", colored),
            with_context(&reply.hint)
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explanation_ends_with_a_hint() {
        let reply = ExplainReply {
            object: "replica shop/web.2".to_string(),
            summary: "pending: no suitable node".to_string(),
            reasons: vec!["2 nodes lack memory".to_string()],
            hint: "add a node".to_string(),
            replicas: Vec::new(),
            failure: String::new(),
            nodes: vec![NodeVerdict {
                node: "alpha".to_string(),
                rejection: "is drained".to_string(),
            }],
            ..ExplainReply::default()
        };
        let expected = "replica shop/web.2: pending: no suitable node\n  - 2 nodes lack memory\n  alpha: is drained\nhelp: add a node\n";
        assert_eq!(text(&reply, "", false), expected);
    }
}
