//! Lists the links, routes and routing rules of a network, so that a repair can report what it has restored.

use std::collections::BTreeSet;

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

    /// Returns the objects that `before` lacks.
    pub(crate) fn added_since(&self, before: &Self) -> Vec<String> {
        self.0.difference(&before.0).cloned().collect()
    }
}
