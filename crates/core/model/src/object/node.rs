//! Machines that run replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::NodeCondition;
use crate::container::AttachedContainer;
use crate::net::Ipv4Net;
use crate::resource::RecordMeta;
use crate::spec::{GenericResource, Placement, Taint, TaintEffect};
use crate::version::VersionRange;
use crate::volume_copy::VolumeCopy;
use crate::volume_move::MoveReport;
use crate::{BoxedOrDefault, ByteSize, MilliCpu, MoveId, NodeId, Timestamp, TunnelKey};

/// One machine with an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// Node id, from its certificate.
    pub id: NodeId,
    /// The host name, or the name configured for the agent; unique in the cluster.
    pub name: String,
    /// Where other nodes and servers reach its agent, `address:port`.
    pub address: String,
    /// The subnet for the node's replicas.
    pub subnet: Ipv4Net,
    /// Labels set by `gantry node update`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The availability that the operator set.
    #[serde(default)]
    pub availability: Availability,
    /// Whether a drain leaves the volumes, and the replicas that they pin, on the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_volumes: bool,
    /// When the node was excluded from the ingress, for as long as it is [draining](super::IngressRole::Draining).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_draining_since: Option<Timestamp>,
    /// Lease status; the leader writes it on each change.
    pub status: NodeStatus,
    /// When the status last changed.
    pub status_since: Timestamp,
    /// The description that the agent reported at the start of its session.
    pub facts: NodeFacts,
    /// Metadata that has no field of its own; see [`Self::object_meta`].
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub metadata: BoxedOrDefault<RecordMeta>,
    /// When the node joined.
    pub joined_at: Timestamp,
}

/// An agent's description of its machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFacts {
    /// `linux`.
    pub os: String,
    /// `amd64`, `arm64`, as in image platforms.
    pub arch: String,
    /// Kernel release.
    pub kernel: String,
    /// The release of the agent.
    pub version: String,
    /// The cluster versions that the agent supports.
    #[serde(default)]
    pub cluster_versions: VersionRange,
    /// CPU that replicas may reserve.
    pub cpu: MilliCpu,
    /// Memory that replicas may reserve.
    pub memory: ByteSize,
    /// The most replicas that the node runs, for which its subnet is sized; `None` for as many as a subnet of the default size holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_replicas: Option<u32>,
    /// Identifies the machine to its cloud provider. Set once, by the agent or through the Kubernetes API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider_id: Option<String>,
    /// The node expects many standalone containers, and asks for a larger subnet when it joins.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prefers_large_subnet: bool,
    /// Generic resources.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub generic: Vec<GenericResource>,
    /// CDI device names (`vendor.com/class=name`); `None` if the agent is too old to report them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub devices: Option<Vec<String>>,
    /// For each device that is listed both by index and by serial number, the latter name by the former.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub device_aliases: BTreeMap<String, String>,
    /// Labels of the agent's own configuration (`engine.labels.*`).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The machine also runs a server (`node.role == manager`). Derived by the leader from the session's source address.
    #[serde(default)]
    pub runs_server: bool,
    /// Identifies one boot of one machine with one data directory; used to detect cloned nodes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub instance: String,
    /// Identifies one run of the agent. The sequence numbers of reports are comparable only within a run.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub agent_run: String,
    /// Networks to which the leader refused to attach the node's standalone containers. Set by the leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused_networks: Vec<String>,
    /// Static addresses that the leader refused the node's standalone containers, with the reasons. Set by the leader.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub refused_addresses: BTreeMap<std::net::Ipv4Addr, String>,
    /// Public key of the node's first encrypted link; `None` if the node cannot encrypt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel_key: Option<TunnelKey>,
    /// Public key of the second encrypted link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_tunnel_key: Option<TunnelKey>,
    /// Whether the encrypted links are the kernel's rather than userspace ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_kernel_wireguard: bool,
    /// The epoch in which the spare link got a new key; set once that link reaches all other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel_renewed_in: Option<u64>,
    /// The node's standalone containers that are attached to cluster networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attached: Vec<AttachedContainer>,
    /// The node's named volumes, each with the time that a replica last started using it, or its creation time.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, Timestamp>,
    /// Current problems of the machine, at most [`NODE_CONDITIONS_MAX`](super::NODE_CONDITIONS_MAX).
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub conditions: BTreeSet<NodeCondition>,
    /// The destinations of the machine's routes, except default routes and those of the cluster. No address is allocated in them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routed_networks: Vec<Ipv4Net>,
    /// The floating addresses for which the node answers ARP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub floating_addresses: Vec<std::net::Ipv4Addr>,
    /// Ports on which the node's ingress listens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ingress: Vec<u16>,
    /// The port on which its agent listens, unless that is the default. It may differ from the port in the node's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen_port: Option<u16>,
    /// The port on which its agent serves the kubelet's metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubelet_port: Option<u16>,
    /// Whether the agent stops exclusive replicas when the node loses its lease.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fences: bool,
    /// Whether the agent answers requests to prepare images. Nothing waits for one that does not, such as a simulated agent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prepares_images: bool,
    /// Its answers to those requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub prepared_images: Vec<super::PreparedImage>,
    /// When each running backup started, by the name of its volume.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volume_backups: BTreeMap<String, Timestamp>,
    /// The approximate sizes of the node's volumes, by name. Sampled, and reported again only after a large change.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volume_sizes: BTreeMap<String, ByteSize>,
    /// The volume moves that the node has a record of, in order of id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_moves: Vec<MoveReport>,
    /// The copies of volumes on the node's disk, by their names there. Excludes volumes with driver options.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub copies: BTreeMap<String, VolumeCopy>,
    /// The latest copies that the agent has removed early because of disk pressure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reclaimed_copies: Vec<String>,
    /// The volumes that have left the node's disk although no user has deleted them. The agent does not create them again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub missing_volumes: BTreeSet<String>,
    /// The copies that have changed in the history that a recovery has lost, until they are reconciled. Set by the leader.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unverified_copies: BTreeSet<String>,
    /// Whether these facts are from before a recovery of the cluster. Set by the leader.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_outdated: bool,
    /// Its CSI drivers and volumes.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub csi: BoxedOrDefault<crate::csi::CsiReport>,
}

