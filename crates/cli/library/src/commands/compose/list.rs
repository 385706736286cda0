//! `gantry compose ps` and `ls`, with Compose's columns and JSON fields.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use gantry_auth::{resource, verb};
use gantry_client::{Client, Engine, Query};
use gantry_env::{Env, System};
use gantry_model::object::{
    Node, NodeCondition, NodeStatus, Replica, ReplicaStatus, RevisionRecord, Service, ServiceStatus,
};
use gantry_model::phase::{Desired, Exit, Health, ObservedContainer, Phase, RunState, StateReason};
use gantry_model::spec::{Container, ContainerSpec, Mode, PortMode, PortSpec, ServiceSpec};
use gantry_model::{ApiError, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::ImageRequest;
use serde_json::{Value, json};

use super::options::ProjectOptions;
use super::project::Project;
use super::running::{add_created, container_name};
use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table, age, lines};
use crate::value_error::ValueError;
use crate::workflows::project::selection::{self, Services};

/// The states that Compose can filter by.
const STATES: [&str; 7] = [
    "paused",
    "restarting",
    "removing",
    "running",
    "dead",
    "created",
    "exited",
];

/// How long `ps` waits for a node to describe an image.
const IMAGE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// Length of a truncated command, as in Docker.
const COMMAND_LENGTH_MAX: usize = 20;

// Arguments of `gantry compose ps`.
#[derive(Debug, Args)]
pub struct PsArgs {
    /// Only show these services
    #[arg(value_name = "SERVICE")]
    names: Vec<String>,
    /// Also show replicas that have exited or not started, and those of `run`
    #[arg(short, long)]
    all: bool,
    /// Filter by a property
    #[arg(long, value_name = "status=STATE", value_parser = state_filter)]
    filter: Vec<String>,
    /// Filter by state
    #[arg(long, value_name = "STATE", value_parser = STATES)]
    status: Vec<String>,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Include services that the Compose file does not define [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    orphans: Option<bool>,
    /// Only display IDs
    #[arg(short, long)]
    quiet: bool,
    /// Only display service names
    #[arg(long)]
    services: bool,
}

// Arguments of `gantry compose ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    /// Also show stopped projects
    #[arg(short, long)]
    all: bool,
    /// Only show projects whose name contains this text, which `^` and `$` anchor
    #[arg(long, value_name = "name=TEXT", value_parser = name_filter)]
    filter: Vec<String>,
    /// Only display project names
    #[arg(short, long)]
    quiet: bool,
}

fn state_filter(text: &str) -> Result<String, ValueError> {
    let state = text.strip_prefix("status=").filter(|state| STATES.contains(state));
    state
        .map(str::to_string)
        .ok_or(ValueError::StateFilter { states: &STATES })
}

fn name_filter(text: &str) -> Result<String, ValueError> {
    let is_plain = |name: &&str| {
        name.chars()
            .all(|character| character.is_ascii_alphanumeric() || "-_^$".contains(character))
    };
    let name = text.strip_prefix("name=").filter(is_plain);
    name.map(str::to_string).ok_or(ValueError::NameFilter)
}

