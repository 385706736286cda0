//! Networks, ports and name resolution.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use gantry_model::container::{BRIDGE, NetworkMembership, NetworkMode, RunSpec};
use gantry_model::limits::PORTS_PER_SERVICE_MAX;
use gantry_model::spec::PortSpec;
use serde_json::{Map, Value};

use crate::containers::fields::{Fields, Warnings};
use crate::error::{Error, Result};
use crate::options::{self, ports};
use crate::render::host_address;

pub(super) fn apply(config: &mut Fields<'_>, host: &mut Fields<'_>, spec: &mut RunSpec) -> Result<()> {
    let container = &mut spec.container;
    container.dns = host.take("Dns")?;
    container.dns_search = host.take::<Vec<String>>("DnsSearch")?.into();
    container.dns_opt = host.take::<Vec<String>>("DnsOptions")?.into();
    container.extra_hosts = host.parse_each("ExtraHosts", options::host)?;
    spec.links = host.parse_each("Links", |text| Ok::<_, Error>(options::link(text)))?;
    spec.network = mode(config, host, spec)?;
    if config.take("NetworkDisabled")? {
        spec.network = NetworkMode::Own(Vec::new());
    }
    spec.publish_all = host.take("PublishAllPorts")?;
    spec.ports = published(&mut host.object("PortBindings")?)?;
    spec.exposed_ports = spec.ports.iter().map(ports::key).collect();
    let mut exposed = config.object("ExposedPorts")?;
    for name in exposed.names() {
        exposed.skip(&[&name]);
        let (number, protocol) = name.split_once('/').unwrap_or((&name, "tcp"));
        match number.parse::<u16>() {
            Ok(number) => spec
                .exposed_ports
                .extend([format!("{number}/{}", protocol.to_lowercase())]),
            Err(_) => exposed.warn(&name, "expected PORT[/PROTOCOL], so it is ignored"),
        }
    }
    if spec.network == NetworkMode::Host && !spec.ports.is_empty() {
        host.warn("PortBindings", "published ports are discarded on the host's network");
    }
    Ok(())
}

/// As in Docker, a container joins `NetworkMode` and its endpoints, but the default network only if it has no endpoints.
fn mode(config: &mut Fields<'_>, host: &mut Fields<'_>, spec: &mut RunSpec) -> Result<NetworkMode> {
    let or_bridge = |name: String| match name.as_str() {
        "" | "default" => BRIDGE.to_string(),
        _ => name,
    };
    let mode = or_bridge(host.take("NetworkMode")?);
    let mut endpoints = config.object("NetworkingConfig")?.object("EndpointsConfig")?;
    let is_exclusive = |name: &str| matches!(name, "host" | "none") || name.starts_with("container:");
    let mut ranked = Vec::new();
    for name in endpoints.names() {
        let mut endpoint = endpoints.object(&name)?;
        let priority: i64 = endpoint.take("GwPriority")?;
        let mut joined = membership(or_bridge(name), &mut endpoint)?;
        if joined.is_bridge() || is_exclusive(&joined.network) {
            joined.links.retain(|link| !spec.links.contains(link));
            spec.links.append(&mut joined.links);
        }
        ranked.push((priority, joined));
    }
    // The first network provides the default route.
    ranked.sort_by_key(|(priority, joined)| (Reverse(*priority), joined.network != mode, joined.network.clone()));
    let mut joined: Vec<NetworkMembership> = ranked.into_iter().map(|(_, joined)| joined).collect();
    if joined.is_empty() || (mode != BRIDGE && joined.iter().all(|joined| joined.network != mode)) {
        joined.insert(0, NetworkMembership::new(mode));
    }
    joined[0].mac_address = joined[0].mac_address.or(config.parse("MacAddress")?);
    let user_defined = joined.iter().filter(|joined| !joined.is_bridge());
    if user_defined.filter(|joined| joined.mac_address.is_some()).count() > 1 {
        endpoints.warn(
            "MacAddress",
            "user-defined networks share one interface, which gets the first address",
        );
    }
    let Some(exclusive) = joined.iter().find(|joined| is_exclusive(&joined.network)) else {
        return Ok(NetworkMode::Own(joined));
    };
    match exclusive.network.as_str() {
        name if joined.len() > 1 || exclusive.mac_address.is_some() => Err(host.invalid(
            "NetworkMode",
            &format!("{name} cannot be combined with other networks or a MAC address"),
        )),
        "host" => Ok(NetworkMode::Host),
        "none" => Ok(NetworkMode::Own(Vec::new())),
        name => Ok(NetworkMode::Container(
            name.trim_start_matches("container:").to_string(),
        )),
    }
}

/// Converts the settings of a request to connect a container. Its response cannot have warnings, so they are errors.
pub(crate) fn connection(network: String, endpoint: Map<String, Value>) -> Result<NetworkMembership> {
    let warnings = Warnings::default();
    let joined = membership(network, &mut Fields::new(endpoint, &warnings))?;
    match warnings.into_inner().pop() {
        Some(warning) => Err(Error::invalid(warning)),
        None => Ok(joined),
    }
}

fn membership(network: String, endpoint: &mut Fields<'_>) -> Result<NetworkMembership> {
    let mut joined = NetworkMembership::new(network);
    for alias in endpoint.take::<Vec<String>>("Aliases")? {
        match alias.parse() {
            Ok(alias) => joined.aliases.push(alias),
            Err(error) => endpoint.warn("Aliases", &format!("{error}; it does not resolve")),
        }
    }
    joined.static_address = endpoint.object("IPAMConfig")?.parse("IPv4Address")?;
    joined.mac_address = endpoint.parse("MacAddress")?;
    joined.links = endpoint.parse_each("Links", |text| Ok::<_, Error>(options::link(text)))?;
    // What inspect reports.
    endpoint.skip(&[
        "NetworkID",
        "EndpointID",
        "Gateway",
        "IPAddress",
        "IPPrefixLen",
        "IPv6Gateway",
        "GlobalIPv6Address",
        "GlobalIPv6PrefixLen",
        "DNSNames",
    ]);
    Ok(joined)
}

fn published(bindings: &mut Fields<'_>) -> Result<Vec<PortSpec>> {
    let mut all = Vec::new();
    for port in bindings.names() {
        let mut texts = Vec::new();
        for mut binding in bindings.objects(&port)? {
            let address: String = binding.take("HostIp")?;
            let number: String = binding.take("HostPort")?;
            // Some clients repeat the protocol.
            texts.push(format!(
                "{address}:{}:{port}",
                number.split('/').next().unwrap_or_default()
            ));
        }
        if texts.is_empty() {
            texts.push(port.clone());
        }
        for text in texts {
            all.extend(ports::parse("--publish", &text)?);
            if all.len() > PORTS_PER_SERVICE_MAX {
                return Err(bindings.invalid(&port, &format!("more than {PORTS_PER_SERVICE_MAX} ports are published")));
            }
        }
    }
    // A port on all addresses is served for both families, so it has the same number in both.
    let identity = |port: &PortSpec| (port.target, port.protocol, port.published);
    let on_all = all.iter().filter(|port| host_address(port) == Ipv4Addr::UNSPECIFIED);
    let on_all: BTreeSet<_> = on_all.map(identity).collect();
    all.retain(|port| host_address(port) != Ipv6Addr::UNSPECIFIED || !on_all.contains(&identity(port)));
    Ok(all)
}