/// The availability of a node, set by the operator.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Availability {
    /// Accepts new replicas.
    #[default]
    Active,
    /// Cordoned: keeps existing replicas but accepts no new ones.
    Pause,
    /// Moves its replicas to other nodes.
    Drain,
}

impl Availability {
    /// Returns the word for tables and messages. `Display` has Swarm's, which programs read.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Pause => "cordoned",
            Self::Drain => "drain",
        }
    }
}

impl fmt::Display for Availability {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Active => "active",
            Self::Pause => "pause",
            Self::Drain => "drain",
        })
    }
}

/// The status of a node's lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeStatus {
    /// The agent is sending heartbeats.
    Ready,
    /// The lease has expired.
    Down,
}

impl fmt::Display for NodeStatus {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Ready => "ready",
            Self::Down => "down",
        })
    }
}

impl Node {
    /// Returns the most replicas that the node can hold at a time.
    #[must_use]
    pub fn replica_capacity(&self) -> u64 {
        let limit = self.facts.max_replicas.map_or(u64::MAX, u64::from);
        self.subnet.replica_addresses().min(limit)
    }

    /// Changes the availability, which ends the drain of a deleted node and so cancels its deletion.
    pub fn set_availability(&mut self, availability: Availability) {
        if std::mem::replace(&mut self.availability, availability) != availability {
            self.metadata.spec_changes += 1;
            self.metadata.deleted_at = None;
        }
    }

    /// Returns the node's `zone` label, used for traffic locality.
    #[must_use]
    pub fn zone(&self) -> Option<&String> {
        self.labels.get(LABEL_ZONE)
    }

    /// Returns what the node reports about a volume move.
    #[must_use]
    pub fn move_report(&self, id: MoveId) -> Option<&MoveReport> {
        self.facts.volume_moves.iter().find(|report| report.transfer.id == id)
    }

    /// Whether the scheduler may place new replicas here.
    #[must_use]
    pub fn is_schedulable(&self) -> bool {
        self.status == NodeStatus::Ready
            && self.availability == Availability::Active
            && self.blocking_condition().is_none()
    }

