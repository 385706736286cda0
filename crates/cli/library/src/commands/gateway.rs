//! `gantry gateway`: shows the gateways, which are listeners of the ingress with addresses of their own.

use clap::Subcommand;
use gantry_client::Client;
use gantry_model::resource::{FrontendStatus, Kind, Spec};

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::Table;
use crate::workflows::endpoints::{cell, inspect, to_json};
use crate::workflows::resources::namespace_of;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// List gateways
    Ls,
    /// Display detailed information on gateways
    Inspect {
        /// Gateway names
        #[arg(required = true, value_name = "GATEWAY")]
        names: Vec<String>,
    },
}

/// Runs a `gantry gateway` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Ls => list(global, &client).await,
        Command::Inspect { names } => inspect(global, &client, Kind::Gateway, &names).await,
    }
}

async fn list(global: &Global, client: &Client) -> Outcome {
    let mut table = Table::new(&["NAME", "NAMESPACE", "ADDRESSES", "LISTENERS", "NODE PORTS"]);
    for resource in client.list_resources(Kind::Gateway, &global.namespace()).await? {
        let Spec::Gateway(spec) = &resource.spec else { continue };
        let FrontendStatus {
            networks,
            published,
            floating_address,
            ..
        } = &spec.status.frontend.status;
        let virtual_ips = networks.values().filter_map(|network| network.vip);
        let addresses = floating_address.iter().copied().chain(virtual_ips);
        let listeners = spec.listeners.iter();
        let on_nodes = published.iter().filter(|port| port.host_ip.is_none());
        let cells = [
            resource.metadata.name.to_string(),
            namespace_of(&resource).to_string(),
            cell(addresses.map(|address| address.to_string())),
            cell(listeners.map(|listener| format!("{}://{}:{}", listener.protocol, listener.host, listener.port))),
            cell(on_nodes.filter_map(|port| Some(format!("{}/{}", port.published?, port.protocol)))),
        ];
        table.push(resource.metadata.name.as_str(), cells, to_json(&resource, &[]));
    }
    global.print_list(
        &table,
        "no gateways found; create one with the Gateway API and the class gantry",
    )
}
