//! `ports` and `expose`, in short and long syntax.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use gantry_model::net::LinkName;
use gantry_model::spec::{PortMode, PortSpec, Protocol};

use super::scalar::{choice, non_empty_items, non_empty_text, parsed, scalar};
use super::{keys, network};
use crate::diagnostic::Site;
use crate::limits::PORTS_PER_SERVICE_MAX;
use crate::yaml::cursor::Cursor;

const PROTOCOLS: &[(&str, Protocol)] = &[("tcp", Protocol::Tcp), ("udp", Protocol::Udp)];
const PORT_SYNTAX: &str = "a port from 1 to 65535 or a range of ports";
const SHORT_HELP: &str = "use [ADDRESS:][PUBLISHED:]TARGET[/tcp|udp], such as 8080:80";

/// Returns all published ports with their source locations.
pub(crate) fn ports(service: &Cursor<'_>) -> Vec<(PortSpec, Site)> {
    let Some(list) = service.get("ports") else {
        return Vec::new();
    };
    if service.read("network_mode", network::is_host) == Some(true) {
        if !list.items().is_empty() {
            list.warn_ignored("with 'network_mode: host', the program listens directly on its node");
        }
        return Vec::new();
    }
    let mut ports = Vec::new();
    for item in list.items() {
        let found = if item.is_map() { long(&item) } else { short(&item) };
        let site = item.site();
        ports.extend(found.unwrap_or_default().into_iter().map(|port| (port, site.clone())));
        if ports.len() > PORTS_PER_SERVICE_MAX {
            item.deferring()
                .error(format!("the service publishes more than {PORTS_PER_SERVICE_MAX} ports"));
            break;
        }
    }
    merge_equal(ports)
}

/// Merges published ports that differ at most in their wildcard address, as `0.0.0.0:80:80` and `[::]:80:80` do.
fn merge_equal(ports: Vec<(PortSpec, Site)>) -> Vec<(PortSpec, Site)> {
    let mut merged = Vec::new();
    let mut indexes = BTreeMap::new();
    for (port, site) in ports {
        let address = port.host_ip.filter(|address| !address.is_unspecified());
        let numbers = (port.target, port.published, port.published_last);
        let key = (numbers, port.protocol, port.mode, address, port.interface);
        let index = *indexes.entry(key).or_insert(merged.len());
        if index == merged.len() || port.published.is_none() {
            merged.push((port, site));
        } else if merged[index].0.host_ip != port.host_ip {
            merged[index].0.host_ip = None;
        }
    }
    merged
}

/// Reads the informational `expose` list: ports or ranges, with an optional protocol.
pub(crate) fn expose(service: &Cursor<'_>) -> Vec<String> {
    let Some(list) = service.get("expose") else {
        return Vec::new();
    };
    let valid = |item: &Cursor<'_>| {
        let text = non_empty_text(item)?;
        let (range_text, protocol) = text.split_once('/').unwrap_or((&text, "tcp"));
        if range(range_text).is_none() || !PROTOCOLS.iter().any(|(word, _)| word.eq_ignore_ascii_case(protocol)) {
            item.warn_with(
                format!("'{text}' has no effect: it is not a TCP or UDP port"),
                "use a number from 1 to 65535, or a range such as 3000-3005",
            );
            return None;
        }
        Some(text.to_ascii_lowercase())
    };
    non_empty_items(&list).iter().filter_map(valid).collect()
}

/// `[ADDRESS:][PUBLISHED:]TARGET[/PROTOCOL]`, where both ports may be ranges.
pub(super) fn short(at: &Cursor<'_>) -> Option<Vec<PortSpec>> {
    let text = scalar(at)?.text.trim();
    if text.rsplit_once('/').is_some_and(|(_, word)| skip_sctp(at, word)) {
        return None;
    }
    match split_short(text) {
        Ok((target, published, template)) => paired(at, target, published, &template),
        Err(reason) => {
            at.error_with(reason.to_string(), SHORT_HELP);
            None
        }
    }
}

/// Returns whether the protocol is SCTP, and warns that such a port is not published.
fn skip_sctp(at: &Cursor<'_>, protocol: &str) -> bool {
    let is_sctp = protocol.eq_ignore_ascii_case("sctp");
    if is_sctp {
        at.warn("the port is not published: only TCP and UDP are supported");
    }
    is_sctp
}

/// The invalid part of a port mapping.
#[derive(Debug, thiserror::Error)]
enum PortError {
    #[error("unsupported protocol '{0}'")]
    Protocol(String),
    #[error("invalid port '{0}': expected {PORT_SYNTAX}")]
    Range(String),
    #[error("invalid IP address '{0}'")]
    Address(String),
}

fn protocol(word: &str) -> Result<Protocol, PortError> {
    let known = PROTOCOLS.iter().find(|(known, _)| known.eq_ignore_ascii_case(word));
    match known {
        Some((_, protocol)) => Ok(*protocol),
        None if word.is_empty() => Ok(Protocol::Tcp),
        None => Err(PortError::Protocol(word.to_string())),
    }
}