    /// Returns its report about an image that it prepares for a namespace.
    #[must_use]
    pub fn prepared_image(&self, namespace: &crate::Name, digest: &str) -> Option<&super::PreparedImage> {
        let mut reports = self.facts.prepared_images.iter();
        reports.find(|report| report.namespace == *namespace && report.digest == digest)
    }

    /// Whether the scheduler may place new replicas with this placement here.
    #[must_use]
    pub fn is_schedulable_for(&self, placement: &Placement) -> bool {
        self.status == NodeStatus::Ready && self.is_open_to(placement) && self.blocking_condition().is_none()
    }

    /// Whether the node's availability allows new replicas with this placement.
    #[must_use]
    pub const fn is_open_to(&self, placement: &Placement) -> bool {
        match self.availability {
            Availability::Active => true,
            Availability::Pause => placement.ignores_cordon,
            Availability::Drain => false,
        }
    }

    /// Returns the first condition that keeps new replicas off the node.
    #[must_use]
    pub fn blocking_condition(&self) -> Option<&NodeCondition> {
        self.facts
            .conditions
            .iter()
            .find(|condition| condition.blocks_scheduling())
    }

    /// Returns why the agent cannot write to its disk, if that is so.
    #[must_use]
    pub fn write_error(&self) -> Option<&str> {
        self.facts.conditions.iter().find_map(NodeCondition::write_error)
    }

    /// Returns whether the agent has announced a shutdown of the machine, and has not completed it.
    #[must_use]
    pub fn is_shutting_down(&self) -> bool {
        self.facts.conditions.contains(&NodeCondition::ShuttingDown)
    }

    /// Returns whether the node is down because its machine was shut down in an orderly way.
    #[must_use]
    pub fn was_shut_down(&self) -> bool {
        self.facts.conditions.contains(&NodeCondition::ShutDown)
    }

    /// Returns whether the agent reports that the node's disk is almost full.
    #[must_use]
    pub fn has_disk_pressure(&self) -> bool {
        self.facts.conditions.contains(&NodeCondition::DiskPressure)
    }

    /// Returns whether the node is known to lack one of a spec's [named devices](crate::spec::ServiceSpec::named_devices).
    #[must_use]
    pub fn lacks_device(&self, name: &str) -> bool {
        let devices = self.facts.devices.as_ref();
        devices.is_some_and(|devices| devices.iter().all(|device| device != name))
    }

    /// Returns the taints, from labels of the form `gantry.taint.KEY=VALUE:EFFECT`. A further taint of a key has `KEY:SUFFIX`.
    #[must_use]
    pub fn taints(&self) -> Vec<Taint> {
        let labels = self.labels.iter();
        labels.filter_map(|(key, value)| taint(key, value)).collect()
    }

    /// Returns whether the node is down, and an operator has asserted that its machine is off.
    #[must_use]
    pub fn is_out_of_service(&self) -> bool {
        let is_asserted = |taint: &Taint| taint.key == crate::csi::TAINT_OUT_OF_SERVICE;
        self.status == NodeStatus::Down && self.taints().iter().any(is_asserted)
    }

    /// Records the time of each `NoExecute` taint: `now`, unless the `previous` record of the node has it too.
    pub fn track_taints(&mut self, previous: Option<&Self>, now: Timestamp) {
        let evicting = self
            .taints()
            .into_iter()
            .filter(|taint| taint.effect == TaintEffect::NoExecute);
        let times = evicting.map(|taint| {
            let known = previous.and_then(|previous| previous.metadata.tainted_at.get(&taint.key));
            let since = known.copied().unwrap_or(now);
            (taint.key, since)
        });
        let times: BTreeMap<String, Timestamp> = times.collect();
        // Writing allocates the metadata.
        if self.metadata.tainted_at != times {
            self.metadata.tainted_at = times;
        }
    }

    /// Iterates over the generic resources that an operator has declared with `gantry.capacity.KIND`.
    pub fn declared_capacity(&self) -> impl Iterator<Item = (&str, u64)> {
        self.labels.iter().filter_map(|(key, value)| {
            let kind = key.strip_prefix(LABEL_CAPACITY)?;
            Some((kind, amount(kind, value)?))
        })
    }

