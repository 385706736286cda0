//! Kubernetes network policies. They are stored as generic resources, and the dispatcher evaluates them for the current pods.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use serde::Deserialize;

use super::{GenericType, Kind, ResourceKey};
use crate::net::Ipv4Net;

/// Maximum number of combinations of an address range or selector and a port. Each takes at most one packet rule.
const COMBINATIONS_MAX: usize = 1024;

/// The `spec` of a NetworkPolicy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NetworkPolicy {
    /// The pods of its namespace that it applies to.
    pub pod_selector: PodSelector,
    /// `Ingress`, `Egress` or both.
    pub policy_types: Vec<String>,
    /// The connections that the pods accept.
    pub ingress: Vec<NetworkPolicyRule>,
    /// The connections that the pods may open.
    pub egress: Vec<NetworkPolicyRule>,
}

/// Allows the connections that match one of the peers and one of the ports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct NetworkPolicyRule {
    /// Any peer if empty.
    #[serde(rename = "from", alias = "to")]
    pub peers: Vec<NetworkPolicyPeer>,
    /// Any port if empty.
    pub ports: Vec<NetworkPolicyPort>,
}

/// Pods or addresses. A peer without any field matches nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NetworkPolicyPeer {
    /// All pods of the namespaces if absent.
    pub pod_selector: Option<PodSelector>,
    /// The policy's own namespace if absent.
    pub namespace_selector: Option<PodSelector>,
    /// Addresses instead of pods.
    pub ip_block: Option<IpBlock>,
}

/// A port or a range of ports of the pod that accepts the connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NetworkPolicyPort {
    /// TCP if absent.
    pub protocol: Option<String>,
    /// All ports if absent.
    pub port: Option<PortReference>,
    /// The last port of a range.
    pub end_port: Option<u16>,
}

/// A container port.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum PortReference {
    /// By number.
    Number(u16),
    /// By name.
    Name(String),
}

/// A range of addresses with exceptions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct IpBlock {
    cidr: String,
    except: Vec<String>,
}

/// A label selector in its JSON form. The empty one matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSelector {
    match_labels: BTreeMap<String, String>,
    match_expressions: Vec<Expression>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Expression {
    key: String,
    operator: Operator,
    #[serde(default)]
    values: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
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
    /// Fails with the reason if it is malformed or needs too many packet rules.
    pub fn parse(json: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Document {
            #[serde(default)]
            spec: NetworkPolicy,
        }
        let Document { spec } = serde_json::from_slice(json).map_err(|error| error.to_string())?;
        let mut combinations = 0;
        for rule in spec.rules() {
            combinations += rule.combinations()?;
            if combinations > COMBINATIONS_MAX {
                return Err(too_large());
            }
        }
        Ok(spec)
    }

    /// Iterates over the ingress and egress rules.
    pub fn rules(&self) -> impl Iterator<Item = &NetworkPolicyRule> {
        self.ingress.iter().chain(&self.egress)
    }

    /// Returns the number of labels, expressions and values in its selectors, and of exceptions in its address ranges.
    #[must_use]
    pub fn terms(&self) -> usize {
        let peers = || self.rules().flat_map(|rule| &rule.peers);
        let selectors = peers().flat_map(|peer| peer.pod_selector.iter().chain(&peer.namespace_selector));
        let terms = selectors.chain([&self.pod_selector]).map(|selector| {
            let expressions = selector
                .match_expressions
                .iter()
                .map(|expression| 1 + expression.values.len());
            selector.match_labels.len() + expressions.sum::<usize>()
        });
        let exceptions = peers().flat_map(|peer| &peer.ip_block).map(|block| block.except.len());
        terms.chain(exceptions).sum()
    }

    /// Returns the policy that takes the place of one that cannot be parsed: it allows nothing for all pods.
    #[must_use]
    pub fn deny_all() -> Self {
        Self {
            policy_types: vec!["Ingress".to_string(), "Egress".to_string()],
            ..Self::default()
        }
    }

    /// Returns the ingress rules, or `None` if the policy does not restrict incoming connections.
    #[must_use]
    pub fn ingress_rules(&self) -> Option<&[NetworkPolicyRule]> {
        let is_restricted =
            self.policy_types.is_empty() || self.policy_types.iter().any(|policy_type| policy_type == "Ingress");
        is_restricted.then_some(self.ingress.as_slice())
    }

    /// Returns the egress rules, or `None` if the policy does not restrict outgoing connections.
    #[must_use]
    pub fn egress_rules(&self) -> Option<&[NetworkPolicyRule]> {
        let is_implied = self.policy_types.is_empty() && !self.egress.is_empty();
        (is_implied || self.policy_types.iter().any(|policy_type| policy_type == "Egress"))
            .then_some(self.egress.as_slice())
    }
}

impl NetworkPolicyRule {
    /// Returns the number of combinations of an address range or selector and a port.
    ///
    /// # Errors
    /// Fails like [`IpBlock::nets`].
    pub fn combinations(&self) -> Result<usize, String> {
        let mut peers = 0;
        for peer in &self.peers {
            let nets = peer.ip_block.as_ref().map(IpBlock::nets).transpose()?;
            peers += nets.map_or(0, |nets| nets.len()).max(1);
        }
        Ok(peers.max(1) * self.ports.len().max(1))
    }
}

fn too_large() -> String {
    format!("has more than {COMBINATIONS_MAX} combinations of a peer or address range and a port")
}

impl PodSelector {
    /// Returns whether the labels meet every requirement.
    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let holds = |expression: &Expression| {
            let value = labels.get(&expression.key);
            match expression.operator {
                Operator::In => value.is_some_and(|value| expression.values.contains(value)),
                Operator::NotIn => value.is_none_or(|value| !expression.values.contains(value)),
                Operator::Exists => value.is_some(),
                Operator::DoesNotExist => value.is_none(),
            }
        };
        self.match_labels
            .iter()
            .all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(holds)
    }

    /// Iterates over the label keys that it refers to.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.match_labels
            .keys()
            .chain(self.match_expressions.iter().map(|expression| &expression.key))
    }
}

impl IpBlock {
    /// Returns disjoint networks with the addresses of the block; none for IPv6, which pods do not have.
    ///
    /// # Errors
    /// Fails if a CIDR is malformed or there are too many networks.
    pub fn nets(&self) -> Result<Vec<Ipv4Net>, String> {
        let mut nets: Vec<Ipv4Net> = parse_cidr(&self.cidr)?.into_iter().collect();
        for text in &self.except {
            let Some(hole) = parse_cidr(text)? else { continue };
            nets = nets.into_iter().flat_map(|net| subtract(net, hole)).collect();
            if nets.len().max(self.except.len()) > COMBINATIONS_MAX {
                return Err(too_large());
            }
        }
        Ok(nets)
    }
}

fn parse_cidr(text: &str) -> Result<Option<Ipv4Net>, String> {
    let (address, prefix) = text.split_once('/').unwrap_or_default();
    match (address.parse::<Ipv4Addr>(), prefix.parse::<u8>()) {
        (Ok(address), Ok(prefix @ 0..=32)) => Ok(Some(Ipv4Net::new(address, prefix))),
        _ if address.parse::<Ipv6Addr>().is_ok() => Ok(None),
        _ => Err(format!("invalid CIDR '{text:.64}'")),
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
        assert_eq!(policy(33), Err(too_large()));
    }
}
