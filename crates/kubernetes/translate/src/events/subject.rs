//! Finds the object that an event of the history is listed for. The history names services and slots, which may be gone or reused.
//!
//! **Invariant:** an event is never listed for a pod that it is not about. If the pod is unknown, it is listed for the workload.

use std::collections::BTreeMap;

use gantry_kube_objects::{Json, ResourceType};
use gantry_model::event::{Event, EventKind};
use gantry_model::object::{Replica, Service, Slot};
use gantry_model::spec::PodNaming;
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

/// Returns the reference to a replica's pod.
pub(super) fn pod(state: &State, replica: &Replica) -> Value {
    let name = pods::name_of(state, replica);
    let uid = pods::uid_in(state, replica);
    reference("Pod", replica.namespace.as_str(), &name, uid)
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
            return (reference("Node", "", &object.name, object.name.to_string()), message);
        }
        if let Some(replica) = object.replica.and_then(|replica| state.replica(replica.id)) {
            return (pod(state, replica), message);
        }
        let names = Name::new(namespace).ok().zip(Name::new(object.name.as_str()).ok());
        let named = names.and_then(|(namespace, name)| state.service_named(&namespace, &name));
        let deletion = match named {
            Some(service) if service.created_at < event.at => None,
            _ => self.deletion(event),
        };
        if let Some(service) = named.filter(|_| deletion.is_none()) {
            return of_service(state, service, object, replica, message);
        }
        let Some((kind, name)) = deletion.and_then(Option::as_deref).and_then(workload) else {
            let involved = reference("Namespace", "", namespace, String::new());
            return (involved, format!("{object}: {message}"));
        };
        let prefix = if object.replica.is_some() && kind != "Pod" {
            "a pod: "
        } else {
            ""
        };
        (
            reference(kind, namespace, name, String::new()),
            format!("{prefix}{message}"),
        )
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
fn workload(object: &ObjectRef) -> Option<(&'static str, &str)> {
    let plural = object.kind.to_string();
    let resource = ResourceType::built_in()
        .iter()
        .find(|resource| resource.plural == plural)?;
    Some((resource.kind.as_str(), object.name.as_str()))
}

pub(super) fn reference(kind: &str, namespace: &str, name: &str, uid: String) -> Value {
    let mut reference = json!({"kind": kind, "name": name, "apiVersion": ResourceType::named(kind).api_version()});
    reference.set_or_omit("namespace", namespace);
    reference.set_or_omit("uid", uid);
    reference
}

/// Resolves an event of a service, or of one of its replicas that no longer exists.
fn of_service(
    state: &State,
    service: &Service,
    object: &ObjectRef,
    replica: Option<&Replica>,
    message: String,
) -> (Value, String) {
    let naming = service.spec.template.identity.naming.as_ref();
    // The name of a pod is in its revision, which may have been deleted.
    if let Some(replica) = replica.filter(|replica| naming.is_none() || pods::spec_of(state, replica).is_some()) {
        return (pod(state, replica), message);
    }
    let message = match (naming, object.replica.map(|replica| replica.slot)) {
        (Some(PodNaming::Fixed(_)), _) | (_, None) => message,
        (None, _) => format!("{object}: {message}"),
        (Some(naming @ PodNaming::Ordinal { prefix, .. }), Some(slot @ Slot::Index(_))) => {
            format!("{prefix}-{}: {message}", naming.index(slot).unwrap_or_default())
        }
        (Some(_), _) => format!("a pod: {message}"),
    };
    let (kind, name, uid) = appearance::object_of(state, service);
    (reference(kind, service.namespace.as_str(), &name, uid), message)
}
