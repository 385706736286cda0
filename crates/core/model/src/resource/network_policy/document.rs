//! Reads the notation of Kubernetes. Its objects are stored as generic resources, and storing one puts it into effect.
//!
//! **Invariant:** an empty list allows everything, so a rule is dropped if none of its peers or none of its ports can match.

use std::net::{Ipv4Addr, Ipv6Addr};

use serde::Deserialize;
use serde_json::{Map, Value};

use super::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicyRule};
use crate::net::Ipv4Net;
use crate::resource::{GenericType, Kind, LabelSelector, ResourceKey, SelectorError};
use crate::spec::{PolicyPeer, PolicyPorts, Protocol};

/// Maximum number of combinations of an address range or selector and a port. Each takes at most one packet rule.
const COMBINATIONS_MAX: usize = 1024;

#[derive(Deserialize)]
struct Document {
    #[serde(default)]
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    pod_selector: Map<String, Value>,
    policy_types: Vec<String>,
    ingress: Vec<Rule>,
    egress: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Rule {
    #[serde(rename = "from", alias = "to")]
    peers: Vec<Peer>,
    ports: Vec<Port>,
}

/// A peer without any field matches nothing.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Peer {
    pod_selector: Option<Map<String, Value>>,
    namespace_selector: Option<Map<String, Value>>,
    ip_block: Option<IpBlock>,
}

