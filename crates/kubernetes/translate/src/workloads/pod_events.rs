//! The events that follow from one status of a pod: its creation and deletion, the latest start and the stop of each container,
//! and what keeps the pod from running or from being ready. The event history has only the changes of a replica's phase.

use gantry_kube_objects::KubeKind;
use gantry_model::Timestamp;
use gantry_model::csi::{CsiAttachment, CsiPhase};
use gantry_model::explain::{Blocker, WaitReason};
use gantry_model::object::{NodeStatus, Replica, ReplicaStatus, Service, StopCause};
use gantry_model::phase::{Desired, ObservedContainer, Phase, RunState, StateReason};
use gantry_model::spec::{Container, ServiceSpec};
use gantry_state::State;

use super::pod_status::{self, Waiting};
use super::pods::{self, eviction};
use crate::messages;

/// The reasons of these events, named as in Kubernetes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    Waiting,
    Pulled,
    Created,
    Started,
    Killing,
    Preempted,
    NodeNotReady,
    FailedScheduling,
    FailedMount,
    FailedCreatePodSandBox,
    Failed,
    BackOff,
    Unhealthy,
    DeadlineExceeded,
    SuccessfulCreate,
    SuccessfulDelete,
    SuccessfulAttachVolume,
    FailedAttachVolume,
}

impl Reason {
    pub(crate) const fn is_warning(self) -> bool {
        !matches!(
            self,
            Self::Waiting
                | Self::Pulled
                | Self::Created
                | Self::Started
                | Self::Killing
                | Self::SuccessfulCreate
                | Self::SuccessfulDelete
                | Self::SuccessfulAttachVolume
        )
    }
}

/// One event of a pod.
pub(crate) struct PodEvent {
    pub reason: Reason,
    pub message: String,
    /// When it last happened or was reported.
    pub at: Timestamp,
    /// How often it has happened.
    pub count: u32,
    /// The position of its container in the start order, and the `fieldPath` of that container.
    pub container: Option<(usize, String)>,
    /// The kind, name and uid of the pod's controller, if the event is listed for that.
    pub controller: Option<(KubeKind, String, String)>,
}

impl PodEvent {
    const fn new(reason: Reason, message: String, at: Timestamp) -> Self {
        Self {
            reason,
            message,
            at,
            count: 1,
            container: None,
            controller: None,
        }
    }
}

/// Returns the events of a replica, at most one for each reason and container.
pub(crate) fn of(state: &State, replica: &Replica) -> Vec<PodEvent> {
    let spec = state.effective_spec(replica);
    let Some((service, spec)) = state.service(replica.service).zip(spec.as_deref()) else {
        return Vec::new();
    };
    let mut events = Vec::from_iter(pod_problem(state, service, replica));
    events.extend(of_controller(state, service, spec, replica));
    let Some(node) = replica.node else { return events };
    events.extend(attach_success(state, replica));
    events.extend(attach_problem(state, spec, replica));
    let may_have_problems = replica.is_active() && !replica.is_ready() && state.is_ready(node);
    let template = &spec.template;
    let statuses = replica.observed.container_statuses(template);
    for (position, status) in statuses.iter().enumerate() {
        let Some(container) = template.get(status.name.as_str()) else {
            continue;
        };
        let list = if position < template.init_containers.len() {
            "initContainers"
        } else {
            "containers"
        };
        let warning = may_have_problems.then(|| container_problem(service, spec, replica, status));
        for mut event in start_and_stop(replica, container, status)
            .into_iter()
            .chain(warning.flatten())
        {
            event.container = Some((position, format!("spec.{list}{{{}}}", status.name)));
            events.push(event);
        }
    }
    events
}

/// Returns the event for the volumes that drivers have attached to a pod's node.
fn attach_success(state: &State, replica: &Replica) -> Option<PodEvent> {
    let attached: Vec<&CsiAttachment> = replica
        .csi_volumes()
        .filter_map(|volume| state.csi_attachment(&volume.id, replica.node?))
        .filter(|attachment| attachment.phase == CsiPhase::Attached && !attachment.skips_attach)
        .collect();
    let at = attached.iter().map(|attachment| attachment.since).max()?;
    let names = Vec::from_iter(
        attached
            .iter()
            .map(|attachment| format!("{:?}", attachment.volume.name)),
    );
    let message = format!("AttachVolume.Attach succeeded for volume {}", names.join(", "));
    (replica.holds_resources() && at >= replica.created_at)
        .then(|| PodEvent::new(Reason::SuccessfulAttachVolume, message, at))
}

/// Returns the event for a volume that the driver fails to attach, or that another node has.
fn attach_problem(state: &State, spec: &ServiceSpec, replica: &Replica) -> Option<PodEvent> {
    let volumes = replica.csi_volumes().filter(|_| replica.is_active());
    let mut attachments = volumes.flat_map(|volume| state.csi_attachments_of(&volume.id));
    let obstacle = attachments.find(|attachment| match replica.node == Some(attachment.node) {
        true => attachment.failure.is_some(),
        false => !attachment.volume.is_multi_node,
    })?;
    let message = messages::explanation(&gantry_reconcile::explain_attachment(state, replica)?, spec);
    Some(PodEvent::new(
        Reason::FailedAttachVolume,
        message,
        obstacle.since.max(replica.created_at),
    ))
}

