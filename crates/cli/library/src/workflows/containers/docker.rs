//! A row of `docker ps`, for templates written for its `--format`.

use std::net::SocketAddr;

use gantry_docker::render::{host_address, source, status};
use gantry_model::Timestamp;
use gantry_model::container::{Container, NetworkMode};
use serde_json::{Value, json};

use crate::output::age;

/// A row of `docker ps`.
pub fn row(found: &Container, now: Timestamp) -> Value {
    let container = &found.spec.container;
    let labels = container.labels.iter().map(|(name, value)| format!("{name}={value}"));
    let sources: Vec<String> = container.mounts.iter().map(|mount| source(mount).1).collect();
    json!({
        "ID": found.id,
        "Names": found.name,
        "Image": container.image,
        "Command": format!("{:?}", found.command.join(" ")),
        "CreatedAt": age::precise(found.created_at),
        "RunningFor": format!("{} ago", age::docker(now.since(found.created_at))),
        "State": found.state.status.as_str(),
        "Status": status(&found.state, now),
        "Ports": format_ports(found),
        "Labels": labels.collect::<Vec<_>>().join(","),
        "Mounts": sources.join(","),
        "LocalVolumes": container.mounts.iter().filter(|item| source(item).0 == "volume").count().to_string(),
        "Networks": network_names(&found.spec.network),
        "Size": found.written.map_or_else(|| "0B".to_string(), |written| written.to_string()),
    })
}

/// Formats ports as `0.0.0.0:8080->80/tcp`, or `80/tcp` if unpublished.
fn format_ports(found: &Container) -> String {
    let shown = found.ports.iter().map(|port| {
        let container_port = format!("{}/{}", port.target, port.protocol);
        match port.published {
            Some(published) => format!("{}->{container_port}", SocketAddr::new(host_address(port), published)),
            None => container_port,
        }
    });
    shown.collect::<Vec<_>>().join(", ")
}

fn network_names(mode: &NetworkMode) -> String {
    let names: Vec<&str> = mode
        .memberships()
        .iter()
        .map(|joined| joined.network.as_str())
        .collect();
    match names.is_empty() {
        true => mode.name(),
        false => names.join(","),
    }
}