    /// Returns the allocatable CPU: capacity times `gantry.overcommit.cpu`, minus `gantry.reserved.cpu`.
    #[must_use]
    pub fn allocatable_cpu(&self) -> MilliCpu {
        let reserved = self.label(&format!("{LABEL_RESERVED}cpu")).unwrap_or(MilliCpu::ZERO);
        MilliCpu(self.overcommitted("cpu", self.facts.cpu.0)) - reserved
    }

    /// Returns the allocatable memory: capacity times `gantry.overcommit.memory`, minus `gantry.reserved.memory`.
    #[must_use]
    pub fn allocatable_memory(&self) -> ByteSize {
        let reserved = self.label(&format!("{LABEL_RESERVED}memory")).unwrap_or(ByteSize::ZERO);
        ByteSize(self.overcommitted("memory", self.facts.memory.0)) - reserved
    }

    /// Returns the allocatable amount of a generic resource, computed likewise. A device kind counts as a generic
    /// resource, whose capacity is at most the number of its CDI devices.
    #[must_use]
    pub fn allocatable_generic(&self, kind: &str) -> u64 {
        let reported = self.facts.generic.iter().filter(|resource| resource.kind == kind);
        let declared = self.declared_capacity().find(|(declared, _)| *declared == kind);
        let capacity = declared.map(|(_, capacity)| capacity);
        let capacity = capacity.or_else(|| reported.map(|resource| resource.value).reduce(u64::saturating_add));
        let capacity = match self.facts.distinct_devices(kind).len() as u64 {
            0 => capacity.unwrap_or(0),
            devices => capacity.unwrap_or(devices).min(devices),
        };
        let capacity = self.overcommitted(kind, capacity);
        let reserved = self.labels.get(&format!("{LABEL_RESERVED}{kind}"));
        capacity.saturating_sub(reserved.and_then(|value| amount(kind, value)).unwrap_or(0))
    }

    fn overcommitted(&self, kind: &str, capacity: u64) -> u64 {
        match self.label::<MilliCpu>(&format!("{LABEL_OVERCOMMIT}{kind}")) {
            // The ratio is read as decimal thousandths, like cores.
            Some(ratio) => {
                let scaled = u128::from(capacity) * u128::from(ratio.0) / 1000;
                u64::try_from(scaled).unwrap_or(u64::MAX)
            }
            None => capacity,
        }
    }

    fn label<T: FromStr>(&self, key: &str) -> Option<T> {
        self.labels.get(key)?.parse().ok()
    }

    /// Returns whether an operator has set [`LABEL_TRUSTED_FOR_IMAGES`].
    #[must_use]
    pub fn is_trusted_for_images(&self) -> bool {
        self.labels
            .get(LABEL_TRUSTED_FOR_IMAGES)
            .is_some_and(|value| value == "true")
    }

    /// Iterates over the namespaces that the node is reserved for. There are none if it is open to all.
    pub fn reserved_for(&self) -> impl Iterator<Item = &str> {
        reserved_for(&self.labels)
    }

    /// Returns whether the node is reserved for any namespace.
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        self.reserved_for().next().is_some()
    }
}

/// Iterates over the namespaces that the labels of a node reserve it for.
pub fn reserved_for(labels: &BTreeMap<String, String>) -> impl Iterator<Item = &str> {
    let from_prefix = labels.range::<str, _>((Bound::Included(LABEL_RESERVED_FOR), Bound::Unbounded));
    from_prefix.map_while(|(key, _)| key.strip_prefix(LABEL_RESERVED_FOR))
}

impl NodeFacts {
    /// Iterates over the kinds of the CDI devices, with duplicates.
    pub fn device_kinds(&self) -> impl Iterator<Item = &str> {
        let names = self.devices.iter().flatten();
        names.filter_map(|name| Some(name.split_once('=')?.0))
    }

