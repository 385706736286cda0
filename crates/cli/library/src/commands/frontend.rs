//! `gantry frontend`: manages frontends, which give a name and ports to the replicas that have certain labels.

use std::net::Ipv4Addr;

use clap::{Args, Subcommand};
use gantry_client::Client;
use gantry_model::Name;
use gantry_model::resource::{FrontendNetwork, FrontendSpec, Kind, Resource, Spec, TrafficPolicy};
use gantry_model::spec::{Balance, EndpointMode, PortMapping, PortSpec, Protocol};

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::Table;
use crate::value_error::ValueError;
use crate::workflows::endpoints::{cell, create, inspect, owner, qualified, ready, remove, show_stored, to_json, warn};
use crate::workflows::resources::{self, namespace_of};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create a frontend
    Create(CreateArgs),
    /// Send a frontend's new connections to other replicas
    Update {
        /// Frontend name
        name: String,
        /// Labels that the replicas must have
        #[arg(long, required = true, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_label)]
        selector: Vec<(String, String)>,
    },
    /// List frontends, including those of services
    Ls,
    /// Display detailed information on frontends
    Inspect {
        /// Frontend names
        #[arg(required = true, value_name = "FRONTEND")]
        names: Vec<String>,
    },
    /// Remove frontends
    Rm {
        /// Frontend names
        #[arg(required = true, value_name = "FRONTEND")]
        names: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Frontend name, which is also its DNS name
    name: String,
    /// Labels that the replicas must have; gantry.service=NAME selects a service
    #[arg(long, required = true, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_label)]
    selector: Vec<(String, String)>,
    /// Network on which the name resolves [default: NAMESPACE_default]
    #[arg(long = "network", value_name = "NETWORK")]
    networks: Vec<String>,
    /// Port of the virtual IP [default: forward all ports unchanged]
    #[arg(long = "port", value_name = "PORT[:TARGET][/udp]", value_parser = parse_port)]
    ports: Vec<PortMapping>,
    /// Port to publish on every node; 0 allocates one
    #[arg(short, long = "publish", value_name = "PORT[:TARGET][/udp]", value_parser = parse_port)]
    published: Vec<PortMapping>,
    /// Serve each --port at an address of the floating pool [default: the first free one]
    #[arg(long, value_name = "IP", require_equals = true, requires = "ports")]
    floating_address: Option<Option<Ipv4Addr>>,
    /// Resolve the name to the addresses of the replicas instead of a virtual IP
    #[arg(long)]
    dnsrr: bool,
    /// Send all connections of a client address to the same replica
    #[arg(long)]
    sticky: bool,
}

/// Runs a `gantry frontend` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Create(args) => {
            let (namespace, name) = qualified(global, Kind::Frontend, &args.name)?;
            let spec = Spec::Frontend(Box::new(args.into_spec(&namespace)));
            create(global, &client, Resource::new(Some(namespace), name, spec)).await
        }
        Command::Update { name, selector } => {
            let (mut resource, version) =
                resources::get(&client, Kind::Frontend, qualified(global, Kind::Frontend, &name)?).await?;
            if let Spec::Frontend(spec) = &mut resource.spec {
                spec.selector = selector.into_iter().collect();
            }
            client.update_resource(&resource, version).await?;
            show_stored(global, &client, resource, "updated").await
        }
        Command::Ls => list(global, &client).await,
        Command::Inspect { names } => inspect(global, &client, Kind::Frontend, &names).await,
        Command::Rm { names } => remove(global, &client, Kind::Frontend, &names).await,
    }
}

impl CreateArgs {
    fn into_spec(mut self, namespace: &Name) -> FrontendSpec {
        if self.networks.is_empty() {
            self.networks.push(format!("{namespace}_default"));
        }
        let networks = self.networks.into_iter().map(|name| FrontendNetwork {
            name,
            aliases: Vec::new(),
            address: None,
        });
        let published = self.published.into_iter().map(|mapping| PortSpec {
            published: Some(mapping.port).filter(|port| *port != 0),
            ..mapping.published(mapping.port)
        });
        FrontendSpec {
            selector: self.selector.into_iter().collect(),
            networks: networks.collect(),
            endpoint_mode: if self.dnsrr {
                EndpointMode::Dnsrr
            } else {
                EndpointMode::Vip
            },
            balance: Balance {
                sticky: self.sticky,
                ..Balance::default()
            },
            traffic: TrafficPolicy {
                wants_floating_address: self.floating_address.is_some(),
                requested_floating_address: self.floating_address.flatten(),
                ..TrafficPolicy::default()
            }
            .into(),
            ports: self.ports,
            published: published.collect(),
            ..FrontendSpec::default()
        }
    }
}

fn parse_label(text: &str) -> Result<(String, String), ValueError> {
    let (key, value) = text.split_once('=').ok_or(ValueError::Pair)?;
    Ok((key.to_string(), value.to_string()))
}

fn parse_port(text: &str) -> Result<PortMapping, ValueError> {
    let (numbers, protocol) = match text.split_once('/') {
        None => (text, Protocol::Tcp),
        Some((numbers, "tcp")) => (numbers, Protocol::Tcp),
        Some((numbers, "udp")) => (numbers, Protocol::Udp),
        Some(_) => return Err(ValueError::FrontendPort),
    };
    let (port, target) = numbers.split_once(':').unwrap_or((numbers, numbers));
    Ok(PortMapping {
        name: None,
        protocol,
        port: port.parse().map_err(|_| ValueError::FrontendPort)?,
        target: target.parse().map_err(|_| ValueError::FrontendPort)?,
        target_name: None,
    })
}

async fn list(global: &Global, client: &Client) -> Outcome {
    let mut table = Table::new(&[
        "NAME",
        "NAMESPACE",
        "SELECTOR",
        "VIRTUAL IP",
        "PORTS",
        "PUBLISHED",
        "ENDPOINTS",
        "OWNER",
    ]);
    let frontends = client.list_with_endpoints(Kind::Frontend, &global.namespace()).await?;
    for (resource, endpoints) in &frontends {
        let Spec::Frontend(spec) = &resource.spec else { continue };
        let vips = spec.status.networks.values().filter_map(|network| network.vip);
        let ports = spec.ports.iter();
        let cells = [
            resource.metadata.name.to_string(),
            namespace_of(resource).to_string(),
            cell(spec.selector.iter().map(|(key, value)| format!("{key}={value}"))),
            cell(vips.map(|vip| vip.to_string())),
            cell(ports.map(|mapping| format!("{}->{}/{}", mapping.port, mapping.target, mapping.protocol))),
            cell(spec.status.published.iter().map(PortSpec::to_string)),
            ready(endpoints.first()),
            owner(resource),
        ];
        table.push(resource.metadata.name.as_str(), cells, to_json(resource, endpoints));
    }
    global.print_list(&table, "no frontends found")?;
    warn(frontends.iter().flat_map(|(_, endpoints)| endpoints));
    Ok(())
}
