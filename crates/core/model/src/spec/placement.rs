//! Placement constraints and preferences.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::disruption::{Amount, SharedBudget};
use super::gang::Gang;
use super::taint::Toleration;
use crate::Name;
use crate::text_serde::serde_as_text;

/// Placement rules of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Placement {
    /// Hard constraints; all must hold.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<Constraint>,
    /// Spread preferences, in order of precedence.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preferences: Vec<Preference>,
    /// Maximum number of the service's replicas per node; 0 is unlimited.
    #[serde(default)]
    pub max_replicas_per_node: u32,
    /// The placement strategy; defaults to the cluster's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub strategy: Option<Strategy>,
    /// Whether replicas move to nodes that join; defaults to the cluster's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<Rebalance>,
    /// Whether a replica may move although it loses the content of its [shared volumes](super::SharedVolume).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub safe_to_move: bool,
    /// Weighted node affinities.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub affinities: Vec<Affinity>,
    /// Affinity and anti-affinity to other services in the namespace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub service_affinity: Vec<ServiceAffinity>,
    /// Node taints that the service tolerates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tolerations: Vec<Toleration>,
    /// When capacity is short, higher priorities are scheduled first and may preempt lower ones.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub priority: i32,
    /// The PriorityClass that `priority` is from, which the scope of a ResourceQuota can select.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub priority_class: String,
    /// Whether a pod affinity was given namespaces, which the scope of a ResourceQuota can select.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub names_other_namespaces: bool,
    /// The [volumes of claims](crate::claim_volumes) that are bound to file shares, and thus no node-local data. A replica waits
    /// while that is outdated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub file_shares: Vec<String>,
    /// Whether replicas wait for capacity instead of preempting those of lower priority.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub never_preempts: bool,
    /// A new replica is not placed until a client has removed each of these gates from it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub scheduling_gates: Vec<String>,
    /// The gang that the replicas are placed with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gang: Option<Gang>,
    /// The name of another scheduler. Unless empty, a new replica waits until a client has [bound](crate::object::TemplateChanges::node) it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub scheduler: String,
    /// How many slots precede the first one of a replicated service. A change fills the new slots, and scales in the others.
    #[serde(default, skip_serializing_if = "crate::boxed_or_default::is_default")]
    pub slot_offset: u32,
    /// Whether cordoned nodes accept new replicas too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignores_cordon: bool,
    /// How node-local data restricts placement.
    #[serde(default, skip_serializing_if = "VolumeRule::is_default")]
    pub volumes: VolumeRule,
    /// Whether an image declares a `VOLUME` that no mount covers; set by the control plane together with the image digests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub image_volumes: bool,
    /// Disruption budget: the maximum number of replicas that voluntary disruptions may make unavailable at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<Amount>,
    /// The services of a namespace that have the same group [take turns](super::ServiceSpec::takes_turns). Since cluster version 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disruption_group: Option<Name>,
    /// Unless empty, a node must satisfy one of these sets in addition to `constraints`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub alternatives: Vec<ConstraintSet>,
    /// Affinity and anti-affinity to the replicas that have certain labels.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub label_affinity: Vec<LabelAffinity>,
    /// Spread among the replicas in the namespace that have certain labels.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub label_spread: Vec<LabelSpread>,
    /// Unless empty, these budgets limit all disruptions but updates, instead of `max_unavailable`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_budgets: Vec<SharedBudget>,
    /// The volumes of claims that a CSI driver attaches to one node at a time, as the mounts name them. They are no node-local data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attached_volumes: Vec<String>,
    /// The claims that are used read-only or as block devices.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub claim_access: Vec<crate::csi::ClaimAccess>,
}

/// Constraints that must all hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConstraintSet {
    /// The constraints.
    pub constraints: Vec<Constraint>,
}

/// Affinity or anti-affinity to replicas by their labels. A required affinity that a replica matches itself holds everywhere until
/// a matching replica is placed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabelAffinity {
    /// A [label selector](crate::resource::LabelSelector).
    pub selector: String,
    /// The namespaces of the replicas. Without these and a `namespace_selector`, it is the service's own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<Name>,
    /// A label selector for further namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace_selector: Option<String>,
    /// See [`ServiceAffinity::within`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub within: Option<ConstraintKey>,
    /// The affinity rule.
    pub rule: ServiceAffinityRule,
}

