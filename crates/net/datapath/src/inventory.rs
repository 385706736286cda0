//! Lists the links, routes and routing rules of a network, so that a repair can report what it has restored.

use std::collections::BTreeSet;

use gantry_model::net::Ipv4Net;
use gantry_netplan::{ProbeAddresses, mapped_ipv6};

use crate::links::Links;
use crate::{NetworkError, sysctl};

/// Descriptions of the objects that exist. A route's next hop is not part of it, because probes change that without any drift.
pub(crate) struct Inventory(BTreeSet<String>);

impl Inventory {
    /// Reads the IPv4 routes of the network that `links` belongs to, which of the named links are up, and whether forwarding is on.
    pub(crate) async fn read(links: &Links, names: &[&str]) -> Result<Self, NetworkError> {
        let routes = links.own_routes().await?.into_keys();
        let mut objects: BTreeSet<String> = routes.map(|subnet| format!("route {subnet}")).collect();
        for name in names {
            if links.find(name).await?.is_some_and(|link| link.is_up()) {
                objects.insert(format!("link {name}"));
            }
        }
        if sysctl::has_value("ipv4/ip_forward", "1")? {
            objects.insert("sysctl net.ipv4.ip_forward".to_string());
        }
        Ok(Self(objects))
    }

    /// Adds the routing rules of the tunnels and the IPv6 routes, which only the service network has.
    pub(crate) async fn add_service_objects(&mut self, links: &Links, has_ipv6: bool) -> Result<(), NetworkError> {
        self.0.extend(links.describe_tunnel_rules().await?);
        if has_ipv6 {
            self.0.extend(links.describe_ipv6_routes().await?);
        }
        Ok(())
    }

    /// Leaves out the routes to the probes of the node with this subnet. The prober adds them by itself, also during a repair.
    pub(crate) fn remove_probe_routes(&mut self, subnet: Ipv4Net) {
        let probes = ProbeAddresses::of(subnet);
        for address in [probes.client, probes.server] {
            self.0.remove(&format!("route {}", Ipv4Net::new(address, 32)));
            self.0.remove(&format!("route {}/128", mapped_ipv6(address)));
        }
    }

    /// Returns the objects that `before` lacks.
    pub(crate) fn added_since(&self, before: &Self) -> Vec<String> {
        self.0.difference(&before.0).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_routes_of_probes_are_not_reported_as_restored() {
        let routes = ["10.128.1.0/32", "10.128.1.7/32", "10.128.1.255/32"];
        let mut after = Inventory(routes.iter().map(|route| format!("route {route}")).collect());
        after.remove_probe_routes("10.128.1.0/24".parse().unwrap());
        assert_eq!(after.added_since(&Inventory(BTreeSet::new())), ["route 10.128.1.7/32"]);
    }
}