/// Lists the replicas of a project.
pub async fn ps(global: &Global, options: &ProjectOptions, args: &PsArgs) -> Outcome {
    let project = Project::select(global, &options.files_for(&args.names))?;
    let client = Client::open(&project.global).await?;
    let query = Query::namespace(&project.namespace);
    let (listed, mut replicas, revisions, nodes) = tokio::try_join!(
        client.list::<(Service, Option<ServiceStatus>)>(&query),
        client.list::<Replica>(&query),
        client.list::<RevisionRecord>(&query),
        client.nodes(),
    )?;
    let (services, statuses): (Vec<Service>, Vec<Option<ServiceStatus>>) = listed.into_iter().unzip();
    let named = Services::of(project.manifest.as_ref(), &services).named(&args.names)?;
    let shows_others = args.orphans != Some(false);
    let states: Vec<&str> = args.status.iter().chain(&args.filter).map(String::as_str).collect();
    add_created(&mut replicas, &services);
    replicas.sort_by_cached_key(|replica| (replica.service_name.clone(), replica.slot, Reverse(replica.created_at)));
    let mut table = Table::new(&["NAME", "IMAGE", "COMMAND", "SERVICE", "CREATED", "STATUS", "PORTS"]).wide(&["NODE"]);
    let images = match args.quiet || args.services {
        true => BTreeMap::new(),
        false => image_configs(&client, &replicas, &revisions).await,
    };
    let mut slots = BTreeSet::new();
    let mut shown = BTreeSet::<&str>::new();
    let specs = Vec::from_iter(replicas.iter().map(|replica| replica.effective_spec_in(&revisions)));
    for (replica, spec) in replicas.iter().zip(&specs) {
        let Some(service) = services.iter().find(|service| service.id == replica.service) else {
            continue;
        };
        let mut row = Row {
            guest: None,
            images: &images,
            spec: spec.as_deref().unwrap_or(&service.spec),
            node: nodes.iter().find(|node| Some(node.id) == replica.node),
            status: statuses.iter().flatten().find(|status| status.service == service.id),
            nodes: &nodes,
            service,
            replica,
        };
        // A failed update may have left a newer replica than the one that went to sleep.
        let is_eligible = row.is_asleep() || !service.is_asleep() || !replica.observed.phase.is_terminal();
        let is_newest = is_eligible && slots.insert((replica.service, replica.slot));
        let is_current = is_newest && !row.is_scaled_in();
        let is_listed =
            (is_current || !replica.observed.phase.is_terminal()) && (args.all || !service.spec.is_one_off());
        let spec = row.spec;
        let guests = spec
            .template
            .containers
            .iter()
            .filter(|container| container.start_after.is_some());
        for guest in std::iter::once(None).chain(guests.map(Some)) {
            row.guest = guest;
            let is_wanted = match states.is_empty() {
                true => {
                    args.all
                        || row.is_asleep()
                        || matches!(row.state(), "running" | "paused" | "restarting" | "unknown")
                }
                false => states.contains(&row.state()),
            };
            let is_named = match args.names.is_empty() {
                true => shows_others || named.contains(spec.one_off_of().unwrap_or(&service.name)),
                false => args.names.iter().any(|name| name == row.service_name().as_str()),
            };
            if is_wanted && is_listed && is_named {
                let name = guest.map_or(&service.name, |guest| &guest.name);
                shown.extend(selection::is_declared(service).then_some(name.as_str()));
                row.add_to(&mut table, args.no_trunc, System.now());
            }
        }
    }
    let ids = table
        .rows
        .iter()
        .map(|row| row.docker["ID"].as_str().unwrap_or_default());
    match global.output {
        _ if args.quiet => output::emit(&lines(ids))?,
        _ if args.services => output::emit(&lines(shown))?,
        format => output::list_with_header(format, &table)?,
    }
    Ok(())
}

/// Returns the configurations, by digest, of the images that supply a command. Only nodes have them, so this is best effort.
async fn image_configs(client: &Client, replicas: &[Replica], revisions: &[RevisionRecord]) -> BTreeMap<String, Value> {
    let mut holders = BTreeMap::new();
    for replica in replicas
        .iter()
        .filter(|replica| replica.observed.phase == Phase::Running)
    {
        let spec = replica.effective_spec_in(revisions);
        let containers = spec.iter().flat_map(|spec| &spec.template.containers);
        let inheriting =
            containers.filter(|container| container.spec.entrypoint.is_none() && container.spec.command.is_none());
        holders.extend(inheriting.filter_map(|container| container.spec.image_digest.clone().zip(replica.node)));
    }
    if holders.is_empty()
        || !client
            .is_allowed(verb::CREATE, resource::NODES_PROXY)
            .await
            .unwrap_or(false)
    {
        return BTreeMap::new();
    }
    let calls = holders.into_iter().map(|(digest, node)| async move {
        let engine = Engine::relayed(client).await.ok()?.on(node);
        let reply = engine.inspect_image(ImageRequest { image: digest.clone() });
        let reply = tokio::time::timeout(IMAGE_TIMEOUT, reply).await.ok()?.ok()?;
        let details = Value::from_proto(reply.details).ok()?;
        Some((digest, details["Config"].clone()))
    });
    futures::future::join_all(calls).await.into_iter().flatten().collect()
}

