//! What a node's ingress is assigned: the rules of services, stored routes and gateways. Their references are resolved.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Endpoint;
use crate::resource::{Attachment, Listener};
use crate::spec::{IngressRule, Maintenance, PortMapping, RuleSource, SecretRef};
use crate::trial::{SHARE_ALL, TrialStep};
use crate::{Name, ReplicaId, ServiceId, Timestamp};

/// A stored route as seen by a node's ingress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RouteAssignment {
    /// The route's uid.
    pub id: ServiceId,
    /// Its namespace.
    pub namespace: Name,
    /// Its name.
    pub name: Name,
    /// Its creation time.
    pub created_at: Timestamp,
    /// See [`crate::resource::RouteSpec::attachments`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attachments: Vec<Attachment>,
    /// Its rules.
    pub rules: Vec<IngressRule>,
    /// See [`crate::resource::RouteSpec::maintenance`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Maintenance>,
    /// See [`FrontendIngress::challenges`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub challenges: BTreeMap<String, String>,
}

impl RouteAssignment {
    /// Returns the route's part in the precedence of its rules.
    #[must_use]
    pub fn source(&self) -> RuleSource {
        RuleSource {
            created_at: self.created_at,
            namespace: self.namespace.clone(),
            name: self.name.clone(),
        }
    }
}

/// A gateway as seen by a node. It contains no key material.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewayAssignment {
    /// The gateway's uid.
    pub id: ServiceId,
    /// Its namespace.
    pub namespace: Name,
    /// Its name.
    pub name: Name,
    /// Its creation time.
    pub created_at: Timestamp,
    /// Its listeners.
    pub listeners: Vec<Listener>,
    /// See [`crate::resource::GatewaySpec::backend_client_certificate`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_client_certificate: Option<SecretRef>,
    /// For each port of the listeners, the local port on which the ingress accepts its traffic.
    #[serde(default)]
    pub ports: Vec<PortMapping>,
    /// The TCP ports that it also has on the nodes' own addresses.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub node_ports: BTreeSet<u16>,
}

impl GatewayAssignment {
    /// Iterates over the secrets that the ingress needs for the gateway.
    pub fn secrets(&self) -> impl Iterator<Item = &SecretRef> {
        let served = self.listeners.iter().flat_map(Listener::secrets);
        served.chain(&self.backend_client_certificate)
    }
}

/// A frontend as seen by a node's HTTP ingress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FrontendIngress {
    /// The service's own rules, which the default listeners serve. Empty if only the rules of others lead to the frontend.
    pub rules: Vec<IngressRule>,
    /// The service's creation time, for the precedence of its rules.
    #[serde(default)]
    pub created_at: Timestamp,
    /// The traffic split of a canary rollout that has no trial.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<TrafficSplit>,
    /// Responses to ACME HTTP-01 challenges, by token (RFC 8555, 8.3).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub challenges: BTreeMap<String, String>,
    /// Rules whose [own backend](IngressRule::own_backend) has another port in replicas of earlier revisions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<PreviousRoute>,
}

/// The target of a rule in a replica whose revision defines the rule differently or not at all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreviousRoute {
    /// Replica id.
    pub replica: ReplicaId,
    /// Zero-based index into the service's rules.
    pub rule: usize,
    /// The container port; `None` if the replica does not serve the rule.
    pub port: Option<u16>,
}

/// Sends a percentage of requests to a subset of the endpoints, and the rest to the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrafficSplit {
    /// The percentage of a canary (1 to 100), or 0 if there is none. It is independent of the number of replicas.
    pub percent: u32,
    /// The endpoints and held replicas that run the new revision, in order.
    pub replicas: Vec<ReplicaId>,
    /// Replicas that are no endpoints, and get only their share of the traffic. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held: Vec<Endpoint>,
    /// The current step of a trial. Its share replaces `percent`, unless it is in place. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<TrialStep>,
    /// The old replicas on the nodes of those on trial, in order. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub neighbors: Vec<ReplicaId>,
}

impl TrafficSplit {
    /// Returns the step of a trial that decides the share.
    #[must_use]
    pub fn deciding_trial(&self) -> Option<TrialStep> {
        self.trial.filter(|step| !step.is_in_place)
    }

    /// Returns the share of the new revision, in parts per million.
    #[must_use]
    pub fn share_ppm(&self) -> u32 {
        let of_canary = self.percent.saturating_mul(SHARE_ALL / 100);
        self.deciding_trial()
            .map_or(of_canary, |step| step.share_ppm)
            .min(SHARE_ALL)
    }
}