impl LabelAffinity {
    /// Returns whether the rule selects only replicas of its own namespace.
    #[must_use]
    pub const fn is_local(&self) -> bool {
        self.namespaces.is_empty() && self.namespace_selector.is_none()
    }
}

/// Spreads replicas over the values of a node attribute, together with all others of the namespace that have certain labels. It is
/// a `topologySpreadConstraint` of Kubernetes. Unlike [`Preference`]s, several such rules are not nested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabelSpread {
    /// A [label selector](crate::resource::LabelSelector).
    pub selector: String,
    /// The attribute. A node without it is in no domain.
    pub by: ConstraintKey,
    /// How many more replicas a domain may have than the one with the fewest. If absent, the rule is only a preference.
    pub max_skew: Option<u32>,
    /// While there are fewer domains than this, the missing ones count as empty.
    pub min_domains: u32,
    /// Whether the nodes that do not satisfy the constraints count too.
    pub ignores_constraints: bool,
    /// Whether the nodes that are unschedulable or have an untolerated taint count too.
    pub ignores_taints: bool,
}

impl FromStr for Amount {
    type Err = PlacementError;

    fn from_str(text: &str) -> Result<Self, PlacementError> {
        let number = |digits: &str| digits.parse().map_err(|_| PlacementError::Amount(text.to_string()));
        match text.strip_suffix('%') {
            Some(percent) => match number(percent)? {
                percent @ 0..=100 => Ok(Self::Percent(percent)),
                _ => Err(PlacementError::Amount(text.to_string())),
            },
            None => number(text).map(Self::Count),
        }
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(value: &i32) -> bool {
    *value == 0
}

/// Maximum number of spread preferences per service, enough for region, zone, rack and node.
pub const PREFERENCES_MAX: usize = 4;

/// Maximum absolute value of a priority in a Compose file. A PriorityClass has the range of an `i32`.
pub const PRIORITY_MAX: i32 = 1000;

/// Maximum absolute value of an affinity weight, as in Nomad (`affinity`).
pub const WEIGHT_MAX: i32 = 100;

/// A spread preference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Preference {
    /// Spread evenly over the values of a node attribute; nodes without the attribute form their own group.
    Spread(ConstraintKey),
    /// Spread evenly with a hard maximum skew, even if that leaves replicas pending.
    Even {
        /// The attribute.
        by: ConstraintKey,
        /// Largest difference between two groups that have an eligible node; at least 1.
        max_skew: u32,
    },
}

impl Preference {
    /// The attribute whose values are the groups.
    #[must_use]
    pub const fn key(&self) -> &ConstraintKey {
        match self {
            Self::Spread(key) | Self::Even { by: key, .. } => key,
        }
    }

    /// Returns the maximum difference between two groups, if one is set.
    #[must_use]
    pub const fn max_skew(&self) -> Option<u32> {
        match self {
            Self::Spread(_) => None,
            Self::Even { max_skew, .. } => Some(*max_skew),
        }
    }
}

/// The placement strategy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Strategy {
    /// Prefer the fullest node that fits, to keep other nodes free for large replicas. At most a tenth of a service is
    /// placed on one node while another node is available.
    #[default]
    Binpack,
    /// Prefer the emptiest node, and spread the service's replicas over as many nodes as possible.
    Spread,
}

impl fmt::Display for Strategy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Binpack => "binpack",
            Self::Spread => "spread",
        })
    }
}

impl FromStr for Strategy {
    type Err = PlacementError;

    fn from_str(text: &str) -> Result<Self, PlacementError> {
        match text {
            "binpack" => Ok(Self::Binpack),
            "spread" => Ok(Self::Spread),
            _ => Err(PlacementError::Strategy(text.to_string())),
        }
    }
}

/// Whether running replicas move to nodes that join or recover. Each replacement serves before the old replica is
/// stopped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rebalance {
    /// Never move replicas.
    Off,
    /// Move some replicas, where that reduces the impact of a node failure on the service.
    #[default]
    Conservative,
    /// Move every replica that has a better placement, at a higher rate.
    Aggressive,
}

