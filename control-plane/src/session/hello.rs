//! Validates an agent's hello, which opens a session and is repeated whenever the node's facts change.

use std::net::{IpAddr, SocketAddr};

use gantry_env::Env;
use gantry_leader::{Clocks, NodeInfo};
use gantry_model::limits::IDENTIFIER_BYTES_MAX;
use gantry_model::net::MAPPED_IPV6_PREFIX;
use gantry_model::{ApiError, NodeId, Timestamp};
use gantry_proto::internal::Hello;

/// Returns the node's wall clock in a hello that has just arrived, with this server's monotonic time.
pub(super) fn read_clock(hello: &Hello, env: &dyn Env) -> Clocks {
    Clocks {
        now: Timestamp(hello.clock_ms),
        monotonic: env.monotonic(),
    }
}

/// Decodes the node information in a hello.
pub(crate) fn parse_node_info(id: NodeId, hello: Hello) -> Result<NodeInfo, ApiError> {
    if hello.name.len().max(hello.address.len()) > IDENTIFIER_BYTES_MAX {
        let reason = format!("name and address must not exceed {IDENTIFIER_BYTES_MAX} bytes");
        return Err(ApiError::invalid(format!("hello of node {id}"), reason));
    }
    if !hello.address.parse().is_ok_and(is_machine_address) {
        let reason = format!(
            "invalid address '{}': expected IP:PORT of one machine",
            hello.address.escape_debug()
        );
        let error = ApiError::invalid(format!("hello of node {id}"), reason);
        return Err(error.hint("correct the agent's --advertise"));
    }
    let facts = hello
        .decode_facts()
        .map_err(|error| ApiError::invalid(format!("hello of node {id}"), error.to_string()))?;
    facts
        .validate()
        .map_err(|violations| violations.into_error("node facts"))?;
    Ok(NodeInfo {
        id,
        name: hello.name,
        address: hello.address,
        facts,
    })
}

/// Returns whether an address can be that of one machine outside the cluster network. Every other node closes it to its containers, where
/// an unspecified address would close the port on that node itself, and takes its MTU from the link that leads there.
fn is_machine_address(address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    let is_reserved = match ip {
        IpAddr::V4(ip) => ip.is_broadcast(),
        IpAddr::V6(ip) => ip.segments().starts_with(&MAPPED_IPV6_PREFIX),
    };
    !(is_reserved || ip.is_unspecified() || ip.is_multicast())
}

#[cfg(test)]
mod tests {
    use gantry_model::object::NodeFacts;
    use gantry_proto::session::encode_facts;

    use super::*;

    #[test]
    fn hello_with_a_malformed_address_is_rejected() {
        let is_rejected = |address: &str| {
            let hello = Hello {
                name: "alpha".to_string(),
                address: address.to_string(),
                facts: encode_facts(&NodeFacts::default()),
                ..Hello::default()
            };
            parse_node_info(NodeId(1), hello).is_err_and(|error| error.to_string().contains("expected IP:PORT"))
        };
        for address in [
            "",
            "192.0.2.1",
            "192.0.2.1:",
            "192.0.2.1:x",
            "[192.0.2.1]:7601",
            "alpha:7601",
            "0.0.0.0:53",
            "[::]:53",
            "[::ffff:0.0.0.0]:53",
            "224.0.0.1:7601",
            "255.255.255.255:7601",
            "[fd67:616e:7472:7900::a80:1]:7601",
        ] {
            assert!(is_rejected(address), "{address}");
        }
        for address in ["192.0.2.1:7601", "[2001:db8::1]:7601"] {
            assert!(!is_rejected(address), "{address}");
        }
    }
}
