//! Events: views of the cluster's event history and of the recent statuses of pods, and those that clients have created.

mod subject;

use std::collections::BTreeSet;

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::event::{Event, EventKind, Severity};
use gantry_model::limits::truncate;
use gantry_model::object::{Replica, StopCause};
use gantry_model::phase::{Phase, StateReason};
use gantry_model::resource::Kind;
use gantry_model::{DurationMs, NodeId, ReplicaId, Timestamp};
use gantry_state::{Change, Key, Object as Record, Op, State, Table};
use serde_json::{Value, json};

use self::subject::Subjects;
use crate::handler::Renderer;
use crate::workloads::pod_events::{self, PodEvent, Reason};
use crate::workloads::pods;
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, messages, uid};

/// How long a created event is kept at least, as in kube-apiserver (`--event-ttl`).
const RETENTION: DurationMs = DurationMs::secs(3600);

/// Maximum number of created events in a namespace, so that they leave room for other objects.
const CREATED_MAX: usize = 1000;

/// The mark in the name of a view. The name of its pod, if any, precedes it. The event's sequence number follows, or its reason and
/// container and the replica's id.
const NAME_MARK: &str = "gantry.";

/// Length of the part of a pod's name in that of an event, which must be a DNS subdomain.
const POD_NAME_LENGTH_MAX: usize = 200;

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
    /// The node of the pod that the event is about.
    node: Option<NodeId>,
    is_warning: bool,
    first_at: Timestamp,
    at: Timestamp,
    count: u32,
}

pub(crate) struct Events;

impl Handler for Events {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Table(Table::Service),
            Source::Table(Table::Replica),
            Source::Table(Table::Node),
            Source::Table(Table::CsiAttachment),
        ]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = recorded(state, key).and_then(|(event, replica)| entry(state, &event, replica));
        let of_pod = replica_of(key).and_then(|id| pod_entries(state, id).into_iter().find(|entry| entry.key == *key));
        view.or(of_pod).or_else(|| document::find(state, resource, key))
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let mut entries = since(state, 0);
        // The starts of its containers expire with the history.
        let oldest = state.events().next().map(|event| event.at);
        let replicas = state
            .replicas()
            .filter(|replica| !replica.is_ready() || Some(replica.observed.at) >= oldest || state.had_outage(replica))
            .chain(state.archived_replicas())
            .filter(|replica| namespace.is_none_or(|namespace| replica.namespace.as_str() == namespace));
        let ids: BTreeSet<ReplicaId> = replicas.map(|replica| replica.id).collect();
        entries.extend(ids.into_iter().flat_map(|id| pod_entries(state, id)));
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
            (_, Some(Record::CsiAttachment(attachment)), _) | (_, _, Some(Record::CsiAttachment(attachment))) => after
                .csi_users(&attachment.volume.id)
                .map(|replica| replica.id)
                .collect(),
            (_, Some(Record::Service(old)), Some(Record::Service(new))) if old.pull != new.pull => {
                after.replicas_of(new.id).map(|replica| replica.id).collect()
            }
            (_, Some(Record::Node(old)), Some(Record::Node(new))) if old.status == new.status => Vec::new(),
            (Key::Node(id), ..) => after.replicas_on(*id).map(|replica| replica.id).collect(),
            _ => return document::entry_of(resource, &change.key).into_iter().collect(),
        };
        let mut entries = Vec::new();
        for state in [before, after] {
            entries.extend(ids.iter().flat_map(|id| pod_entries(state, *id)));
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
    let last = state.events().next_back().map_or(0, |event| event.sequence);
    let newer = (sequence.saturating_add(1)..=last)
        .rev()
        .map_while(|number| state.event(number));
    let mut entries: Vec<Entry> = newer
        .filter_map(|(event, replica)| entry(state, &event, replica))
        .collect();
    entries.reverse();
    entries
}

