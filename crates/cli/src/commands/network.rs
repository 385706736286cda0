//! `gantry network`: manages networks.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use gantry_client::{Client, Engine, stream_problem};
use gantry_env::{Env, System};
use gantry_model::container::BRIDGE;
use gantry_model::net::Ipv4Net;
use gantry_model::resource::{ClusterNetwork, Kind, Resource, Spec};
use gantry_model::{ApiError, ErrorCode, Name, Timestamp};
use gantry_proto::api::{ConnectNetworkRequest, DisconnectNetworkRequest};
use serde::Serialize;
use serde_json::{Value, json};

use super::container::{NodeArgs, confirm, inspect_each, labels};
use crate::args::{Global, ShortFormat};
use crate::failure::{Failure, Outcome};
use crate::output::{self, Column, InspectedObject, Table, age};
use crate::unsupported_flags::{UnsupportedFlags, UnsupportedSet};

/// `gantry network …`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// List networks
    Ls(ListArgs),
    /// Create a network for standalone containers
    Create(CreateArgs),
    /// Connect a container to a network
    Connect(ConnectArgs),
    /// Disconnect a container from a network
    Disconnect(DisconnectArgs),
    /// Display detailed information on one or more networks
    Inspect(InspectArgs),
    /// Remove one or more unused networks
    Rm(NamesArgs),
    /// Remove all unused user-defined networks
    Prune(PruneArgs),
    /// Run userspace WireGuard on a kernel without it (started by the agent)
    #[command(hide = true)]
    TunnelDaemon,
    /// Run a DNS server for containers (started by the agent)
    #[command(hide = true)]
    DnsDaemon,
}

// Arguments of `gantry network ls`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Only display network names
    #[arg(short, long)]
    quiet: bool,
    /// Provide filter values: name=PART, label=KEY[=VALUE], dangling=true|false
    #[arg(short, long, value_name = "FILTER")]
    filter: Vec<String>,
}

// Arguments of `gantry network create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Set metadata on the network
    #[arg(long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// Restrict external access to the network
    #[arg(long)]
    internal: bool,
    /// Subnet in CIDR format from which `run --ip` may request addresses
    #[arg(long, value_name = "CIDR")]
    subnet: Option<Ipv4Net>,
    /// Ignored; user-defined networks are always attachable
    #[arg(long, hide = true)]
    attachable: bool,
    /// Ignored; every network spans all nodes
    #[arg(short, long, hide = true, value_name = "DRIVER", value_parser = ["bridge", "overlay"])]
    driver: Option<String>,
    #[command(flatten)]
    unsupported: UnsupportedFlags<CreateFlags>,
    /// Network name
    name: String,
}

/// The unsupported options of `docker network create`.
#[derive(Debug)]
pub struct CreateFlags;

impl UnsupportedSet for CreateFlags {
    const OPTIONS: &'static [(&'static str, &'static str, &'static str)] = &[
        ("gateway", ADDRESS_REASON, ADDRESS_HINT),
        ("ip-range", ADDRESS_REASON, ADDRESS_HINT),
        ("aux-address", ADDRESS_REASON, ADDRESS_HINT),
        ("ipam-driver", ADDRESS_REASON, ADDRESS_HINT),
        ("ipam-opt", ADDRESS_REASON, ADDRESS_HINT),
        ("opt", "networks have no driver options", "remove the option"),
        (
            "ipv6",
            "standalone containers only support IPv4",
            "remove the option, or run a service on a network with `enable_ipv6`",
        ),
    ];
    const FLAGS: &'static [&'static str] = &["ipv6"];
    const ACCEPTED_VALUES: &'static [(&'static str, &'static str)] = &[("ipam-driver", "default"), ("ipv6", "false")];
}

const ADDRESS_REASON: &str = "addresses are assigned by the cluster";
const ADDRESS_HINT: &str = "remove the option; for static addresses, use --subnet and `gantry run --ip`";

// Arguments of `gantry network connect`.
#[derive(Debug, Args)]
pub struct ConnectArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Add a network-scoped alias for the container
    #[arg(long, value_name = "NAME")]
    alias: Vec<String>,
    /// Network name, or bridge
    network: String,
    /// Container name or ID
    container: String,
}

// Arguments of `gantry network disconnect`.
#[derive(Debug, Args)]
pub struct DisconnectArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Do not fail if the container is not connected
    #[arg(short, long)]
    force: bool,
    /// Network name, or bridge
    network: String,
    /// Container name or ID
    container: String,
}

// Arguments of `gantry network inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    #[command(flatten)]
    named: NamesArgs,
    #[command(flatten)]
    format: ShortFormat,
}

// Arguments of `gantry network prune`.
#[derive(Debug, Args)]
pub struct PruneArgs {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
}

// Networks by name.
#[derive(Debug, Args)]
pub struct NamesArgs {
    /// Network names
    #[arg(required = true)]
    networks: Vec<String>,
}

