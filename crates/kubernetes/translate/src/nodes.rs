//! Nodes, as views. Their labels, annotations, taints, `unschedulable`, extended resources and additional conditions can be changed.
//!
//! A Node that a client creates is only a document, until an agent joins under its name. Deleting a view starts a drain, after which the
//! leader removes the node.

use std::collections::BTreeMap;

use gantry_kube_objects::json::{format_time, from_string_map};
use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::unchanged;
use gantry_model::event::EventKind;
use gantry_model::object::{
    Availability, LABEL_CAPACITY, LABEL_TAINT, Node, NodeCondition, NodeStatus, Replica, check_label, check_provider_id,
};
use gantry_model::resource::Kind;
use gantry_model::spec::{Taint, TaintEffect};
use gantry_model::{ApiError, ByteSize, DurationMs, MilliCpu, ObjectRef, Timestamp};
use gantry_state::{Change, Key, NewEvent, Object as Record, Op, State, Table, Transaction};
use serde_json::{Value, json};

use crate::storage::csi;
use crate::tolerations::TAINT_UNSCHEDULABLE;
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, status_of, uid};

/// Each effect of a taint, with its name in Kubernetes and in a node's label.
const EFFECTS: [(TaintEffect, &str, &str); 3] = [
    (TaintEffect::PreferNoSchedule, "PreferNoSchedule", "prefer_no_schedule"),
    (TaintEffect::NoSchedule, "NoSchedule", "no_schedule"),
    (TaintEffect::NoExecute, "NoExecute", "no_execute"),
];

/// The conditions that an agent reports, each with its type and its taint.
const CONDITIONS: [(NodeCondition, &str, &str); 4] = [
    (
        NodeCondition::NetworkUnavailable,
        "NetworkUnavailable",
        "node.kubernetes.io/network-unavailable",
    ),
    (
        NodeCondition::MemoryPressure,
        "MemoryPressure",
        "node.kubernetes.io/memory-pressure",
    ),
    (
        NodeCondition::DiskPressure,
        "DiskPressure",
        "node.kubernetes.io/disk-pressure",
    ),
    (
        NodeCondition::PidPressure,
        "PIDPressure",
        "node.kubernetes.io/pid-pressure",
    ),
];

/// The types of the conditions that have a cause.
const DISK_UNWRITABLE: &str = "DiskUnwritable";
const OPERATION_FAILING: &str = "OperationFailing";

/// The native annotation that holds the conditions that clients have written, as JSON.
const ANNOTATION_CONDITIONS: &str = "gantry.kubernetes.conditions";

/// Shown on a deleted node until its replicas and volumes have left it.
const FINALIZER: &str = "gantry.io/drain";

const PROVIDER_ID: &str = "spec.providerID";

pub(crate) struct Nodes;