#[derive(Deserialize)]
struct Port {
    protocol: Option<String>,
    #[serde(rename = "port")]
    reference: Option<PortReference>,
    #[serde(rename = "endPort")]
    last: Option<u16>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum PortReference {
    Number(u16),
    Name(String),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct IpBlock {
    cidr: String,
    except: Vec<String>,
}

/// The error for a NetworkPolicy object that cannot be enforced.
#[derive(Debug, thiserror::Error)]
pub enum NetworkPolicyError {
    /// The document does not have the structure of a NetworkPolicy.
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    /// A pod or namespace selector is invalid.
    #[error(transparent)]
    Selector(#[from] SelectorError),
    /// An `ipBlock` has this invalid CIDR.
    #[error("invalid CIDR '{0:.64}'")]
    Cidr(String),
    /// The policy needs too many packet rules.
    #[error("has more than {COMBINATIONS_MAX} combinations of a peer or address range and a port")]
    TooLarge,
}

impl NetworkPolicy {
    /// Returns the first possible key of a namespace's policies.
    #[must_use]
    pub fn first_key(namespace: &str) -> ResourceKey {
        ResourceKey::new(Kind::Generic, namespace, "").with_type(Some(GenericType {
            group: "networking.k8s.io".into(),
            kind: "networkpolicies".into(),
        }))
    }

    /// Returns whether a key is that of a policy.
    #[must_use]
    pub fn has_key(key: &ResourceKey) -> bool {
        let generic = key.generic_type.as_ref();
        generic.is_some_and(|resource| {
            resource.kind.as_str() == "networkpolicies" && resource.group.as_str() == "networking.k8s.io"
        })
    }

    /// Parses a NetworkPolicy object.
    ///
    /// # Errors
    /// Fails if it is malformed or needs too many packet rules.
    pub fn parse(json: &[u8]) -> Result<Self, NetworkPolicyError> {
        let Document { spec } = serde_json::from_slice(json)?;
        let is_restricted = |direction: &str, by_default: bool| match spec.policy_types.as_slice() {
            [] => by_default,
            types => types.iter().any(|listed| listed == direction),
        };
        let has_ingress = is_restricted("Ingress", true);
        let has_egress = is_restricted("Egress", !spec.egress.is_empty());
        let peers = spec.ingress.iter().chain(&spec.egress).flat_map(|rule| &rule.peers);
        let policy = Self {
            exceptions: peers
                .flat_map(|peer| &peer.ip_block)
                .map(|block| block.except.len())
                .sum(),
            selector: selector(spec.pod_selector)?,
            ingress: has_ingress.then(|| rules(spec.ingress)).transpose()?,
            egress: has_egress.then(|| rules(spec.egress)).transpose()?,
        };
        if policy.combinations() > COMBINATIONS_MAX {
            return Err(NetworkPolicyError::TooLarge);
        }
        Ok(policy)
    }
}

fn rules(written: Vec<Rule>) -> Result<Vec<NetworkPolicyRule>, NetworkPolicyError> {
    let mut rules = Vec::new();
    for rule in written {
        let allows_all_peers = rule.peers.is_empty();
        let mut peers = Vec::new();
        for peer in rule.peers {
            peers.extend(peer.into_peers()?);
        }
        let ports: Vec<NetworkPolicyPort> = rule.ports.iter().filter_map(Port::to_port).collect();
        if peers.is_empty() == allows_all_peers && ports.is_empty() == rule.ports.is_empty() {
            rules.push(NetworkPolicyRule { peers, ports });
        }
    }
    Ok(rules)
}

fn selector(object: Map<String, Value>) -> Result<LabelSelector, SelectorError> {
    LabelSelector::from_json(&Value::Object(object))
}

impl Peer {
    fn into_peers(self) -> Result<Vec<NetworkPolicyPeer>, NetworkPolicyError> {
        if let Some(block) = self.ip_block {
            let nets = block.nets()?.into_iter().map(PolicyPeer::Net);
            return Ok(nets.map(NetworkPolicyPeer::Fixed).collect());
        }
        if self.pod_selector.is_none() && self.namespace_selector.is_none() {
            return Ok(Vec::new());
        }
        Ok(vec![NetworkPolicyPeer::Selected {
            namespaces: self.namespace_selector.map(selector).transpose()?,
            replicas: selector(self.pod_selector.unwrap_or_default())?,
        }])
    }
}

impl Port {
    /// Returns `None` for SCTP and for an empty range.
    fn to_port(&self) -> Option<NetworkPolicyPort> {
        let protocol = match self.protocol.as_deref() {
            None | Some("TCP") => Protocol::Tcp,
            Some("UDP") => Protocol::Udp,
            Some(_) => return None,
        };
        let (first, last) = match &self.reference {
            None => (1, u16::MAX),
            Some(PortReference::Number(number)) => (*number, self.last.unwrap_or(*number)),
            Some(PortReference::Name(name)) => return Some(NetworkPolicyPort::Named(name.clone(), protocol)),
        };
        let range = NetworkPolicyPort::Range(PolicyPorts { first, last, protocol });
        (1..=last).contains(&first).then_some(range)
    }
}

impl IpBlock {
    /// Returns disjoint networks with the addresses of the block; none for IPv6, which pods do not have.
    fn nets(&self) -> Result<Vec<Ipv4Net>, NetworkPolicyError> {
        let mut nets: Vec<Ipv4Net> = parse_cidr(&self.cidr)?.into_iter().collect();
        for text in &self.except {
            let Some(hole) = parse_cidr(text)? else { continue };
            nets = nets.into_iter().flat_map(|net| subtract(net, hole)).collect();
            if nets.len().max(self.except.len()) > COMBINATIONS_MAX {
                return Err(NetworkPolicyError::TooLarge);
            }
        }
        Ok(nets)
    }
}

fn parse_cidr(text: &str) -> Result<Option<Ipv4Net>, NetworkPolicyError> {
    let (address, prefix) = text.split_once('/').unwrap_or_default();
    match (address.parse::<Ipv4Addr>(), prefix.parse::<u8>()) {
        (Ok(address), Ok(prefix @ 0..=32)) => Ok(Some(Ipv4Net::new(address, prefix))),
        _ if address.parse::<Ipv6Addr>().is_ok() => Ok(None),
        _ => Err(NetworkPolicyError::Cidr(text.to_string())),
    }
}

/// Returns the networks that cover `net` without `hole`: the sibling of each network on the path from one to the other.
fn subtract(net: Ipv4Net, hole: Ipv4Net) -> Vec<Ipv4Net> {
    if !net.contains(hole.base()) && !hole.contains(net.base()) {
        return vec![net];
    }
    let sibling = |prefix: u8| {
        Ipv4Net::new(
            Ipv4Addr::from_bits(hole.base().to_bits() ^ (1 << (32 - prefix))),
            prefix,
        )
    };
    (net.prefix() + 1..=hole.prefix()).map(sibling).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_are_subtracted_from_a_block() {
        let block = IpBlock {
            cidr: "10.0.0.0/22".to_string(),
            except: vec![
                "10.0.1.0/24".to_string(),
                "10.0.2.0/24".to_string(),
                "192.0.2.0/24".to_string(),
            ],
        };
        let nets: Vec<String> = block
            .nets()
            .expect("valid block")
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(nets, ["10.0.3.0/24", "10.0.0.0/24"]);
    }

    #[test]
    fn a_policy_that_needs_too_many_packet_rules_is_rejected() {
        let policy = |count: usize| {
            let rule = serde_json::json!({"from": vec![serde_json::json!({"podSelector": {}}); count], "ports": vec![serde_json::json!({}); 32]});
            NetworkPolicy::parse(serde_json::json!({"spec": {"ingress": [rule]}}).to_string().as_bytes())
        };
        assert!(policy(32).is_ok());
        assert!(matches!(policy(33), Err(NetworkPolicyError::TooLarge)));
    }

    #[test]
    fn a_rule_whose_peers_or_ports_cannot_match_allows_nothing() {
        let rules = serde_json::json!([
            {"from": [{}]}, {"from": [{"ipBlock": {"cidr": "::/0"}}]}, {"ports": [{"protocol": "SCTP"}]},
            {"from": [{"ipBlock": {"cidr": "10.0.0.0/24", "except": ["10.0.0.0/8"]}}]},
        ]);
        let document = serde_json::json!({"spec": {"ingress": rules}}).to_string();
        let policy = NetworkPolicy::parse(document.as_bytes()).expect("valid policy");
        assert_eq!((policy.ingress, policy.egress), (Some(Vec::new()), None));
    }
}