    /// Returns the name of a CDI device that stays the same when the devices are renumbered, if it has one, or else `name`.
    #[must_use]
    pub fn stable_device_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.device_aliases.get(name).map_or(name, String::as_str)
    }

    /// Returns the stable name of each CDI device of a kind. Vendors list a device both by index and by serial number, and all
    /// devices as `all`.
    #[must_use]
    pub fn distinct_devices(&self, kind: &str) -> BTreeSet<&str> {
        let names = self.devices.iter().flatten();
        let ids = names.filter_map(|name| Some((name, name.strip_prefix(kind)?.strip_prefix('=')?)));
        let has_indexes = ids.clone().any(|(_, id)| id.parse::<u32>().is_ok());
        ids.filter(|(_, id)| *id != "all" && (!has_indexes || id.parse::<u32>().is_ok()))
            .map(|(name, _)| self.stable_device_name(name))
            .collect()
    }
}

/// Node label with which an operator trusts a node (`true`) to resolve tags in place of the leader, and to fetch the images of every
/// namespace. An agent's own labels do not count.
pub const LABEL_TRUSTED_FOR_IMAGES: &str = "gantry.images.trusted";
/// Node label that includes (`true`) or excludes (`false`) a node. Only operators set it: an agent's own labels do not count.
pub const LABEL_INGRESS: &str = "gantry.ingress";
/// The label that holds a node's zone.
pub const LABEL_ZONE: &str = "zone";
/// Labels with this prefix are taints.
pub const LABEL_TAINT: &str = "gantry.taint.";
/// Labels with this prefix set the capacity of a generic resource, instead of what the agent reports.
pub const LABEL_CAPACITY: &str = "gantry.capacity.";
/// Labels with this prefix reserve resources for the system: `cpu`, `memory`, or a generic resource.
pub const LABEL_RESERVED: &str = "gantry.reserved.";
/// Labels with this prefix reserve the node for the namespace that follows it. Each namespace has a label of its own, because a label
/// value of Kubernetes cannot hold a list.
pub const LABEL_RESERVED_FOR: &str = "gantry.reserved-for/";
/// Labels with this prefix set an overcommit ratio such as `1.5`, which may also be below 1.
pub const LABEL_OVERCOMMIT: &str = "gantry.overcommit.";
/// The label that holds what a node costs while it is in use: a number such as `42.5`, in the same unit on all nodes.
pub const LABEL_COST: &str = "gantry.cost";

/// Maximum overcommit ratio.
const OVERCOMMIT_MAX: MilliCpu = MilliCpu::cores(100);

/// The error for an invalid value of a node label that the scheduler interprets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid value '{value}' for {key}: {hint}")]
pub struct NodeLabelError {
    key: String,
    value: String,
    hint: &'static str,
}

/// Validates a node label that the scheduler interprets. All other labels are accepted.
///
/// # Errors
/// Fails if the value is invalid.
pub fn check_label(key: &str, value: &str) -> Result<(), NodeLabelError> {
    let valid = if key.starts_with(LABEL_TAINT) {
        taint(key, value).is_some()
    } else if let Some(namespace) = key.strip_prefix(LABEL_RESERVED_FOR) {
        crate::Name::new(namespace).is_ok() && value == "true"
    } else if let Some(kind) = key.strip_prefix(LABEL_RESERVED) {
        match kind {
            "cpu" => value.parse::<MilliCpu>().is_ok(),
            "memory" => value.parse::<ByteSize>().is_ok(),
            _ => amount(kind, value).is_some(),
        }
    } else if let Some(kind) = key.strip_prefix(LABEL_CAPACITY) {
        !matches!(kind, "" | "cpu" | "memory") && amount(kind, value).is_some()
    } else if key.starts_with(LABEL_OVERCOMMIT) {
        value.parse::<MilliCpu>().is_ok_and(|ratio| ratio <= OVERCOMMIT_MAX)
    } else if key == LABEL_INGRESS || key == LABEL_TRUSTED_FOR_IMAGES {
        value.parse::<bool>().is_ok()
    } else if key == LABEL_COST {
        value.parse::<MilliCpu>().is_ok()
    } else {
        true
    };
    if valid {
        return Ok(());
    }
    let hint = if key.starts_with(LABEL_TAINT) {
        "expected VALUE:EFFECT with prefer_no_schedule, no_schedule or no_execute"
    } else if key.starts_with(LABEL_RESERVED_FOR) {
        "expected the name of a namespace after the slash, and the value true"
    } else if key.starts_with(LABEL_CAPACITY) {
        "expected an amount, such as 3, of a resource other than cpu and memory"
    } else if key.starts_with(LABEL_OVERCOMMIT) {
        "expected a ratio from 0 to 100, such as 1.5"
    } else if key == LABEL_INGRESS || key == LABEL_TRUSTED_FOR_IMAGES {
        "expected true or false"
    } else if key == LABEL_COST {
        "expected a number with at most three decimals, such as the price of a month"
    } else {
        "expected an amount, such as 0.5 cores, 2g or 3"
    };
    Err(NodeLabelError {
        key: key.to_string(),
        value: value.to_string(),
        hint,
    })
}