impl Rebalance {
    /// The annotation with which a pod allows or forbids moves by the Kubernetes Cluster Autoscaler.
    pub const ANNOTATION_SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
    /// The annotations, with their values, that stand for [`Self::Off`].
    pub const ANNOTATIONS_OFF: [(&str, &str); 2] = [
        (Self::ANNOTATION_SAFE_TO_EVICT, "false"),
        ("karpenter.sh/do-not-disrupt", "true"),
    ];
}

impl fmt::Display for Rebalance {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Off => "off",
            Self::Conservative => "conservative",
            Self::Aggressive => "aggressive",
        })
    }
}

impl FromStr for Rebalance {
    type Err = PlacementError;

    fn from_str(text: &str) -> Result<Self, PlacementError> {
        match text {
            "off" => Ok(Self::Off),
            "conservative" => Ok(Self::Conservative),
            "aggressive" => Ok(Self::Aggressive),
            _ => Err(PlacementError::Rebalance(text.to_string())),
        }
    }
}

/// A weighted node affinity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Affinity {
    /// The nodes to match.
    pub constraint: Constraint,
    /// The weight, −100 to 100; a negative weight avoids matching nodes.
    pub weight: i32,
}

/// Affinity or anti-affinity to another service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceAffinity {
    /// The other service, by its name in the same namespace.
    pub service: Name,
    /// The topology key: nodes with the same value of this attribute form one domain. If absent, each node is its own
    /// domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub within: Option<ConstraintKey>,
    /// The affinity rule.
    pub rule: ServiceAffinityRule,
}

impl Placement {
    /// Takes over the rules that depend on nothing but the node: constraints, node affinities and tolerations.
    pub fn set_node_rules(&mut self, other: &Self) {
        self.constraints.clone_from(&other.constraints);
        self.alternatives.clone_from(&other.alternatives);
        self.affinities.clone_from(&other.affinities);
        self.tolerations.clone_from(&other.tolerations);
        self.ignores_cordon = other.ignores_cordon;
    }

    /// Returns whether replicas placed under `previous` may violate this placement's per-node limit or a hard service
    /// affinity.
    #[must_use]
    pub fn is_stricter_than(&self, previous: &Self) -> bool {
        let limit = |placement: &Self| {
            Some(placement.max_replicas_per_node)
                .filter(|limit| *limit > 0)
                .unwrap_or(u32::MAX)
        };
        let mut hard = self
            .service_affinity
            .iter()
            .filter(|affinity| !matches!(affinity.rule, ServiceAffinityRule::Weight(_)));
        limit(self) < limit(previous) || hard.any(|affinity| !previous.service_affinity.contains(affinity))
    }
}

/// The kind of a service affinity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceAffinityRule {
    /// The domain must contain a replica of the other service.
    Affinity,
    /// The domain must not contain a replica of the other service.
    AntiAffinity,
    /// Prefer such domains with this weight, −100 to 100; a negative weight avoids them.
    Weight(i32),
}

/// How node-local data restricts placement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeRule {
    /// The data is a cache: if its node is unavailable, the replicas that use it start together on another node, without it.
    Prefer,
    /// Replicas run only on the node that has their data.
    #[default]
    Stay,
    /// Each node has its own copy of a volume, and replicas move freely, as in Swarm.
    Ignore,
}

impl VolumeRule {
    /// Returns whether this is the default rule.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The node attribute that a constraint tests.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConstraintKey {
    /// `node.id`
    NodeId,
    /// `node.hostname`
    Hostname,
    /// `node.ip`, compared with an address or a network.
    Ip,
    /// `node.role`: `manager` on a machine that runs a server, else `worker`.
    Role,
    /// `node.platform.os`
    Os,
    /// `node.platform.arch`
    Arch,
    /// `node.kernel`: the kernel's release.
    Kernel,
    /// `node.labels.KEY`, set by `gantry node update`.
    NodeLabel(String),
    /// `engine.labels.KEY`, set by the agent's own configuration.
    EngineLabel(String),
}

