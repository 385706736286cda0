//! The names of the pod network, as in the Kubernetes DNS specification (version 1.1).
//!
//! `SERVICE.NAMESPACE.svc.cluster.local` resolves to the virtual IP of a frontend, to its endpoints if it has none, or to its external
//! name. Below it are the hostnames of its endpoints and the SRV names of its ports. Shorter forms come from the client's search
//! domains. Only members of the network see these names, and their other queries for the domain are never forwarded.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use gantry_model::cluster_network::{
    API_ADDRESS, API_NAMES, API_PORT, CLUSTER_DOMAIN, DNS_ADDRESS, DNS_NAMESPACE, DNS_SERVICE, FrontendName,
    POD_NETWORK,
};
use gantry_model::spec::PortMapping;

use super::{SrvTarget, Zone, ZoneEntry, ZoneRecord, ZoneReplica, ZoneService};

impl Zone {
    /// Returns whether the client at `source` sees the names of the pod network.
    pub(crate) fn is_pod(&self, source: Ipv4Addr) -> bool {
        let client = self.clients.get(&source);
        client.is_some_and(|client| client.networks.contains(POD_NETWORK)) || self.pod_gateway == Some(source)
    }

    /// Resolves an SRV query for the name of a frontend itself, with which peers find each other. As in CoreDNS, it has the targets of
    /// all ports, or of port 0 if there is none. Returns `None` for any other name.
    #[must_use]
    pub fn all_srv_targets(&self, source: Ipv4Addr, name: &str) -> Option<ZoneRecord> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        if !self.is_pod(source) {
            return None;
        }
        let frontend = &self.entries_on(POD_NETWORK, &name)?.first()?.service;
        let mut targets: Vec<SrvTarget> = frontend
            .own_ports()
            .flat_map(|port| frontend.targets_of(port))
            .collect();
        if frontend.ports.is_empty() {
            targets.extend(frontend.replicas.iter().map(|replica| SrvTarget {
                name: frontend.endpoint_name(replica.address),
                address: replica.address,
                port: 0,
            }));
        }
        targets.sort_unstable();
        targets.dedup();
        (!targets.is_empty()).then_some(ZoneRecord::Srv(targets))
    }

    /// Resolves a name for the client at `source`. Returns `None` if the client is not on the pod network, or the name is outside
    /// its domain.
    pub(super) fn cluster_record(&self, source: Ipv4Addr, name: &str) -> Option<ZoneRecord> {
        if !self.is_pod(source) {
            return None;
        }
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let labels: Vec<&str> = name
            .strip_suffix(CLUSTER_DOMAIN)?
            .strip_suffix('.')?
            .split('.')
            .collect();
        let addresses = |address| ZoneRecord::Addresses(vec![address]);
        let record = match labels[..] {
            ["kubernetes", "default", "svc"] => Some(addresses(API_ADDRESS)),
            ["_https", "_tcp", "kubernetes", "default", "svc"] => Some(ZoneRecord::Srv(vec![SrvTarget {
                name: API_NAMES[0].to_string(),
                address: API_ADDRESS,
                port: API_PORT,
            }])),
            [DNS_SERVICE, DNS_NAMESPACE, "svc"] => Some(addresses(DNS_ADDRESS)),
            [ref below @ .., service, namespace, "svc"] => {
                let entries = self.entries_on(POD_NETWORK, &format!("{service}.{namespace}.svc.{CLUSTER_DOMAIN}"));
                entries.and_then(|entries| record(entries.first()?, below))
            }
            [address, _, "pod"] => address.replace('-', ".").parse().ok().map(addresses),
            _ => None,
        };
        Some(record.unwrap_or(ZoneRecord::Missing))
    }

    /// Returns whether a name belongs to a frontend of the pod network that has no AAAA records, even if its endpoints have IPv6.
    #[must_use]
    pub fn is_single_stack(&self, name: &str) -> bool {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let entries = FrontendName::parse(&name).and_then(|name| {
            self.entries_on(
                POD_NETWORK,
                &format!("{}.{}.svc.{CLUSTER_DOMAIN}", name.frontend, name.namespace),
            )
        });
        entries.into_iter().flatten().any(|entry| !entry.service.ipv6)
    }

    /// Returns the name of an address of the pod network.
    pub(super) fn cluster_name_of(&self, address: Ipv4Addr) -> Option<String> {
        let owner = self.owners.get(address)?;
        let service = owner.services.iter().find(|service| service.network == POD_NETWORK)?;
        if owner.slot.is_none() {
            return Some(service.cluster_name());
        }
        let namespace = &service.namespace;
        let mut frontends = self.entries_from(POD_NETWORK, "").map(|entry| &entry.service);
        let named = frontends.find(|frontend| frontend.namespace == *namespace && frontend.hostname(address).is_some());
        let anonymous = || format!("{}.{namespace}.pod.{CLUSTER_DOMAIN}", dashed(address));
        Some(named.map_or_else(anonymous, |frontend| frontend.endpoint_name(address)))
    }
}

