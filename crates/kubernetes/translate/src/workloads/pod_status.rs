//! The status of a pod, from what the agent has reported about its replica.

use gantry_kube_objects::Json;
use gantry_kube_objects::json::format_time;
use gantry_model::container::PullPolicy;
use gantry_model::explain::WaitReason;
use gantry_model::net::mapped_ipv6;
use gantry_model::object::{EphemeralContainer, Node, NodeStatus, Replica, ReplicaStatus, Service};
use gantry_model::phase::{Desired, Exit, ObservedContainer, Phase, RunState, StateReason};
use gantry_model::spec::{Container, ServiceSpec};
use gantry_model::system_ports::host_of;
use gantry_model::{ImageReference, Timestamp};
use serde_json::{Value, json};

use crate::messages;

/// The exit code of a container that could not be started, as containerd reports it.
const START_ERROR: i32 = 128;

/// The exit code of a container whose end was not observed, as the kubelet reports it.
const STATUS_UNKNOWN: i32 = 137;

const GATES_NOT_READY: &str = "ReadinessGatesNotReady";

struct Pod<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
    replica: &'a Replica,
    containers: &'a [ObservedContainer],
}

/// Adds the IPv6 address of a pod of a dual-stack cluster to its status.
pub(super) fn add_ipv6(status: &mut Value, spec: &ServiceSpec, replica: &Replica) {
    if let Some(address) = replica.address.filter(|_| !spec.host_network && status.has("podIPs")) {
        status.set("podIPs", json!([{"ip": address}, {"ip": mapped_ipv6(address)}]));
    }
}

/// Returns the status of a replica of `service` that runs `spec`.
pub(super) fn of(service: &Service, spec: &ServiceSpec, replica: &Replica, node: Option<&Node>) -> Value {
    let observed = &replica.observed;
    let containers = observed.container_statuses(&spec.template);
    let pod = Pod {
        service,
        spec,
        replica,
        containers: &containers,
    };
    // The replica runs once one of its containers has started, and the pod once all have.
    let is_unstarted = |status: &ObservedContainer| {
        let is_main = spec.template.containers.iter().any(|main| main.name == status.name);
        let has_failed = status.restarts > 0 || (status.reason.is_none() && !status.message.is_empty());
        is_main && status.state == RunState::Waiting && status.started_at.is_none() && !has_failed
    };
    let has_exited_well = |main: &Container| {
        let mut statuses = containers.iter();
        statuses.any(|status| status.name == main.name && has_succeeded(status))
    };
    let is_graceful =
        || observed.reason.is_none() && !spec.mode.is_job() && spec.template.containers.iter().all(has_exited_well);
    // A node that stops a replica of its own accord gives a reason, unless it evicts it.
    let is_evicted = observed.phase == Phase::Stopped && replica.desired == Desired::Run && observed.reason.is_none();
    let phase = match observed.phase {
        Phase::Stopped if !is_evicted && is_graceful() => "Succeeded",
        Phase::Running if observed.ready || !observed.containers.iter().any(is_unstarted) => "Running",
        Phase::Pending | Phase::Assigned | Phase::Preparing | Phase::Starting | Phase::Running => "Pending",
        Phase::Completed => "Succeeded",
        Phase::Stopped | Phase::Failed | Phase::Rejected | Phase::Lost => "Failed",
    };
    let mut status = json!({"phase": phase, "conditions": pod.conditions(node), "qosClass": qos_class(spec)});
    if phase == "Failed" && observed.reason == Some(StateReason::DeadlineExceeded) {
        status.set("reason", "DeadlineExceeded");
        status.set(
            "message",
            "Pod was active on the node longer than the specified deadline",
        );
    } else if phase == "Failed" {
        status.set_or_omit("message", messages::outcome(replica));
        status.set_or_omit("reason", is_evicted.then_some("Evicted"));
    }
    if let Some(node) = node {
        let host = host_of(&node.address);
        let own = if spec.host_network {
            Some(host.to_string())
        } else {
            replica.address.map(|address| address.to_string())
        };
        status.set("hostIP", host);
        status.set("hostIPs", json!([{"ip": host}]));
        status.set_or_omit("podIPs", own.as_ref().map(|own| json!([{"ip": own}])));
        status.set_or_omit("podIP", own);
        status.set_or_omit("startTime", replica.assigned_at.get().map(|at| format_time(at.0)));
    }
    if replica.node.is_some() || awaits_images(spec, replica) {
        let statuses = |list: &[Container]| {
            let found = |own: &Container| {
                Some(pod.container(own, containers.iter().find(|observed| observed.name == own.name)?))
            };
            list.iter().filter_map(found).collect::<Value>()
        };
        status.set_or_omit("initContainerStatuses", statuses(&spec.template.init_containers));
        status.set_or_omit("containerStatuses", statuses(&spec.template.containers));
        let ephemeral = replica.metadata().changes.ephemeral_containers.iter();
        let ephemeral: Value = ephemeral.map(|ephemeral| pod.ephemeral_container(ephemeral)).collect();
        status.set_or_omit("ephemeralContainerStatuses", ephemeral);
    }
    status
}