impl fmt::Display for ConstraintKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NodeId => formatter.write_str("node.id"),
            Self::Hostname => formatter.write_str("node.hostname"),
            Self::Ip => formatter.write_str("node.ip"),
            Self::Role => formatter.write_str("node.role"),
            Self::Os => formatter.write_str("node.platform.os"),
            Self::Arch => formatter.write_str("node.platform.arch"),
            Self::Kernel => formatter.write_str("node.kernel"),
            Self::NodeLabel(key) => write!(formatter, "node.labels.{key}"),
            Self::EngineLabel(key) => write!(formatter, "engine.labels.{key}"),
        }
    }
}

/// The error for an invalid constraint, spread descriptor or other placement setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// The attribute is unknown.
    #[error(
        "invalid node attribute '{0}': expected node.id, node.hostname, node.ip, node.role, node.platform.os, \
         node.platform.arch, node.kernel, node.labels.KEY or engine.labels.KEY"
    )]
    Key(String),
    /// There is no `==` or `!=`.
    #[error("invalid constraint '{0}': expected ATTRIBUTE==VALUE or ATTRIBUTE!=VALUE")]
    Operator(String),
    /// The value is missing or does not suit the operator.
    #[error("invalid constraint '{0}': the value is missing or does not suit the operator")]
    Value(String),
    /// Neither a number nor a percentage.
    #[error("invalid amount '{0}': expected a number such as 1, or a percentage such as 25%")]
    Amount(String),
    /// Unknown placement strategy.
    #[error("invalid strategy '{0}': expected binpack or spread")]
    Strategy(String),
    /// Unknown rebalance mode.
    #[error("invalid rebalance mode '{0}': expected off, conservative or aggressive")]
    Rebalance(String),
}

impl FromStr for ConstraintKey {
    type Err = PlacementError;

    fn from_str(text: &str) -> Result<Self, PlacementError> {
        let lower = text.to_ascii_lowercase();
        let label = |prefix: &str| {
            let key = text.get(prefix.len()..).unwrap_or_default();
            (lower.starts_with(prefix) && !key.is_empty()).then(|| key.to_string())
        };
        match lower.as_str() {
            "node.id" => Ok(Self::NodeId),
            "node.hostname" => Ok(Self::Hostname),
            "node.ip" => Ok(Self::Ip),
            "node.role" => Ok(Self::Role),
            "node.platform.os" => Ok(Self::Os),
            "node.platform.arch" => Ok(Self::Arch),
            "node.kernel" => Ok(Self::Kernel),
            _ => label("node.labels.")
                .map(Self::NodeLabel)
                .or_else(|| label("engine.labels.").map(Self::EngineLabel))
                .ok_or_else(|| PlacementError::Key(text.to_string())),
        }
    }
}

serde_as_text!(ConstraintKey);

/// An ordering comparison against a bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bound {
    /// `<`
    Below,
    /// `<=`
    AtMost,
    /// `>=`
    AtLeast,
    /// `>`
    Above,
}

impl Bound {
    const ALL: [(&str, Self); 4] = [
        ("<=", Self::AtMost),
        (">=", Self::AtLeast),
        ("<", Self::Below),
        (">", Self::Above),
    ];

    /// Returns whether a value with this ordering relative to the bound satisfies the comparison.
    #[must_use]
    pub const fn is_satisfied_by(self, order: Ordering) -> bool {
        match self {
            Self::Below => matches!(order, Ordering::Less),
            Self::AtMost => !matches!(order, Ordering::Greater),
            Self::AtLeast => !matches!(order, Ordering::Less),
            Self::Above => matches!(order, Ordering::Greater),
        }
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::Below => "<",
            Self::AtMost => "<=",
            Self::AtLeast => ">=",
            Self::Above => ">",
        }
    }
}

/// How an attribute is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConstraintOp {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
    /// `in (a, b)`
    In,
    /// `not in (a, b)`
    NotIn,
    /// `in exactly (a, b)`: like [`Self::In`], but case-sensitive, and `""` is the empty value.
    InExactly,
    /// `not in exactly (a, b)`: like [`Self::NotIn`], but case-sensitive.
    NotInExactly,
    /// `exists`
    Exists,
    /// `missing`
    Missing,
    /// `>= 8`, compared numerically; a non-numeric value never matches.
    Number(Bound),
    /// `version >= 5.10`, compared component by component; a value without a version never matches.
    Version(Bound),
}