/// Returns the command of a container, or else that in the configuration of its image.
fn command_line(container: &ContainerSpec, config: &Value) -> String {
    let own = container.entrypoint.iter().chain(&container.command).flatten();
    let mut words: Vec<&str> = own.map(String::as_str).collect();
    if container.entrypoint.is_none() && container.command.is_none() {
        let lists = ["Entrypoint", "Cmd"]
            .into_iter()
            .filter_map(|key| config[key].as_array());
        words.extend(lists.flatten().filter_map(Value::as_str));
    }
    words.join(" ")
}

/// A replica, as Compose describes a container.
struct Row<'a> {
    service: &'a Service,
    replica: &'a Replica,
    spec: &'a ServiceSpec,
    /// The container of a service that shares the replica's network, instead of the first.
    guest: Option<&'a Container>,
    /// See [`image_configs`].
    images: &'a BTreeMap<String, Value>,
    status: Option<&'a ServiceStatus>,
    node: Option<&'a Node>,
    /// All nodes of the cluster.
    nodes: &'a [Node],
}

impl Row<'_> {
    fn service_name(&self) -> &gantry_model::Name {
        let own = self.spec.one_off_of().unwrap_or(&self.service.name);
        self.guest.map_or(own, |guest| &guest.name)
    }

    fn guest_status(&self) -> Option<&ObservedContainer> {
        let name = &self.guest?.name;
        self.replica
            .observed
            .containers
            .iter()
            .find(|container| container.name == *name)
    }

    fn last_exit(&self) -> Option<Exit> {
        self.guest_status()
            .map_or(*self.replica.observed.last_exit, |guest| guest.last_exit)
    }

    /// Returns whether the service no longer has the replica's slot. Compose removes such a container.
    fn is_scaled_in(&self) -> bool {
        let index = self.replica.slot.index();
        matches!(self.service.spec.mode, Mode::Replicated { replicas } if index >= Some(replicas))
    }

    fn is_asleep(&self) -> bool {
        self.status.is_some_and(|status| status.is_asleep_with(self.replica))
    }

    fn state(&self) -> &'static str {
        let is_node_down = self.node.is_some_and(|node| node.status == NodeStatus::Down);
        match self.replica.status(is_node_down) {
            ReplicaStatus::Ended(Phase::Rejected | Phase::Lost) => "dead",
            // An init container has failed.
            ReplicaStatus::Ended(Phase::Failed) if self.replica.observed.last_exit.is_none() => "dead",
            ReplicaStatus::Ended(_) => "exited",
            _ if self.replica.observed.phase != Phase::Running => "created",
            ReplicaStatus::Unreachable => "unknown",
            ReplicaStatus::Stopping if self.replica.desired == Desired::Remove => "removing",
            _ if let Some(guest) = self.guest_status() => match (guest.state, guest.last_exit) {
                (RunState::Running, _) if guest.reason == Some(StateReason::Paused) => "paused",
                (RunState::Running, _) => "running",
                (RunState::Waiting, Some(_)) => "restarting",
                (RunState::Waiting, None) => "created",
                (RunState::Terminated, _) => "exited",
            },
            ReplicaStatus::Restarting(_) => "restarting",
            ReplicaStatus::Paused => "paused",
            _ => "running",
        }
    }

    fn impairment(&self) -> Option<&'static str> {
        self.status
            .filter(|_| self.guest.is_none())?
            .impairment_of(self.replica)
    }

    /// Returns whether some node publishes a port, rather than leaving it to a host program.
    fn is_published(&self, port: &PortSpec) -> bool {
        let is_kept = |condition: &NodeCondition| {
            matches!(condition, NodeCondition::PortInUse(conflict)
                if (Some(conflict.port), conflict.protocol) == (port.published, port.protocol)
                    && (conflict.address.is_none() || conflict.address == port.host_ip))
        };
        let is_publisher = |node: &&Node| match port.mode {
            PortMode::Ingress => node.status == NodeStatus::Ready,
            PortMode::Host => Some(node.id) == self.replica.node,
        };
        let mut publishers = self.nodes.iter().filter(is_publisher).peekable();
        publishers.peek().is_none() || publishers.any(|node| !node.facts.conditions.iter().any(is_kept))
    }

    fn health(&self) -> &'static str {
        match self
            .guest_status()
            .map_or(self.replica.observed.health, |guest| guest.health)
        {
            _ if self.state() != "running" => "",
            Health::None => "",
            Health::Starting => "starting",
            Health::Healthy if self.impairment().is_none() => "healthy",
            Health::Healthy | Health::Unhealthy => "unhealthy",
        }
    }

    fn status(&self, now: Timestamp) -> String {
        let observed = &self.replica.observed;
        let (code, ended) = self.last_exit().map_or((0, observed.at), |exit| (exit.code, exit.at));
        let started_at = self
            .guest_status()
            .map_or(observed.started_at.get(), |guest| guest.started_at);
        let up = age::docker(now.since(started_at.unwrap_or(observed.at)));
        let ago = age::docker(now.since(ended));
        match (self.state(), self.impairment().unwrap_or_else(|| self.health())) {
            ("running", "") => format!("Up {up}"),
            ("running", "starting") => format!("Up {up} (health: starting)"),
            ("running", health) => format!("Up {up} ({health})"),
            ("paused", _) => format!("Up {up} (Paused)"),
            ("restarting", _) => format!("Restarting ({code}) {ago} ago"),
            ("exited", _) if self.is_asleep() => format!("Asleep {ago}"),
            ("exited", _) => format!("Exited ({code}) {ago} ago"),
            ("created", _) => "Created".to_string(),
            ("removing", _) => "Removal In Progress".to_string(),
            ("unknown", _) => "Unknown (its node is down)".to_string(),
            _ => format!("Dead ({})", observed.message),
        }
    }

    fn add_to(&self, table: &mut Table, no_trunc: bool, now: Timestamp) {
        let replica = self.replica;
        let container = &self.guest.unwrap_or(self.spec.template.first()).spec;
        let node = self.node.map_or("", |node| node.name.as_str());
        let prefix = self.guest.map_or(&replica.service_name, |guest| &guest.name);
        let name = container_name(replica, prefix.as_str(), self.node);
        // The ID of the replica would denote its first container.
        let id = self.guest.map_or_else(|| replica.id.to_string(), |_| name.clone());
        let config = container
            .image_digest
            .as_ref()
            .and_then(|digest| self.images.get(digest));
        let mut command = command_line(container, config.unwrap_or(&Value::Null));
        if !no_trunc {
            command = output::truncate(&command, COMMAND_LENGTH_MAX);
        }
        let command = format!("{command:?}");
        // During a rollout, a replica of an earlier revision keeps the ports of that revision.
        let mut retained = self.service.rollout.iter().flat_map(|rollout| &rollout.retained);
        let published = retained
            .find(|exposure| exposure.revision == replica.revision)
            .map_or(&self.service.ports, |exposure| &exposure.ports)
            .iter()
            .filter(|port| self.guest.is_none() && replica.holds_resources() && self.is_published(port));
        let (ports, publishers): (Vec<String>, Vec<Value>) = published.map(port).unzip();
        let created = format!("{} ago", age::docker(now.since(replica.created_at)));
        let labels: BTreeMap<&String, &String> = self.spec.template.labels.iter().chain(&container.labels).collect();
        let labels: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let mut status = self.status(now);
        // During a rollout, a slot has two rows of the same name.
        if replica.revision != self.service.revision && replica.holds_resources() {
            status.push_str(&format!(", revision {}", replica.revision));
        }
        let ports = ports.join(", ");
        let service = self.service_name().as_str();
        let exit = self
            .last_exit()
            .filter(|_| !matches!(self.state(), "running" | "paused"));
        let docker = json!({
            "ID": id, "Name": name, "Names": name, "Image": container.image, "Command": command,
            "Project": replica.namespace, "Service": service, "CreatedAt": age::precise(replica.created_at),
            "RunningFor": created, "State": self.state(), "Status": status, "Health": self.health(),
            "ExitCode": exit.map_or(0, |exit| exit.code), "Ports": ports, "Publishers": publishers,
            "Labels": labels.join(","), "Node": node,
        });
        let cells: [&str; 8] = [
            &name,
            &container.image,
            &command,
            service,
            &created,
            &status,
            &ports,
            node,
        ];
        table.push(name.as_str(), cells, json!(replica));
        table.add_docker(docker);
    }
}