/// A network as it is shown.
#[derive(Debug, Serialize)]
struct Network {
    name: String,
    /// `None` for a network that only services declare.
    #[serde(skip_serializing_if = "Option::is_none")]
    user_defined: Option<UserDefined>,
    attachable: bool,
    internal: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    subnet: Option<Ipv4Net>,
    ipv6: bool,
    services: Vec<String>,
    containers: Vec<String>,
}

#[derive(Debug, Serialize)]
struct UserDefined {
    created_at: Timestamp,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
}

impl Network {
    fn of(Resource { metadata, spec }: Resource) -> Option<Self> {
        let Spec::Network(network) = spec else { return None };
        let status = network.status?;
        Some(Self {
            name: metadata.name.to_string(),
            user_defined: status.user_defined.then_some(UserDefined {
                created_at: metadata.created_at,
                labels: metadata.labels,
            }),
            attachable: status.attachable,
            internal: network.internal,
            subnet: network.subnet,
            ipv6: status.ipv6,
            services: status.services,
            containers: status.containers,
        })
    }

    async fn all(client: &Client) -> Result<Vec<Self>, ApiError> {
        let resources = client.list_resources(Kind::Network, "").await?;
        Ok(resources.into_iter().filter_map(Self::of).collect())
    }

    async fn named(client: &Client, name: &str) -> Result<Self, ApiError> {
        let found = client.get_resource(Kind::Network, "", name).await?;
        found.and_then(|(resource, _)| Self::of(resource)).ok_or_else(|| {
            let error = ApiError::new(ErrorCode::NotFound, format!("network {name}"), "not found");
            error.hint("run `gantry network ls` to list networks")
        })
    }
}

/// Runs a `gantry network` subcommand.
pub async fn run(global: &Global, command: &Command) -> Outcome {
    match command {
        Command::Ls(args) => list(global, args).await,
        Command::Create(args) => create(global, args).await,
        Command::Connect(args) => connect(global, args).await,
        Command::Disconnect(args) => disconnect(global, args).await,
        Command::Inspect(args) => inspect(global, args).await,
        Command::Rm(args) => remove(global, args).await,
        Command::Prune(args) => prune(global, args).await,
        Command::TunnelDaemon => Ok(gantry_agent::run_tunnel_daemon().await?),
        Command::DnsDaemon => {
            gantry_agent::run_dns_process().await;
            Ok(())
        }
    }
}

async fn connect(global: &Global, args: &ConnectArgs) -> Outcome {
    if args.network != BRIDGE {
        // Check that the network exists, because a stopped container would not fail until it is started.
        Network::named(&Client::open(global).await?, &args.network).await?;
    }
    let engine = Engine::open(global, args.node.name()).await?;
    let request = ConnectNetworkRequest {
        container: args.container.clone(),
        network: args.network.clone(),
        aliases: args.alias.clone(),
    };
    let response = engine.client().connect_network(engine.request(request)).await;
    response.map_err(|status| stream_problem(&status))?;
    Ok(())
}

async fn disconnect(global: &Global, args: &DisconnectArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    let request = DisconnectNetworkRequest {
        container: args.container.clone(),
        network: args.network.clone(),
        force: args.force,
    };
    let response = engine.client().disconnect_network(engine.request(request)).await;
    response.map_err(|status| stream_problem(&status))?;
    Ok(())
}

async fn prune(global: &Global, args: &PruneArgs) -> Outcome {
    if confirm("remove all unused user-defined networks?", args.force)? {
        let removed = remove_unused(global).await?;
        output::emit(&removed.iter().map(|name| format!("{name}\n")).collect::<String>())?;
    }
    Ok(())
}

/// Removes unused user-defined networks and returns their names.
pub async fn remove_unused(global: &Global) -> Result<Vec<String>, ApiError> {
    let client = Client::open(global).await?;
    let mut removed = Vec::new();
    for network in Network::all(&client).await? {
        // Removal fails if a container has joined the network in the meantime.
        if is_unused(&network) && client.delete_resource(Kind::Network, "", &network.name).await.is_ok() {
            removed.push(network.name);
        }
    }
    Ok(removed)
}

async fn list(global: &Global, args: &ListArgs) -> Outcome {
    let client = Client::open(global).await?;
    let mut networks = Network::all(&client).await?;
    for filter in &args.filter {
        let filter = Filter::parse(filter)?;
        networks.retain(|network| filter.matches(network));
    }
    if args.quiet {
        let names = networks.iter().map(|network| format!("{}\n", network.name));
        output::emit(&names.collect::<String>())?;
        return Ok(());
    }
    let mut table = Table::new(vec![
        Column::new("NAME"),
        Column::new("SERVICES"),
        Column::new("CONTAINERS"),
        Column::new("ATTACHABLE"),
        Column::new("CREATED"),
    ]);
    let now = System.now();
    for network in networks {
        let fields = docker(&network);
        let json = json!(network);
        let created = network.user_defined.map(|created| age::ago(now, created.created_at));
        let cells = [
            network.name.clone(),
            abbreviate(&network.services),
            abbreviate(&network.containers),
            if network.attachable { "yes" } else { "no" }.to_string(),
            created.unwrap_or_else(|| "by services".to_string()),
        ];
        table.push(network.name, cells, json);
        table.add_docker(fields);
    }
    output::list(
        global.output,
        &table,
        "no networks found; they are created with services, or by `gantry network create`",
    )?;
    Ok(())
}