/// How the list of an exact operator writes the empty value.
const EMPTY_VALUE: &str = "\"\"";

/// A hard constraint such as `node.labels.disk==ssd`. Unless the operator is exact, values are compared case-insensitively, as in Swarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Constraint {
    /// The attribute of the node.
    pub key: ConstraintKey,
    /// The operator.
    pub op: ConstraintOp,
    /// The operand: one value, a comma-separated list, or empty.
    pub value: String,
}

impl Constraint {
    /// Returns the individual operand values.
    pub fn values(&self) -> impl Iterator<Item = &str> {
        self.value.split(',').map(str::trim)
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, value, .. } = self;
        let exact = || {
            let values = self
                .values()
                .map(|item| if item.is_empty() { EMPTY_VALUE } else { item });
            values.collect::<Vec<_>>().join(", ")
        };
        match self.op {
            ConstraintOp::Equal => write!(formatter, "{key}=={value}"),
            ConstraintOp::NotEqual => write!(formatter, "{key}!={value}"),
            ConstraintOp::In => write!(formatter, "{key} in ({})", value.replace(',', ", ")),
            ConstraintOp::NotIn => write!(formatter, "{key} not in ({})", value.replace(',', ", ")),
            ConstraintOp::InExactly => write!(formatter, "{key} in exactly ({})", exact()),
            ConstraintOp::NotInExactly => write!(formatter, "{key} not in exactly ({})", exact()),
            ConstraintOp::Exists => write!(formatter, "{key} exists"),
            ConstraintOp::Missing => write!(formatter, "{key} missing"),
            ConstraintOp::Number(bound) => write!(formatter, "{key} {} {value}", bound.as_str()),
            ConstraintOp::Version(bound) => write!(formatter, "{key} version {} {value}", bound.as_str()),
        }
    }
}

/// Parses a version into numbers: `5.10.0-30-amd64` is 5, 10, 0, 30. Returns `None` if the text does not start with a
/// number.
#[must_use]
pub fn version_parts(text: &str) -> Option<Vec<u64>> {
    let text = text.trim();
    let text = text.strip_prefix(['v', 'V']).unwrap_or(text);
    let mut parts = Vec::new();
    for part in text.split(['.', '-', '+', '_']) {
        let digits = part.bytes().take_while(u8::is_ascii_digit).count();
        match part[..digits].parse() {
            Ok(number) => parts.push(number),
            Err(_) => break,
        }
        if digits < part.len() {
            break;
        }
    }
    // 5.10 and 5.10.0 are the same version.
    while parts.len() > 1 && parts.last() == Some(&0) {
        parts.pop();
    }
    (!parts.is_empty()).then_some(parts)
}

impl FromStr for Constraint {
    type Err = PlacementError;

    fn from_str(text: &str) -> Result<Self, PlacementError> {
        let (key, op, mut value) = split_constraint(text)?;
        let key: ConstraintKey = key.parse()?;
        let wants_value = !matches!(op, ConstraintOp::Exists | ConstraintOp::Missing);
        let valid = match op {
            ConstraintOp::Number(_) => value.parse::<f64>().is_ok_and(f64::is_finite),
            ConstraintOp::Version(_) => version_parts(&value).is_some(),
            ConstraintOp::Equal
            | ConstraintOp::NotEqual
            | ConstraintOp::In
            | ConstraintOp::NotIn
            | ConstraintOp::InExactly
            | ConstraintOp::NotInExactly => true,
            ConstraintOp::Exists | ConstraintOp::Missing => value.is_empty(),
        };
        if (wants_value && value.is_empty()) || !valid {
            return Err(PlacementError::Value(text.to_string()));
        }
        if matches!(op, ConstraintOp::InExactly | ConstraintOp::NotInExactly) {
            let values = value.split(',').map(|item| if item == EMPTY_VALUE { "" } else { item });
            value = values.collect::<Vec<_>>().join(",");
        }
        Ok(Self { key, op, value })
    }
}