/// Returns the events that a pod's controller has for creating it, and for deleting it in a scale-in or an update.
fn of_controller(state: &State, service: &Service, spec: &ServiceSpec, replica: &Replica) -> Vec<PodEvent> {
    let Some((kind, name, uid)) = pods::controller(service, spec) else {
        return Vec::new();
    };
    let pod = pods::name_of(state, replica);
    let event = |reason, verb: &str, past: &str, at| {
        let message = if kind == KubeKind::StatefulSet {
            format!("{verb} Pod {pod} in StatefulSet {name} successful")
        } else {
            format!("{past} pod: {pod}")
        };
        PodEvent {
            controller: Some((kind, name.clone(), uid.clone())),
            ..PodEvent::new(reason, message, at)
        }
    };
    let mut events = vec![event(Reason::SuccessfulCreate, "create", "Created", replica.created_at)];
    let is_surplus = matches!(
        replica.desired_reason.cause(),
        Some(StopCause::ScaledIn | StopCause::NodeExcluded | StopCause::Replaced | StopCause::JobEnded)
    );
    if let Some(at) = replica.desired_since.get().filter(|_| is_surplus) {
        events.push(event(Reason::SuccessfulDelete, "delete", "Deleted", at));
    }
    events
}

fn start_and_stop(replica: &Replica, container: &Container, status: &ObservedContainer) -> Vec<PodEvent> {
    let Some(started_at) = status.started_at else {
        return Vec::new();
    };
    let name = &container.name;
    let steps = [
        (
            Reason::Pulled,
            format!("Container image {:?} already present on machine", container.spec.image),
        ),
        (Reason::Created, format!("Created container: {name}")),
        (Reason::Started, format!("Started container {name}")),
    ];
    let mut events = Vec::from(steps.map(|(reason, message)| PodEvent {
        count: status.restarts.saturating_add(1),
        ..PodEvent::new(reason, message, started_at)
    }));
    let stopped_at = replica.desired_since.get().filter(|_| replica.desired >= Desired::Stop);
    let was_running = |at: &Timestamp| match status.state {
        RunState::Running => true,
        RunState::Waiting => false,
        RunState::Terminated => {
            let has_exited_before = status.last_exit.is_some_and(|exit| exit.at < *at);
            replica.observed.phase == Phase::Stopped && !has_exited_before
        }
    };
    if let Some(at) = stopped_at.filter(was_running) {
        let message = messages::with_hint(format!("Stopping container {name}"), &messages::stop_reason(replica));
        events.push(PodEvent::new(Reason::Killing, message, at));
    }
    events
}

/// Returns the problem of a pod that is not that of a container.
fn pod_problem(state: &State, service: &Service, replica: &Replica) -> Option<PodEvent> {
    let node = replica.node.and_then(|id| state.node(id));
    let status = replica.status(node.is_some_and(|node| node.status == NodeStatus::Down));
    let (reason, message, at) = match (status, node) {
        (ReplicaStatus::Unreachable, Some(node)) => {
            let message = eviction::explain_unreachable(state, replica).unwrap_or_default();
            (Reason::NodeNotReady, message, node.status_since)
        }
        (ReplicaStatus::Draining | ReplicaStatus::Stopping, Some(_))
            if replica.desired_reason.is(StopCause::Preempted) =>
        {
            let at = replica.desired_since.get().unwrap_or(replica.created_at);
            (Reason::Preempted, messages::stop_reason(replica), at)
        }
        _ if replica.observed.reason == Some(StateReason::DeadlineExceeded) => (
            Reason::DeadlineExceeded,
            replica.observed.message.to_string(),
            replica.observed.at,
        ),
        (_, None) if replica.is_active() => return unplaced(service, replica),
        _ => return None,
    };
    Some(PodEvent::new(reason, message, at))
}

fn unplaced(service: &Service, replica: &Replica) -> Option<PodEvent> {
    let why = replica.explanation.as_deref()?;
    let is_pull_failing = service.pull.attempts > 0 && service.next_pull().is_some();
    let (reason, pull) = match why.blocker() {
        None => (Reason::FailedScheduling, None),
        Some(Blocker::Failed) => (Reason::Failed, None),
        Some(_) if is_pull_failing => (Reason::Failed, service.describe_pull()),
        Some(_) if why.reason == Some(WaitReason::Claim) => (Reason::FailedScheduling, None),
        Some(_) => (Reason::Waiting, None),
    };
    let message = pull.unwrap_or_else(|| messages::explanation(why, &service.spec));
    Some(PodEvent::new(reason, message, replica.created_at))
}

fn container_problem(
    service: &Service,
    spec: &ServiceSpec,
    replica: &Replica,
    status: &ObservedContainer,
) -> Option<PodEvent> {
    let (waiting, why) = pod_status::waiting(service, spec, replica, status);
    let (reason, why) = match (status.state, waiting) {
        (RunState::Terminated, _) => return None,
        _ if status.reason == Some(StateReason::CheckFailing) => (Reason::Unhealthy, status.message.to_string()),
        _ if status.reason == Some(StateReason::MountError) => (Reason::FailedMount, why),
        _ if status.reason == Some(StateReason::ConfigError) && pod_status::lacks_runtime(spec) => {
            (Reason::FailedCreatePodSandBox, why)
        }
        (RunState::Waiting, Waiting::CrashLoopBackOff) => (Reason::BackOff, why),
        (
            RunState::Waiting,
            Waiting::CreateContainerConfigError | Waiting::CreateContainerError | Waiting::RunContainerError,
        ) => (Reason::Failed, why),
        (RunState::Waiting | RunState::Running, _) => return None,
    };
    let why = if why.is_empty() { "restarting" } else { why.as_str() };
    let message = format!("container {}: {why}", status.name);
    Some(PodEvent {
        count: status.restarts.max(1),
        ..PodEvent::new(reason, message, replica.observed.at)
    })
}
