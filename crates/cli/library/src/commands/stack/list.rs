//! `gantry stack ls`, `services` and `ps`, with the columns and names of Swarm.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::object::{NodeStatus, Replica, Service, Slot};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{PortMode, PortSpec};
use gantry_model::{ApiError, ReplicaId, ServiceId, Timestamp};
use serde_json::{Value, json};

use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::filter::Filters;
use crate::output::{self, Table, age};
use crate::workflows::replicas;
use crate::workflows::services::{self, ListArgs};

// Arguments of `gantry stack ps`.
#[derive(Debug, Args)]
pub struct PsArgs {
    /// Filter output: id=PREFIX, name=PREFIX, node=NODE, desired-state=running|shutdown
    #[arg(short, long, value_name = "FILTER")]
    filter: Vec<String>,
    /// Do not map IDs to names
    #[arg(long)]
    no_resolve: bool,
    /// Do not truncate output (the default)
    #[arg(long, hide = true)]
    no_trunc: bool,
    /// Only display replica IDs
    #[arg(short, long)]
    quiet: bool,
    /// Stack name
    #[arg(add = ArgValueCompleter::new(complete::namespaces))]
    pub(super) stack: String,
}

/// Lists the namespaces that have services.
pub async fn stacks(global: &Global, client: &Client) -> Outcome {
    let mut table = Table::new(&["NAME", "SERVICES"]);
    let namespaces = client.namespaces(&global.namespace()).await?;
    for namespace in namespaces.iter().filter(|namespace| namespace.services > 0) {
        let json = json!({ "name": namespace.name, "services": namespace.services });
        push(
            &mut table,
            &namespace.name,
            &[
                ("Name", namespace.name.clone()),
                ("Services", namespace.services.to_string()),
            ],
            json,
        );
    }
    show(global, &table, false)
}

/// Lists the services of a stack.
pub async fn services(global: &Global, client: &Client, stack: &str, args: &ListArgs) -> Outcome {
    let mut table = Table::new(&["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"]);
    for (service, status) in services::select(client, stack, args).await? {
        let counts = status.as_ref().map(|status| status.replicas).unwrap_or_default();
        let name = format!("{stack}_{}", service.name);
        let fields = [
            ("ID", service.id.to_string()),
            ("Name", name.clone()),
            ("Mode", services::mode(&service).to_string()),
            ("Replicas", services::replica_counts(&service, counts)),
            ("Image", service.spec.template.first().spec.image.clone()),
            ("Ports", ports(&service, PortMode::Ingress)),
        ];
        push(
            &mut table,
            &name,
            &fields,
            services::with_status(&service, status.as_ref()),
        );
    }
    if table.rows.is_empty() && !args.quiet {
        output::note(&format!("Nothing found in stack: {stack}"));
    }
    show(global, &table, args.quiet)
}

/// Lists the replicas of a stack, including those that have ended.
pub async fn replicas(global: &Global, client: &Client, args: &PsArgs) -> Outcome {
    let filters = Filters::parse(&args.filter, &["id", "name", "node", "desired-state"])?;
    let mut replicas = client.replicas(&args.stack, "").await?;
    if replicas.is_empty() {
        let error = ApiError::not_found(format!("stack {}", args.stack), "nothing found");
        return Err(error.hint("run `gantry stack ls` to list stacks").into());
    }
    replicas.sort_by_cached_key(replicas::order);
    let services = client.services(&args.stack).await?;
    let images = images(client, &services, &replicas).await?;
    let host_ports: BTreeMap<_, _> = services
        .iter()
        .map(|service| (service.id, ports(service, PortMode::Host)))
        .collect();
    let nodes = client.nodes().await?;
    let names: BTreeMap<_, _> = nodes.iter().map(|node| (node.id, node.name.clone())).collect();
    let down = nodes.iter().filter(|node| node.status == NodeStatus::Down);
    let down_since: BTreeMap<_, _> = down.map(|node| (node.id, node.status_since)).collect();
    let mut table = Table::new(&[
        "ID",
        "NAME",
        "IMAGE",
        "NODE",
        "DESIRED STATE",
        "CURRENT STATE",
        "ERROR",
        "PORTS",
    ]);
    let now = System.now();
    for replica in replicas {
        let name = format!("{}_{}", args.stack, replicas::short_name(&replica, &names));
        let node_id = replica.node.map(|id| id.to_string()).unwrap_or_default();
        let node = replica.node.and_then(|id| names.get(&id)).unwrap_or(&node_id).clone();
        let is_desired = replica.desired == Desired::Run && !replica.observed.phase.is_terminal();
        let desired = if is_desired { "Running" } else { "Shutdown" };
        let is_selected = filters.allows("id", |id| replica.id.to_string().starts_with(id))
            && filters.allows("name", |prefix| name.starts_with(prefix))
            && filters.allows("node", |wanted| wanted == node || wanted == node_id)
            && filters.allows("desired-state", |state| state.eq_ignore_ascii_case(desired));
        if !is_selected {
            continue;
        }
        let (name, node) = match (args.no_resolve, replica.slot) {
            (false, _) => (name, node),
            (true, Slot::Index(index)) => (format!("{}.{index}", replica.service), node_id),
            (true, Slot::Node(id)) => (format!("{}.{id}", replica.service), node_id),
        };
        let (state, error) = state(&replica, replica.node.and_then(|id| down_since.get(&id).copied()), now);
        let ports = host_ports.get(&replica.service).filter(|_| is_desired);
        let fields = [
            ("ID", replica.id.to_string()),
            ("Name", name.clone()),
            ("Image", images.get(&replica.id).cloned().unwrap_or_default()),
            ("Node", node),
            ("DesiredState", desired.to_string()),
            ("CurrentState", state),
            ("Error", error),
            ("Ports", ports.cloned().unwrap_or_default()),
        ];
        push(&mut table, &name, &fields, json!(replica));
    }
    show(global, &table, args.quiet)
}

