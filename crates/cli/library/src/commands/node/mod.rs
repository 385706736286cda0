//! `gantry node`: manages nodes.

mod add;
mod cloud_init;
mod drain;
mod machines;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::object::{Availability, LABEL_INGRESS, LABEL_RESERVED_FOR, Node, NodeCondition, NodeStatus};
use gantry_model::{ApiError, ErrorCode, Name, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::change_server_request::Action;
use gantry_proto::api::{ChangeServerRequest, RemoveNodeRequest, ServerStatus, UpdateNodeRequest};
use gantry_rpc::Idempotency;

use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::output::{self, InspectedObject, Table, age};
use crate::value_error::ValueError;
use crate::workflows::deploy::plan;
use crate::workflows::ingress_nodes::IngressView;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Install Gantry on machines over SSH and join them to the cluster
    Add(add::AddArgs),
    /// Print cloud-init user data with which a new machine joins the cluster
    CloudInit(cloud_init::CloudInitArgs),
    /// List nodes
    #[command(alias = "list")]
    Ls,
    /// List the machine pools and their machines
    Machines,
    /// Display detailed information on one or more nodes
    Inspect(NodeArgs),
    /// Update the labels, reservation or availability of a node
    Update(UpdateArgs),
    /// Mark nodes unschedulable and move their replicas and volumes away
    Drain(DrainArgs),
    /// Mark nodes unschedulable, leaving their replicas running
    #[command(alias = "pause")]
    Cordon(NodeArgs),
    /// Mark cordoned or drained nodes schedulable
    #[command(alias = "activate")]
    Uncordon(NodeArgs),
    /// Promote the server on each node to voter
    Promote(NodeArgs),
    /// Demote the server on each node to learner
    Demote(NodeArgs),
    /// Remove nodes that are down and reschedule their replicas
    #[command(alias = "remove")]
    Rm(RemoveArgs),
}

#[derive(Debug, Args)]
pub struct NodeArgs {
    /// Node names, IDs or ID prefixes
    #[arg(required = true, value_name = "NODE", add = ArgValueCompleter::new(complete::nodes))]
    nodes: Vec<String>,
}

#[derive(Debug, Args)]
pub struct DrainArgs {
    #[command(flatten)]
    nodes: NodeArgs,
    /// Leave volumes on the node, and the replicas that they pin
    #[arg(long)]
    keep_volumes: bool,
    #[command(flatten)]
    wait: drain::WaitArgs,
}

#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// Node name, ID or ID prefix
    #[arg(add = ArgValueCompleter::new(complete::nodes))]
    node: String,
    /// Add or update a node label
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label_add: Vec<String>,
    /// Remove a node label
    #[arg(long, value_name = "KEY", value_parser = key)]
    label_rm: Vec<String>,
    /// Reserve the node for a namespace; those that it is not reserved for must leave
    #[arg(long, value_name = "NAMESPACE", value_delimiter = ',')]
    reserve_add: Vec<Name>,
    /// End the reservation for a namespace; without any, the node is open to all
    #[arg(long, value_name = "NAMESPACE", value_delimiter = ',')]
    reserve_rm: Vec<Name>,
    /// Availability of the node, as in Swarm (`pause` cordons it)
    #[arg(long, value_name = "active|pause|drain", value_parser = availability())]
    availability: Option<Availability>,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    nodes: NodeArgs,
    /// Remove a node that is not down (exclusive replicas restart elsewhere immediately, so the machine must be off)
    #[arg(long)]
    force: bool,
    /// Remove the node even if it holds service data (replicas start on other nodes without it)
    #[arg(long)]
    abandon_volumes: bool,
}

fn availability() -> impl TypedValueParser<Value = Availability> {
    PossibleValuesParser::new(["active", "pause", "drain"]).map(|text| match text.as_str() {
        "pause" => Availability::Pause,
        "drain" => Availability::Drain,
        _ => Availability::Active,
    })
}

/// Normalizes `KEY` to `KEY=`, because the API treats a bare key as a removal.
fn label(text: &str) -> Result<String, ValueError> {
    match text.split_once('=') {
        Some(("", _)) => Err(ValueError::Label),
        Some(_) => Ok(text.to_string()),
        None => Ok(format!("{text}=")),
    }
}

fn key(text: &str) -> Result<String, ValueError> {
    if text.is_empty() || text.contains('=') {
        return Err(ValueError::LabelKey);
    }
    Ok(text.to_string())
}

