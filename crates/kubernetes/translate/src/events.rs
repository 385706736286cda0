//! Events: views of the cluster's event history, and those that clients have created.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::explain::{Event, Explanation};
use gantry_model::object::{Replica, Service};
use gantry_model::resource::Kind;
use gantry_model::{DurationMs, Name};
use gantry_reconcile::Blocker;
use gantry_state::{Change, EVENT_WARNING, Key, Op, State, Table};
use serde_json::{Value, json};

use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Source, Write, document, uid, workloads};

/// How long a created event is kept at least, as in kube-apiserver (`--event-ttl`).
const RETENTION: DurationMs = DurationMs::secs(3600);

/// Maximum number of created events in a namespace, so that they leave room for other objects.
const CREATED_MAX: usize = 1000;

/// The start of the name of a view, which continues with the event's sequence number.
const NAME_PREFIX: &str = "gantry.";

/// The start of the name of the event that reports why a pod has no node, which continues with the replica's id. The history has no such
/// events, so it exists only as long as the reason does.
const UNSCHEDULABLE_PREFIX: &str = "gantry.unschedulable.";

pub(crate) struct Events;

impl Handler for Events {
    fn sources(&self) -> &'static [Source] {
        &[Source::Resources(Kind::Generic), Source::Table(Table::Replica)]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = recorded(state, key).and_then(|(event, _)| entry(&event));
        let id = key
            .name
            .strip_prefix(UNSCHEDULABLE_PREFIX)
            .and_then(|id| id.parse().ok());
        let pending = id
            .and_then(|id| unschedulable(state.replica(id)?))
            .filter(|entry| entry.key == *key);
        view.or(pending).or_else(|| document::find(state, resource, key))
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let mut entries = since(state, 0);
        entries.extend(state.replicas().filter_map(unschedulable));
        entries.retain(|entry| namespace.is_none_or(|namespace| entry.key.namespace == namespace));
        entries.extend(document::list(state, resource, namespace));
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let (event, replica) = match entry.source {
            Key::Cluster => recorded(state, &entry.key)?,
            Key::Replica(id) => {
                let replica = state.replica(id)?;
                (failed_scheduling(replica)?, Some(replica))
            }
            _ => return document::render(state, resource, entry),
        };
        Some(Object {
            value: render(state, &entry.key, &event, replica),
            version: state.revision(),
            written: 0,
        })
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let entry = match change.key {
            Key::Replica(id) => [before, after]
                .into_iter()
                .find_map(|state| unschedulable(state.replica(id)?)),
            _ => document::entry_of(resource, &change.key),
        };
        entry.into_iter().collect()
    }

    fn put(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        _: &str,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<(), Status> {
        let key = ObjectKey::of(new);
        check_created(resource, &key)?;
        if old.is_none() {
            expire(write, resource, &key.namespace)?;
        }
        document::put(write, resource, new)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        check_created(resource, &ObjectKey::of(old))?;
        document::delete(write, resource, old, options)
    }
}

/// Returns the views of the events that were recorded after the one with this sequence number, oldest first. They are not part of any
/// change, so a watch has to ask for them.
#[must_use]
pub fn since(state: &State, sequence: u64) -> Vec<Entry> {
    let newer = state.events().rev().take_while(|event| event.sequence > sequence);
    let mut entries: Vec<Entry> = newer.filter_map(|event| entry(&event)).collect();
    entries.reverse();
    entries
}

fn check_created(resource: &ResourceType, key: &ObjectKey) -> Result<(), Status> {
    if sequence(key).is_none() && !key.name.starts_with(UNSCHEDULABLE_PREFIX) {
        return Ok(());
    }
    Err(Status::forbidden(
        resource,
        &key.name,
        "the cluster's own events are read-only",
    ))
}

/// Deletes the created events that are past their retention, and the oldest ones above the limit.
fn expire(write: &mut Write<'_>, resource: &ResourceType, namespace: &str) -> Result<(), Status> {
    let entries = document::list(write.state(), resource, Some(namespace)).into_iter();
    let stored = entries.filter_map(|entry| document::stored(write.state(), resource, &entry.key));
    let mut stored: Vec<_> = stored.filter(|one| one.metadata.finalizers.is_empty()).collect();
    stored.sort_by_key(|one| one.metadata.created_at);
    let expired = stored.partition_point(|one| write.env.now().since(one.metadata.created_at) > RETENTION);
    let count = expired.max((stored.len() + 1).saturating_sub(CREATED_MAX));
    let ops = stored[..count].iter().map(|one| Op::Delete(Key::Resource(one.key())));
    let ops = ops.collect();
    write.add_ops(ops)
}

fn sequence(key: &ObjectKey) -> Option<u64> {
    let digits = key.name.strip_prefix(NAME_PREFIX).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

fn recorded<'a>(state: &'a State, key: &ObjectKey) -> Option<(Event, Option<&'a Replica>)> {
    let found = state.event(sequence(key)?);
    found.filter(|(event, _)| entry(event).is_some_and(|entry| entry.key == *key))
}

fn obstacle(replica: &Replica) -> Option<&Explanation> {
    let why = replica.explanation.as_deref()?;
    (replica.node.is_none() && replica.is_active() && Blocker::of(why).is_none()).then_some(why)
}

