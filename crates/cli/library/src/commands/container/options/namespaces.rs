//! Network and namespace sharing options.

use std::net::Ipv4Addr;

use clap::Args;
use gantry_docker::options::set_namespaces;
use gantry_model::container::{BRIDGE, NetworkMembership, NetworkMode};
use gantry_model::net::MacAddress;
use gantry_model::spec::{ContainerSpec, UserNamespace};
use gantry_model::{ApiError, Name};

use crate::values::{invalid, userns};

// Namespaces shared with the node or with other containers.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Namespaces")]
pub struct NamespaceOptions {
    /// Connect to a network: bridge, host, none, container:NAME or a cluster network (the first provides the default
    /// route)
    #[arg(long, visible_alias = "net", value_name = "NETWORK", default_value = "bridge")]
    network: Vec<String>,
    /// Add a network-scoped alias for the container
    #[arg(long, value_name = "NAME")]
    network_alias: Vec<Name>,
    /// Static IPv4 address in the subnet of the first user-defined network
    #[arg(long, value_name = "ADDRESS")]
    ip: Option<Ipv4Addr>,
    /// MAC address of the container on its first network, such as 02:42:ac:11:00:0a
    #[arg(long, value_name = "ADDRESS")]
    mac_address: Option<MacAddress>,
    /// PID namespace to use: private, host or container:NAME
    #[arg(long, value_name = "MODE")]
    pid: Option<String>,
    /// IPC mode to use: private, shareable, none, host or container:NAME
    #[arg(long, value_name = "MODE")]
    ipc: Option<String>,
    /// UTS namespace to use: private or host
    #[arg(long, value_name = "MODE")]
    uts: Option<String>,
    /// Cgroup namespace to use: private or host
    #[arg(long, value_name = "MODE")]
    cgroupns: Option<String>,
    /// User namespace to use: host, or auto[:size=COUNT] for a separate id range [default: the agent's --userns]
    #[arg(long, value_name = "MODE")]
    userns: Option<String>,
}

impl NamespaceOptions {
    /// Applies the namespace options and returns the network mode.
    pub(super) fn apply(&self, container: &mut ContainerSpec) -> Result<NetworkMode, ApiError> {
        let modes = [&self.pid, &self.ipc, &self.uts, &self.cgroupns];
        set_namespaces(container, modes.map(Option::as_deref))?;
        container.userns = self.userns.as_deref().map_or(Ok(UserNamespace::Default), userns)?;
        let mut network = network(&self.network)?;
        if let Some(address) = self.mac_address {
            let first = match &mut network {
                NetworkMode::Own(joined) => joined.first_mut(),
                NetworkMode::Host | NetworkMode::Container(_) => None,
            };
            let reason = "requires a network of the container's own";
            let first =
                first.ok_or_else(|| invalid("--mac-address", &address.to_string(), reason, "use another --network"))?;
            first.mac_address = Some(address);
        }
        let (option, value) = match (self.network_alias.first(), self.ip) {
            (Some(alias), _) => ("--network-alias", alias.to_string()),
            (None, Some(address)) => ("--ip", address.to_string()),
            (None, None) => return Ok(network),
        };
        let cluster_network = match &mut network {
            NetworkMode::Own(joined) => joined.iter_mut().find(|joined| !joined.is_bridge()),
            NetworkMode::Host | NetworkMode::Container(_) => None,
        };
        let Some(joined) = cluster_network else {
            return Err(invalid(
                option,
                &value,
                "requires a user-defined network",
                "create one with `gantry network create NAME`, and add --network NAME",
            ));
        };
        joined.aliases.extend(self.network_alias.iter().cloned());
        joined.static_address = self.ip;
        Ok(network)
    }
}

const NETWORK_HINT: &str = "use bridge, host, none, container:NAME or a network name";

/// Parses the `--network` values. Multiple values must be networks that can be combined.
fn network(texts: &[String]) -> Result<NetworkMode, ApiError> {
    let mut networks: Vec<NetworkMembership> = Vec::new();
    for text in texts {
        let to_error = |reason: &str| Err(invalid("--network", text, reason, NETWORK_HINT));
        let is_only = texts.len() == 1;
        let (name, aliases) = match text.contains('=') {
            true => fields(text)?,
            false => (text.as_str(), Vec::new()),
        };
        let name = match name {
            "host" if is_only => return Ok(NetworkMode::Host),
            "none" if is_only => return Ok(NetworkMode::Own(Vec::new())),
            "host" | "none" => return to_error("cannot be combined with other networks"),
            "default" => BRIDGE,
            name => match name.split_once(':') {
                Some(("container", name)) if !name.is_empty() && is_only => {
                    return Ok(NetworkMode::Container(name.to_string()));
                }
                Some(("container", name)) if !name.is_empty() => {
                    return to_error("cannot be combined with other networks");
                }
                Some(_) => return to_error("invalid network"),
                None => name,
            },
        };
        if networks.iter().any(|known| known.network == name) {
            return to_error("specified more than once");
        }
        networks.push(NetworkMembership {
            aliases,
            ..NetworkMembership::new(name)
        });
    }
    Ok(match networks.is_empty() {
        true => NetworkMode::default(),
        false => NetworkMode::Own(networks),
    })
}

/// Parses `name=NETWORK,alias=NAME`.
fn fields(text: &str) -> Result<(&str, Vec<Name>), ApiError> {
    let mut name = BRIDGE;
    let mut aliases = Vec::new();
    for field in text.split(',') {
        let to_error = |reason: &str| invalid("--network", text, reason, "use name=NETWORK,alias=NAME");
        match field.split_once('=') {
            Some(("name", value)) => name = value,
            Some(("alias", value)) => {
                let alias = value.parse().map_err(|_| to_error("invalid alias"))?;
                aliases.push(alias);
            }
            _ => return Err(to_error(&format!("unknown field '{field}'"))),
        }
    }
    Ok((name, aliases))
}