/// Splits a constraint into key, operator and value.
fn split_constraint(text: &str) -> Result<(&str, ConstraintOp, String), PlacementError> {
    for (op, word) in [(ConstraintOp::Equal, "=="), (ConstraintOp::NotEqual, "!=")] {
        if let Some((key, value)) = text.split_once(word) {
            return Ok((key.trim(), op, value.trim().to_string()));
        }
    }
    for (word, bound) in Bound::ALL {
        if let Some((key, value)) = text.split_once(word) {
            let value = value.trim().to_string();
            return Ok(match key.trim().strip_suffix("version") {
                Some(rest) if rest.ends_with(' ') => (rest.trim(), ConstraintOp::Version(bound), value),
                Some(_) | None => (key.trim(), ConstraintOp::Number(bound), value),
            });
        }
    }
    let (key, rest) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
    let rest = rest.trim();
    let listed = |rest: &str| {
        let inner = rest.trim().strip_prefix('(')?.strip_suffix(')')?;
        let values: Vec<&str> = inner
            .split(',')
            .map(str::trim)
            .filter(|value| !value.is_empty())
            .collect();
        Some(values.join(","))
    };
    let (words, list) = rest.split_at(rest.find('(').unwrap_or(rest.len()));
    let words: Vec<&str> = words.split_whitespace().collect();
    match (words.as_slice(), listed(list)) {
        (["exists"], _) if list.is_empty() => Ok((key, ConstraintOp::Exists, String::new())),
        (["missing"], _) if list.is_empty() => Ok((key, ConstraintOp::Missing, String::new())),
        (["in"], Some(values)) => Ok((key, ConstraintOp::In, values)),
        (["not", "in"] | ["notin"], Some(values)) => Ok((key, ConstraintOp::NotIn, values)),
        (["in", "exactly"], Some(values)) => Ok((key, ConstraintOp::InExactly, values)),
        (["not", "in", "exactly"], Some(values)) => Ok((key, ConstraintOp::NotInExactly, values)),
        _ => Err(PlacementError::Operator(text.to_string())),
    }
}

serde_as_text!(Constraint);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_round_trip() {
        for text in [
            "node.role==manager",
            "node.labels.disk!=ssd",
            "engine.labels.a.b==c",
            "node.platform.os==linux",
            "node.labels.disk in (ssd, nvme)",
            "node.labels.disk not in (hdd)",
            "node.labels.disk in exactly (SSD)",
            "node.labels.disk not in exactly (HDD, tape)",
            "node.labels.disk in exactly (\"\")",
            "node.labels.disk not in exactly (\"\", tape)",
            "node.labels.gpu exists",
            "engine.labels.old missing",
            "node.labels.cores >= 8",
            "node.labels.cores < 2.5",
            "node.kernel version >= 5.10",
            "node.labels.version > 3",
        ] {
            assert_eq!(text.parse::<Constraint>().map(|c| c.to_string()).as_deref(), Ok(text));
        }
        assert_eq!(
            "node.role == manager".parse::<Constraint>().map(|c| c.value),
            Ok("manager".to_string())
        );
        for text in [
            "node.role",
            "role==x",
            "node.labels.==x",
            "node.id==",
            "node.role=manager",
            "node.labels.a in ()",
            "node.labels.a in b",
            "node.labels.a exists b",
            "node.labels.a >= b",
            "node.kernel version >= new",
        ] {
            assert!(text.parse::<Constraint>().is_err(), "{text}");
        }
    }

    #[test]
    fn versions_parse_into_numeric_components() {
        for (text, parts) in [
            ("5.10.0-30-amd64", Some(vec![5, 10, 0, 30])),
            ("v1.2.3", Some(vec![1, 2, 3])),
            ("6.1rc2", Some(vec![6, 1])),
            ("5.10", Some(vec![5, 10])),
            ("5.10.0", Some(vec![5, 10])),
            ("0", Some(vec![0])),
            ("new", None),
            ("", None),
        ] {
            assert_eq!(version_parts(text), parts, "{text}");
        }
    }
}