/// Runs a `gantry node` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Add(args) => add::run(global, &client, &args).await,
        Command::CloudInit(args) => cloud_init::run(global, &client, &args).await,
        Command::Ls => list(global, &client).await,
        Command::Machines => machines::run(global, &client).await,
        Command::Inspect(args) => inspect(global, &client, &args).await,
        Command::Update(args) => edit(&client, args).await,
        Command::Drain(args) => {
            warn_of_last_ingress_node(&client, &args.nodes.nodes).await;
            let notes = plan::drain_notes(&client, &args.nodes.nodes, args.keep_volumes).await;
            for note in notes.map_err(with_drain_hint)? {
                output::note(&note);
            }
            for node in &args.nodes.nodes {
                let mut request = request(node, Some(Availability::Drain));
                request.keep_volumes = args.keep_volumes;
                update(&client, request).await?;
            }
            drain::wait(&client, &args.wait, &args.nodes.nodes).await
        }
        Command::Cordon(args) => set_availability(&client, &args, Availability::Pause).await,
        Command::Uncordon(args) => set_availability(&client, &args, Availability::Active).await,
        Command::Promote(args) => change_servers(&client, &args, Action::Promote).await,
        Command::Demote(args) => change_servers(&client, &args, Action::Demote).await,
        Command::Rm(args) => remove(&client, &args).await,
    }
}

/// Replaces the hint of a denial. The server suggests a namespace, but a drain concerns all of them.
fn with_drain_hint(error: ApiError) -> ApiError {
    match error.code == ErrorCode::Denied {
        true => error.hint("ask a cluster admin to drain the node"),
        false => error,
    }
}

async fn list(global: &Global, client: &Client) -> Outcome {
    let nodes = client.nodes().await?;
    let table = table(nodes, System.now());
    global.print_list(&table, "no nodes found; add one with `gantry node add USER@HOST`")
}

fn table(nodes: Vec<Node>, now: Timestamp) -> Table {
    let mut table = Table::new(&[
        "ID",
        "NAME",
        "STATUS",
        "AVAILABILITY",
        "ADDRESS",
        "CPU",
        "MEMORY",
        "VERSION",
    ])
    .wide(&["SUBNET", "PLATFORM", "KERNEL", "LABELS", "JOINED"]);
    for node in nodes {
        let labels: Vec<String> = node
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        let conditions = condition_names(&node);
        let cells = [
            node.id.to_string(),
            node.name.clone(),
            format!("{} {}{conditions}", node.status, age::since(now, node.status_since)),
            format!("{}{}", node.availability.label(), reservation(&node)),
            node.address.clone(),
            node.facts.cpu.to_string(),
            node.facts.memory.to_string(),
            output::version(&node.facts.version, node.facts.cluster_versions),
            node.subnet.to_string(),
            format!("{}/{}", node.facts.os, node.facts.arch),
            node.facts.kernel.clone(),
            labels.join(","),
            age::ago(now, node.joined_at),
        ];
        table.push(node.name.as_str(), cells, serde_json::json!(node));
        table.add_docker(serde_json::json!({ "Hostname": node.name }));
    }
    table
}

/// Returns the namespaces that a node is reserved for after a comma, or nothing.
fn reservation(node: &Node) -> String {
    match node.is_reserved() {
        true => format!(", reserved for {}", Vec::from_iter(node.reserved_for()).join(",")),
        false => String::new(),
    }
}

/// Returns the conditions for the status column, each after a comma. `explain` has their causes, and the conflicts of single ports.
fn condition_names(node: &Node) -> String {
    let mut names = Vec::new();
    for condition in &node.facts.conditions {
        match condition {
            NodeCondition::PortInUse(_) => {}
            NodeCondition::DiskUnwritable(_) => names.push(", disk unwritable".to_string()),
            NodeCondition::OperationFailing(_) => names.push(", operation failing".to_string()),
            other => names.push(format!(", {other}")),
        }
    }
    names.dedup();
    names.concat()
}

async fn inspect(global: &Global, client: &Client, args: &NodeArgs) -> Outcome {
    let mut found = Vec::new();
    for name in &args.nodes {
        let node = client.node(name).await?;
        found.push(InspectedObject {
            json: serde_json::json!(node),
            name: node.name,
            docker: serde_json::Value::Null,
        });
    }
    Ok(output::inspect(global.output, &found)?)
}

fn request(node: &str, availability: Option<Availability>) -> UpdateNodeRequest {
    UpdateNodeRequest {
        node: node.to_string(),
        availability: availability.as_ref().map(Convert::to_proto),
        ..UpdateNodeRequest::default()
    }
}

