//! `gantry network`: manages networks.

use clap::{Args, Subcommand};
use gantry_client::{Client, Engine};
use gantry_env::{Env, System};
use gantry_model::container::BRIDGE;
use gantry_model::net::Ipv4Net;
use gantry_model::resource::{ClusterNetwork, Resource, Spec};
use gantry_model::{ApiError, ErrorCode, Name};
use gantry_proto::api::{
    ConnectNetworkRequest, DisconnectNetworkRequest, NetworkMembership, NetworkRequest, engine_network,
};
use serde_json::json;

use crate::args::{Global, NodeArgs, ShortFormat};
use crate::failure::Outcome;
use crate::output::{self, Table, age};
use crate::prompt::confirm;
use crate::unsupported_flags::{UnsupportedFlags, UnsupportedSet};
use crate::values::labels;
use crate::workflows::batch::{self, inspect_each};
use crate::workflows::names;
use crate::workflows::networks::{self, Network, docker, fetch_details, is_unused, remove_unused};

/// `gantry network …`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// List networks
    #[command(alias = "list")]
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
    #[command(alias = "remove")]
    Rm(NamesArgs),
    /// Remove all unused user-defined networks
    Prune(PruneArgs),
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
    }
}

async fn connect(global: &Global, args: &ConnectArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    let network = args.network.clone();
    let known = engine.inspect_network(NetworkRequest { network }).await;
    let is_of_node = known.is_ok_and(|known| known.name == args.network && known.kind() == engine_network::Kind::Local);
    if args.network != BRIDGE && !is_of_node {
        // Check that the network exists, because a stopped container would not fail until it is started.
        Network::named(&Client::open(global).await?, &args.network).await?;
    }
    let request = ConnectNetworkRequest {
        container: args.container.clone(),
        membership: Some(NetworkMembership {
            network: args.network.clone(),
            aliases: args.alias.clone(),
            ..NetworkMembership::default()
        }),
    };
    explain_refusal(global, &args.container, engine.connect_network(request).await.map(drop)).await
}

async fn disconnect(global: &Global, args: &DisconnectArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    let request = DisconnectNetworkRequest {
        container: args.container.clone(),
        network: args.network.clone(),
        force: args.force,
    };
    explain_refusal(
        global,
        &args.container,
        engine.disconnect_network(request).await.map(drop),
    )
    .await
}

/// Replaces a node's error about a container that it does not know, if that is a replica.
async fn explain_refusal(global: &Global, container: &str, result: Result<(), ApiError>) -> Outcome {
    if result.as_ref().is_err_and(|error| error.code == ErrorCode::NotFound)
        && let Ok(client) = Client::open(global).await
        && let Ok(replica) = names::replica(global, &client, container).await
    {
        let service = format!("{}/{}", replica.namespace, replica.service_name);
        let error = ApiError::invalid(container, format!("is on the networks of its service, {service}"));
        return Err(error.hint("change `networks` in its manifest, and apply it").into());
    }
    Ok(result?)
}

async fn prune(global: &Global, args: &PruneArgs) -> Outcome {
    if confirm("remove all unused user-defined networks?", args.force)? {
        let removed = remove_unused(global).await?;
        output::emit(&output::lines(removed))?;
    }
    Ok(())
}

async fn list(global: &Global, args: &ListArgs) -> Outcome {
    let client = Client::open(global).await?;
    let mut networks = Network::all(&client).await?;
    networks.extend(Network::local().await);
    for filter in &args.filter {
        let filter = Filter::parse(filter)?;
        networks.retain(|network| filter.matches(network));
    }
    if args.quiet {
        let names = networks.iter().map(|network| &network.name);
        return Ok(output::emit(&output::lines(names))?);
    }
    let mut table = Table::new(&["NAME", "SERVICES", "CONTAINERS", "ATTACHABLE", "CREATED"]);
    let now = System.now();
    for network in networks {
        let fields = docker(&network);
        let json = json!(network);
        let created = network.user_defined.map(|created| age::ago(now, created.created_at));
        let cells = [
            network.name.clone(),
            abbreviate(&network.services),
            abbreviate(&network.containers),
            match (network.is_local, network.attachable) {
                (true, _) => "on this node",
                (false, true) => "yes",
                (false, false) => "no",
            }
            .to_string(),
            created.unwrap_or_else(|| "by services".to_string()),
        ];
        table.push(network.name, cells, json);
        table.add_docker(fields);
    }
    global.print_list(
        &table,
        "no networks found; they are created with services, or by `gantry network create`",
    )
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
                let error = ApiError::invalid(format!("--filter {text}"), "invalid filter");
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
    let invalid = |reason: String| ApiError::invalid(format!("network {}", args.name), reason);
    let name = Name::new(&args.name).map_err(|error| invalid(error.to_string()))?;
    let spec = Spec::Network(ClusterNetwork {
        internal: args.internal,
        subnet: args.subnet,
        status: None,
    });
    let mut network = Resource::new(None, name, spec);
    network.metadata.labels = labels(&args.label)?.into_iter().collect();
    client.create_resource(&network).await?;
    Ok(output::emit(&format!("{}\n", args.name))?)
}

async fn inspect(global: &Global, args: &InspectArgs) -> Outcome {
    let lookup = async |name: &String| fetch_details(global, name).await;
    inspect_each(&args.named.networks, args.format.or(global), lookup).await
}

async fn remove(global: &Global, args: &NamesArgs) -> Outcome {
    let client = Client::open(global).await?;
    batch::for_each(&args.networks, async |name: &str| {
        let deleted = networks::remove(&client, name).await;
        deleted.map(|()| format!("{name}\n"))
    })
    .await
}
