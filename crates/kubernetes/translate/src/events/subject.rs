//! Finds the object that an event of the history is listed for. The history names services and slots, which may be gone or reused.
//!
//! **Invariant:** an event is never listed for a pod that it is not about. If the pod is unknown, it is listed for the workload.

use std::collections::BTreeMap;

use gantry_kube_objects::{Json, ResourceType};
use gantry_model::explain::Event;
use gantry_model::object::{Replica, Service, Slot};
use gantry_model::spec::PodNaming;
use gantry_model::{DurationMs, Name};
use gantry_state::State;
use serde_json::{Value, json};

use crate::wording;
use crate::workloads::{self, pods};

/// The kind of the last event of a service. Its message names the service's Kubernetes object, such as `pods/web`.
const DELETED: &str = "deleted";

/// How long after a replica has stopped its agent's last warning may be recorded. Reports usually take milliseconds.
const REPORT_DELAY: DurationMs = DurationMs::secs(2);

/// The kinds of the objects that own services.
const WORKLOADS: [&str; 8] = [
    "Pod",
    "Deployment",
    "ReplicaSet",
    "ReplicationController",
    "StatefulSet",
    "DaemonSet",
    "Job",
    "CronJob",
];

/// Splits an object such as `replica shop/web.2` into its kind, namespace and name. Events about other objects than these are only
/// in the native API, whose permissions for them differ.
pub(super) fn split(event: &Event) -> Option<(&str, &str, &str)> {
    match event.object.split_once(' ')? {
        ("node", name) => Some(("node", "default", name)),
        (kind @ ("replica" | "service"), rest) => rest.split_once('/').map(|(namespace, name)| (kind, namespace, name)),
        _ => None,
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
    /// The messages of the deletions that were read, by service and sequence number.
    deletions: BTreeMap<(String, u64), String>,
}

impl<'a> Subjects<'a> {
    pub(super) const fn new(state: &'a State) -> Self {
        Self {
            state,
            read_from: None,
            deletions: BTreeMap::new(),
        }
    }

    /// Returns the object that an event is listed for, and its message there. `replica` is that of a change of phase.
    pub(super) fn resolve(&mut self, event: &Event, replica: Option<&Replica>) -> (Value, String) {
        let state = self.state;
        let (kind, namespace, name) = split(event).unwrap_or_default();
        let mut message = replica
            .filter(|replica| replica.observed.phase.is_terminal())
            .map_or_else(|| event.message.clone(), wording::outcome);
        if message.is_empty() || event.kind == DELETED {
            message = event.kind.replace('_', " ");
        }
        if kind == "node" {
            // kubectl describes a node with the events whose uid is its name.
            return (
                reference("Node", "", name, name.to_string()),
                wording::message(&message),
            );
        }
        let slot = name.rsplit_once('.').filter(|_| kind == "replica");
        let service_name = slot.map_or(name, |(service, _)| service);
        let names = Name::new(namespace).ok().zip(Name::new(service_name).ok());
        let named = names.and_then(|(namespace, name)| state.service_named(&namespace, &name));
        let deletion = match named {
            Some(service) if service.created_at < event.at => None,
            _ => self.deletion(format!("service {namespace}/{service_name}"), event.sequence),
        };
        match (named.filter(|_| deletion.is_none()), deletion.and_then(workload)) {
            (Some(service), _) if slot.is_some() => of_slot(state, service, event, replica, message),
            (Some(service), _) => (of_service(state, service), wording::about(service, &message)),
            (None, Some((kind, name))) => {
                let message = match slot {
                    None => wording::message(&message),
                    Some(_) if kind == "Pod" => message,
                    Some(_) => format!("a pod: {message}"),
                };
                (reference(kind, namespace, name, String::new()), message)
            }
            (None, None) => (
                reference("Namespace", "", namespace, String::new()),
                format!("{}: {message}", event.object),
            ),
        }
    }

    /// Returns the message of the first deletion of a service at or after a sequence number.
    fn deletion(&mut self, service: String, sequence: u64) -> Option<&str> {
        let state = self.state;
        let end = || state.events().next_back().map_or(0, |last| last.sequence + 1);
        let read_from = self.read_from.unwrap_or_else(end);
        let unread = (sequence..read_from).filter_map(|number| state.event(number));
        let deleted = unread.filter(|(event, _)| event.kind == DELETED);
        self.deletions
            .extend(deleted.map(|(event, _)| ((event.object, event.sequence), event.message)));
        self.read_from = Some(read_from.min(sequence));
        let mut later = self.deletions.range((service.clone(), sequence)..=(service, u64::MAX));
        later.next().map(|(_, message)| message.as_str())
    }
}

/// Returns the kind and name of the object that a deletion names.
fn workload(deletion: &str) -> Option<(&'static str, &str)> {
    let (plural, name) = deletion.split_once('/')?;
    let kind = WORKLOADS
        .into_iter()
        .find(|kind| ResourceType::named(kind).plural == plural)?;
    Some((kind, name))
}

fn reference(kind: &str, namespace: &str, name: &str, uid: String) -> Value {
    let mut reference = json!({"kind": kind, "name": name, "apiVersion": ResourceType::named(kind).api_version()});
    reference.set_or_omit("namespace", namespace);
    reference.set_or_omit("uid", uid);
    reference
}

fn of_service(state: &State, service: &Service) -> Value {
    let (kind, name, uid) = workloads::object_of(state, service);
    reference(kind, service.namespace.as_str(), &name, uid)
}

fn of_slot(
    state: &State,
    service: &Service,
    event: &Event,
    replica: Option<&Replica>,
    message: String,
) -> (Value, String) {
    let naming = service.spec.template.pod.as_ref().map(|pod| &pod.naming);
    // The name of a pod is in its revision, which may have been deleted.
    let has_name = |replica: &&Replica| naming.is_none() || pods::spec_of(state, replica).is_some();
    if let Some(replica) = replica.or_else(|| meant(state, service, event)).filter(has_name) {
        return (pod(state, replica), message);
    }
    let slot = event.object.rsplit_once('.').and_then(|(_, slot)| slot.parse().ok());
    let ordinal = naming
        .zip(slot)
        .and_then(|(naming, slot)| naming.index(Slot::Index(slot)));
    let message = match (naming, ordinal) {
        (None, _) => format!("{}: {message}", event.object),
        (Some(PodNaming::Fixed(_)), _) => message,
        (Some(PodNaming::Ordinal { prefix, .. }), Some(ordinal)) => format!("{prefix}-{ordinal}: {message}"),
        (Some(_), _) => format!("a pod: {message}"),
    };
    (of_service(state, service), message)
}

/// Returns the replica that an event about a slot is about, if only one can be meant.
fn meant<'a>(state: &'a State, service: &Service, event: &Event) -> Option<&'a Replica> {
    let could_be = |replica: &&Replica| match event.kind.as_str() {
        "restarted" => {
            let was_alive = !replica.observed.phase.is_terminal() || replica.observed.at >= event.at;
            replica.created_at <= event.at && was_alive && replica.observed.total_restarts() > 0
        }
        _ if event.message.starts_with("pre-stop hook") => {
            let was_stopping = replica.desired_since.get().is_some_and(|since| since <= event.at);
            was_stopping
                && (!replica.observed.phase.is_terminal() || replica.observed.at.after(REPORT_DELAY) >= event.at)
        }
        _ => false,
    };
    let mut candidates = state
        .replicas_of(service.id)
        .filter(could_be)
        .filter(|replica| replica.object() == event.object);
    candidates.next().filter(|_| candidates.next().is_none())
}
