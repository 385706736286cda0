//! Events: views of the cluster's event history and of the current problems of pods, and those that clients have created.

mod subject;

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{ResourceType, Status};
use gantry_model::event::{Event, EventKind, Severity};
use gantry_model::object::{Replica, StopCause};
use gantry_model::phase::{Phase, StateReason};
use gantry_model::resource::Kind;
use gantry_model::{DurationMs, ReplicaId, Timestamp};
use gantry_state::{Change, Key, Object as Record, Op, State, Table};
use serde_json::{Value, json};

use self::subject::Subjects;
use crate::handler::Renderer;
use crate::workloads::problems::{self, Reason};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, messages, uid};

/// How long a created event is kept at least, as in kube-apiserver (`--event-ttl`).
const RETENTION: DurationMs = DurationMs::secs(3600);

/// Maximum number of created events in a namespace, so that they leave room for other objects.
const CREATED_MAX: usize = 1000;

/// The start of the name of a view. It continues with the event's sequence number, or with the reason of a problem and the replica's id.
const NAME_PREFIX: &str = "gantry.";

const KUBELET: &str = "kubelet";
const SCHEDULER: &str = "default-scheduler";
const NODE_CONTROLLER: &str = "node-controller";

/// The content of an event that is not stored.
struct View {
    uid: String,
    involved: Value,
    reason: String,
    /// The component that reports such an event in Kubernetes.
    source: &'static str,
    message: String,
    is_warning: bool,
    at: Timestamp,
}

pub(crate) struct Events;

impl Handler for Events {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Table(Table::Service),
            Source::Table(Table::Replica),
            Source::Table(Table::Node),
        ]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = recorded(state, key).and_then(|(event, _)| entry(state, &event));
        let replica = problem_of(key).and_then(|id| state.replica(id));
        let warning = replica.and_then(|replica| problem_entries(state, replica).find(|entry| entry.key == *key));
        view.or(warning).or_else(|| document::find(state, resource, key))
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let mut entries = since(state, 0);
        let replicas = state
            .replicas()
            .filter(|replica| namespace.is_none_or(|namespace| replica.namespace.as_str() == namespace));
        entries.extend(replicas.flat_map(|replica| problem_entries(state, replica)));
        entries.retain(|entry| namespace.is_none_or(|namespace| entry.key.namespace == namespace));
        entries.extend(document::list(state, resource, namespace));
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        render(state, resource, entry, &mut Subjects::new(state))
    }

    fn renderer<'a>(&'a self, state: &'a State, resource: &'a ResourceType) -> Renderer<'a> {
        let mut subjects = Subjects::new(state);
        Box::new(move |entry| render(state, resource, entry, &mut subjects))
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let ids: Vec<ReplicaId> = match (&change.key, change.before.as_deref(), change.after.as_deref()) {
            (Key::Replica(id), ..) => vec![*id],
            (_, Some(Record::Service(old)), Some(Record::Service(new))) if old.pull != new.pull => {
                after.replicas_of(new.id).map(|replica| replica.id).collect()
            }
            (_, Some(Record::Node(old)), Some(Record::Node(new))) if old.status == new.status => Vec::new(),
            (Key::Node(id), ..) => after.replicas_on(*id).map(|replica| replica.id).collect(),
            _ => return document::entry_of(resource, &change.key).into_iter().collect(),
        };
        let mut entries = Vec::new();
        for state in [before, after] {
            let replicas = ids.iter().filter_map(|id| state.replica(*id));
            entries.extend(replicas.flat_map(|replica| problem_entries(state, replica)));
        }
        entries
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, old, new, .. } = put;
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
    let mut entries: Vec<Entry> = newer.filter_map(|event| entry(state, &event)).collect();
    entries.reverse();
    entries
}

fn check_created(resource: &ResourceType, key: &ObjectKey) -> Result<(), Status> {
    if sequence(key).is_none() && problem_of(key).is_none() {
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
    let mut stored: Vec<_> = stored.filter(|event| event.metadata.finalizers.is_empty()).collect();
    stored.sort_by_key(|event| event.metadata.created_at);
    let expired = stored.partition_point(|event| write.env.now().since(event.metadata.created_at) > RETENTION);
    let count = expired.max((stored.len() + 1).saturating_sub(CREATED_MAX));
    let ops = stored[..count]
        .iter()
        .map(|event| Op::Delete(Key::Resource(event.key())));
    let ops = ops.collect();
    write.add_ops(ops)
}

fn sequence(key: &ObjectKey) -> Option<u64> {
    let digits = key.name.strip_prefix(NAME_PREFIX).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

fn recorded<'a>(state: &'a State, key: &ObjectKey) -> Option<(Event, Option<&'a Replica>)> {
    let found = state.event(sequence(key)?);
    found.filter(|(event, _)| entry(state, event).is_some_and(|entry| entry.key == *key))
}

fn entry(state: &State, event: &Event) -> Option<Entry> {
    if state.predates_namespace(event) {
        return None;
    }
    let namespace = subject::namespace(&event.object)?;
    Some(Entry {
        key: ObjectKey::new(namespace, format!("{NAME_PREFIX}{:016x}", event.sequence)),
        source: Key::Cluster,
    })
}

fn problem_name(reason: Reason, replica: ReplicaId) -> String {
    format!("{NAME_PREFIX}{}.{replica}", reason.name().to_ascii_lowercase())
}

/// Returns the replica if this is the name of one of its possible problems.
fn problem_of(key: &ObjectKey) -> Option<ReplicaId> {
    let (reason, id) = key.name.strip_prefix(NAME_PREFIX)?.split_once('.')?;
    let is_known = Reason::ALL
        .iter()
        .any(|known| known.name().eq_ignore_ascii_case(reason));
    id.parse().ok().filter(|_| is_known)
}

fn problem_entries<'a>(state: &State, replica: &'a Replica) -> impl Iterator<Item = Entry> + use<'a> {
    problems::of(state, replica).into_iter().map(move |warning| Entry {
        key: ObjectKey::new(replica.namespace.as_str(), problem_name(warning.reason, replica.id)),
        source: Key::Replica(replica.id),
    })
}