fn unschedulable(replica: &Replica) -> Option<Entry> {
    obstacle(replica).map(|_| Entry {
        key: ObjectKey::new(
            replica.namespace.as_str(),
            format!("{UNSCHEDULABLE_PREFIX}{}", replica.id),
        ),
        source: Key::Replica(replica.id),
    })
}

fn failed_scheduling(replica: &Replica) -> Option<Event> {
    Some(Event {
        // This only determines the uid.
        sequence: replica.id.0,
        at: replica.created_at,
        object: replica.object(),
        kind: "failed_scheduling".into(),
        message: obstacle(replica)?.to_string(),
        actor: String::new(),
    })
}

/// Splits an object such as `replica shop/web.2` into its kind, namespace and name. Events about other objects than these are only
/// in the native API, whose permissions for them differ.
fn subject(event: &Event) -> Option<(&str, &str, &str)> {
    match event.object.split_once(' ')? {
        ("node", name) => Some(("node", "default", name)),
        (kind @ ("replica" | "service"), rest) => rest.split_once('/').map(|(namespace, name)| (kind, namespace, name)),
        _ => None,
    }
}

fn entry(event: &Event) -> Option<Entry> {
    let (_, namespace, _) = subject(event)?;
    Some(Entry {
        key: ObjectKey::new(namespace, format!("{NAME_PREFIX}{:016x}", event.sequence)),
        source: Key::Cluster,
    })
}

fn render(state: &State, key: &ObjectKey, event: &Event, replica: Option<&Replica>) -> Value {
    let is_warning = [
        EVENT_WARNING,
        "rejected",
        "lost",
        "restarted",
        "failed_scheduling",
        "down",
        "quarantined",
        "rollout_blocked",
    ]
    .contains(&&*event.kind)
        || event.kind.ends_with("failed")
        || event.kind.ends_with("pressure");
    let capitalized = event.kind.split('_').flat_map(|word| {
        let mut letters = word.chars();
        letters
            .next()
            .map(|first| first.to_ascii_uppercase())
            .into_iter()
            .chain(letters)
    });
    let (involved, message) = match involved_object(state, event, replica) {
        (involved, true) if !event.message.is_empty() => (involved, event.message.clone()),
        (involved, true) => (involved, event.kind.replace('_', " ")),
        (involved, _) if event.message.is_empty() => (involved, format!("{} {}", event.object, event.kind)),
        (involved, _) => (involved, format!("{}: {}", event.object, event.message)),
    };
    let at = format_time(event.at.0);
    json!({
        "kind": "Event",
        "apiVersion": "v1",
        "metadata": {
            "name": key.name, "namespace": key.namespace, "uid": uid::of_view(event.sequence, "Event"), "creationTimestamp": at,
        },
        "involvedObject": involved,
        "reason": capitalized.collect::<String>(),
        "message": message,
        "source": {"component": "gantry"},
        "firstTimestamp": at,
        "lastTimestamp": at,
        "count": 1,
        "type": if is_warning { "Warning" } else { "Normal" },
        "eventTime": null,
        "reportingComponent": "gantry",
        "reportingInstance": "",
    })
}

/// Returns the object that an event is listed for, and whether that is its subject. An event that names only the slot of a replica is
/// listed for its workload.
fn involved_object(state: &State, event: &Event, replica: Option<&Replica>) -> (Value, bool) {
    let (kind, namespace, name) = subject(event).unwrap_or_default();
    let reference = |kind: &str, name: &str, uid: String| {
        let resource = ResourceType::named(kind);
        let mut reference = json!({"kind": kind, "name": name, "apiVersion": resource.api_version()});
        reference.set_or_omit("namespace", if resource.is_namespaced { namespace } else { "" });
        reference.set_or_omit("uid", uid);
        reference
    };
    if kind == "node" {
        // kubectl describes a node with the events whose uid is its name.
        return (reference("Node", name, name.to_string()), true);
    }
    let service_name = name
        .rsplit_once('.')
        .filter(|_| kind == "replica")
        .map_or(name, |(service, _)| service);
    let names = Name::new(namespace).ok().zip(Name::new(service_name).ok());
    let service = names.and_then(|(namespace, name)| state.service_named(&namespace, &name));
    if let Some(replica) = replica.or_else(|| restarted(state, service?, event)) {
        let (name, uid) = (
            workloads::pods::name_of(state, replica),
            workloads::pods::uid_in(state, replica),
        );
        return (reference("Pod", &name, uid), true);
    }
    match service {
        Some(service) => {
            let (workload, name, uid) = workloads::object_of(state, service);
            (reference(workload, &name, uid), kind == "service")
        }
        None => (reference("Namespace", namespace, String::new()), false),
    }
}

/// Returns the replica that a restart is about, if only one of its slot can be meant.
fn restarted<'a>(state: &'a State, service: &Service, event: &Event) -> Option<&'a Replica> {
    if event.kind != "restarted" {
        return None;
    }
    let is_meant = |one: &&Replica| {
        let was_alive =
            one.created_at <= event.at && (!one.observed.phase.is_terminal() || one.observed.at >= event.at);
        was_alive && one.observed.total_restarts() > 0 && one.object() == event.object
    };
    let mut candidates = state.replicas_of(service.id).filter(is_meant);
    candidates.next().filter(|_| candidates.next().is_none())
}
