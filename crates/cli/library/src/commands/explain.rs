//! `gantry explain`: explains why an object is not in its desired state or why it was placed where it is. Also shows
//! the headroom for more replicas and the impact of removing a node, and how the ingress handles a URL.

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::{Client, Query, next_message};
use gantry_model::object::{ConditionKind, ConditionReason, Replica, Rollout, Service, ServiceStatus};
use gantry_model::resource::Kind;
use gantry_model::{ApiError, ErrorCode, plural};
use gantry_proto::Convert;
use gantry_proto::api::{ExplainReply, ExplainRequest, NodeVerdict, RuleVerdict, UrlExplanation, UrlRequest};
use serde_json::json;

use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::output::style;
use crate::workflows::endpoints::{problems, qualified};
use crate::workflows::names;
use crate::workflows::report::excerpt::{self, Culprit};
use crate::workflows::report::with_context;

/// The services of a project that are explained with a call each. Any others show their status.
const SERVICES_EXPLAINED_MAX: usize = 30;

// Arguments of `gantry explain`.
#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// Project, service, SERVICE.SLOT, replica ID, node, frontend, route or URL
    #[arg(add = ArgValueCompleter::new(complete::replicas))]
    object: String,
    /// Show for each node whether the pending replica (or one more) fits, and if not, why
    #[arg(long)]
    nodes: bool,
    /// Method of the request for a URL [default: GET]
    #[arg(short = 'X', long, conflicts_with = "nodes")]
    method: Option<String>,
    /// Header of the request for a URL
    #[arg(long = "header", value_name = "NAME: VALUE", conflicts_with = "nodes")]
    headers: Vec<String>,
    /// Gateway that receives the request for a URL, instead of an ingress node's address
    #[arg(long, conflicts_with = "nodes")]
    gateway: Option<String>,
}