/// Records the generation of the pod in a status and its conditions.
pub(super) fn set_generation(status: &mut Value, generation: i64) {
    status.set("observedGeneration", generation);
    for condition in status.items_mut("conditions") {
        condition.set("observedGeneration", generation);
    }
}

/// Adds the mounts in the spec of a pod to the statuses of its containers. Every node supports recursive read-only mounts.
pub(super) fn show_mounts(status: &mut Value, spec: &Value) {
    let status_of = |mount: &Value| {
        let mut shown = json!({"name": mount.at("name"), "mountPath": mount.at("mountPath")});
        if mount.is_true("readOnly") {
            let is_recursive = matches!(mount.text("recursiveReadOnly"), "Enabled" | "IfPossible");
            shown.set("readOnly", true);
            shown.set("recursiveReadOnly", if is_recursive { "Enabled" } else { "Disabled" });
        }
        shown
    };
    for (statuses, containers) in [
        ("initContainerStatuses", "initContainers"),
        ("containerStatuses", "containers"),
        ("ephemeralContainerStatuses", "ephemeralContainers"),
    ] {
        for shown in status.items_mut(statuses) {
            let own = spec
                .items(containers)
                .iter()
                .filter(|container| container.at("name") == shown.at("name"));
            let mounts: Value = own
                .flat_map(|container| container.items("volumeMounts"))
                .map(status_of)
                .collect();
            shown.set_or_omit("volumeMounts", mounts);
        }
    }
}

fn qos_class(spec: &ServiceSpec) -> &'static str {
    let own = spec.template.resources.as_deref();
    let containers = spec.template.all().filter(|_| own.is_none());
    let amounts = containers
        .map(|container| &container.resources)
        .chain(own)
        .flat_map(|resources| {
            [
                (resources.cpu_reservation.0, resources.cpu_limit.map(|limit| limit.0)),
                (
                    resources.memory_reservation.0,
                    resources.memory_limit.map(|limit| limit.0),
                ),
            ]
        });
    if amounts.clone().all(|(request, limit)| request == 0 && limit.is_none()) {
        "BestEffort"
    } else if amounts.clone().all(|(request, limit)| limit == Some(request)) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

/// Returns a condition that holds unless it has a reason and a message.
fn condition(kind: &str, since: Timestamp, obstacle: Option<(&str, &str)>) -> Value {
    let status = if obstacle.is_some() { "False" } else { "True" };
    let mut condition =
        json!({"type": kind, "status": status, "lastProbeTime": null, "lastTransitionTime": format_time(since.0)});
    if let Some((reason, message)) = obstacle {
        condition.set_or_omit("reason", reason);
        condition.set_or_omit("message", message);
    }
    condition
}

/// Images are pulled before a replica is placed.
fn awaits_images(spec: &ServiceSpec, replica: &Replica) -> bool {
    replica.node.is_none() && spec.image_pull.pending
}

/// The reasons of a waiting container, named as by the kubelet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waiting {
    ContainerCreating,
    PodInitializing,
    ErrImagePull,
    ImagePullBackOff,
    InvalidImageName,
    ErrImageNeverPull,
    CreateContainerConfigError,
    CreateContainerError,
    RunContainerError,
    CrashLoopBackOff,
}

