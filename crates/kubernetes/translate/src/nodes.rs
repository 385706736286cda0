//! Nodes, as views. Their labels, annotations, taints and `unschedulable` can be changed.

use std::collections::BTreeMap;

use gantry_kube_objects::json::{format_time, from_string_map};
use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_model::object::{Availability, LABEL_TAINT, Node, NodeCondition, NodeStatus, check_label};
use gantry_model::spec::TaintEffect;
use gantry_model::{ByteSize, MilliCpu};
use gantry_state::{Change, Key, Object as Record, Op, State, Table};
use serde_json::{Value, json};

use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, status_of, uid};

/// The version of Kubernetes whose API is served.
const KUBELET_VERSION: &str = "v1.34.3+gantry";

/// Each effect of a taint, with its name in Kubernetes and in a node's label.
const EFFECTS: [(TaintEffect, &str, &str); 3] = [
    (TaintEffect::PreferNoSchedule, "PreferNoSchedule", "prefer_no_schedule"),
    (TaintEffect::NoSchedule, "NoSchedule", "no_schedule"),
    (TaintEffect::NoExecute, "NoExecute", "no_execute"),
];

pub(crate) struct Nodes;

impl Handler for Nodes {
    fn sources(&self) -> &'static [Source] {
        &[Source::Table(Table::Node)]
    }

    fn find(&self, state: &State, _: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        state.node_named(&key.name).map(entry)
    }

    fn list(&self, state: &State, _: &ResourceType, _: Option<&str>) -> Vec<Entry> {
        state.nodes().map(entry).collect()
    }

    fn render(&self, state: &State, _: &ResourceType, entry: &Entry) -> Option<Object> {
        let Key::Node(id) = entry.source else { return None };
        let node = state.node(id).filter(|node| node.name == entry.key.name)?;
        let version = state.modified(&entry.source);
        Some(Object::new(render(node), version))
    }

    fn affected(&self, _: &State, _: &State, _: &ResourceType, change: &Change) -> Vec<Entry> {
        let records = change.before.iter().chain(&change.after);
        let entries = records.filter_map(|record| match record.as_ref() {
            Record::Node(node) => Some(entry(node)),
            _ => None,
        });
        entries.collect()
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
            let message = "a node joins the cluster through its agent; see `gantry node add`";
            return Err(Status::method_not_allowed(message));
        };
        if !subresource.is_empty() {
            return Err(Status::method_not_allowed("only its agent reports a node's status"));
        }
        edit(&mut node, old, new).map_err(|cause| Status::invalid(resource, name, &[cause]))?;
        let valid = node.object_meta().validate();
        valid.map_err(|found| status_of(resource, name, &found.into_error(format!("node {name}"))))?;
        if write.state().node(node.id) == Some(&node) {
            return Ok(());
        }
        write.depend_on(Key::Node(node.id));
        write.add_ops(vec![Op::put(node)])
    }

    fn delete(&self, _: &mut Write<'_>, _: &ResourceType, old: &Value, _: &DeleteOptions) -> Result<(), Status> {
        Err(Status::method_not_allowed(format!(
            "removing a node revokes its identity and can abandon its volumes; use `gantry node rm {}`",
            old.text("metadata.name")
        )))
    }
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
    labels.retain(|key, _| !key.starts_with(LABEL_TAINT));
    labels.extend(well_known_labels(node));
    let mut metadata = json!({
        "name": node.name,
        "uid": uid::format(gantry_model::Uid(node.id.0)),
        "creationTimestamp": format_time(node.joined_at.0),
        "labels": from_string_map(&labels),
    });
    metadata.set_or_omit("annotations", from_string_map(&node.metadata.annotations));
    let subnet = node.subnet.to_string();
    let mut spec = json!({"podCIDR": subnet, "podCIDRs": [subnet]});
    spec.set_or_omit("unschedulable", node.availability != Availability::Active);
    let taints = node.taints().into_iter().map(|taint| {
        let effect = EFFECTS.iter().find(|(effect, _, _)| *effect == taint.effect);
        let mut value = json!({"key": taint.key, "effect": effect.map(|(_, name, _)| name)});
        value.set_or_omit("value", taint.value);
        value
    });
    spec.set_or_omit("taints", taints.collect::<Value>());
    json!({"kind": "Node", "apiVersion": "v1", "metadata": metadata, "spec": spec, "status": status(node)})
}