/// Prints the explanation.
pub async fn run(global: &Global, args: &ExplainArgs) -> Outcome {
    let client = Client::open(global).await?;
    let is_url = is_url(&args.object);
    if is_url && !args.nodes {
        return explain_url(global, &client, args).await;
    }
    if is_url || args.method.is_some() || args.gateway.is_some() || !args.headers.is_empty() {
        let reason = "--method, --header and --gateway apply only to a URL, and --nodes only to other objects";
        let error = ApiError::invalid(args.object.as_str(), reason);
        return Err(error
            .hint("a URL starts with its scheme, as in https://shop.example.com/api")
            .into());
    }
    let (namespace, object) = names::resolve(global, &client, &args.object).await?;
    let request = ExplainRequest {
        namespace,
        object,
        nodes: args.nodes,
        ..ExplainRequest::default()
    };
    let reply = match client.cluster().explain(&request).await {
        Ok(reply) => reply,
        Err(error) => explain_other(&client, &request, error).await?,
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

fn is_url(argument: &str) -> bool {
    argument.contains("://")
}

async fn explain_url(global: &Global, client: &Client, args: &ExplainArgs) -> Outcome {
    let gateway = args
        .gateway
        .as_deref()
        .map(|text| qualified(global, Kind::Gateway, text));
    let gateway = gateway
        .transpose()?
        .map(|(namespace, name)| format!("{namespace}/{name}"));
    let request = UrlRequest {
        url: args.object.clone(),
        method: args.method.clone().unwrap_or_default(),
        headers: args.headers.clone(),
        gateway: gateway.unwrap_or_default(),
    };
    let mut stream = client.summaries().watch_url(&request).await?;
    let reply = next_message(&mut stream).await?;
    let reply = reply.ok_or_else(|| ApiError::unavailable(args.object.as_str(), "the server sent no explanation"))?;
    let status = reply.status.clone().unwrap_or_default();
    let rule = |rule: &RuleVerdict| json!({ "object": rule.object, "position": rule.position, "matches": rule.matches, "reason": rule.reason });
    let json = json!({
        "request": reply.request, "outcome": status.label, "reason": status.reason, "matched": reply.matched.as_ref().map(rule),
        "steps": reply.steps, "others": reply.others.iter().map(rule).collect::<Vec<_>>(), "others_total": reply.others_total,
        "hint": reply.hint,
    });
    global.print(&reply.request, &json, || url_text(&reply, style::on_stdout()))
}

fn url_text(reply: &UrlExplanation, colored: bool) -> String {
    let name = |rule: &RuleVerdict| format!("{} ({}, rule {})", rule.matches, rule.object, rule.position + 1);
    let status = reply.status.clone().unwrap_or_default();
    let mut lines = vec![format!("{}: {}: {}", reply.request, status.label, status.reason)];
    lines.extend(reply.matched.as_ref().map(|rule| format!("Matches {}:", name(rule))));
    lines.extend(reply.steps.iter().map(|step| format!("  - {step}")));
    if !reply.others.is_empty() {
        lines.push("Other rules for this host:".to_string());
    }
    lines.extend(
        reply
            .others
            .iter()
            .map(|rule| format!("  - {}: {}", name(rule), rule.reason)),
    );
    let omitted = (reply.others_total as usize).saturating_sub(reply.others.len());
    if omitted > 0 {
        lines.push(format!("  - and {omitted} more"));
    }
    if reply.is_partial {
        lines.push("Only the rules of namespaces that you may read are shown.".to_string());
    }
    if !reply.hint.is_empty() {
        lines.push(format!(
            "{} {}",
            style::help("help:", colored),
            with_context(&reply.hint)
        ));
    }
    lines.join("\n") + "\n"
}

/// Returns the last log lines of the newest revision of a service or replica, if one of its containers is failing or it has failed its trial.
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
    let rollout = service.as_ref().and_then(|service| service.rollout.as_deref());
    let has_failed_trial = rollout.and_then(Rollout::failed_trial).is_some();
    let culprit = match service.as_ref().zip(rollout.and_then(Rollout::failed_test)) {
        Some((service, run)) => {
            let of_run = client.replicas(service.namespace.as_str(), run.as_str()).await;
            Culprit::among(&of_run.unwrap_or_default(), None, 1)
        }
        None => newest.and_then(|revision| Culprit::among(&replicas, service.as_ref(), revision)),
    };
    let is_ready = |culprit: &Culprit| culprit.replica.is_ready() && culprit.replica.observed.reason.is_none();
    let is_suspect = |culprit: &Culprit| has_failed_trial || (culprit.is_failing() && !is_ready(culprit));
    match culprit.filter(|culprit| culprit.has_run() && is_suspect(culprit)) {
        Some(culprit) => excerpt::read(client, &culprit).await.text,
        None => String::new(),
    }
}

/// Explains the objects that the server does not, after it has answered with `error`.
async fn explain_other(client: &Client, request: &ExplainRequest, error: ApiError) -> Result<ExplainReply, ApiError> {
    // A user with roles in several namespaces may not search all of them for a service, and can still name a project.
    if matches!(error.code, ErrorCode::NotFound | ErrorCode::Denied)
        && let Some(reply) = explain_project(client, request).await
    {
        if request.nodes {
            let error = ApiError::invalid(reply.object, "--nodes applies to one service or replica");
            return Err(error.hint(format!("name it as {}/SERVICE", request.object)));
        }
        return Ok(reply);
    }
    match error.code == ErrorCode::NotFound {
        true => explain_endpoints(client, request).await.ok_or(error),
        false => Err(error),
    }
}

/// Explains the project that the request names, with a line per service. Returns `None` unless the caller can list some.
async fn explain_project(client: &Client, request: &ExplainRequest) -> Option<ExplainReply> {
    let project = request.object.as_str();
    if project.is_empty() || !["", project].contains(&request.namespace.as_str()) {
        return None;
    }
    let mut services: Vec<(Service, Option<ServiceStatus>)> = client.list(&Query::namespace(project)).await.ok()?;
    // The runs of cron jobs and of one-off commands are history.
    services.retain(|(service, _)| service.owner.is_none() && !service.spec.is_one_off());
    services.sort_by_cached_key(|(service, status)| (attention(status.as_ref()), service.name.clone()));
    if services.is_empty() {
        return None;
    }
    let unwell = services
        .iter()
        .filter(|(_, status)| attention(status.as_ref()) != Attention::None);
    let total = plural(services.len(), "service");
    let summary = match unwell.count() {
        // Services that have converged can still have problems, which their lines show.
        0 => total,
        count => format!("{count} of {total} not in the desired state"),
    };
    let mut reply = ExplainReply {
        object: format!("project {project}"),
        summary,
        ..ExplainReply::default()
    };
    for (position, (service, status)) in services.iter().enumerate() {
        let explained = match position < SERVICES_EXPLAINED_MAX {
            true => explain_service(client, service).await,
            false => None,
        };
        let has_hint = explained.as_ref().is_some_and(|explained| !explained.hint.is_empty());
        if reply.hint.is_empty() && (has_hint || attention(status.as_ref()) != Attention::None) {
            reply.hint = format!("run `gantry explain {project}/{}`", service.name);
        }
        let text = match (explained, status) {
            (Some(explained), _) => in_one_line(explained),
            (None, Some(status)) => status.summary.to_string(),
            (None, None) => "no status yet".to_string(),
        };
        reply.reasons.push(format!("{}: {text}", service.name));
    }
    Some(reply)
}

/// Returns `None` if the service has been deleted since it was listed, or the call fails.
async fn explain_service(client: &Client, service: &Service) -> Option<ExplainReply> {
    let request = ExplainRequest {
        namespace: service.namespace.to_string(),
        object: service.name.to_string(),
        ..ExplainRequest::default()
    };
    client.cluster().explain(&request).await.ok()
}

/// Returns the summary of a service. If there is something to do about it, as between two crashes, the first reason follows.
fn in_one_line(reply: ExplainReply) -> String {
    match reply.reasons.first() {
        Some(reason) if !reply.hint.is_empty() && !reply.summary.contains(reason) => {
            format!("{}; {reason}", reply.summary)
        }
        Some(_) | None => reply.summary,
    }
}

/// Why a service needs the user's attention. The likely cause of a project's trouble sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Attention {
    Failing,
    Pending,
    WaitsForAnother,
    None,
}

fn attention(status: Option<&ServiceStatus>) -> Attention {
    let Some(status) = status else {
        return Attention::Pending;
    };
    let reason = status
        .condition(ConditionKind::Converged)
        .map(|converged| converged.reason);
    let holds = |kind| status.condition(kind).is_some_and(|condition| condition.holds);
    if matches!(
        reason,
        Some(ConditionReason::WaitingForDependency | ConditionReason::DependencyFailed)
    ) {
        Attention::WaitsForAnother
    } else if holds(ConditionKind::Failed) || holds(ConditionKind::Degraded) {
        Attention::Failing
    } else if status.is_converged() {
        Attention::None
    } else {
        Attention::Pending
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
    fn the_line_of_a_service_has_a_reason_only_if_there_is_something_to_do() {
        let mut reply = ExplainReply {
            summary: "1 of 1 ready".to_string(),
            reasons: vec!["worker.1: exited with code 1, restarted 3 times".to_string()],
            ..ExplainReply::default()
        };
        assert_eq!(in_one_line(reply.clone()), "1 of 1 ready");
        reply.hint = "see its logs".to_string();
        assert!(in_one_line(reply).ends_with("ready; worker.1: exited with code 1, restarted 3 times"));
    }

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