/// Runs `gantry node update`.
async fn edit(client: &Client, args: UpdateArgs) -> Outcome {
    // A misspelled name would leave the node to a namespace that was meant to lose it.
    if !args.reserve_rm.is_empty() {
        let node = client.node(&args.node).await?;
        let is_unknown = |name: &&Name| node.reserved_for().all(|namespace| namespace != name.as_str());
        if let Some(namespace) = args.reserve_rm.iter().find(is_unknown) {
            let error = ApiError::not_found(
                format!("node {}", node.name),
                format!("is not reserved for {namespace}"),
            );
            return Err(error.hint("run `gantry node ls` to list the reservations").into());
        }
    }
    warn_of_unknown_namespaces(client, &args.reserve_add).await;
    let mut labels = [args.label_add, args.label_rm].concat();
    labels.extend(
        args.reserve_add
            .iter()
            .map(|name| format!("{LABEL_RESERVED_FOR}{name}=true")),
    );
    labels.extend(args.reserve_rm.iter().map(|name| format!("{LABEL_RESERVED_FOR}{name}")));
    let ingress = match labels.iter().any(|label| label.starts_with(LABEL_INGRESS)) {
        true => IngressView::read(client).await,
        false => None,
    };
    let request = UpdateNodeRequest {
        labels,
        ..request(&args.node, args.availability)
    };
    update(client, request).await?;
    if let Some(before) = ingress {
        before.warn_of_changes(client).await;
    }
    if !args.reserve_add.is_empty() {
        // The reservation is stored, so a failure to get the status does not fail the command.
        let servers = client.status().await.unwrap_or_default().servers;
        if let Some(warning) = ignored_reservation(&servers, env!("CARGO_PKG_VERSION")) {
            output::warn(&warning);
        }
    }
    Ok(())
}

/// Returns a warning if a server stores reservations without applying them. It is known only by its release number.
fn ignored_reservation(servers: &[ServerStatus], own_release: &str) -> Option<String> {
    const RELEASE: &str = "0.1.0";
    let server = servers
        .iter()
        .find(|server| server.release == RELEASE && own_release != RELEASE)?;
    Some(format!(
        "server {} runs release {RELEASE}, which ignores reservations; until `gantry cluster upgrade` has replaced it, \
         other namespaces can still get onto the node",
        server.address
    ))
}

async fn update(client: &Client, request: UpdateNodeRequest) -> Outcome {
    // Retrying a label change could overwrite a concurrent update.
    let repeat = if request.labels.is_empty() {
        Idempotency::Idempotent
    } else {
        Idempotency::NonIdempotent
    };
    let reply = client.cluster().with(repeat).update_node(&request).await?;
    let node = Node::from_proto(reply).map_err(ApiError::from)?;
    let result = match node.availability {
        _ if request.availability.is_none() => "updated",
        Availability::Active => "is active",
        Availability::Pause => "is cordoned",
        Availability::Drain => "is draining",
    };
    output::emit(&format!("node {} {result}\n", node.name))?;
    if request.labels.iter().any(|label| label.starts_with(LABEL_RESERVED_FOR)) {
        output::note(&reservation_note(&node));
    }
    if request.availability.is_some() && node.availability == Availability::Active && node.status == NodeStatus::Down {
        output::warn(&format!(
            "node {} is down, and gets no replicas until its agent reconnects; see `gantry doctor`",
            node.name
        ));
    }
    Ok(())
}

/// A node may be reserved ahead of the first deployment, but a misspelled name would only drive the other namespaces off it.
async fn warn_of_unknown_namespaces(client: &Client, names: &[Name]) {
    if names.is_empty() {
        return;
    }
    // A user who may update nodes need not be allowed to list namespaces.
    let Ok(known) = client.namespaces("").await else { return };
    for name in names {
        if known.iter().all(|namespace| namespace.name != name.as_str()) {
            output::warn(&format!(
                "namespace {name} does not exist yet; if that is a mistake, undo it with --reserve-rm {name}"
            ));
        }
    }
}

fn reservation_note(node: &Node) -> String {
    let name = &node.name;
    if !node.is_reserved() {
        return format!("note: node {name} is open to all namespaces");
    }
    let namespaces = Vec::from_iter(node.reserved_for()).join(", ");
    format!(
        "note: node {name} is reserved for {namespaces}; `gantry explain {name}` shows what others still have there"
    )
}

async fn set_availability(client: &Client, args: &NodeArgs, availability: Availability) -> Outcome {
    for node in &args.nodes {
        update(client, request(node, Some(availability))).await?;
    }
    Ok(())
}