/// Resolves the name of a frontend with the labels `below` in front.
fn record(entry: &ZoneEntry, below: &[&str]) -> Option<ZoneRecord> {
    let frontend = &entry.service;
    let addresses: Vec<Ipv4Addr> = match (below, &frontend.external_name) {
        ([], Some(name)) => return Some(ZoneRecord::Alias(name.clone())),
        ([], None) => entry.addresses.to_vec(),
        ([host], _) => {
            let named = frontend
                .hostnames
                .iter()
                .filter(|(_, hostname)| hostname.as_str() == *host);
            let literal = host.replace('-', ".").parse::<Ipv4Addr>().ok();
            let is_endpoint = |address: &Ipv4Addr| frontend.replicas.iter().any(|replica| replica.address == *address);
            named
                .map(|(address, _)| *address)
                .chain(literal.filter(is_endpoint))
                .collect()
        }
        ([port, protocol], _) => {
            let targets = frontend.cluster_srv_targets(port.strip_prefix('_')?, protocol.strip_prefix('_')?)?;
            return (!targets.is_empty()).then_some(ZoneRecord::Srv(targets));
        }
        _ => return None,
    };
    (!addresses.is_empty()).then_some(ZoneRecord::Addresses(addresses))
}

impl ZoneService {
    /// Returns a name such as `web.shop.svc.cluster.local`.
    pub(super) fn cluster_name(&self) -> String {
        format!("{}.{}.svc.{CLUSTER_DOMAIN}", self.name, self.namespace)
    }

    fn hostname(&self, address: Ipv4Addr) -> Option<&str> {
        let (first, hostname) = self.hostnames.range((address, String::new())..).next()?;
        (*first == address).then_some(hostname.as_str())
    }

    fn endpoint_name(&self, address: Ipv4Addr) -> String {
        let host = self.hostname(address).map_or_else(|| dashed(address), str::to_string);
        format!("{host}.{}", self.cluster_name())
    }

    fn cluster_srv_targets(&self, name: &str, protocol: &str) -> Option<Vec<SrvTarget>> {
        let mut mappings = self.ports.iter();
        let mapping = mappings
            .find(|mapping| mapping.name.as_deref() == Some(name) && mapping.protocol.to_string() == protocol)?;
        Some(self.targets_of(mapping))
    }

    /// Iterates over the ports without the published ones that repeat the name of another.
    fn own_ports(&self) -> impl Iterator<Item = &PortMapping> {
        let mut seen = BTreeSet::new();
        let ports = self.ports.iter();
        ports.filter(move |mapping| seen.insert((mapping.name.clone(), mapping.protocol)))
    }

    fn targets_of(&self, mapping: &PortMapping) -> Vec<SrvTarget> {
        if let Some(address) = self.vip {
            let name = self.cluster_name();
            let port = mapping.port;
            return vec![SrvTarget { name, address, port }];
        }
        let port_of = mapping.targets(&self.target_overrides);
        let target = |replica: &ZoneReplica| {
            Some(SrvTarget {
                name: self.endpoint_name(replica.address),
                address: replica.address,
                port: port_of(replica.id)?,
            })
        };
        self.replicas.iter().filter_map(target).collect()
    }
}

fn dashed(address: Ipv4Addr) -> String {
    address.to_string().replace('.', "-")
}