/// Returns the image of each replica.
async fn images(
    client: &Client,
    services: &[Service],
    replicas: &[Replica],
) -> Result<BTreeMap<ReplicaId, String>, ApiError> {
    let mut specs: BTreeMap<_, _> = services
        .iter()
        .map(|service| ((service.id, service.revision), service.spec.clone()))
        .collect();
    let older = replicas
        .iter()
        .filter(|replica| !specs.contains_key(&(replica.service, replica.revision)));
    let older: BTreeSet<ServiceId> = older.map(|replica| replica.service).collect();
    for service in services.iter().filter(|service| older.contains(&service.id)) {
        for revision in client.revisions(service).await? {
            specs.insert((service.id, revision.number), revision.spec);
        }
    }
    let images = replicas.iter().filter_map(|replica| {
        let spec = replica.effective_spec(specs.get(&(replica.service, replica.revision))?);
        Some((replica.id, spec.template.first().spec.image.clone()))
    });
    Ok(images.collect())
}

/// Returns the state with its age, as in `Running 3 minutes ago`, and the reason why the replica does not run.
fn state(replica: &Replica, node_down_since: Option<Timestamp>, now: Timestamp) -> (String, String) {
    let observed = &replica.observed;
    let aged = |state: &str, since: Timestamp| format!("{state} {} ago", age::docker(now.since(since)).to_lowercase());
    if let Some(since) = node_down_since.filter(|_| !observed.phase.is_terminal()) {
        return (aged("Unknown", since), "the node is down".to_string());
    }
    let since = observed.at.max(replica.created_at);
    let (state, since, is_normal) = match observed.phase {
        Phase::Pending => ("Pending", replica.created_at, false),
        Phase::Assigned => ("Assigned", since, true),
        Phase::Preparing => ("Preparing", since, false),
        Phase::Starting => ("Starting", since, false),
        // In Swarm, a task runs once it is healthy.
        Phase::Running if !observed.ready && replica.desired == Desired::Run => ("Starting", since, false),
        Phase::Running => ("Running", observed.started_at.get().unwrap_or(since), true),
        Phase::Completed => ("Complete", since, true),
        Phase::Stopped => ("Shutdown", since, true),
        Phase::Failed => ("Failed", since, false),
        Phase::Rejected => ("Rejected", since, false),
        Phase::Lost => ("Orphaned", since, false),
    };
    let error = if is_normal {
        String::new()
    } else {
        replica.status_message().into_owned()
    };
    (aged(state, since), error)
}

/// Formats the ports that are published in one mode: `*:8080->80/tcp`.
fn ports(service: &Service, mode: PortMode) -> String {
    let format = |port: &PortSpec| {
        let address = port
            .host_ip
            .map_or_else(|| "*".to_string(), |address| address.to_string());
        Some(format!(
            "{address}:{}->{}/{}",
            port.published?, port.target, port.protocol
        ))
    };
    let ports = service.ports.iter().filter(|port| port.mode == mode);
    ports.filter_map(format).collect::<Vec<_>>().join(", ")
}

/// Adds a row whose cells are also Docker's fields.
fn push(table: &mut Table, name: &str, fields: &[(&str, String)], json: Value) {
    table.push(name, fields.iter().map(|(_, cell)| cell.clone()), json);
    table.add_docker(fields.iter().cloned().collect());
}

/// Prints a table. As in Docker, an empty one has its header.
fn show(global: &Global, table: &Table, is_quiet: bool) -> Outcome {
    match global.output {
        _ if is_quiet => output::emit(&table.first_column())?,
        format => output::list_with_header(format, table)?,
    }
    Ok(())
}
