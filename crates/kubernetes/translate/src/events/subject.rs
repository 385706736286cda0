//! Finds the object that an event of the history is listed for. The history names services and slots, which may be gone or reused.
//!
//! **Invariant:** an event is never listed for a pod that it is not about. The events of a pod expire with its archived version.

use std::collections::BTreeMap;

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::event::{Event, EventKind};
use gantry_model::object::{Replica, Service};
use gantry_model::{Name, ObjectKind, ObjectRef, Text};
use gantry_state::State;
use serde_json::{Value, json};

use crate::appearance;
use crate::workloads::pods;

/// Returns the namespace in which an event is listed. Events about other objects than these are only in the native API, whose
/// permissions for them differ.
pub(super) fn namespace(object: &ObjectRef) -> Option<&str> {
    match object.kind {
        ObjectKind::Node => Some("default"),
        _ => object.service_name().map(|_| object.namespace.as_str()),
    }
}

/// Returns whether an event is about an existing service whose replicas have no pod names of their own, such as one of Compose.
pub(super) fn is_of_native_service(state: &State, event: &Event) -> bool {
    named_service(state, &event.object)
        .is_some_and(|service| service.spec.template.identity.naming.is_none() && service.created_at <= event.at)
}

fn named_service<'a>(state: &'a State, object: &ObjectRef) -> Option<&'a Service> {
    let namespace = Name::new(object.namespace.as_str()).ok()?;
    state.service_named(&namespace, &Name::new(object.name.as_str()).ok()?)
}

/// Returns the reference to a replica's pod.
pub(super) fn pod(state: &State, replica: &Replica) -> Value {
    let name = pods::name_of(state, replica);
    let uid = pods::uid_in(state, replica);
    reference(KubeKind::Pod, replica.namespace.as_str(), &name, uid)
}

/// Resolves the events of one state. It reads the history at most once, and only as far back as needed.
pub(super) struct Subjects<'a> {
    state: &'a State,
    /// The oldest sequence number that was read.
    read_from: Option<u64>,
    /// The workloads of the deleted services that were read, by namespace, service and sequence number.
    deletions: BTreeMap<(Text, Text, u64), Option<Box<ObjectRef>>>,
}

impl<'a> Subjects<'a> {
    pub(super) const fn new(state: &'a State) -> Self {
        Self {
            state,
            read_from: None,
            deletions: BTreeMap::new(),
        }
    }

    /// Returns the object that an event is listed for, and `message` with what that object does not say. `replica` is that of a
    /// change of phase.
    pub(super) fn resolve(&mut self, event: &Event, replica: Option<&Replica>, message: String) -> (Value, String) {
        let state = self.state;
        let object = &event.object;
        let namespace = object.namespace.as_str();
        if object.kind == ObjectKind::Node {
            // kubectl describes a node with the events whose uid is its name.
            return (
                reference(KubeKind::Node, "", &object.name, object.name.to_string()),
                message,
            );
        }
        if let Some((context, replica)) = object.replica.and_then(|replica| state.last_version(replica.id)) {
            return (pod(&context, replica), message);
        }
        if let Some(replica) = replica {
            return (pod(state, replica), message);
        }
        let message = match object.replica {
            Some(_) => format!("{object}: {message}"),
            None => message,
        };
        let named = named_service(state, object);
        let deletion = match named {
            Some(service) if service.created_at < event.at => None,
            _ => self.deletion(event),
        };
        if let Some(service) = named.filter(|_| deletion.is_none()) {
            let (kind, name, uid) = appearance::object_of(state, service);
            return (reference(kind, namespace, &name, uid), message);
        }
        let Some((kind, name)) = deletion.and_then(Option::as_deref).and_then(workload) else {
            let involved = reference(KubeKind::Namespace, "", namespace, String::new());
            return (involved, format!("{object}: {message}"));
        };
        (reference(kind, namespace, name, String::new()), message)
    }

    /// Returns the workload of the first deletion of an event's service, at or after that event.
    fn deletion(&mut self, event: &Event) -> Option<&Option<Box<ObjectRef>>> {
        let state = self.state;
        let key = |event: &Event, sequence| (event.object.namespace.clone(), event.object.name.clone(), sequence);
        let end = || state.events().next_back().map_or(0, |last| last.sequence + 1);
        let read_from = self.read_from.unwrap_or_else(end);
        let unread = (event.sequence..read_from).filter_map(|number| state.event(number));
        for (deleted, _) in unread.filter(|(event, _)| event.kind == EventKind::Deleted) {
            self.deletions.insert(key(&deleted, deleted.sequence), deleted.related);
        }
        self.read_from = Some(read_from.min(event.sequence));
        let mut later = self.deletions.range(key(event, event.sequence)..=key(event, u64::MAX));
        later.next().map(|(_, workload)| workload)
    }
}

/// Returns the kind and name of a workload, whose reference has the plural name of its resource.
fn workload(object: &ObjectRef) -> Option<(KubeKind, &str)> {
    let plural = object.kind.to_string();
    let resource = ResourceType::built_in()
        .iter()
        .find(|resource| resource.plural == plural)?;
    Some((resource.built_in_kind(), object.name.as_str()))
}

pub(super) fn reference(kind: KubeKind, namespace: &str, name: &str, uid: String) -> Value {
    let mut reference = json!({"kind": kind, "name": name, "apiVersion": ResourceType::named(kind).api_version()});
    reference.set_or_omit("namespace", namespace);
    reference.set_or_omit("uid", uid);
    reference
}
