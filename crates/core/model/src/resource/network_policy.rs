//! Network policies. The `policy` of a service and a NetworkPolicy of Kubernetes are two notations for one type, which the dispatcher
//! compiles to the [`PolicyRule`]s of the current replicas.

mod document;

pub use self::document::NetworkPolicyError;
use super::LabelSelector;
use crate::spec::{PolicyPeer, PolicyPorts, PolicyRule, Protocol};

/// Restricts the connections of some replicas. A connection is allowed if any rule of any policy that selects the replica matches.
///
/// ```
/// use gantry_model::resource::NetworkPolicy;
/// use gantry_model::spec::PolicyRule;
///
/// let kubernetes = NetworkPolicy::parse(br#"{"spec": {"ingress": [{"ports": [{"port": 5432}]}]}}"#)?;
/// let compose = PolicyRule { from: Vec::new(), ports: vec!["5432".parse()?] };
/// assert_eq!(kubernetes, NetworkPolicy::of_service(&[compose]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkPolicy {
    /// The replicas that it applies to, among those of its namespace or service.
    pub selector: LabelSelector,
    /// The connections that they accept; `None` if it does not restrict those.
    pub ingress: Option<Vec<NetworkPolicyRule>>,
    /// Likewise the connections that they may open.
    pub egress: Option<Vec<NetworkPolicyRule>>,
    /// The number of ranges that were subtracted from its address ranges.
    exceptions: usize,
}

/// Allows the connections that match one of the peers and one of the ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkPolicyRule {
    /// Any peer if empty.
    pub peers: Vec<NetworkPolicyPeer>,
    /// Any port if empty.
    pub ports: Vec<NetworkPolicyPort>,
}

/// The other end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkPolicyPeer {
    /// A service, a namespace or an address range.
    Fixed(PolicyPeer),
    /// Replicas on the pod network, by their current labels.
    Selected {
        /// The policy's own namespace if `None`.
        namespaces: Option<LabelSelector>,
        /// The replicas of those namespaces.
        replicas: LabelSelector,
    },
}

/// Ports of the replica that accepts the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkPolicyPort {
    /// By number.
    Range(PolicyPorts),
    /// The container port with this name.
    Named(String, Protocol),
}

impl NetworkPolicy {
    /// Returns the policy that a service declares for its own replicas.
    #[must_use]
    pub fn of_service(rules: &[PolicyRule]) -> Self {
        let rules = rules.iter().map(|rule| NetworkPolicyRule {
            peers: rule.from.iter().cloned().map(NetworkPolicyPeer::Fixed).collect(),
            ports: rule.ports.iter().copied().map(NetworkPolicyPort::Range).collect(),
        });
        Self {
            ingress: Some(rules.collect()),
            ..Self::default()
        }
    }

    /// Returns the policy that takes the place of one that cannot be parsed: it allows nothing for all replicas.
    #[must_use]
    pub fn deny_all() -> Self {
        Self {
            egress: Some(Vec::new()),
            ..Self::of_service(&[])
        }
    }

    /// Iterates over the ingress and egress rules.
    pub fn rules(&self) -> impl Iterator<Item = &NetworkPolicyRule> {
        self.ingress.iter().chain(&self.egress).flatten()
    }

    /// Iterates over its own selector and those of its peers.
    pub fn selectors(&self) -> impl Iterator<Item = &LabelSelector> {
        let peers = self.rules().flat_map(|rule| &rule.peers).flat_map(|peer| match peer {
            NetworkPolicyPeer::Fixed(_) => [None, None],
            NetworkPolicyPeer::Selected { namespaces, replicas } => [namespaces.as_ref(), Some(replicas)],
        });
        peers.flatten().chain([&self.selector])
    }

    /// Returns the number of labels, expressions and values in its selectors, and of exceptions in its address ranges.
    #[must_use]
    pub fn terms(&self) -> usize {
        self.selectors().map(LabelSelector::terms).sum::<usize>() + self.exceptions
    }

    /// Returns the number of combinations of a peer and a port.
    #[must_use]
    pub fn combinations(&self) -> usize {
        self.rules()
            .map(|rule| rule.peers.len().max(1) * rule.ports.len().max(1))
            .sum()
    }
}

impl NetworkPolicyPort {
    /// Returns whether its number depends on the replica.
    #[must_use]
    pub const fn is_named(&self) -> bool {
        matches!(self, Self::Named(..))
    }
}