/// Returns the reason and the message of a container that does not run.
pub(super) fn waiting(
    service: &Service,
    spec: &ServiceSpec,
    replica: &Replica,
    observed: &ObservedContainer,
) -> (Waiting, String) {
    let is_next = |container: &Container| {
        container.name == observed.name && service.next_pull() == Some(container.spec.image.as_str())
    };
    let creating = match spec.template.init_containers.is_empty() {
        true => Waiting::ContainerCreating,
        false => Waiting::PodInitializing,
    };
    let mut containers = spec.template.init_containers.iter().chain(&spec.template.containers);
    let own = spec.template.get(observed.name.as_str());
    let unpinned = own.filter(|own| own.spec.image_digest.is_none());
    if let Some(Err(error)) = unpinned.map(|own| own.spec.image.parse::<ImageReference>()) {
        return (Waiting::InvalidImageName, error.to_string());
    }
    if awaits_images(spec, replica) && containers.any(is_next) {
        let options = own.and_then(|own| spec.image_pull.images.get(&own.spec.image));
        let reason = match service.pull.attempts {
            _ if options.is_some_and(|options| options.policy == PullPolicy::Never) => Waiting::ErrImageNeverPull,
            0 => creating,
            1 => Waiting::ErrImagePull,
            _ => Waiting::ImagePullBackOff,
        };
        return (reason, service.describe_pull().unwrap_or_default());
    }
    let reason = match observed.reason {
        Some(StateReason::ConfigError) if lacks_runtime(spec) => creating,
        Some(StateReason::ConfigError) => Waiting::CreateContainerConfigError,
        Some(StateReason::MountError | StateReason::FetchingImage) => creating,
        _ if observed.last_exit.is_some() => Waiting::CrashLoopBackOff,
        // It was restarted without having exited, so its start has failed.
        _ if observed.restarts > 0 => Waiting::RunContainerError,
        Some(StateReason::CreateError) => Waiting::CreateContainerError,
        _ if creating == Waiting::PodInitializing => return (creating, String::new()),
        _ => creating,
    };
    (reason, observed.message.to_string())
}

/// Whether a spec asks for a runtime that no node has.
pub(super) fn lacks_runtime(spec: &ServiceSpec) -> bool {
    spec.template
        .runtime
        .as_ref()
        .is_some_and(|class| class.check_handler().is_err())
}

fn has_succeeded(observed: &ObservedContainer) -> bool {
    observed.state == RunState::Terminated && observed.last_exit.is_some_and(|exit| exit.code == 0)
}

