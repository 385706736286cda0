//! Selects the link, address, route and sysctl events after which a network's links must be checked.
//!
//! A check visits every replica, so the events that attaching and detaching a replica cause must not lead to one.

use std::path::PathBuf;

use gantry_model::ReplicaId;

use crate::namespace;
use crate::netlink::attribute;
use crate::node::Names;

// linux/rtnetlink.h, linux/if_link.h, linux/netconf.h.
const LINK_NEW: u16 = 16;
const LINK_DELETED: u16 = 17;
const ADDRESS_NEW: u16 = 20;
const ADDRESS_DELETED: u16 = 21;
const ROUTE_NEW: u16 = 24;
const ROUTE_DELETED: u16 = 25;
const SYSCTL_NEW: u16 = 80;
const SYSCTL_DELETED: u16 = 81;
/// The first byte of `rtmsg` and `ifaddrmsg`: `AF_INET6`.
const IPV6: u8 = 10;
/// Positions in `rtmsg`.
const ROUTE_PREFIX: usize = 1;
const ROUTE_PROTOCOL: usize = 5;
/// Position of the scope in `ifaddrmsg`.
const ADDRESS_SCOPE: usize = 3;
const SCOPE_LINK: u8 = 253;
/// Position of the flags in `ifinfomsg`, and its length.
const LINK_FLAGS: usize = 8;
const LINK_HEADER_LENGTH: usize = 16;
const LINK_UP: u32 = 1;
const LINK_NAME: u16 = 3;
/// The padded length of `netconfmsg`.
const SYSCTL_HEADER_LENGTH: usize = 4;
/// The attributes for `forwarding` and `rp_filter`.
const SYSCTLS: [u16; 2] = [2, 3];

/// The prefixes of the links of replicas and of standalone containers.
const PREFIXES: [&str; 2] = ["gv", "gl"];

/// What identifies the objects of one network.
pub(crate) struct LinkFilter {
    protocol: u8,
    prefix: &'static str,
    namespaces: PathBuf,
}

impl LinkFilter {
    /// Creates the filter of the network whose routes have `protocol`.
    pub(crate) fn new(names: &Names, protocol: u8) -> Self {
        Self {
            protocol,
            prefix: names.prefix,
            namespaces: names.run_dir().to_path_buf(),
        }
    }

    /// Returns whether an event may mean drift. Foreign routes are ignored. For IPv6 only deletions count, because links get routes and
    /// addresses automatically.
    pub(crate) fn needs_check(&self, kind: u16, body: &[u8]) -> bool {
        let is_ipv6 = body.first() == Some(&IPV6);
        let protocol = body.get(ROUTE_PROTOCOL).copied();
        match kind {
            LINK_NEW | LINK_DELETED => self.is_container_link_broken(kind, body).unwrap_or(true),
            ROUTE_NEW | ADDRESS_NEW if is_ipv6 => false,
            ADDRESS_DELETED if is_ipv6 => body.get(ADDRESS_SCOPE) != Some(&SCOPE_LINK),
            ROUTE_DELETED if is_ipv6 => protocol == Some(u8::from(crate::ipv6::PROTOCOL)),
            ROUTE_NEW => protocol == Some(self.protocol) && body.get(ROUTE_PREFIX) != Some(&32),
            ROUTE_DELETED => protocol == Some(self.protocol),
            // A change reports one sysctl. All of them are reported for a new link, which has an event of its own.
            SYSCTL_NEW => {
                let attributes = body.get(SYSCTL_HEADER_LENGTH..).unwrap_or_default();
                SYSCTLS.iter().any(|sysctl| attribute(attributes, *sysctl).is_none())
            }
            SYSCTL_DELETED => false,
            _ => true,
        }
    }

    /// Returns whether an attached container of this network has lost its link; `None` if the link is not a container's.
    fn is_container_link_broken(&self, kind: u16, body: &[u8]) -> Option<bool> {
        let name = attribute(body.get(LINK_HEADER_LENGTH..)?, LINK_NAME)?;
        let name = str::from_utf8(name.split(|byte| *byte == 0).next()?).ok()?;
        let (prefix, id) = name.split_at_checked(2)?;
        if !PREFIXES.contains(&prefix) || id.parse::<ReplicaId>().is_err() {
            return None;
        }
        let flags = u32::from_ne_bytes(*body.get(LINK_FLAGS..)?.first_chunk()?);
        let is_up = kind == LINK_NEW && flags & LINK_UP != 0;
        Some(prefix == self.prefix && !is_up && namespace::exists(&self.namespaces.join(id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(protocol: u8) -> LinkFilter {
        LinkFilter {
            protocol,
            prefix: "gv",
            namespaces: PathBuf::from("/nonexistent"),
        }
    }

    fn encode(kind: u16, value: &[u8]) -> Vec<u8> {
        [&(value.len() as u16 + 4).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat()
    }

    #[test]
    fn foreign_routes_are_ignored() {
        let route = [2, 24, 0, 0, 254, 103, 0, 1];
        assert!(filter(103).needs_check(ROUTE_DELETED, &route));
        assert!(!filter(104).needs_check(ROUTE_DELETED, &route));
        let ipv6 = |protocol| [IPV6, 128, 0, 0, 254, protocol, 0, 1];
        assert!(filter(103).needs_check(ROUTE_DELETED, &ipv6(106)));
        assert!(!filter(103).needs_check(ROUTE_DELETED, &ipv6(2)));
        assert!(!filter(103).needs_check(ROUTE_NEW, &ipv6(106)));
    }

    #[test]
    fn attaching_and_detaching_a_replica_needs_no_check() {
        let link = |name: &str| [vec![0; LINK_HEADER_LENGTH], encode(LINK_NAME, name.as_bytes())].concat();
        let replica = link(&format!("gv{}\0", ReplicaId(7)));
        let route = vec![2, 32, 0, 0, 254, 103, 0, 1];
        let sysctls = |kinds: &[u16]| {
            let attributes = kinds.iter().flat_map(|kind| encode(*kind, &[0; 4]));
            [2, 0, 0, 0].into_iter().chain(attributes).collect::<Vec<u8>>()
        };
        for (kind, body, expected) in [
            (LINK_NEW, replica.clone(), false),
            (LINK_DELETED, replica, false),
            (LINK_DELETED, link("gantry0\0"), true),
            (LINK_DELETED, link("gv-gantry0c\0"), true),
            (LINK_NEW, Vec::new(), true),
            (ROUTE_NEW, route.clone(), false),
            (ROUTE_DELETED, route, true),
            (SYSCTL_NEW, sysctls(&[1, 2, 3]), false),
            (SYSCTL_NEW, sysctls(&[1, 2]), true),
            (ADDRESS_DELETED, vec![IPV6, 64, 0, SCOPE_LINK], false),
            (ADDRESS_DELETED, vec![IPV6, 128, 0, 0], true),
        ] {
            assert_eq!(filter(103).needs_check(kind, &body), expected, "{kind} {body:?}");
        }
    }
}
