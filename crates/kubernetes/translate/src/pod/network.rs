//! The network settings of a pod template: its network, host ports, resolver and host aliases.

use std::net::IpAddr;

use gantry_kube_objects::{FieldError, Json, Status};
use gantry_model::Name;
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::spec::{EndpointMode, NetworkAttachment, PortMode, PortSpec, Protocol, ServiceSpec};
use serde_json::Value;

use super::Input;

/// Puts the replicas on the pod network or the host's. They have no frontend of their own: Services select them.
pub(super) fn attach(input: &Input<'_>, spec: &mut ServiceSpec) -> Result<(), Status> {
    let pod = input.template.at("spec");
    check_words(input.path, pod).map_err(|error| Status::invalid(input.resource, input.name, &[error]))?;
    spec.endpoint_mode = EndpointMode::None;
    spec.host_network = pod.is_true("hostNetwork");
    if !spec.host_network {
        let attachment = NetworkAttachment {
            network: POD_NETWORK.to_string(),
            ..NetworkAttachment::default()
        };
        spec.networks
            .insert(Name::new(POD_NETWORK).map_err(Status::internal)?, attachment);
        spec.ports = host_ports(input).map_err(|error| Status::invalid(input.resource, input.name, &[error]))?;
    }
    let options: Vec<String> = pod
        .items("dnsConfig.options")
        .iter()
        .flat_map(resolver_options)
        .collect();
    let aliases = pod.items("hostAliases").iter().flat_map(|alias| {
        let names = alias.strings("hostnames").into_iter();
        names.map(move |name| (name, alias.text("ip").to_string()))
    });
    let aliases: Vec<(String, String)> = aliases.collect();
    for container in spec.containers_mut() {
        container.dns = pod.strings("dnsConfig.nameservers");
        container.dns_search = pod.strings("dnsConfig.searches").into();
        container.dns_opt = options.clone().into();
        container.extra_hosts.clone_from(&aliases);
    }
    Ok(())
}

/// Checks that each value for `/etc/resolv.conf` and `/etc/hosts` is one word there.
fn check_words(path: &str, pod: &Value) -> Result<(), FieldError> {
    for list in ["dnsConfig.searches", "hostAliases"] {
        for (index, item) in pod.items(list).iter().enumerate() {
            let fields = ["", "ip"].map(|key| item.at(key));
            let mut words = fields.into_iter().chain(item.items("hostnames"));
            if let Some(word) = words.find(|word| word.text("").contains(is_separator)) {
                let detail = "must not contain whitespace or control characters";
                return Err(FieldError::invalid(format!("{path}.{list}[{index}]"), word, detail));
            }
        }
    }
    Ok(())
}

fn is_separator(character: char) -> bool {
    character.is_whitespace() || character.is_control()
}

/// Returns the words of an option, each of which a resolver takes for an option of its own.
fn resolver_options(option: &Value) -> Vec<String> {
    let name = option.text("name");
    let text = match option.text("value") {
        "" => name.to_string(),
        value => format!("{name}:{value}"),
    };
    let words = text.split(is_separator).filter(|word| !word.is_empty());
    words.map(str::to_string).collect()
}

fn host_ports(input: &Input<'_>) -> Result<Vec<PortSpec>, FieldError> {
    let mut ports = Vec::new();
    for list in ["containers", "initContainers"] {
        for (index, container) in input.template["spec"].items(list).iter().enumerate() {
            for (position, port) in container.items("ports").iter().enumerate() {
                let (Some(published), Some(target)) = (number(&port["hostPort"]), number(&port["containerPort"]))
                else {
                    continue;
                };
                let unsupported = || {
                    let path = format!("{}.{list}[{index}].ports[{position}].protocol", input.path);
                    FieldError::unsupported(path, &port["protocol"], &["TCP", "UDP"])
                };
                ports.push(PortSpec {
                    target,
                    published: Some(published),
                    published_last: None,
                    protocol: protocol_of(port).ok_or_else(unsupported)?,
                    mode: PortMode::Host,
                    host_ip: port
                        .text("hostIP")
                        .parse()
                        .ok()
                        .filter(|address: &IpAddr| !address.is_unspecified()),
                    interface: None,
                    name: None,
                });
            }
        }
    }
    Ok(ports)
}

/// Parses the `protocol` of a port; `None` for SCTP.
pub(crate) fn protocol_of(port: &Value) -> Option<Protocol> {
    match port["protocol"].as_str().unwrap_or_default() {
        "" | "TCP" => Some(Protocol::Tcp),
        "UDP" => Some(Protocol::Udp),
        _ => None,
    }
}

/// Parses a port number; `None` for 0.
pub(crate) fn number(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok().filter(|number| *number != 0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_cannot_add_lines_or_words_to_the_resolver_files() {
        for (word, is_valid) in [("a", true), ("a\nb", false), ("a b", false), ("a\0", false)] {
            for pod in [
                json!({"dnsConfig": {"searches": [word]}}),
                json!({"hostAliases": [{"ip": "192.0.2.1", "hostnames": ["db", word]}]}),
            ] {
                assert_eq!(check_words("spec", &pod).is_ok(), is_valid, "{pod}");
            }
        }
        let option = json!({"name": "rotate\nndots", "value": "2 edns0"});
        assert_eq!(resolver_options(&option), ["rotate", "ndots:2", "edns0"]);
    }
}