impl Handler for Nodes {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Table(Table::Node),
            Source::Table(Table::CsiAttachment),
            Source::Resources(Kind::Generic),
        ]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = state.node_named(&key.name).map(entry);
        view.or_else(|| document::find(state, resource, key))
    }

    fn list(&self, state: &State, resource: &ResourceType, _: Option<&str>) -> Vec<Entry> {
        let mut entries = document::list(state, resource, None);
        entries.retain(|entry| state.node_named(&entry.key.name).is_none());
        entries.extend(state.nodes().map(entry));
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let Key::Node(id) = entry.source else {
            return document::render(state, resource, entry).filter(|_| state.node_named(&entry.key.name).is_none());
        };
        let node = state.node(id).filter(|node| node.name == entry.key.name)?;
        let version = state.modified(&entry.source);
        let mut object = Object::new(render(node), version);
        csi::nodes::show(state, node, &mut object);
        Some(object)
    }

    fn affected(&self, _: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let changed = change.after.as_deref().or(change.before.as_deref());
        if let Some(Record::CsiAttachment(attachment)) = changed {
            return after.node(attachment.node).map(entry).into_iter().collect();
        }
        let Some(Record::Node(node)) = changed else {
            return document::entry_of(resource, &change.key).into_iter().collect();
        };
        let view = entry(node);
        vec![document::entry(resource, view.key.clone()), view]
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put {
            resource,
            subresource,
            old,
            new,
        } = put;
        let name = new.text("metadata.name");
        let (Some(old), Some(mut node)) = (old, write.state().node_named(name).cloned()) else {
            if old.is_none() {
                write.warn(format!(
                    "node {name} gets no pods until an agent joins with this name: see `gantry node add`"
                ));
            }
            if let Some(key) = new.string_map("metadata.labels").keys().find(|key| is_setting(key)) {
                write.warn(format!(
                    "metadata.labels[{key}] does not pass to an agent: set it once that has joined"
                ));
            }
            return document::put(write, resource, new);
        };
        edit(&mut node, old, new).map_err(|cause| Status::invalid(resource, name, &[cause]))?;
        if subresource == "status" {
            edit_status(&mut node, old, new).map_err(|cause| Status::invalid(resource, name, &[cause]))?;
            if reported_status(&node, old) != reported_status(&node, new) {
                write.warn("status: the node's agent reports it, so only extended resources and additional conditions are stored");
            }
        }
        let valid = node.object_meta().validate();
        valid.map_err(|found| status_of(resource, name, &found.into_error(format!("node {name}"))))?;
        if write.state().node(node.id) == Some(&node) {
            return Ok(());
        }
        write.depend_on(Key::Node(node.id));
        write.add_ops(vec![Op::put(node)])
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let name = old.text("metadata.name");
        let Some(mut node) = write.state().node_named(name).cloned() else {
            return document::delete(write, resource, old, options);
        };
        let state = write.state();
        if !node.facts.attached.is_empty()
            || !node.facts.floating_addresses.is_empty()
            || state.replicas_on(node.id).any(Replica::holds_resources)
            || state.volumes_pinned_to(node.id).next().is_some()
        {
            write.warn(match node.status {
                NodeStatus::Ready => format!(
                    "node {name} remains until its pods, their volumes, its floating addresses and its containers on cluster networks have \
                     left it; other standalone containers and their volumes stay on the machine: \
                     `gantry node drain --wait {name}` shows its progress, and `kubectl uncordon {name}` cancels the deletion"
                ),
                NodeStatus::Down => format!(
                    "node {name} is unreachable, and remains while it has the volumes of pods, or pods that could run twice: \
                     if the machine is permanently off, run `gantry node rm {name}`"
                ),
            });
        }
        let is_repeated = node.metadata.deleted_at.is_some();
        node.set_availability(Availability::Drain);
        node.metadata.deleted_at = Some(write.env.now());
        if let Some(left) = remainder(write.state(), &node) {
            write.warn(format!("node {name} still has {left}"));
        }
        if is_repeated {
            return Ok(());
        }
        write.depend_on(Key::Node(node.id));
        write.add_ops(vec![Op::put(node)])
    }
}

/// Names the first pods and volumes that the deletion of a node may wait for; `None` if there is none.
fn remainder(state: &State, node: &Node) -> Option<String> {
    const LISTED_MAX: usize = 10;
    let name = |replica: &Replica| {
        let budget = gantry_reconcile::eviction_blocker(state, replica).map(|why| format!(" ({why})"));
        let name = crate::workloads::pods::name_of(state, replica);
        format!("pod {}/{name}{}", replica.namespace, budget.unwrap_or_default())
    };
    let is_awaited = |replica: &&Replica| {
        replica.holds_resources()
            && (node.status == NodeStatus::Ready
                || !gantry_reconcile::may_abandon(state, node, replica, DurationMs::ZERO))
    };
    let pods = state.replicas_on(node.id).filter(is_awaited).map(name);
    let mut left = pods.chain(gantry_reconcile::describe_data_holding(state, node));
    let listed = Vec::from_iter(left.by_ref().take(LISTED_MAX)).join(", ");
    match left.count() {
        0 => (!listed.is_empty()).then_some(listed),
        more => Some(format!("{listed} and {more} more")),
    }
}