/// Parses the amount of a generic resource: a size for `disk`, otherwise a number.
fn amount(kind: &str, value: &str) -> Option<u64> {
    match kind {
        "disk" => value.parse().ok().map(|size: ByteSize| size.0),
        _ => value.parse().ok(),
    }
}

fn taint(key: &str, value: &str) -> Option<Taint> {
    let name = key
        .strip_prefix(LABEL_TAINT)?
        .split(':')
        .next()
        .filter(|name| !name.is_empty())?;
    let (value, effect) = value.rsplit_once(':').unwrap_or(("", value));
    let effect = match effect {
        "prefer_no_schedule" => TaintEffect::PreferNoSchedule,
        "no_schedule" => TaintEffect::NoSchedule,
        "no_execute" => TaintEffect::NoExecute,
        _ => return None,
    };
    Some(Taint {
        key: name.to_string(),
        value: value.to_string(),
        effect,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheduler_labels_are_validated() {
        for (key, value, valid) in [
            ("disk", "anything", true),
            ("gantry.taint.dedicated", "gpu:no_schedule", true),
            ("gantry.taint.dedicated", "no_execute", true),
            ("gantry.taint.dedicated", "gpu", false),
            ("gantry.taint.", "gpu:no_schedule", false),
            ("gantry.reserved.cpu", "0.5", true),
            ("gantry.reserved.cpu", "half", false),
            ("gantry.reserved.memory", "2g", true),
            ("gantry.reserved.disk", "10g", true),
            ("gantry.reserved.gpu", "1", true),
            ("gantry.reserved.gpu", "1.5", false),
            ("gantry.reserved-for/bank", "true", true),
            ("gantry.reserved-for/bank", "false", false),
            ("gantry.reserved-for/bank,shop", "true", false),
            ("gantry.reserved-for/", "true", false),
            ("gantry.overcommit.cpu", "1.5", true),
            ("gantry.overcommit.cpu", "101", false),
            ("gantry.cost", "42.5", true),
            ("gantry.cost", "0", true),
            ("gantry.cost", "-1", false),
            ("gantry.cost", "cheap", false),
            ("gantry.capacity.example.com/dongle", "4", true),
            ("gantry.capacity.cpu", "4", false),
        ] {
            assert_eq!(check_label(key, value).is_ok(), valid, "{key}={value}");
        }
    }

    #[test]
    fn a_device_with_several_names_counts_once() {
        let names = [
            "a/gpu=0",
            "a/gpu=1",
            "a/gpu=GPU-5f",
            "a/gpu=all",
            "a/gpu2=0",
            "b/fpga=left",
            "b/fpga=all",
        ]
        .map(String::from);
        let facts = NodeFacts {
            devices: Some(names.to_vec()),
            device_aliases: [("a/gpu=1".to_string(), "a/gpu=GPU-5f".to_string())].into(),
            ..NodeFacts::default()
        };
        assert_eq!(
            Vec::from_iter(facts.distinct_devices("a/gpu")),
            ["a/gpu=0", "a/gpu=GPU-5f"]
        );
        assert_eq!(Vec::from_iter(facts.distinct_devices("b/fpga")), ["b/fpga=left"]);
        assert!(facts.distinct_devices("disk").is_empty());
    }

    #[test]
    fn taints_are_read_from_labels() {
        let read = taint("gantry.taint.dedicated", "gpu:no_schedule");
        let expected = Taint {
            key: "dedicated".to_string(),
            value: "gpu".to_string(),
            effect: TaintEffect::NoSchedule,
        };
        assert_eq!(read, Some(expected));
        assert_eq!(taint("dedicated", "gpu:no_schedule"), None);
    }
}
