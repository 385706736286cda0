//! `gantry ingress`: HTTP routing rules, request statistics and maintenance.

mod maintenance;

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use gantry_auth::{resource, verb};
use gantry_client::{Client, Engine};
use gantry_env::{Env, System};
use gantry_model::object::NodeStatus;
use gantry_model::resource::{Attachment, Kind, Spec};
use gantry_model::spec::{IngressRule, IngressTls, Maintenance};
use gantry_model::{ApiError, DurationMs, ErrorCode, Timestamp};
use gantry_proto::api::Empty;
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Format, Table};
use crate::values::parse_time;
use crate::workflows::endpoints::{gateways, path};
use crate::workflows::resources::namespace_of;
use crate::workflows::usage;

/// The time that `stats` covers without `--since`.
const DEFAULT_WINDOW: DurationMs = DurationMs::secs(3600);

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// List the ingress rules of all services and routes
    Ls,
    /// Start or end the maintenance of a site
    #[command(subcommand)]
    Maintenance(maintenance::Command),
    /// Show requests, errors and latency by service and revision, and the slowest and most failing paths
    Stats(StatsArgs),
}

// Arguments of `gantry ingress stats`.
#[derive(Debug, Args)]
pub struct StatsArgs {
    /// Services to show [default: all that you may read]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Count the requests since a timestamp or a relative duration, up to 14d [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
    /// Show each node's counters by rule instead, since its ingress started
    #[arg(long, conflicts_with_all = ["services", "since"])]
    rules: bool,
    /// Like --rules, for one node
    #[arg(long, value_name = "NODE", conflicts_with_all = ["services", "since"])]
    node: Option<String>,
}

/// Runs a `gantry ingress` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    match command {
        Command::Ls => list(global).await,
        Command::Maintenance(command) => maintenance::run(global, command).await,
        Command::Stats(args) => stats(global, args).await,
    }
}

async fn list(global: &Global) -> Outcome {
    let client = Client::open(global).await?;
    let mut table =
        Table::new(&["HOST", "PATH", "OWNER", "TARGET", "TLS", "GATEWAY"]).wide(&["STICKY", "TIMEOUT", "RETRIES"]);
    let services = client.services(&global.namespace()).await?;
    let routes = match client.list_resources(Kind::Route, &global.namespace()).await {
        Err(error) if error.code == ErrorCode::Denied => {
            output::note("warning: only the rules of services are shown, because you may not list routes");
            Vec::new()
        }
        routes => routes?,
    };
    let sites = maintenance::all(&routes);
    for (namespace, site) in &sites {
        let host = site.host.to_string();
        let name = format!("{namespace}/{}", Maintenance::route_name(&site.host));
        let action = site.action();
        let cells = [
            host.as_str(),
            "-",
            name.as_str(),
            action.as_str(),
            "-",
            "-",
            "-",
            "-",
            "-",
        ]
        .map(String::from);
        table.push(host, cells, json!({ "route": name, "maintenance": site }));
    }
    let mut owned = BTreeSet::new();
    for service in services {
        let name = format!("{}/{}", service.namespace, service.name);
        for rule in &service.spec.ingress {
            let target = maintenance::target(&sites, service.namespace.as_str(), &service.name, rule);
            let cells = cells(&name, target, rule, rule.tls.as_ref().map(certificate), &[]);
            table.push(rule.to_string(), cells, json!({ "service": name, "rule": rule }));
            owned.insert(name.clone());
        }
    }
    for route in &routes {
        let Spec::Route(spec) = &route.spec else { continue };
        let namespace = namespace_of(route);
        let name = format!("{namespace}/{}", route.metadata.name);
        if owned.contains(&name) {
            continue;
        }
        for rule in &spec.rules {
            let secret = rule.tls.as_ref().map(|tls| tls.secret.source.to_string());
            let target = maintenance::target(&sites, namespace, &route.metadata.name, rule);
            let json = json!({ "route": name, "attachments": spec.attachments, "rule": rule });
            table.push(
                rule.to_string(),
                cells(&name, target, rule, secret, &spec.attachments),
                json,
            );
        }
    }
    global.print_list(
        &table,
        "no ingress rules found; add one with `x-gantry: {ingress: [{host: …, port: …}]}`",
    )
}