impl Pod<'_> {
    /// Returns the names of those of these containers whose status is selected, separated by spaces.
    fn names<'c>(
        &self,
        containers: impl Iterator<Item = &'c Container>,
        is_selected: impl Fn(&Container, &ObservedContainer) -> bool,
    ) -> String {
        let selected = containers.filter(|container| {
            let mut statuses = self.containers.iter();
            statuses.any(|status| status.name == container.name && is_selected(container, status))
        });
        Vec::from_iter(selected.map(|container| container.name.as_str())).join(" ")
    }

    /// Returns the message of the condition `Initialized`, unless that is true.
    fn initialization(&self) -> Option<String> {
        let template = &self.spec.template;
        let is_pending = |container: &Container, status: &ObservedContainer| match container.sidecar {
            true => status.state != RunState::Running || status.is_starting,
            false => !has_succeeded(status),
        };
        let pending = self.names(template.init_containers.iter(), is_pending);
        let is_blocked = !pending.is_empty() && self.replica.observed.started_at.is_none();
        is_blocked.then(|| format!("containers with incomplete status: [{pending}]"))
    }

    /// Returns the message of the conditions of a pod that is not ready because of its containers.
    fn unready_containers(&self) -> String {
        let unready = self.names(self.spec.template.long_running(), |_, status| !status.ready);
        let why = self.replica.observed.message.as_str();
        match unready.is_empty() {
            true => why.to_string(),
            false => messages::with_hint(format!("containers with unready status: [{unready}]"), why),
        }
    }

    fn conditions(&self, node: Option<&Node>) -> Vec<Value> {
        let replica = self.replica;
        let observed = &self.replica.observed;
        let Some(assigned_at) = replica.assigned_at.get().filter(|_| replica.node.is_some()) else {
            // Another scheduler writes this condition itself.
            let explanations = replica.explanation.iter();
            let own = explanations.filter(|_| !replica.awaits_scheduler(self.spec));
            let conditions = own.map(|why| {
                let reason = match why.reason {
                    Some(WaitReason::Gated) => "SchedulingGated",
                    Some(
                        WaitReason::Service(_) | WaitReason::Image(_) | WaitReason::Volume | WaitReason::Scheduler,
                    ) => "Waiting",
                    Some(WaitReason::Unschedulable | WaitReason::Pinned { .. } | WaitReason::Claim) | None => {
                        "Unschedulable"
                    }
                };
                condition(
                    "PodScheduled",
                    replica.created_at,
                    Some((reason, &messages::explanation(why, self.spec))),
                )
            });
            return conditions.collect();
        };
        let exited_at = observed.last_exit.map(|exit| exit.at);
        let down = node.filter(|node| node.status == NodeStatus::Down);
        let message;
        let (since, unready) = match replica.status(down.is_some()) {
            ReplicaStatus::Ended(Phase::Completed) => (exited_at, Some(("PodCompleted", ""))),
            ReplicaStatus::Ended(_) => (exited_at, Some(("PodFailed", ""))),
            ReplicaStatus::Unreachable => (
                down.map(|node| node.status_since),
                Some(("NodeNotReady", "its node is unreachable")),
            ),
            ReplicaStatus::Ready | ReplicaStatus::Held => {
                (observed.ready_since.get().max(observed.last_started_at()), None)
            }
            _ if observed.reason == Some(StateReason::GateClosed) && replica.is_active() => {
                (Some(observed.at), Some((GATES_NOT_READY, observed.message.as_str())))
            }
            _ => {
                message = self.unready_containers();
                (
                    replica.desired_since.get().or(exited_at),
                    Some(("ContainersNotReady", message.as_str())),
                )
            }
        };
        let since = since.unwrap_or(assigned_at);
        let initialization = self.initialization();
        let uninitialized = initialization
            .as_deref()
            .map(|message| ("ContainersNotInitialized", message));
        let has_started = observed.phase >= Phase::Starting || observed.last_started_at().is_some();
        let has_sandbox = has_started && !observed.phase.is_terminal();
        vec![
            condition(
                "PodReadyToStartContainers",
                assigned_at,
                (!has_sandbox).then_some(("", "")),
            ),
            condition("Initialized", assigned_at, uninitialized),
            condition("Ready", since, unready),
            condition(
                "ContainersReady",
                since,
                unready.filter(|(reason, _)| *reason != GATES_NOT_READY),
            ),
            condition("PodScheduled", assigned_at, None),
        ]
    }

    fn container(&self, container: &Container, observed: &ObservedContainer) -> Value {
        let is_running = observed.state == RunState::Running && !self.replica.observed.phase.is_terminal();
        let is_init = self
            .spec
            .template
            .init_containers
            .iter()
            .any(|init| init.name == container.name)
            && !container.sidecar;
        let mut status = json!({
            "name": container.name.as_str(),
            "state": {},
            "lastState": {},
            "ready": if is_init { has_succeeded(observed) } else { observed.ready && is_running },
            "restartCount": observed.restarts,
            "image": container.spec.image,
            "imageID": self.replica.metadata().changes.digest_of(container).map_or("", String::as_str),
            "started": is_running && !observed.is_starting,
        });
        if observed.started_at.is_some() {
            status.set("containerID", self.container_id(observed, observed.restarts));
        }
        let has_ended = observed.state == RunState::Terminated
            || observed.has_just_exited
            || self.replica.observed.phase.is_terminal();
        if let Some(terminated) = has_ended.then(|| self.end(observed)).flatten() {
            status.set("state.terminated", terminated);
            if let Some(exit) = observed.earlier_exit {
                let earlier = self.run(observed, observed.earlier_run_started_at, exit);
                status.set("lastState.terminated", self.with_previous_id(observed, earlier));
            }
            return status;
        }
        if let Some(exit) = observed.last_exit {
            let mut last = self.terminated(observed, exit);
            if is_running {
                last = self.with_previous_id(observed, last);
            }
            status.set("lastState.terminated", last);
        }
        match observed.started_at.filter(|_| is_running) {
            Some(at) => status.set("state.running.startedAt", format_time(at.0)),
            None => {
                let (reason, message) = waiting(self.service, self.spec, self.replica, observed);
                status.set("state.waiting.reason", format!("{reason:?}"));
                status.set_or_omit("state.waiting.message", message);
            }
        }
        status
    }

    fn ephemeral_container(&self, ephemeral: &EphemeralContainer) -> Value {
        let EphemeralContainer { container, pull } = ephemeral;
        let observed = self.containers.iter().find(|observed| observed.name == container.name);
        let waiting = ObservedContainer::waiting(container.name.clone());
        let mut status = self.container(container, observed.unwrap_or(&waiting));
        status.set("ready", false);
        status.remove_at("started");
        let reason = match pull.attempts {
            _ if container.spec.image.parse::<ImageReference>().is_err() => "InvalidImageName",
            _ if pull.failed => "ErrImageNeverPull",
            0 => return status,
            1 => "ErrImagePull",
            _ => "ImagePullBackOff",
        };
        status.set(
            "state",
            json!({"waiting": {"reason": reason, "message": pull.error.as_str()}}),
        );
        status
    }

    fn container_id(&self, observed: &ObservedContainer, restarts: u32) -> String {
        let id = self.spec.template.container_id(self.replica.id, &observed.name);
        format!("gantry://{}", gantry_model::spec::container_run_id(id, restarts))
    }

    /// Gives the state of a run that another has followed its own container ID.
    fn with_previous_id(&self, observed: &ObservedContainer, mut state: Value) -> Value {
        state.set(
            "containerID",
            self.container_id(observed, observed.restarts.saturating_sub(1)),
        );
        state
    }

    /// Returns the state of a container that has ended, unless no attempt was made to start it.
    fn end(&self, observed: &ObservedContainer) -> Option<Value> {
        let replica = &self.replica.observed;
        let was_stopped = replica.phase == Phase::Stopped || replica.reason == Some(StateReason::DeadlineExceeded);
        let (code, reason) = match (observed.last_exit, observed.started_at) {
            (Some(exit), _) => return Some(self.terminated(observed, exit)),
            (None, Some(_)) => (STATUS_UNKNOWN, "ContainerStatusUnknown"),
            (None, None) if was_stopped || observed.message.is_empty() => return None,
            (None, None) => (START_ERROR, "StartError"),
        };
        let at = format_time(replica.at.0);
        let message = if observed.is_ephemeral {
            &observed.message
        } else {
            &replica.message
        };
        Some(
            json!({"exitCode": code, "reason": reason, "message": message.as_str(), "startedAt": null, "finishedAt": at}),
        )
    }

    /// Returns the state after the last run, which has ended with `exit`.
    fn terminated(&self, observed: &ObservedContainer, exit: Exit) -> Value {
        let latest_start = observed.started_at.filter(|at| *at <= exit.at);
        let mut state = self.run(observed, observed.last_run_started_at.or(latest_start), exit);
        state.set_or_omit("message", observed.termination_message.as_str());
        state
    }

    fn run(&self, observed: &ObservedContainer, started_at: Option<Timestamp>, exit: Exit) -> Value {
        let reason = match exit.code {
            0 => "Completed",
            _ if exit.oom_killed => "OOMKilled",
            _ => "Error",
        };
        let started_at = started_at.map(|at| format_time(at.0));
        let mut state = json!({"exitCode": exit.code, "reason": reason, "startedAt": started_at, "finishedAt": format_time(exit.at.0)});
        state.set("containerID", self.container_id(observed, observed.restarts));
        state
    }
}
