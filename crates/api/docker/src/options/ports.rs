//! Published and exposed ports.

use std::net::IpAddr;

use gantry_model::ApiError;
use gantry_model::spec::{PortMode, PortSpec, Protocol};

use super::invalid;

const HINT: &str = "use [ADDRESS:][PORT:]PORT[/udp], such as 8080:80, 127.0.0.1::80 or 8000-8003:8000-8003";

/// The invalid part of a port mapping.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PortError {
    #[error("invalid protocol '{name}': expected tcp or udp")]
    Protocol { name: String },
    #[error("the host and container port ranges differ in length")]
    RangeLengths,
    #[error("invalid IP address '{address}'")]
    Address { address: String },
    #[error("invalid port '{part}'")]
    Number { part: String },
    #[error("invalid port range '{ports}': start exceeds end")]
    ReversedRange { ports: String },
}

/// Returns the container's side of a port, such as `80/tcp`.
#[must_use]
pub fn key(port: &PortSpec) -> String {
    format!("{}/{}", port.target, port.protocol)
}

/// Parses `[[ADDRESS:]PORT:]PORT[/PROTOCOL]`, in which each port may be a range.
pub fn parse(option: &str, text: &str) -> Result<Vec<PortSpec>, ApiError> {
    specs(text).map_err(|reason| invalid(option, text, reason, HINT))
}

fn specs(text: &str) -> Result<Vec<PortSpec>, PortError> {
    let (rest, protocol) = match text.rsplit_once('/') {
        None => (text, Protocol::Tcp),
        Some((rest, name)) if name.eq_ignore_ascii_case("tcp") => (rest, Protocol::Tcp),
        Some((rest, name)) if name.eq_ignore_ascii_case("udp") => (rest, Protocol::Udp),
        Some((_, other)) => {
            return Err(PortError::Protocol {
                name: other.to_string(),
            });
        }
    };
    let (address, published, target) = split(rest)?;
    let targets = range(target)?;
    let published = match published {
        // As with sockets, 0 means any port.
        "" | "0" => None,
        ports => Some(range(ports)?),
    };
    let count = targets.1 - targets.0;
    // A host range for a single container port lets the node choose from the range.
    let choice = published.filter(|(first, last)| count == 0 && last > first);
    if choice.is_none() && published.is_some_and(|(first, last)| last - first != count) {
        return Err(PortError::RangeLengths);
    }
    let spec = |offset: u16| PortSpec {
        target: targets.0 + offset,
        published: published.map(|(first, _)| first + offset),
        published_last: choice.map(|(_, last)| last),
        protocol,
        mode: PortMode::Host,
        host_ip: address,
        interface: None,
        name: None,
    };
    Ok((0..=count).map(spec).collect())
}

/// Splits into the address, the published ports and the target ports.
fn split(rest: &str) -> Result<(Option<IpAddr>, &str, &str), PortError> {
    let (before, target) = rest.rsplit_once(':').unwrap_or(("", rest));
    let (address, published) = if before.contains(':') || before.starts_with('[') {
        before.rsplit_once(':').unwrap_or((before, ""))
    } else {
        ("", before)
    };
    if address.is_empty() {
        return Ok((None, published, target));
    }
    let plain = address.trim_start_matches('[').trim_end_matches(']');
    let parsed = plain.parse();
    let address = parsed.map_err(|_| PortError::Address {
        address: address.to_string(),
    })?;
    Ok((Some(address), published, target))
}

/// Parses `PORT[-PORT]` into the first and the last port.
pub(crate) fn range(ports: &str) -> Result<(u16, u16), PortError> {
    let number = |part: &str| {
        let parsed = part.parse().ok().filter(|port: &u16| *port > 0);
        parsed.ok_or_else(|| PortError::Number { part: part.to_string() })
    };
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let first = number(first)?;
    let last = number(last)?;
    if last < first {
        return Err(PortError::ReversedRange {
            ports: ports.to_string(),
        });
    }
    Ok((first, last))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> Vec<String> {
        let specs = parse("--publish", text).expect(text);
        let address = |spec: &PortSpec| spec.host_ip.map(|address| format!("{address} ")).unwrap_or_default();
        specs.iter().map(|spec| format!("{}{spec}", address(spec))).collect()
    }

    #[test]
    fn parses_docker_port_syntax() {
        assert_eq!(shown("80"), ["auto->80/tcp"]);
        assert_eq!(shown("8080:80"), ["8080->80/tcp"]);
        assert_eq!(shown("53:53/UDP"), ["53->53/udp"]);
        assert_eq!(shown("0:80"), ["auto->80/tcp"]);
        assert_eq!(shown("127.0.0.1:8080:80"), ["127.0.0.1 8080->80/tcp"]);
        assert_eq!(shown("127.0.0.1::80"), ["127.0.0.1 auto->80/tcp"]);
        assert_eq!(shown("[::1]:8080:80"), ["::1 8080->80/tcp"]);
        assert_eq!(shown("8090-8095:80"), ["8090-8095->80/tcp"]);
        assert_eq!(shown("8000-8001:9000-9001"), ["8000->9000/tcp", "8001->9001/tcp"]);
        for bad in ["", "0", "x:80", "80:", "1-3:4-5", "9-1:9-1", "80/sctp", "host:1:2"] {
            assert!(parse("--publish", bad).is_err(), "{bad}");
        }
    }
}
