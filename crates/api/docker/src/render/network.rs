//! The networks and ports of a container.

use std::net::{IpAddr, Ipv4Addr};

use gantry_model::container::{BRIDGE, Container, NetworkMembership, RunSpec, network_id};
use gantry_model::spec::PortSpec;
use serde_json::{Map, Value, json};

use super::{extend, overlay};
use crate::options::ports::key;

/// How much of an endpoint is shown. A list has no names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    Summary,
    Full,
}

/// Returns the driver of a network of the node.
pub(crate) fn driver(network: &str) -> &'static str {
    match network {
        "host" => "host",
        "none" => "null",
        _ => BRIDGE,
    }
}

/// Returns the host address that a port is bound to.
#[must_use]
pub fn host_address(port: &PortSpec) -> IpAddr {
    port.host_ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
}

/// Returns `HostConfig.NetworkMode`, which in Docker stays the same when a container changes its networks.
pub(super) fn mode(spec: &RunSpec, received: &Value) -> String {
    match received["HostConfig"]["NetworkMode"].as_str() {
        None if received.is_null() => spec.network.name(),
        None | Some("" | "default") => BRIDGE.to_string(),
        Some(mode) => mode.to_string(),
    }
}

/// Returns the ports of a running container that are exposed, but not published.
fn unpublished(found: &Container) -> impl Iterator<Item = &String> {
    let is_published = |name: &str| {
        found
            .ports
            .iter()
            .any(|port| port.published.is_some() && key(port) == name)
    };
    let exposed = found.spec.exposed_ports.iter();
    exposed.filter(move |name| !found.addresses.is_empty() && !is_published(name))
}

/// Returns the ports as `GET /containers/json` lists them.
pub(super) fn port_list(found: &Container) -> Vec<Value> {
    let published = found.ports.iter().filter_map(|port| {
        Some(json!({
            "IP": host_address(port), "PrivatePort": port.target, "PublicPort": port.published?, "Type": port.protocol.to_string(),
        }))
    });
    let exposed = unpublished(found).filter_map(|name| {
        let (number, protocol) = name.split_once('/')?;
        Some(json!({ "PrivatePort": number.parse::<u16>().ok()?, "Type": protocol }))
    });
    published.chain(exposed).collect()
}

/// Maps each port, such as `80/tcp`, to its bindings. `binding` returns the address and the port on the host.
pub(super) fn bindings<'a>(
    ports: impl Iterator<Item = &'a PortSpec>,
    binding: impl Fn(&PortSpec) -> (String, String),
) -> Map<String, Value> {
    let mut all = Map::new();
    for port in ports {
        let (address, number) = binding(port);
        if let Value::Array(bindings) = all.entry(key(port)).or_insert_with(|| json!([])) {
            bindings.push(json!({ "HostIp": address, "HostPort": number }));
        }
    }
    all
}

/// Returns `NetworkSettings`. Its own addresses are those on the default network.
pub(super) fn settings(found: &Container, received: &Value) -> Value {
    let published = found.ports.iter().filter(|port| port.published.is_some());
    let mut ports = bindings(published, |port| {
        (host_address(port).to_string(), port.published.unwrap_or(0).to_string())
    });
    ports.extend(unpublished(found).map(|name| (name.clone(), Value::Null)));
    let namespace = &found.paths.network_namespace;
    let sandbox = if namespace.is_empty() {
        String::new()
    } else {
        network_id(namespace)
    };
    let mut shown = json!({
        "Bridge": "", "SandboxID": sandbox, "SandboxKey": namespace, "Ports": ports, "HairpinMode": false,
        "LinkLocalIPv6Address": "", "LinkLocalIPv6PrefixLen": 0, "SecondaryIPAddresses": null, "SecondaryIPv6Addresses": null,
        "Networks": endpoints(found, received, Detail::Full),
    });
    extend(&mut shown, addresses(found, BRIDGE));
    shown
}

/// Returns the container's settings on each network. In Docker, `host` and `none` are networks too.
pub(super) fn endpoints(found: &Container, received: &Value, detail: Detail) -> Value {
    let mode = found.spec.network.name();
    let is_predefined = match mode.as_str() {
        "host" => true,
        // A container that was disconnected from its last network is on no network.
        "none" => self::mode(&found.spec, received) == "none",
        _ => false,
    };
    let predefined = is_predefined.then(|| NetworkMembership::new(&mode));
    let joined = found.spec.network.memberships().iter().chain(&predefined);
    let shown = joined.map(|joined| (joined.network.clone(), endpoint(found, joined, received, detail)));
    Value::Object(shown.collect())
}

fn endpoint(found: &Container, joined: &NetworkMembership, received: &Value, detail: Detail) -> Value {
    let requested = &received["NetworkingConfig"]["EndpointsConfig"][&joined.network];
    let aliases: Vec<String> = joined.aliases.iter().map(ToString::to_string).collect();
    let mut names = vec![found.name.clone()];
    let short_id = found.spec.docker_config.as_ref().map(|_| found.id.to_short_hex());
    for name in aliases
        .iter()
        .cloned()
        .chain(short_id)
        .chain([found.spec.hostname(found.id)])
    {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    // As in Docker, an endpoint has no network ID until the container has been started on it. One that it was created with has no names either.
    let has_started = found.service.is_some() || found.state.started_at.is_some();
    let has_joined = joined.local_id.is_some() || (has_started && !joined.is_local);
    let is_initial = !requested.is_null() || mode(&found.spec, received) == joined.network;
    let is_predefined = matches!(joined.network.as_str(), BRIDGE | "host" | "none");
    let has_names = (has_joined || !is_initial) && detail == Detail::Full && !is_predefined;
    let links = joined
        .links
        .iter()
        .map(|link| format!("{}:{}", link.container, link.alias));
    let mut shown = json!({
        "IPAMConfig": joined.static_address.map(|address| json!({ "IPv4Address": address })),
        "Links": (!joined.links.is_empty()).then(|| links.collect::<Value>()),
        "Aliases": Some(aliases).filter(|aliases| detail == Detail::Full && !aliases.is_empty()),
        "DriverOpts": requested["DriverOpts"],
        "NetworkID": if has_joined { joined.network_id() } else { String::new() },
        "DNSNames": has_names.then_some(names),
    });
    overlay(&mut shown, &json!({ "IPAMConfig": requested["IPAMConfig"] }));
    extend(&mut shown, addresses(found, &joined.network));
    if shown["MacAddress"] == "" {
        overlay(&mut shown, &json!({ "MacAddress": joined.mac_address }));
    }
    shown
}

fn addresses(found: &Container, network: &str) -> Value {
    let address = found.addresses.get(network);
    let interface = found.interfaces.get(network);
    let has_endpoint = address.is_some() || (driver(network) != BRIDGE && found.state.pid.is_some());
    json!({
        "EndpointID": if has_endpoint { network_id(&format!("{network}/{}", found.id)) } else { String::new() },
        "Gateway": interface.and_then(|interface| Some(interface.gateway?.to_string())).unwrap_or_default(),
        "IPAddress": address.map(ToString::to_string).unwrap_or_default(),
        "IPPrefixLen": interface.map_or(0, |interface| interface.prefix_length),
        "MacAddress": interface.map_or("", |interface| interface.mac_address.as_str()),
        "IPv6Gateway": "",
        "GlobalIPv6Address": "",
        "GlobalIPv6PrefixLen": 0,
    })
}