/// Returns the transaction that gives a node that has joined the settings of the submitted Node of its name, and deletes that. It has no
/// operations if there is none. The node has joined as drained, so that no pod precedes its taints.
#[must_use]
pub fn adopt_submitted(state: &State, now: Timestamp) -> Transaction {
    let resource = ResourceType::named(KubeKind::Node);
    let mut transaction = Transaction::new(now, Vec::new());
    for stored in document::list(state, resource, None) {
        let Some((node, submitted)) = state
            .node_named(&stored.key.name)
            .zip(document::render(state, resource, &stored))
        else {
            continue;
        };
        transaction.ops.push(match adopted(node, &submitted.value) {
            Ok(adopted) => Op::put(adopted),
            Err(reason) => {
                let name = &node.name;
                let message = format!(
                    "stays drained, because the settings of the submitted Node do not apply: {reason}; run `kubectl uncordon {name}`"
                );
                Op::Record(NewEvent::new(ObjectRef::node(name), EventKind::Warning, message))
            }
        });
        let read = [Key::Node(node.id), stored.source.clone()];
        transaction.require.extend(read.map(|key| unchanged(state, key)));
        transaction.ops.push(Op::Delete(stored.source));
        break;
    }
    transaction
}

/// Why a node cannot have the settings of a submitted Node.
#[derive(Debug, thiserror::Error)]
enum NodeAdoptionError {
    #[error("{0}")]
    Field(FieldError),
    #[error(transparent)]
    Metadata(ApiError),
}

/// Returns a node with the labels, annotations, taints, provider ID and `unschedulable` of a submitted one, or why it cannot have them.
fn adopted(node: &Node, submitted: &Value) -> Result<Node, NodeAdoptionError> {
    let mut node = node.clone();
    node.set_availability(Availability::Active);
    let old = render(&node);
    let mut new = old.clone();
    for path in ["metadata.labels", "metadata.annotations"] {
        let mut merged = submitted.string_map(path);
        merged.retain(|key, _| !is_setting(key));
        merged.extend(old.string_map(path));
        new.set(path, from_string_map(&merged));
    }
    new.set(
        "spec.taints",
        [old.items("spec.taints"), submitted.items("spec.taints")].concat(),
    );
    new.set("spec.unschedulable", submitted.is_true("spec.unschedulable"));
    if !submitted.text(PROVIDER_ID).is_empty() {
        new.set(PROVIDER_ID, submitted.text(PROVIDER_ID));
    }
    edit(&mut node, &old, &new).map_err(NodeAdoptionError::Field)?;
    let valid = node.object_meta().validate();
    valid.map_err(|found| NodeAdoptionError::Metadata(found.into_error("metadata")))?;
    Ok(node)
}

/// Whether a label is one of Gantry's own. Some give a node keys or images, which no agent gets by choosing its name.
fn is_setting(key: &str) -> bool {
    key.starts_with("gantry.")
}

fn entry(node: &Node) -> Entry {
    Entry {
        key: ObjectKey::new("", &node.name),
        source: Key::Node(node.id),
    }
}

/// Returns the labels that follow from the node's facts.
fn well_known_labels(node: &Node) -> BTreeMap<String, String> {
    let labels = [
        ("kubernetes.io/hostname", Some(node.name.as_str())),
        ("kubernetes.io/os", Some(node.facts.os.as_str())),
        ("kubernetes.io/arch", Some(node.facts.arch.as_str())),
    ];
    let labels = labels.into_iter();
    labels
        .filter_map(|(key, value)| Some((key.to_string(), value?.to_string())))
        .collect()
}