fn cells(
    qualified: &str,
    target: String,
    rule: &IngressRule,
    secret: Option<String>,
    attachments: &[Attachment],
) -> [String; 9] {
    [
        rule.host.to_string(),
        path(rule),
        qualified.to_string(),
        target,
        secret.unwrap_or_else(|| if rule.asks_for_certificate() { "default" } else { "-" }.to_string()),
        gateways(attachments),
        rule.sticky.as_ref().map_or("-", |cookie| &cookie.name).to_string(),
        rule.timeout.to_string(),
        rule.retries.to_string(),
    ]
}

/// Returns the name of the certificate's secret, or `pending` if it has not been issued yet.
fn certificate(tls: &IngressTls) -> String {
    if tls.acme.is_some() && tls.secret.id.is_none() {
        return "pending".to_string();
    }
    tls.secret.source.to_string()
}

async fn stats(global: &Global, args: StatsArgs) -> Outcome {
    if args.rules || args.node.is_some() || is_script_of_first_release(global, &args).await? {
        return rule_counters(global, args.node).await;
    }
    let since = args
        .since
        .unwrap_or_else(|| Timestamp(System.now().0.saturating_sub(DEFAULT_WINDOW.0)));
    usage::requests(global, &args.services, since).await
}

/// Returns whether the command printed structured output in 0.1.0. Its shape stays, because scripts read it.
async fn is_script_of_first_release(global: &Global, args: &StatsArgs) -> Result<bool, ApiError> {
    if matches!(global.output, Format::Table | Format::Wide) || args.since.is_some() || !args.services.is_empty() {
        return Ok(false);
    }
    Client::open(global)
        .await?
        .is_allowed(verb::CREATE, resource::NODES_PROXY)
        .await
}

async fn rule_counters(global: &Global, node: Option<String>) -> Outcome {
    let names = match node {
        Some(name) => vec![name],
        None => ready_nodes(global).await?,
    };
    let mut table = Table::new(&[
        "NODE",
        "RULE",
        "SERVICE",
        "REPLICAS",
        "REQUESTS",
        "2XX",
        "3XX",
        "4XX",
        "5XX",
        "ABANDONED",
        "SHED",
        "RETRIES",
        "P50",
        "P99",
    ])
    .wide(&["UNSERVED", "UPGRADES", "OWNER"]);
    let namespace = global.namespace();
    let is_selected = |owner: &str| namespace.is_empty() || owner.split('/').next() == Some(namespace.as_str());
    for name in names {
        let engine = Engine::open(global, Some(name.as_str())).await?;
        let report = engine.ingress_report(Empty {}).await?;
        for warning in &report.problems {
            output::note(&format!("node {name}: {warning}"));
        }
        for route in report.routes.iter().filter(|route| is_selected(&route.route)) {
            let ms = |us: u64| format!("{}.{:03} ms", us / 1000, us % 1000);
            let class = |index: usize| route.by_class.get(index).copied().unwrap_or_default().to_string();
            let rule = format!("{}{}", route.host, route.path);
            let cells = [
                name.clone(),
                rule.clone(),
                route.service.clone(),
                route.replicas.to_string(),
                route.requests.to_string(),
                class(1),
                class(2),
                class(3),
                class(4),
                route.abandoned.to_string(),
                route.shed.to_string(),
                route.retries.to_string(),
                ms(route.p50_us),
                ms(route.p99_us),
                route.unserved.to_string(),
                route.upgrades.to_string(),
                format!("{}, rule {}", route.route, route.position + 1),
            ];
            let json = json!({
                "node": name, "service": route.service, "host": route.host, "path": route.path, "replicas": route.replicas,
                "requests": route.requests, "by_class": route.by_class, "retries": route.retries, "unserved": route.unserved,
                "upgrades": route.upgrades, "mean_us": route.mean_us, "p50_us": route.p50_us, "p99_us": route.p99_us,
                "p999_us": route.p999_us, "route": route.route, "position": route.position,
                "abandoned": route.abandoned, "shed": route.shed,
            });
            table.push(format!("{name} {rule}"), cells, json);
        }
    }
    global.print_list(&table, "no ingress rules are being served; see `gantry ingress ls`")
}

async fn ready_nodes(global: &Global) -> Result<Vec<String>, ApiError> {
    let client = Client::open(global).await?;
    let nodes = client.nodes().await?;
    let ready = nodes.into_iter().filter(|node| node.status == NodeStatus::Ready);
    Ok(ready.map(|node| node.name).collect())
}