fn check_created(resource: &ResourceType, key: &ObjectKey) -> Result<(), Status> {
    if sequence(key).is_none() && replica_of(key).is_none() {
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

/// Returns the name of a view.
fn name(state: &State, replica: Option<&Replica>, suffix: &str) -> String {
    let Some(replica) = replica else {
        return format!("{NAME_MARK}{suffix}");
    };
    let pod = pods::name_of(state, replica);
    let pod = truncate(&pod, POD_NAME_LENGTH_MAX).trim_end_matches(['-', '.']);
    format!("{pod}.{NAME_MARK}{suffix}")
}

/// Returns what follows the mark in a name. Clients name an event `OBJECT.TIME`, with 16 digits, so the suffix of a view has fewer.
fn suffix(key: &ObjectKey) -> Option<&str> {
    let (pod, suffix) = key.name.rsplit_once(NAME_MARK)?;
    (pod.is_empty() || pod.ends_with('.')).then_some(suffix)
}

fn sequence(key: &ObjectKey) -> Option<u64> {
    let digits = suffix(key).filter(|digits| digits.len() == 14)?;
    u64::from_str_radix(digits, 16).ok()
}

fn recorded<'a>(state: &'a State, key: &ObjectKey) -> Option<(Event, Option<&'a Replica>)> {
    let found = state.event(sequence(key)?);
    found.filter(|(event, replica)| entry(state, event, *replica).is_some_and(|entry| entry.key == *key))
}

/// Returns the entry of an event of the history. `replica` is that of a change of phase.
fn entry(state: &State, event: &Event, replica: Option<&Replica>) -> Option<Entry> {
    let pod = event.object.replica.and_then(|replica| state.last_version(replica.id));
    let current = pod.as_ref().map(|(_, replica)| *replica);
    let is_native = subject::is_of_native_service(state, event);
    // The events of a pod's containers and of a workload's controller are more specific.
    let is_replaced = match event.kind {
        EventKind::Preparing | EventKind::Starting => true,
        // The scheduler that has bound the pod reports that itself.
        EventKind::Assigned => current.is_some_and(|current| current.metadata().changes.node.is_some()),
        EventKind::Running => current.is_some(),
        EventKind::Stopped => current.is_some_and(|current| forced_stop(current).is_none()),
        EventKind::Created
        | EventKind::Updated
        | EventKind::Deleting
        | EventKind::Deleted
        | EventKind::RolloutStarted
        | EventKind::RolloutStage
        | EventKind::RolloutResumed
        | EventKind::RolloutCompleted => event.object.service_name().is_some() && !is_native,
        _ => false,
    };
    let has_expired = event.object.replica.is_some() && pod.is_none() && !is_native;
    if is_replaced || has_expired || state.predates_namespace(&event.object.namespace, event.at) {
        return None;
    }
    let namespace = subject::namespace(&event.object)?;
    let suffix = format!("{:014x}", event.sequence);
    let name = match &pod {
        Some((state, current)) => name(state, Some(*current), &suffix),
        None => name(state, replica, &suffix),
    };
    Some(Entry {
        key: ObjectKey::new(namespace, name),
        source: Key::Cluster,
    })
}

/// Returns what distinguishes an event from the others of its pod. Those of a container sort in the order in which they happen.
fn tag(event: &PodEvent) -> String {
    let position = event.container.as_ref().map_or(0, |(position, _)| position + 1);
    format!("{position}-{:02}", event.reason as u8)
}

fn pod_event_name(state: &State, replica: &Replica, event: &PodEvent) -> String {
    name(state, Some(replica), &format!("{}.{}", tag(event), replica.id))
}

/// Returns the replica if this is the name of an event that may follow from its status.
fn replica_of(key: &ObjectKey) -> Option<ReplicaId> {
    let (tag, id) = suffix(key)?.split_once('.')?;
    let is_tag = tag.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
    id.parse().ok().filter(|_| is_tag)
}

fn pod_entries(state: &State, id: ReplicaId) -> Vec<Entry> {
    let Some((context, replica)) = state.last_version(id) else {
        return Vec::new();
    };
    let entry = |event: PodEvent| Entry {
        key: ObjectKey::new(replica.namespace.as_str(), pod_event_name(&context, replica, &event)),
        source: Key::Replica(id),
    };
    recent_events(state, id).into_iter().map(entry).collect()
}

/// Returns the events of a pod's last status, and those of its recent problems.
fn recent_events(state: &State, id: ReplicaId) -> Vec<PodEvent> {
    let Some((context, replica)) = state.last_version(id) else {
        return Vec::new();
    };
    if state.replica(id).is_none() && state.predates_namespace(replica.namespace.as_str(), replica.created_at) {
        return Vec::new();
    }
    let mut events = pod_events::of(&context, replica);
    for (context, earlier) in state.problem_versions(id) {
        events.extend(pod_events::of(&context, earlier));
    }
    let mut tags = BTreeSet::new();
    events.retain(|event| tags.insert(tag(event)));
    events
}

fn render(state: &State, resource: &ResourceType, entry: &Entry, subjects: &mut Subjects<'_>) -> Option<Object> {
    let key = &entry.key;
    let view = match entry.source {
        Key::Cluster => recorded(state, key).map(|(event, replica)| recorded_view(state, subjects, &event, replica))?,
        Key::Replica(id) => pod_view(state, id, key)?,
        _ => return document::render(state, resource, entry),
    };
    let first_at = format_time(view.first_at.0);
    let host = view
        .node
        .filter(|_| view.source == KUBELET)
        .and_then(|id| state.node(id));
    let host = host.map_or("", |node| node.name.as_str());
    let mut value = json!({
        "kind": KubeKind::Event,
        "apiVersion": "v1",
        "metadata": {"name": key.name, "namespace": key.namespace, "uid": view.uid, "creationTimestamp": first_at},
        "involvedObject": view.involved,
        "reason": view.reason,
        "message": view.message,
        "source": {"component": view.source},
        "firstTimestamp": first_at,
        "lastTimestamp": format_time(view.at.0),
        "count": view.count,
        "type": if view.is_warning { "Warning" } else { "Normal" },
        "eventTime": null,
        "reportingComponent": view.source,
        "reportingInstance": host,
    });
    value.set_or_omit("source.host", host);
    Some(Object {
        value,
        version: state.revision(),
        written: 0,
    })
}

fn pod_view(state: &State, id: ReplicaId, key: &ObjectKey) -> Option<View> {
    let mut all = recent_events(state, id).into_iter();
    let (context, replica) = state.last_version(id)?;
    let state: &State = &context;
    let event = all.find(|event| pod_event_name(state, replica, event) == key.name)?;
    let mut involved = match &event.controller {
        Some((kind, name, uid)) => subject::reference(*kind, replica.namespace.as_str(), name, uid.clone()),
        None => subject::pod(state, replica),
    };
    if let Some((_, path)) = &event.container {
        involved.set("fieldPath", path.as_str());
    }
    let first_at = replica.assigned_at.get().filter(|_| event.count > 1);
    Some(View {
        uid: uid::of_view(replica.id.0, &tag(&event)),
        reason: format!("{:?}", event.reason),
        source: match event.reason {
            Reason::Waiting | Reason::Preempted | Reason::FailedScheduling => SCHEDULER,
            Reason::NodeNotReady => NODE_CONTROLLER,
            Reason::SuccessfulAttachVolume | Reason::FailedAttachVolume => "attachdetach-controller",
            Reason::SuccessfulCreate | Reason::SuccessfulDelete => match involved.kind() {
                KubeKind::DaemonSet => "daemonset-controller",
                KubeKind::Job => "job-controller",
                KubeKind::ReplicationController => "replication-controller",
                KubeKind::StatefulSet => "statefulset-controller",
                _ => "replicaset-controller",
            },
            Reason::Pulled
            | Reason::Created
            | Reason::Started
            | Reason::Killing
            | Reason::FailedMount
            | Reason::FailedCreatePodSandBox
            | Reason::Failed
            | Reason::BackOff
            | Reason::Unhealthy
            | Reason::DeadlineExceeded => KUBELET,
        },
        involved,
        message: event.message,
        node: replica.node,
        is_warning: event.reason.is_warning(),
        first_at: first_at.unwrap_or(event.at),
        at: event.at,
        count: event.count,
    })
}

fn recorded_view(state: &State, subjects: &mut Subjects<'_>, event: &Event, replica: Option<&Replica>) -> View {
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
        EventKind::Scaled => event.message.replacen('s', "S", 1),
        _ => ended.map_or_else(|| event.message.clone(), messages::outcome),
    };
    let message = if message.is_empty() {
        event.kind.to_string()
    } else {
        message
    };
    let (involved, mut message) = subjects.resolve(event, replica, message);
    let current = event
        .object
        .replica
        .and_then(|replica| Some(state.last_version(replica.id)?.1));
    let node = replica.or(current).and_then(|replica| replica.node);
    if event.kind == EventKind::Assigned
        && involved.kind() == KubeKind::Pod
        && let Some(node) = node
    {
        let pod = involved.text("name");
        message = format!(
            "Successfully assigned {}/{pod} to {}",
            event.object.namespace,
            state.node_name(node)
        );
    }
    View {
        uid: uid::of_view(event.sequence, KubeKind::Event.as_str()),
        involved,
        reason,
        source,
        message,
        node,
        is_warning: cause.is_some() || event.kind.severity() >= Severity::Warning,
        first_at: event.at,
        at: event.at,
        count: 1,
    }
}

