//! Leases: stored ones, and a view for each node in `kube-node-lease`.
//!
//! Heartbeats are not replicated. A node is ready only while they arrive, so the server that sends its Lease gives that a recent time.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::object::{Node, NodeStatus};
use gantry_model::resource::Kind;
use gantry_model::{Timestamp, Uid};
use gantry_state::{Change, Key, Object as Record, State, Table};
use serde_json::{Value, json};

use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, uid};

const NAMESPACE: &str = "kube-node-lease";

/// The duration of a kubelet's Lease, and the interval in which it renews that.
const DURATION_SECONDS: u64 = 40;
const RENEWAL_INTERVAL_MS: u64 = 10_000;

pub(crate) struct Leases;

impl Handler for Leases {
    fn sources(&self) -> &'static [Source] {
        &[Source::Resources(Kind::Generic), Source::Table(Table::Node)]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = holder(state, key).map(entry);
        view.or_else(|| document::find(state, resource, key))
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let mut entries = document::list(state, resource, namespace);
        if namespace.is_none_or(|name| name == NAMESPACE) {
            entries.retain(|entry| holder(state, &entry.key).is_none());
            entries.extend(state.nodes().map(entry));
        }
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        match entry.source {
            Key::Node(id) => Some(Object::new(render(state.node(id)?), state.modified(&entry.source))),
            _ if holder(state, &entry.key).is_some() => None,
            _ => document::render(state, resource, entry),
        }
    }

    fn affected(&self, _: &State, _: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let Some(Record::Node(node)) = change.after.as_deref().or(change.before.as_deref()) else {
            return document::entry_of(resource, &change.key).into_iter().collect();
        };
        let view = entry(node);
        vec![document::entry(resource, view.key.clone()), view]
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        check_writable(write.state(), put.resource, put.new)?;
        document::put(write, put.resource, put.new)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        check_writable(write.state(), resource, old)?;
        document::delete(write, resource, old, options)
    }
}

/// Iterates over the Leases that are renewed without a write.
pub fn renewed(state: &State) -> impl Iterator<Item = Entry> {
    state.nodes().filter(|node| node.status == NodeStatus::Ready).map(entry)
}

/// Completes a rendered Lease with the time of its last renewal, if it is that of a ready node.
pub fn renew(lease: &mut Value, now: Timestamp) {
    let is_view = lease.text("metadata.namespace") == NAMESPACE && uid::parse(lease.text("metadata.uid")).is_none();
    if is_view {
        lease.set_default("spec.renewTime", micro_time(now.0 - now.0 % RENEWAL_INTERVAL_MS));
    }
}

fn holder<'a>(state: &'a State, key: &ObjectKey) -> Option<&'a Node> {
    (key.namespace == NAMESPACE).then(|| state.node_named(&key.name))?
}

fn entry(node: &Node) -> Entry {
    Entry {
        key: ObjectKey::new(NAMESPACE, &node.name),
        source: Key::Node(node.id),
    }
}

fn check_writable(state: &State, resource: &ResourceType, lease: &Value) -> Result<(), Status> {
    let Some(node) = holder(state, &ObjectKey::of(lease)) else {
        return Ok(());
    };
    let why = "it shows the heartbeats of the node's agent, and ends with its Node";
    Err(Status::forbidden(resource, &node.name, why))
}

fn render(node: &Node) -> Value {
    let owner =
        json!({"apiVersion": "v1", "kind": KubeKind::Node, "name": node.name, "uid": uid::format(Uid(node.id.0))});
    let metadata = json!({
        "name": node.name,
        "namespace": NAMESPACE,
        "uid": uid::of_view(node.id.0, KubeKind::Lease.as_str()),
        "creationTimestamp": format_time(node.joined_at.0),
        "ownerReferences": [owner],
    });
    let mut spec = json!({"holderIdentity": node.name, "leaseDurationSeconds": DURATION_SECONDS});
    if node.status == NodeStatus::Down {
        spec.set("renewTime", micro_time(node.status_since.0));
    }
    json!({"kind": KubeKind::Lease, "apiVersion": "coordination.k8s.io/v1", "metadata": metadata, "spec": spec})
}

/// Clients insist on six decimals in a `MicroTime`.
fn micro_time(unix_ms: u64) -> String {
    format_time(unix_ms).replace('Z', ".000000Z")
}