fn render(node: &Node) -> Value {
    let mut labels = node.labels.clone();
    labels.retain(|key, _| !key.starts_with(LABEL_TAINT) && !key.starts_with(LABEL_CAPACITY));
    labels.extend(well_known_labels(node));
    let mut metadata = json!({
        "name": node.name,
        "uid": uid::format(gantry_model::Uid(node.id.0)),
        "creationTimestamp": format_time(node.joined_at.0),
        "labels": from_string_map(&labels),
    });
    let mut annotations = node.metadata.annotations.clone();
    annotations.remove(ANNOTATION_CONDITIONS);
    metadata.set_or_omit("annotations", from_string_map(&annotations));
    if let Some(deleted_at) = node.metadata.deleted_at {
        metadata.set("deletionTimestamp", format_time(deleted_at.0));
        metadata.set("deletionGracePeriodSeconds", 0);
        metadata.set("finalizers", vec![FINALIZER]);
    }
    let subnet = node.subnet.to_string();
    let mut spec = json!({"podCIDR": subnet, "podCIDRs": [subnet]});
    spec.set_or_omit("providerID", node.facts.provider_id.clone().unwrap_or_default());
    spec.set_or_omit("unschedulable", node.availability != Availability::Active);
    let taints = node.taints().into_iter().chain(status_taints(node)).map(|taint| {
        let effect = EFFECTS.iter().find(|(effect, _, _)| *effect == taint.effect);
        let mut value = json!({"key": taint.key, "effect": effect.map(|(_, name, _)| name)});
        let since = node
            .metadata
            .tainted_at
            .get(&taint.key)
            .filter(|_| taint.effect == TaintEffect::NoExecute);
        value.set_or_omit("timeAdded", since.map(|since| format_time(since.0)));
        value.set_or_omit("value", taint.value);
        value
    });
    spec.set_or_omit("taints", taints.collect::<Value>());
    json!({"kind": KubeKind::Node, "apiVersion": "v1", "metadata": metadata, "spec": spec, "status": status(node)})
}

/// Returns the taints that Kubernetes' node controller would set. They only show what the scheduler knows from the node's record.
fn status_taints(node: &Node) -> Vec<Taint> {
    const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
    let mut taints = Vec::new();
    if node.availability != Availability::Active {
        taints.push((TAINT_UNSCHEDULABLE, TaintEffect::NoSchedule));
    }
    if node.status == NodeStatus::Down {
        taints.extend([
            (UNREACHABLE, TaintEffect::NoSchedule),
            (UNREACHABLE, TaintEffect::NoExecute),
        ]);
    }
    let holding = CONDITIONS
        .into_iter()
        .filter(|(condition, ..)| node.facts.conditions.contains(condition));
    taints.extend(holding.map(|(.., key)| (key, TaintEffect::NoSchedule)));
    let taint = |(key, effect): (&str, TaintEffect)| Taint {
        key: key.to_string(),
        value: String::new(),
        effect,
    };
    taints.into_iter().map(taint).collect()
}

/// Whether Kubernetes' node controller owns the taints of this key, and would remove one that the status does not call for.
fn is_status_taint(key: &str) -> bool {
    matches!(key, TAINT_UNSCHEDULABLE | "node.kubernetes.io/unreachable")
        || CONDITIONS.iter().any(|(.., own)| *own == key)
}

fn status(node: &Node) -> Value {
    let facts = &node.facts;
    let amounts = |cpu: MilliCpu, memory: ByteSize, generic: &dyn Fn(&str, u64) -> u64| {
        let cpu = Quantity::from_milli(cpu.0);
        let memory = Quantity::from_bytes(memory.0);
        let pods = node.replica_capacity().to_string();
        let mut amounts = json!({"cpu": cpu.to_string(), "memory": memory.to_string(), "pods": pods});
        let reported = facts
            .generic
            .iter()
            .map(|resource| (resource.kind.as_str(), resource.value));
        let kinds: std::collections::BTreeSet<&str> = facts.device_kinds().collect();
        let discovered = kinds
            .into_iter()
            .map(|kind| (kind, facts.distinct_devices(kind).len() as u64));
        for (kind, capacity) in discovered.chain(reported).chain(node.declared_capacity()) {
            let name = if kind == "disk" { "ephemeral-storage" } else { kind };
            amounts[name] = generic(kind, capacity).to_string().into();
        }
        amounts
    };
    let host = node.address.rsplit_once(':').map_or(&*node.address, |(host, _)| host);
    let allocatable = |kind: &str, _| node.allocatable_generic(kind);
    json!({
        "capacity": amounts(facts.cpu, facts.memory, &|_, capacity| capacity),
        "allocatable": amounts(node.allocatable_cpu(), node.allocatable_memory(), &allocatable),
        "conditions": conditions(node),
        "addresses": [
            {"type": "InternalIP", "address": host.trim_matches(['[', ']'])},
            {"type": "Hostname", "address": node.name},
        ],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": facts.kubelet_port.unwrap_or(0)}},
        "runtimeHandlers": [{"name": "", "features": {"recursiveReadOnlyMounts": true, "userNamespaces": true}}],
        "features": {"supplementalGroupsPolicy": true},
        "nodeInfo": {
            "machineID": "", "systemUUID": "", "bootID": "", "osImage": "", "kubeProxyVersion": "",
            "kernelVersion": facts.kernel,
            "containerRuntimeVersion": format!("gantry://{}", facts.version),
            "kubeletVersion": gantry_kube_objects::GIT_VERSION,
            "operatingSystem": facts.os,
            "architecture": facts.arch,
        },
    })
}