/// A `docker network ls --filter` value.
enum Filter<'a> {
    /// A substring of the name.
    Name(&'a str),
    /// A label key and an optional value.
    Label(&'a str, Option<&'a str>),
    /// Whether the network is unused.
    Dangling(bool),
}

impl<'a> Filter<'a> {
    fn parse(text: &'a str) -> Result<Self, ApiError> {
        match text.split_once('=') {
            Some(("name" | "id", part)) => Ok(Self::Name(part)),
            Some(("label", requested)) => Ok(match requested.split_once('=') {
                Some((key, value)) => Self::Label(key, Some(value)),
                None => Self::Label(requested, None),
            }),
            Some(("dangling", "true")) => Ok(Self::Dangling(true)),
            Some(("dangling", "false")) => Ok(Self::Dangling(false)),
            _ => {
                let error = ApiError::new(ErrorCode::Invalid, format!("--filter {text}"), "invalid filter");
                Err(error.hint("use name=PART, label=KEY[=VALUE], or dangling=true|false"))
            }
        }
    }

    fn matches(&self, network: &Network) -> bool {
        match self {
            Self::Name(part) => network.name.contains(part),
            Self::Label(key, requested) => {
                let labels = network.user_defined.as_ref().map(|created| &created.labels);
                let found = labels.and_then(|labels| labels.get(*key));
                found.is_some_and(|found| requested.is_none_or(|requested| requested == found))
            }
            Self::Dangling(requested) => is_unused(network) == *requested,
        }
    }
}

/// Returns whether the network is user-defined and has no services or containers.
fn is_unused(network: &Network) -> bool {
    network.user_defined.is_some() && network.services.is_empty() && network.containers.is_empty()
}

/// Formats the first few names of a list.
fn abbreviate(names: &[String]) -> String {
    const SHOWN: usize = 3;
    let first = names.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(SHOWN) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

async fn create(global: &Global, args: &CreateArgs) -> Outcome {
    args.unsupported.check()?;
    let client = Client::open(global).await?;
    let invalid = |reason: String| ApiError::new(ErrorCode::Invalid, format!("network {}", args.name), reason);
    let name = Name::new(&args.name).map_err(|error| invalid(error.to_string()))?;
    let spec = Spec::Network(ClusterNetwork {
        internal: args.internal,
        subnet: args.subnet,
        status: None,
    });
    let mut network = Resource::new(None, name, spec);
    network.metadata.labels = labels(&args.label)?.into_iter().collect();
    client.create_resource(&network).await?;
    output::emit(&format!("{}\n", args.name))?;
    Ok(())
}

/// Returns a network with Docker's field names, for both `ls` and `inspect`.
fn docker(network: &Network) -> Value {
    let containers = network.containers.iter().map(|name| {
        let plain = name.rsplit('/').next().unwrap_or(name);
        (name.clone(), json!({ "Name": plain }))
    });
    let subnets: Vec<Value> = network
        .subnet
        .iter()
        .map(|subnet| json!({ "Subnet": subnet }))
        .collect();
    json!({
        "Created": network.user_defined.as_ref().map(|created| age::precise(created.created_at)),
        "Labels": network.user_defined.as_ref().map(|created| &created.labels),
        "Containers": containers.collect::<serde_json::Map<_, _>>(),
        "Services": network.services,
        "Id": network.name,
        "ID": network.name,
        "Name": network.name,
        "Driver": "overlay",
        "Scope": "swarm",
        "Attachable": network.attachable,
        "Internal": network.internal,
        "EnableIPv6": network.ipv6,
        "IPv6": network.ipv6,
        "IPAM": { "Driver": "default", "Options": null, "Config": subnets },
    })
}

async fn inspect(global: &Global, args: &InspectArgs) -> Outcome {
    let lookup = async |name: &String| fetch_details(global, name).await;
    inspect_each(&args.named.networks, args.format.or(global), lookup).await
}

/// Returns the details of a cluster network.
pub async fn fetch_details(global: &Global, name: &str) -> Result<Vec<InspectedObject>, ApiError> {
    let client = Client::open(global).await?;
    let network = Network::named(&client, name).await?;
    Ok(vec![InspectedObject {
        name: name.to_string(),
        docker: docker(&network),
        json: json!(network),
    }])
}

async fn remove(global: &Global, args: &NamesArgs) -> Outcome {
    let client = Client::open(global).await?;
    let mut failed = false;
    for name in &args.networks {
        match client.delete_resource(Kind::Network, "", name).await {
            Ok(()) => output::emit(&format!("{name}\n"))?,
            Err(error) => {
                let _ = Failure::Problem(error).report();
                failed = true;
            }
        }
    }
    if failed { Err(Failure::REPORTED) } else { Ok(()) }
}