/// Promotes or demotes servers. A node's server is found by matching the host of its address.
async fn change_servers(client: &Client, args: &NodeArgs, action: Action) -> Outcome {
    for name in &args.nodes {
        let node = client.node(name).await?;
        let server = server_on(client, &node).await?;
        let request = ChangeServerRequest {
            action: action as i32,
            server,
            ..ChangeServerRequest::default()
        };
        client.cluster().change_server(&request).await?;
        output::emit(&format!("{}\n", node.name))?;
    }
    Ok(())
}

async fn server_on(client: &Client, node: &Node) -> Result<String, ApiError> {
    let host = |address: &str| address.rsplit_once(':').map_or(address, |(host, _)| host).to_string();
    let status = client.cluster().cluster_status(&gantry_proto::api::Empty {}).await?;
    let found = status
        .servers
        .iter()
        .find(|server| host(&server.address) == host(&node.address));
    found.map(|server| server.id.clone()).ok_or_else(|| {
        let object = format!("node {}", node.name);
        ApiError::not_found(object, "no server runs on that machine")
            .hint("start one there with `gantry server --join` and a token from `gantry cluster token create server`")
    })
}

/// Warns if all other ready nodes are excluded from the ingress. The command itself reports a node that cannot be read.
async fn warn_of_last_ingress_node(client: &Client, leaving: &[String]) {
    let mut ids = Vec::new();
    for name in leaving {
        let Ok(node) = client.node(name).await else { return };
        ids.push(node.id);
    }
    if let Some(view) = IngressView::read(client).await {
        view.warn_of_leaving(&ids);
    }
}

async fn remove(client: &Client, args: &RemoveArgs) -> Outcome {
    warn_of_last_ingress_node(client, &args.nodes.nodes).await;
    for node in &args.nodes.nodes {
        let request = RemoveNodeRequest {
            node: node.clone(),
            force: args.force,
            abandon_volumes: args.abandon_volumes,
        };
        let record = client.node(node).await;
        client.cluster().remove_node(&request).await?;
        output::emit(&format!("{node} removed\n"))?;
        if let Ok(record) = record
            && let Ok(server) = server_on(client, &record).await
        {
            output::note(&format!(
                "note: its machine is also a server; if the machine is gone for good, run `gantry cluster remove {server}`"
            ));
        }
    }
    output::note(
        "note: join tokens remain valid; if a removed machine is not trusted, run `gantry cluster token rotate agent`",
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use gantry_model::net::Ipv4Net;
    use gantry_model::object::NodeFacts;
    use gantry_model::{ByteSize, MilliCpu, NodeId};

    use super::*;

    #[test]
    fn a_server_that_ignores_reservations_is_named() {
        let servers =
            [("a:7600", "0.2.0"), ("b:7600", ""), ("c:7600", "0.1.0")].map(|(address, release)| ServerStatus {
                address: address.to_string(),
                release: release.to_string(),
                ..ServerStatus::default()
            });
        let warning = ignored_reservation(&servers, "0.2.0").unwrap();
        assert!(warning.starts_with("server c:7600 runs release 0.1.0"), "{warning}");
        assert_eq!(ignored_reservation(&servers[..2], "0.2.0"), None);
    }

    #[test]
    fn node_table_shows_status_and_resources() {
        let node = Node {
            id: NodeId(7),
            name: "alpha".to_string(),
            address: "10.0.0.7:7601".to_string(),
            subnet: Ipv4Net::new(Ipv4Addr::new(10, 128, 7, 0), 24),
            labels: [("disk".to_string(), "ssd".to_string())].into(),
            availability: Availability::Drain,
            status: NodeStatus::Ready,
            status_since: Timestamp(0),
            facts: NodeFacts {
                os: "linux".to_string(),
                arch: "amd64".to_string(),
                version: "0.1.0".to_string(),
                cpu: MilliCpu(2500),
                memory: ByteSize::mib(1536),
                ..NodeFacts::default()
            },
            metadata: Default::default(),
            joined_at: Timestamp(0),
            keeps_volumes: false,
            ingress_draining_since: None,
        };
        let text = table(vec![node], Timestamp(300_000)).render(false);
        let expected = "\
ID              NAME    STATUS     AVAILABILITY   ADDRESS         CPU   MEMORY    VERSION
0000000000007   alpha   ready 5m   drain          10.0.0.7:7601   2.5   1.5 GiB   0.1.0 (15-16)
";
        assert_eq!(text, expected);
    }

    #[test]
    fn labels_are_validated_locally() {
        assert_eq!(label("a=b"), Ok("a=b".to_string()));
        assert_eq!(label("a"), Ok("a=".to_string()));
        assert!(label("=b").is_err() && key("a=b").is_err() && key("").is_err());
    }
}