/// Nothing is known about a node that is down.
fn conditions(node: &Node) -> Value {
    let reported = CONDITIONS
        .into_iter()
        .map(|(condition, kind, _)| (kind, node.facts.conditions.contains(&condition)));
    let since = format_time(node.status_since.0);
    let render = |(kind, holds): (&str, bool)| {
        let (status, reason, message) = match (node.status, holds) {
            _ if kind == "Ready" && node.was_shut_down() => ("False", "KubeletNotReady", "node was shut down"),
            (NodeStatus::Ready, _) if kind == "Ready" && node.is_shutting_down() => {
                ("False", "KubeletNotReady", "node is shutting down")
            }
            (NodeStatus::Down, _) => ("Unknown", "NodeStatusUnknown", "the node's lease has expired"),
            (NodeStatus::Ready, true) => ("True", "AgentReported", "reported by the agent"),
            (NodeStatus::Ready, false) => ("False", "AgentReported", "reported by the agent"),
        };
        json!({"type": kind, "status": status, "lastTransitionTime": since, "reason": reason, "message": message})
    };
    let written = node.metadata.annotations.get(ANNOTATION_CONDITIONS);
    let written: Vec<Value> = written
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    let written = written
        .into_iter()
        .filter(|condition| condition.is_object() && !is_reported(condition));
    let reported = reported.chain([("Ready", true)]).map(render);
    written.chain(fault_conditions(node, &since)).chain(reported).collect()
}

/// Returns the conditions that the kubelet lacks. They are listed only while they hold, with their causes.
fn fault_conditions(node: &Node, since: &str) -> Vec<Value> {
    let mut causes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for condition in node
        .facts
        .conditions
        .iter()
        .filter(|_| node.status == NodeStatus::Ready)
    {
        if let Some(cause) = condition.write_error() {
            causes.entry(DISK_UNWRITABLE).or_default().push(cause);
        } else if let NodeCondition::OperationFailing(fault) = condition {
            causes.entry(OPERATION_FAILING).or_default().push(&fault.cause);
        }
    }
    let render = |(kind, causes): (&str, Vec<&str>)| {
        let message = causes.join("; ");
        json!({"type": kind, "status": "True", "lastTransitionTime": since, "reason": "AgentReported", "message": message})
    };
    causes.into_iter().map(render).collect()
}

fn is_reported(condition: &Value) -> bool {
    let kind = condition.text("type");
    ["Ready", DISK_UNWRITABLE, OPERATION_FAILING].contains(&kind) || CONDITIONS.iter().any(|(_, own, _)| *own == kind)
}

/// Returns the parts of a status that a client might try to write, but that the agent reports.
fn reported_status<'a>(node: &Node, object: &'a Value) -> (Vec<&'a Value>, BTreeMap<&'a str, &'a str>) {
    let kinds = node.facts.generic.iter().map(|resource| resource.kind.as_str());
    let amounts = kinds
        .chain(["cpu", "memory"])
        .map(|kind| &object.at("status.capacity")[kind]);
    let conditions = object
        .items("status.conditions")
        .iter()
        .filter(|condition| is_reported(condition));
    (
        amounts.chain([object.at("status.addresses")]).collect(),
        conditions
            .map(|condition| (condition.text("type"), condition.text("status")))
            .collect(),
    )
}