/// Returns a published port as text and as an entry of `Publishers`.
fn port(spec: &PortSpec) -> (String, Value) {
    let address = spec.host_ip.unwrap_or(std::net::Ipv4Addr::UNSPECIFIED.into());
    let published = spec.published.unwrap_or(0);
    let target = spec.target;
    let protocol = spec.protocol;
    let text = format!("{}->{target}/{protocol}", std::net::SocketAddr::new(address, published));
    let json = json!({ "URL": address, "TargetPort": target, "PublishedPort": published, "Protocol": protocol });
    (text, json)
}

/// Lists the projects that the caller can see.
pub async fn ls(global: &Global, args: &LsArgs) -> Outcome {
    let client = Client::open(global).await?;
    let scopes = match &global.namespace {
        None if !client.is_allowed(verb::LIST, resource::SERVICES).await? => client.who_am_i().await?.namespaces,
        Some(_) | None => vec![global.namespace()],
    };
    if scopes.is_empty() {
        let error = ApiError::denied("projects", "you have no role in any namespace");
        return Err(error.hint("ask an admin for one; see `gantry auth whoami`").into());
    }
    let mut table = Table::new(&["NAME", "STATUS"]);
    for scope in &scopes {
        for summary in client.namespaces(scope).await? {
            let anchored = format!("^{}$", summary.name);
            let matches = args.filter.is_empty() || args.filter.iter().any(|text| anchored.contains(text.as_str()));
            let status = match summary.replicas {
                0 => format!("exited({})", summary.services),
                running => format!("running({running})"),
            };
            if matches && summary.services > 0 && (args.all || summary.replicas > 0) {
                let json = json!({ "Name": summary.name, "Status": status });
                table.push(summary.name.as_str(), [summary.name.as_str(), status.as_str()], json);
            }
        }
    }
    let rows = || table.rows.iter().map(|row| row.json.clone()).collect::<Value>();
    match global.output {
        _ if args.quiet => output::emit(&table.first_column())?,
        format if format.is_docker_json() => output::emit(&format!("{}\n", rows()))?,
        format => output::list_with_header(format, &table)?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_without_a_command_shows_that_of_its_image() {
        let config = json!({ "Entrypoint": ["/entry"], "Cmd": ["serve", "-v"] });
        let mut container = ContainerSpec::default();
        assert_eq!(command_line(&container, &config), "/entry serve -v");
        assert_eq!(command_line(&container, &Value::Null), "");
        container.command = Some(vec!["work".to_string()]);
        assert_eq!(command_line(&container, &config), "work");
    }
}
