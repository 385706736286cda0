//! The status of a pod, from what the agent has reported about its replica.

use gantry_kube_objects::Json;
use gantry_kube_objects::json::format_time;
use gantry_model::Timestamp;
use gantry_model::object::{Node, NodeStatus, Replica, ReplicaStatus, Service};
use gantry_model::phase::{Exit, ObservedContainer, Phase, RunState, StateReason};
use gantry_model::spec::{Container, ServiceSpec};
use gantry_model::system_ports::host_of;
use serde_json::{Value, json};

use crate::messages;

/// The exit code of a container that could not be started, as containerd reports it.
const START_ERROR: i32 = 128;

struct Pod<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
    replica: &'a Replica,
    is_initialized: bool,
}

/// Returns the status of a replica of `service` that runs `spec`.
pub(super) fn of(service: &Service, spec: &ServiceSpec, replica: &Replica, node: Option<&Node>) -> Value {
    let observed = &replica.observed;
    let containers = observed.container_statuses(&spec.template);
    let has_started = |observed: &ObservedContainer| {
        observed.started_at.is_some() && spec.template.containers.iter().any(|main| main.name == observed.name)
    };
    let pod = Pod {
        service,
        spec,
        replica,
        is_initialized: spec.template.init_containers.is_empty() || containers.iter().any(has_started),
    };
    let phase = match observed.phase {
        Phase::Running if pod.is_initialized => "Running",
        Phase::Pending | Phase::Assigned | Phase::Preparing | Phase::Starting | Phase::Running => "Pending",
        Phase::Completed => "Succeeded",
        Phase::Stopped | Phase::Failed | Phase::Rejected | Phase::Lost => "Failed",
    };
    let mut status = json!({"phase": phase, "conditions": pod.conditions(node), "qosClass": qos_class(spec)});
    if phase == "Failed" {
        status.set_or_omit("message", messages::outcome(replica));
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
    }
    status
}

fn qos_class(spec: &ServiceSpec) -> &'static str {
    let amounts = spec.template.all().flat_map(|container| {
        let resources = &container.resources;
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
        condition.set("reason", reason);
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
    let mut containers = spec.template.init_containers.iter().chain(&spec.template.containers);
    if awaits_images(spec, replica) && containers.any(is_next) {
        let reason = match service.pull.attempts {
            0 => Waiting::ContainerCreating,
            1 => Waiting::ErrImagePull,
            _ => Waiting::ImagePullBackOff,
        };
        return (reason, service.describe_pull().unwrap_or_default());
    }
    let reason = match observed.reason {
        Some(StateReason::ConfigError) => Waiting::CreateContainerConfigError,
        _ if observed.last_exit.is_some() => Waiting::CrashLoopBackOff,
        // It was restarted without having exited, so its start has failed.
        _ if observed.restarts > 0 => Waiting::RunContainerError,
        Some(StateReason::CreateError) => Waiting::CreateContainerError,
        _ if !spec.template.init_containers.is_empty() => return (Waiting::PodInitializing, String::new()),
        _ => Waiting::ContainerCreating,
    };
    (reason, observed.message.to_string())
}

impl Pod<'_> {
    fn conditions(&self, node: Option<&Node>) -> Vec<Value> {
        let replica = self.replica;
        let observed = &self.replica.observed;
        let Some(assigned_at) = replica.assigned_at.get().filter(|_| replica.node.is_some()) else {
            let conditions = replica.explanation.iter().map(|why| {
                let reason = if why.blocker().is_some() {
                    "Waiting"
                } else {
                    "Unschedulable"
                };
                condition(
                    "PodScheduled",
                    replica.created_at,
                    Some((reason, &messages::explanation(why))),
                )
            });
            return conditions.collect();
        };
        let exited_at = observed.last_exit.map(|exit| exit.at);
        let down = node.filter(|node| node.status == NodeStatus::Down);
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
            _ => (
                replica.desired_since.get().or(exited_at),
                Some(("ContainersNotReady", observed.message.as_str())),
            ),
        };
        let since = since.unwrap_or(assigned_at);
        let uninitialized = ("ContainersNotInitialized", "");
        vec![
            condition(
                "Initialized",
                assigned_at,
                (!self.is_initialized).then_some(uninitialized),
            ),
            condition("Ready", since, unready),
            condition("ContainersReady", since, unready),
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
        let has_succeeded =
            observed.state == RunState::Terminated && observed.last_exit.is_some_and(|exit| exit.code == 0);
        let mut status = json!({
            "name": container.name.as_str(),
            "state": {},
            "lastState": {},
            "ready": if is_init { has_succeeded } else { observed.ready && is_running },
            "restartCount": observed.restarts,
            "image": container.spec.image,
            "imageID": container.spec.image_digest.as_deref().unwrap_or_default(),
            "started": is_running,
        });
        if observed.started_at.is_some() {
            let id = self.spec.template.container_id(self.replica.id, &container.name);
            status.set("containerID", format!("gantry://{id}"));
        }
        if observed.state == RunState::Terminated || self.replica.observed.phase.is_terminal() {
            status.set("state.terminated", self.terminated(observed, observed.last_exit));
            return status;
        }
        if observed.last_exit.is_some() {
            status.set("lastState.terminated", self.terminated(observed, observed.last_exit));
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

    fn terminated(&self, observed: &ObservedContainer, exit: Option<Exit>) -> Value {
        let Some(exit) = exit else {
            let message = self.replica.observed.message.as_str();
            let at = format_time(self.replica.observed.at.0);
            return json!({"exitCode": START_ERROR, "reason": "StartError", "message": message, "startedAt": null, "finishedAt": at});
        };
        let reason = match exit.code {
            0 => "Completed",
            _ if exit.oom_killed => "OOMKilled",
            _ => "Error",
        };
        // After a restart, the start of the earlier run is no longer known.
        let started_at = observed
            .started_at
            .filter(|at| *at <= exit.at)
            .map(|at| format_time(at.0));
        json!({"exitCode": exit.code, "reason": reason, "startedAt": started_at, "finishedAt": format_time(exit.at.0)})
    }
}