/// Stores the extended resources and the additional conditions of a status. What is allocatable follows from the capacity.
fn edit_status(node: &mut Node, old: &Value, new: &Value) -> Result<(), FieldError> {
    let mut names = old.string_map("status.capacity");
    names.extend(new.string_map("status.capacity"));
    for name in names.keys().filter(|name| name.contains('/')) {
        let value = &new.at("status.capacity")[name];
        let label = format!("{LABEL_CAPACITY}{name}");
        if value.is_null() {
            node.labels.remove(&label);
        } else if *value != old.at("status.capacity")[name] {
            let invalid = || FieldError::invalid(format!("status.capacity[{name}]"), value, "must be a quantity");
            let capacity = crate::input::amount(name, value).ok_or_else(invalid)?;
            node.labels.insert(label, capacity.to_string());
        }
    }
    let conditions = new.items("status.conditions").iter();
    let written: Value = conditions
        .filter(|condition| !is_reported(condition))
        .cloned()
        .collect();
    node.metadata.annotations.remove(ANNOTATION_CONDITIONS);
    if !written.items("").is_empty() {
        node.metadata
            .annotations
            .insert(ANNOTATION_CONDITIONS.to_string(), written.to_string());
    }
    Ok(())
}

/// As in Kubernetes, a provider ID can be set, but neither changed nor removed.
fn edit_provider_id(node: &mut Node, new: &Value) -> Result<(), FieldError> {
    let id = new.text(PROVIDER_ID);
    if id == node.facts.provider_id.as_deref().unwrap_or_default() {
        return Ok(());
    }
    if node.facts.provider_id.is_some() {
        return Err(FieldError::forbidden(PROVIDER_ID, "cannot be changed once it is set"));
    }
    check_provider_id(id).map_err(|error| FieldError::invalid(PROVIDER_ID, new.at(PROVIDER_ID), error))?;
    node.facts.provider_id = Some(id.to_string());
    Ok(())
}

fn edit(node: &mut Node, old: &Value, new: &Value) -> Result<(), FieldError> {
    let fixed = [
        "metadata.finalizers",
        "metadata.ownerReferences",
        "spec.podCIDR",
        "spec.podCIDRs",
        "spec.externalID",
        "spec.configSource",
    ];
    if let Some(field) = fixed.into_iter().find(|field| old.at(field) != new.at(field)) {
        return Err(FieldError::forbidden(field, "cannot be changed on a Gantry node"));
    }
    edit_provider_id(node, new)?;
    let mut labels = new.string_map("metadata.labels");
    for (key, value) in well_known_labels(node) {
        if labels.remove(&key) != Some(value) {
            let field = format!("metadata.labels[{key}]");
            return Err(FieldError::forbidden(field, "is reported by the node's agent"));
        }
    }
    let taints = new.items("spec.taints").iter();
    for taint in taints.filter(|taint| !is_status_taint(taint.text("key"))) {
        let effect = EFFECTS.iter().find(|(_, name, _)| *name == taint.text("effect"));
        let effect = effect.map_or("", |(_, _, native)| *native);
        let mut label = format!("{LABEL_TAINT}{}", taint.text("key"));
        if labels.contains_key(&label) {
            label = format!("{label}:{effect}");
        }
        labels.insert(label, format!("{}:{effect}", taint.text("value")));
    }
    let declared = node.labels.iter().filter(|(key, _)| key.starts_with(LABEL_CAPACITY));
    labels.extend(declared.map(|(key, value)| (key.clone(), value.clone())));
    for (key, value) in &labels {
        check_label(key, value).map_err(|reason| FieldError::invalid("metadata.labels", &json!(value), reason))?;
    }
    node.labels = labels;
    let mut annotations = new.string_map("metadata.annotations");
    annotations.remove(ANNOTATION_CONDITIONS);
    annotations.remove(csi::nodes::NODE_IDS);
    annotations.extend(node.metadata.annotations.remove_entry(ANNOTATION_CONDITIONS));
    node.metadata.annotations = annotations;
    let is_cordoned = new.is_true("spec.unschedulable");
    if is_cordoned != old.is_true("spec.unschedulable") {
        node.set_availability(if is_cordoned {
            Availability::Pause
        } else {
            Availability::Active
        });
    }
    Ok(())
}
