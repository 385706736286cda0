//! The names of the pod network, as in the Kubernetes DNS specification (version 1.1).
//!
//! `SERVICE.NAMESPACE.svc.cluster.local` resolves to the virtual IP of a frontend, to its endpoints if it has none, or to its external
//! name. Below it are the hostnames of its endpoints and the SRV names of its ports. Shorter forms come from the client's search
//! domains. Only members of the network see these names, and their other queries for the domain are never forwarded.

use std::net::Ipv4Addr;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::cluster_network::{API_ADDRESS, API_NAMES, API_PORT, CLUSTER_DOMAIN, POD_NETWORK};
use gantry_model::spec::EndpointMode;

use crate::{SrvTarget, Zone};

/// What a name of the cluster domain stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterRecord {
    /// Addresses.
    Addresses(Vec<Ipv4Addr>),
    /// Another name.
    Alias(String),
    /// The targets of a port.
    Srv(Vec<SrvTarget>),
    /// The name does not exist.
    Missing,
}

impl Zone {
    /// Resolves a name for the client at `source`. Returns `None` if the client is not on the pod network, or the name is outside
    /// its domain.
    #[must_use]
    pub fn cluster_record(&self, source: Ipv4Addr, name: &str) -> Option<ClusterRecord> {
        let is_member = self
            .clients
            .get(&source)
            .is_some_and(|client| client.networks.contains(POD_NETWORK));
        if !is_member && self.pod_gateway != Some(source) {
            return None;
        }
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let labels: Vec<&str> = name
            .strip_suffix(CLUSTER_DOMAIN)?
            .strip_suffix('.')?
            .split('.')
            .collect();
        let addresses = |address| ClusterRecord::Addresses(vec![address]);
        let record = match labels[..] {
            ["kubernetes", "default", "svc"] => Some(addresses(API_ADDRESS)),
            ["_https", "_tcp", "kubernetes", "default", "svc"] => Some(ClusterRecord::Srv(vec![SrvTarget {
                name: API_NAMES[0].to_string(),
                address: API_ADDRESS,
                port: API_PORT,
            }])),
            [ref below @ .., service, namespace, "svc"] => {
                let frontend = self.cluster_frontends.get(&format!("{service}.{namespace}"));
                frontend.and_then(|frontend| record(frontend, below))
            }
            [address, _, "pod"] => address.replace('-', ".").parse().ok().map(addresses),
            _ => None,
        };
        Some(record.unwrap_or(ClusterRecord::Missing))
    }

    /// Returns the name of an address of the pod network.
    pub(crate) fn cluster_name(&self, address: Ipv4Addr) -> Option<String> {
        let owner = self.owners.get(address)?;
        let service = owner.services.iter().find(|service| service.network == POD_NETWORK)?;
        let namespace = &service.namespace;
        if owner.slot.is_none() {
            return Some(format!("{}.{namespace}.svc.{CLUSTER_DOMAIN}", service.name));
        }
        let mut frontends = self
            .cluster_frontends
            .values()
            .filter(|frontend| frontend.namespace == *namespace);
        let named = frontends.find(|frontend| hostname(frontend, address).is_some());
        let anonymous = || format!("{}.{namespace}.pod.{CLUSTER_DOMAIN}", dashed(address));
        Some(named.map_or_else(anonymous, |frontend| endpoint_name(frontend, address)))
    }
}

/// Resolves the name of a frontend with the labels `below` in front.
fn record(frontend: &FrontendAssignment, below: &[&str]) -> Option<ClusterRecord> {
    let endpoints = frontend.endpoints.iter().map(|endpoint| endpoint.address);
    let addresses: Vec<Ipv4Addr> = match (below, &frontend.external_name) {
        ([], Some(name)) => return Some(ClusterRecord::Alias(name.clone())),
        ([], None) => vip(frontend).map_or_else(|| endpoints.collect(), |vip| vec![vip]),
        ([host], _) => {
            let named = frontend
                .hosts
                .iter()
                .filter(|replica_host| replica_host.hostname.as_deref() == Some(*host));
            let literal = host.replace('-', ".").parse::<Ipv4Addr>().ok();
            named
                .map(|replica_host| replica_host.address)
                .chain(endpoints.filter(|address| Some(*address) == literal))
                .collect()
        }
        ([port, protocol], _) => {
            let targets = srv_targets(frontend, port.strip_prefix('_')?, protocol.strip_prefix('_')?)?;
            return (!targets.is_empty()).then_some(ClusterRecord::Srv(targets));
        }
        _ => return None,
    };
    (!addresses.is_empty()).then_some(ClusterRecord::Addresses(addresses))
}

fn srv_targets(frontend: &FrontendAssignment, name: &str, protocol: &str) -> Option<Vec<SrvTarget>> {
    let mut mappings = frontend.vip_ports.iter();
    let mapping =
        mappings.find(|mapping| mapping.name.as_deref() == Some(name) && mapping.protocol.to_string() == protocol)?;
    if let Some(address) = vip(frontend) {
        let name = service_name(frontend);
        let port = mapping.port;
        return Some(vec![SrvTarget { name, address, port }]);
    }
    let targets = frontend.mapped_backends(mapping).map(|(endpoint, port)| SrvTarget {
        name: endpoint_name(frontend, endpoint.address),
        address: endpoint.address,
        port,
    });
    Some(targets.collect())
}

fn vip(frontend: &FrontendAssignment) -> Option<Ipv4Addr> {
    let vip = frontend.networks.get(POD_NETWORK)?.vip;
    vip.filter(|_| frontend.endpoint_mode == EndpointMode::Vip)
}

fn service_name(frontend: &FrontendAssignment) -> String {
    format!("{}.{}.svc.{CLUSTER_DOMAIN}", frontend.name, frontend.namespace)
}

fn hostname(frontend: &FrontendAssignment, address: Ipv4Addr) -> Option<&str> {
    frontend
        .hosts
        .iter()
        .find(|host| host.address == address)?
        .hostname
        .as_deref()
}

fn endpoint_name(frontend: &FrontendAssignment, address: Ipv4Addr) -> String {
    let host = hostname(frontend, address).map_or_else(|| dashed(address), str::to_string);
    format!("{host}.{}", service_name(frontend))
}

fn dashed(address: Ipv4Addr) -> String {
    address.to_string().replace('.', "-")
}