/// Returns the reason and the source that Kubernetes has for such an event, if it has one.
fn standard_reason(event: &Event) -> Option<(&'static str, &'static str)> {
    Some(match event.kind {
        EventKind::Assigned => ("Scheduled", SCHEDULER),
        EventKind::Running => ("Started", KUBELET),
        EventKind::Stopped if event.object.replica.is_some() => ("Killing", KUBELET),
        EventKind::Failed | EventKind::Rejected | EventKind::PullFailed => ("Failed", KUBELET),
        EventKind::ProbeFailed => ("Unhealthy", KUBELET),
        EventKind::ProbeWarning => ("ProbeWarning", KUBELET),
        EventKind::PostStartFailed => ("FailedPostStartHook", KUBELET),
        EventKind::PreStopFailed => ("FailedPreStopHook", KUBELET),
        EventKind::Pulling => ("Pulling", KUBELET),
        EventKind::Pulled => ("Pulled", KUBELET),
        EventKind::Scaled => ("ScalingReplicaSet", "deployment-controller"),
        EventKind::Autoscaled => ("SuccessfulRescale", "horizontal-pod-autoscaler"),
        EventKind::CreationRefused => ("FailedCreate", "replicaset-controller"),
        EventKind::JobCompleted => ("Completed", "job-controller"),
        EventKind::RunStarted => ("SuccessfulCreate", "cronjob-controller"),
        EventKind::RunDeleted => ("MissingJob", "cronjob-controller"),
        EventKind::RunMissed => ("MissSchedule", "cronjob-controller"),
        EventKind::Joined => ("RegisteredNode", NODE_CONTROLLER),
        EventKind::Down => ("NodeNotReady", NODE_CONTROLLER),
        EventKind::Ready => ("NodeReady", KUBELET),
        EventKind::Pause => ("NodeNotSchedulable", KUBELET),
        EventKind::Active => ("NodeSchedulable", KUBELET),
        EventKind::DiskPressure => ("NodeHasDiskPressure", KUBELET),
        EventKind::MemoryPressure => ("NodeHasInsufficientMemory", KUBELET),
        EventKind::PidPressure => ("NodeHasInsufficientPID", KUBELET),
        EventKind::DiskUnwritable => ("NodeDiskUnwritable", KUBELET),
        EventKind::OperationFailing => ("NodeOperationFailing", KUBELET),
        _ => return None,
    })
}

/// Returns the reason of a stop that no user has asked for.
fn forced_stop(replica: &Replica) -> Option<(&'static str, &'static str)> {
    let reason = (replica.observed.phase == Phase::Stopped).then_some(&replica.desired_reason)?;
    match (reason.cause(), replica.observed.reason) {
        (Some(StopCause::Preempted), _) => Some(("Preempted", SCHEDULER)),
        (Some(StopCause::NodeDown), _) | (_, Some(StateReason::LeaseLost)) => Some(("NodeNotReady", NODE_CONTROLLER)),
        _ => None,
    }
}
