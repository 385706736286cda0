//! What an administrator gives to a namespace that the others do not trust. See `docs/reference/isolated-namespaces.md`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Resource, Spec};
use crate::Name;
use crate::net::AddressRange;
use crate::spec::{Constraint, HostPattern, PolicyPorts, Protocol};

/// The settings of all isolated namespaces, by name.
pub type IsolatedNamespaces = Arc<BTreeMap<Name, Isolation>>;

/// The settings of an isolated namespace. Each list is an allow list, so the default gives nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Isolation {
    /// Its replicas and builds run on the nodes that satisfy any of these.
    pub nodes: Vec<Constraint>,
    /// The hosts that its ingress rules may have.
    pub hosts: Vec<HostPattern>,
    /// The ports that it may publish.
    pub ports: Vec<PolicyPorts>,
    /// The IPv4 addresses of nodes and private networks that it may connect to.
    pub allowed_addresses: Vec<AddressRange>,
    /// The namespaces whose replicas it may connect to and accept connections from. An isolated one must allow it in return.
    pub allowed_namespaces: Vec<Name>,
}

impl Isolation {
    /// Returns whether the namespace has been given all hosts that the pattern matches.
    #[must_use]
    pub fn has_host(&self, host: &HostPattern) -> bool {
        self.hosts.iter().any(|given| given.covers(host))
    }

    /// Returns whether the namespace may publish a port.
    #[must_use]
    pub fn has_port(&self, protocol: Protocol, port: u16) -> bool {
        self.ports.iter().any(|given| given.contains(protocol, port))
    }

    /// Returns whether the namespace may connect to an address even if it is private or a node's.
    #[must_use]
    pub fn allows(&self, address: SocketAddr) -> bool {
        self.allowed_addresses.iter().any(|range| range.contains(address))
    }
}

impl Resource {
    /// Returns the settings of an isolated namespace; `None` for any other resource.
    #[must_use]
    pub const fn isolation(&self) -> Option<&Isolation> {
        let Spec::Namespace(namespace) = &self.spec else {
            return None;
        };
        namespace.isolation.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_given_host_covers_only_narrower_patterns() {
        for (given, wanted, is_covered) in [
            ("a.example.com", "a.example.com", true),
            ("a.example.com", "*.example.com", false),
            ("*.example.com", "a.example.com", true),
            ("*.example.com", "*.example.com", true),
            ("*.example.com", "example.com", false),
            ("*.example.com", "a.b.example.com", false),
            ("*.example.com", "*.b.example.com", false),
            ("*.example.com", "**.example.com", false),
            ("**.example.com", "*.example.com", true),
            ("**.example.com", "**.b.example.com", true),
            ("**.example.com", "**.badexample.com", false),
            ("**.example.com", "*", false),
            ("*", "*", true),
        ] {
            let isolation = Isolation {
                hosts: vec![given.parse().unwrap()],
                ..Isolation::default()
            };
            assert_eq!(
                isolation.has_host(&wanted.parse().unwrap()),
                is_covered,
                "{given} {wanted}"
            );
        }
    }
}