fn render(state: &State, resource: &ResourceType, entry: &Entry, subjects: &mut Subjects<'_>) -> Option<Object> {
    let key = &entry.key;
    let view = match entry.source {
        Key::Cluster => recorded(state, key).map(|(event, replica)| recorded_view(subjects, &event, replica))?,
        Key::Replica(id) => problem_view(state, state.replica(id)?, key)?,
        _ => return document::render(state, resource, entry),
    };
    let at = format_time(view.at.0);
    let value = json!({
        "kind": "Event",
        "apiVersion": "v1",
        "metadata": {"name": key.name, "namespace": key.namespace, "uid": view.uid, "creationTimestamp": at},
        "involvedObject": view.involved,
        "reason": view.reason,
        "message": view.message,
        "source": {"component": view.source},
        "firstTimestamp": at,
        "lastTimestamp": at,
        "count": 1,
        "type": if view.is_warning { "Warning" } else { "Normal" },
        "eventTime": null,
        "reportingComponent": view.source,
        "reportingInstance": "",
    });
    Some(Object {
        value,
        version: state.revision(),
        written: 0,
    })
}

fn problem_view(state: &State, replica: &Replica, key: &ObjectKey) -> Option<View> {
    let mut all = problems::of(state, replica).into_iter();
    let warning = all.find(|warning| problem_name(warning.reason, replica.id) == key.name)?;
    Some(View {
        uid: uid::of_view(replica.id.0, &warning.reason.name()),
        involved: subject::pod(state, replica),
        reason: warning.reason.name(),
        source: match warning.reason {
            Reason::Waiting | Reason::Preempted | Reason::FailedScheduling => SCHEDULER,
            Reason::NodeNotReady => NODE_CONTROLLER,
            Reason::Failed | Reason::BackOff | Reason::Unhealthy => KUBELET,
        },
        message: warning.message,
        is_warning: warning.reason != Reason::Waiting,
        at: warning.at,
    })
}

fn recorded_view(subjects: &mut Subjects<'_>, event: &Event, replica: Option<&Replica>) -> View {
    let cause = replica.and_then(forced_stop);
    let (reason, source) = match cause.or_else(|| standard_reason(event)) {
        Some((reason, source)) => (reason.to_string(), source),
        // The name of the variant is in the form of a reason.
        None => (format!("{:?}", event.kind), "gantry"),
    };
    let ended = replica.filter(|replica| replica.observed.phase.is_terminal());
    let message = match event.kind {
        EventKind::Pause => "cordoned".to_string(),
        EventKind::Active => "uncordoned".to_string(),
        EventKind::Deleted => "deleted".to_string(),
        _ => ended.map_or_else(|| event.message.clone(), messages::outcome),
    };
    let message = if message.is_empty() {
        event.kind.to_string()
    } else {
        message
    };
    let (involved, message) = subjects.resolve(event, replica, message);
    View {
        uid: uid::of_view(event.sequence, "Event"),
        involved,
        reason,
        source,
        message,
        is_warning: cause.is_some() || event.kind.severity() >= Severity::Warning,
        at: event.at,
    }
}

/// Returns the reason and the source that Kubernetes has for such an event, if it has one.
fn standard_reason(event: &Event) -> Option<(&'static str, &'static str)> {
    Some(match event.kind {
        EventKind::Assigned => ("Scheduled", SCHEDULER),
        EventKind::Running => ("Started", KUBELET),
        EventKind::Stopped if event.object.replica.is_some() => ("Killing", KUBELET),
        EventKind::Failed | EventKind::Rejected | EventKind::PullFailed => ("Failed", KUBELET),
        EventKind::Pulling => ("Pulling", KUBELET),
        EventKind::Pulled => ("Pulled", KUBELET),
        EventKind::Autoscaled => ("SuccessfulRescale", "horizontal-pod-autoscaler"),
        EventKind::CreationRefused => ("FailedCreate", "replicaset-controller"),
        EventKind::JobCompleted => ("Completed", "job-controller"),
        EventKind::RunStarted => ("SuccessfulCreate", "cronjob-controller"),
        EventKind::RunMissed => ("MissSchedule", "cronjob-controller"),
        EventKind::Joined => ("RegisteredNode", NODE_CONTROLLER),
        EventKind::Down => ("NodeNotReady", NODE_CONTROLLER),
        EventKind::Ready => ("NodeReady", KUBELET),
        EventKind::Pause => ("NodeNotSchedulable", KUBELET),
        EventKind::Active => ("NodeSchedulable", KUBELET),
        EventKind::DiskPressure => ("NodeHasDiskPressure", KUBELET),
        EventKind::MemoryPressure => ("NodeHasInsufficientMemory", KUBELET),
        EventKind::PidPressure => ("NodeHasInsufficientPID", KUBELET),
        _ => return None,
    })
}

/// Returns the reason of a stop that no user has asked for.
fn forced_stop(replica: &Replica) -> Option<(&'static str, &'static str)> {
    let reason = Some(&replica.desired_reason).filter(|_| replica.observed.phase == Phase::Stopped)?;
    match (reason.cause(), replica.observed.reason) {
        (Some(StopCause::Preempted), _) => Some(("Preempted", SCHEDULER)),
        (Some(StopCause::NodeDown), _) | (_, Some(StateReason::LeaseLost)) => Some(("NodeNotReady", NODE_CONTROLLER)),
        _ => None,
    }
}