type PortRange = RangeInclusive<u16>;

/// Splits the short syntax into target ports, published ports and a template with the other fields.
fn split_short(text: &str) -> Result<(PortRange, Option<PortRange>, PortSpec), PortError> {
    let (rest, word) = text.rsplit_once('/').unwrap_or((text, ""));
    let protocol = protocol(word)?;
    let (front, target) = match rest.rsplit_once(':') {
        Some((front, target)) => (front, target),
        None => ("", rest),
    };
    let (host_ip, published) = match front.rsplit_once(':') {
        Some(("", published)) => (None, published),
        Some((host_ip, published)) => (Some(address(host_ip)?), published),
        None => match front.parse::<Ipv4Addr>() {
            Ok(host_ip) => (Some(host_ip.into()), ""),
            Err(_) => (None, front),
        },
    };
    let bad_range = |text: &str| PortError::Range(text.to_string());
    let target = range(target).ok_or_else(|| bad_range(target))?;
    let published = match published {
        "" | "0" => None,
        _ => Some(range(published).ok_or_else(|| bad_range(published))?),
    };
    let template = PortSpec {
        target: *target.start(),
        published: None,
        published_last: None,
        protocol,
        mode: PortMode::Ingress,
        host_ip,
        interface: None,
        name: None,
    };
    Ok((target, published, template))
}

/// Pairs target and published ports. The ranges must have the same length, unless a single target port chooses from a
/// published range.
fn paired(
    at: &Cursor<'_>,
    target: PortRange,
    published: Option<PortRange>,
    template: &PortSpec,
) -> Option<Vec<PortSpec>> {
    let port = |target: u16, published: Option<u16>| PortSpec {
        target,
        published,
        ..template.clone()
    };
    let Some(published) = published else {
        return Some(target.map(|target| port(target, None)).collect());
    };
    if let (1, Some(last)) = (target.len(), published.clone().nth(1).and(published.clone().last())) {
        let choice = PortSpec {
            published_last: Some(last),
            ..port(*target.start(), Some(*published.start()))
        };
        return Some(vec![choice]);
    }
    if published.len() != target.len() {
        at.error_with(
            format!(
                "{} published ports do not match {} target ports",
                published.len(),
                target.len()
            ),
            "use ranges of the same length, or a single target port",
        );
        return None;
    }
    let pairs = target.zip(published);
    Some(pairs.map(|(target, published)| port(target, Some(published))).collect())
}

fn long(at: &Cursor<'_>) -> Option<Vec<PortSpec>> {
    at.check_keys(keys::PORT);
    let target = at.require("target")?;
    let target = port_range(&target)?;
    let protocol = match at.get("protocol") {
        Some(given) if skip_sctp(&given, &scalar(&given)?.text) => return None,
        Some(given) => protocol(&scalar(&given)?.text)
            .map_err(|reason| given.error_with(reason.to_string(), "use tcp or udp"))
            .ok()?,
        None => Protocol::Tcp,
    };
    let template = PortSpec {
        target: *target.start(),
        published: None,
        published_last: None,
        protocol,
        mode: at.read("mode", mode).unwrap_or_default(),
        host_ip: at.read("host_ip", parsed::<IpAddr>),
        interface: at.read("x-gantry", |extension| {
            extension.check_keys(keys::X_GANTRY_PORT);
            extension.read("interface", parsed::<LinkName>)
        }),
        name: at.read("name", non_empty_text),
    };
    if template.host_ip.is_some() && template.interface.is_some() {
        at.error_with(
            "the port cannot be bound to both an address and an interface",
            "remove 'host_ip' or 'x-gantry.interface'",
        );
    }
    let published = match at.get("published") {
        Some(published) if scalar(&published)?.text != "0" => Some(port_range(&published.deferring())?),
        Some(_) | None => None,
    };
    paired(at, target, published, &template)
}

fn mode(at: &Cursor<'_>) -> Option<PortMode> {
    choice(
        &at.deferring(),
        &[("ingress", PortMode::Ingress), ("host", PortMode::Host)],
    )
}

fn port_range(at: &Cursor<'_>) -> Option<PortRange> {
    let text = scalar(at)?.text.trim();
    let range = range(text);
    if range.is_none() {
        at.error(format!("invalid port '{text}': expected {PORT_SYNTAX}"));
    }
    range
}

/// Parses `80` or `3000-3005`. Port 0 is invalid.
fn range(text: &str) -> Option<PortRange> {
    let port = |text: &str| {
        let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse::<u16>().ok().filter(|port| digits && *port > 0)
    };
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = port(first)?;
    let last = port(last)?;
    (first <= last).then_some(first..=last)
}

fn address(text: &str) -> Result<IpAddr, PortError> {
    let bare = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'))
        .unwrap_or(text);
    bare.parse().map_err(|_| PortError::Address(text.to_string()))
}