fn status(node: &Node) -> Value {
    let facts = &node.facts;
    let amounts = |cpu: MilliCpu, memory: ByteSize, generic: &dyn Fn(&str, u64) -> u64| {
        let cpu = Quantity::from_milli(cpu.0);
        let memory = Quantity::from_bytes(memory.0);
        let mut amounts = json!({"cpu": cpu.to_string(), "memory": memory.to_string()});
        for resource in &facts.generic {
            let name = if resource.kind == "disk" {
                "ephemeral-storage"
            } else {
                &resource.kind
            };
            amounts[name] = generic(&resource.kind, resource.value).to_string().into();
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
        "nodeInfo": {
            "machineID": "", "systemUUID": "", "bootID": "", "osImage": "", "kubeProxyVersion": "",
            "kernelVersion": facts.kernel,
            "containerRuntimeVersion": format!("gantry://{}", facts.version),
            "kubeletVersion": KUBELET_VERSION,
            "operatingSystem": facts.os,
            "architecture": facts.arch,
        },
    })
}

/// Nothing is known about a node that is down.
fn conditions(node: &Node) -> Value {
    let has = |condition| node.facts.conditions.contains(&condition);
    let all = [
        ("NetworkUnavailable", has(NodeCondition::NetworkUnavailable)),
        ("MemoryPressure", has(NodeCondition::MemoryPressure)),
        ("DiskPressure", has(NodeCondition::DiskPressure)),
        ("PIDPressure", has(NodeCondition::PidPressure)),
        ("Ready", true),
    ];
    let since = format_time(node.status_since.0);
    let render = |(kind, holds): (&str, bool)| {
        let (status, reason, message) = match (node.status, holds) {
            (NodeStatus::Down, _) => ("Unknown", "NodeStatusUnknown", "the node's lease has expired"),
            (NodeStatus::Ready, true) => ("True", "AgentReported", "reported by the agent"),
            (NodeStatus::Ready, false) => ("False", "AgentReported", "reported by the agent"),
        };
        json!({"type": kind, "status": status, "lastTransitionTime": since, "reason": reason, "message": message})
    };
    all.into_iter().map(render).collect()
}

fn edit(node: &mut Node, old: &Value, new: &Value) -> Result<(), FieldError> {
    let fixed = [
        "metadata.finalizers",
        "metadata.ownerReferences",
        "spec.podCIDR",
        "spec.podCIDRs",
        "spec.providerID",
        "spec.externalID",
        "spec.configSource",
    ];
    if let Some(field) = fixed.into_iter().find(|field| old.at(field) != new.at(field)) {
        return Err(FieldError::forbidden(field, "cannot be changed on a Gantry node"));
    }
    let mut labels = new.string_map("metadata.labels");
    for (key, value) in well_known_labels(node) {
        if labels.remove(&key) != Some(value) {
            let field = format!("metadata.labels[{key}]");
            return Err(FieldError::forbidden(field, "is reported by the node's agent"));
        }
    }
    for (index, taint) in new.items("spec.taints").iter().enumerate() {
        let effect = EFFECTS.iter().find(|(_, name, _)| *name == taint.text("effect"));
        let value = format!("{}:{}", taint.text("value"), effect.map_or("", |(_, _, native)| native));
        if labels
            .insert(format!("{LABEL_TAINT}{}", taint.text("key")), value)
            .is_some()
        {
            let field = format!("spec.taints[{index}].key");
            return Err(FieldError::forbidden(field, "a Gantry node can have one taint per key"));
        }
    }
    for (key, value) in &labels {
        check_label(key, value).map_err(|reason| FieldError::invalid("metadata.labels", &json!(value), reason))?;
    }
    node.labels = labels;
    node.metadata.annotations = new.string_map("metadata.annotations");
    let is_cordoned = new.is_true("spec.unschedulable");
    if is_cordoned != old.is_true("spec.unschedulable") {
        node.availability = if is_cordoned {
            Availability::Pause
        } else {
            Availability::Active
        };
        node.metadata.spec_changes += 1;
    }
    Ok(())
}
