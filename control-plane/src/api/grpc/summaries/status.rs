//! Reduces the state of a node, service or replica to a condition, a label and one line, and adds those up.
//!
//! **Invariant:** a status does not depend on the time, so it can be kept until the state changes.

use std::borrow::Cow;

use gantry_model::member::MemberRole;
use gantry_model::object::{
    Availability, ConditionKind, ConditionReason, Node, NodeCondition, NodeStatus, Replica, ReplicaStatus, Service,
};
use gantry_model::object::{ServiceCondition, ServiceStatus};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::ServiceSpec;
use gantry_proto::api::SummaryCondition::{self, Degraded, Failed, Healthy, Inactive, Progressing, Unspecified};
use gantry_proto::api::{self, ComputeAmount, ConditionCounts};
use gantry_state::State;

use crate::operations::conditions;

/// The state of an object, for display.
#[derive(Debug, Clone)]
pub struct Status<'a> {
    pub condition: SummaryCondition,
    pub label: &'static str,
    pub reason: Cow<'a, str>,
}

impl<'a> Status<'a> {
    pub fn new(condition: SummaryCondition, label: &'static str, reason: impl Into<Cow<'a, str>>) -> Self {
        Self {
            condition,
            label,
            reason: reason.into(),
        }
    }

    pub fn message(&self) -> api::SummaryStatus {
        api::SummaryStatus {
            condition: self.condition.into(),
            label: self.label.to_string(),
            reason: self.reason.trim_end().to_string(),
        }
    }

    pub fn of_node(state: &State, node: &Node) -> Self {
        if crate::recovery::liveness::is_silent(state, node) {
            return Self::new(
                Failed,
                "down",
                "the cluster is paused after a recovery, and has not heard from it",
            );
        }
        if node.status == NodeStatus::Down && !node.was_shut_down() {
            return Self::new(Failed, "down", "its agent has stopped sending heartbeats");
        }
        if let Some(condition) = node
            .facts
            .conditions
            .iter()
            .min_by_key(|condition| !condition.blocks_scheduling())
        {
            let label = match condition {
                NodeCondition::ShuttingDown => "shutting down",
                NodeCondition::ShutDown => "shut down",
                NodeCondition::DiskPressure | NodeCondition::MemoryPressure | NodeCondition::PidPressure => {
                    "under pressure"
                }
                NodeCondition::NetworkUnavailable => "network unavailable",
                NodeCondition::DiskUnwritable(_) => "disk unwritable",
                NodeCondition::OperationFailing(_) => "operation failing",
                NodeCondition::PortInUse(_) => "port conflict",
            };
            return Self::new(Degraded, label, conditions::describe(condition));
        }
        match node.availability {
            Availability::Active => Self::new(Healthy, "ready", ""),
            Availability::Pause => Self::new(Inactive, "cordoned", "it accepts no new replicas"),
            Availability::Drain if state.replicas_on(node.id).any(Replica::holds_resources) => {
                Self::new(Progressing, "draining", "its replicas are moving to other nodes")
            }
            Availability::Drain if state.csi_attachments_on(node.id).next().is_some() => {
                Self::new(Progressing, "draining", "its volumes are being detached")
            }
            Availability::Drain => Self::new(Inactive, "drained", "it runs no replicas"),
        }
    }

    pub fn of_replica(state: &State, replica: &'a Replica) -> Self {
        let is_wanted = replica.desired == Desired::Run;
        let failed = if is_wanted { Failed } else { Inactive };
        let status = replica.status(replica.node.is_some_and(|node| !state.is_ready(node)));
        let stored = state.status_of(replica.service);
        if status == ReplicaStatus::Ready
            && let Some(label) = stored.and_then(|stored| stored.impairment_of(replica))
        {
            return Self::new(Degraded, label, replica.status_message());
        }
        let (condition, label) = match status {
            ReplicaStatus::Pending => (Progressing, "pending"),
            ReplicaStatus::Unschedulable => (Degraded, "unschedulable"),
            ReplicaStatus::Preparing => (Progressing, "preparing"),
            ReplicaStatus::Starting => (Progressing, "starting"),
            ReplicaStatus::Held => (Progressing, "held"),
            ReplicaStatus::Ready => match replica.claimed_role() {
                Some(MemberRole::Primary) if is_winning_claim(state, replica) => (Healthy, "primary"),
                Some(MemberRole::Primary) => (Degraded, "disputed primary"),
                Some(MemberRole::Standby) => (Healthy, "standby"),
                None => (Healthy, "ready"),
            },
            ReplicaStatus::NotReady => (Degraded, "not ready"),
            ReplicaStatus::Unhealthy => (Degraded, "unhealthy"),
            ReplicaStatus::Paused => (Degraded, "paused"),
            ReplicaStatus::Restarting(_) => (Degraded, "restarting"),
            ReplicaStatus::Draining => (Progressing, "draining"),
            ReplicaStatus::Stopping => (Progressing, "stopping"),
            ReplicaStatus::Unreachable => (Degraded, "unreachable"),
            ReplicaStatus::Ended(Phase::Completed) => (Inactive, "completed"),
            ReplicaStatus::Ended(Phase::Stopped) => (Inactive, "stopped"),
            ReplicaStatus::Ended(Phase::Rejected) => (failed, "rejected"),
            ReplicaStatus::Ended(Phase::Lost) => (failed, "lost"),
            ReplicaStatus::Ended(_) => (failed, "failed"),
        };
        let reason = match status {
            ReplicaStatus::Unreachable => "its node is down".into(),
            ReplicaStatus::Held => "it gets traffic when the rollout switches over".into(),
            ReplicaStatus::Draining | ReplicaStatus::Stopping | ReplicaStatus::Ended(Phase::Stopped) if !is_wanted => {
                replica.desired_reason.to_string().into()
            }
            ReplicaStatus::Ready | ReplicaStatus::Unschedulable
                if let Some((node, report)) = state.unprepared_image(replica) =>
            {
                format!("node {node}: {}", report.message).into()
            }
            _ => replica.status_message(),
        };
        Self {
            condition,
            label,
            reason,
        }
    }

    /// Visits the service's replicas only while it waits for them.
    pub fn of_service(state: &'a State, service: &Service) -> Self {
        let stored = state.status_of(service.id);
        let Some((status, converged)) =
            stored.and_then(|status| Some((status, status.condition(ConditionKind::Converged)?)))
        else {
            return Self::new(Progressing, "starting", "");
        };
        let summary = |condition, label| Self::new(condition, label, status.summary.as_str());
        let failure = |label| Self::new(Failed, label, converged.message.as_str());
        let waiting = |label| match impairment(state, service, status, converged) {
            Some(impairment) => summary(Degraded, impairment),
            None => summary(Progressing, label),
        };
        match converged.reason {
            // Only the first of these is a reason of this condition.
            ConditionReason::ReplicasReady
            | ConditionReason::UpdateFailed
            | ConditionReason::RollbackRequested
            | ConditionReason::PortUnpublished
            | ConditionReason::PortPartlyPublished
            | ConditionReason::NotListening
            | ConditionReason::AwaitingPort
            | ConditionReason::WrongPort
            | ConditionReason::OutOfMemory
            | ConditionReason::ContainerFailed => Self::of_converged(service, status),
            ConditionReason::ReplicasPending if service.spec.mode.is_job() => waiting("running"),
            ConditionReason::ReplicasPending => waiting("converging"),
            ConditionReason::RollingOut => waiting("rolling out"),
            ConditionReason::PullingImage => summary(Progressing, "pulling image"),
            ConditionReason::WaitingForDependency => summary(Progressing, "waiting"),
            ConditionReason::Monitoring => summary(Progressing, "monitoring"),
            ConditionReason::AwaitingPromotion => summary(Progressing, "awaiting promotion"),
            ConditionReason::Deleting => summary(Progressing, "deleting"),
            ConditionReason::Asleep => Self::new(Healthy, "asleep", "the next request or connection wakes it"),
            ConditionReason::Stopped if converged.holds => Self::new(Inactive, "stopped", ""),
            ConditionReason::Stopped => summary(Progressing, "stopping"),
            ConditionReason::RolloutPaused
                if service.rollout.as_ref().is_some_and(|rollout| rollout.paused_by_user) =>
            {
                Self::new(Degraded, "paused", converged.message.as_str())
            }
            ConditionReason::RolloutPaused => failure("rollout failed"),
            ConditionReason::Quarantined => failure("quarantined"),
            ConditionReason::ImagePullFailed => failure("pull failed"),
            ConditionReason::DependencyFailed => failure("dependency failed"),
            ConditionReason::JobFailed | ConditionReason::ReplicaFailed => failure("failed"),
            ConditionReason::CrashLoop => failure("crash loop"),
            ConditionReason::ProgressDeadlineExceeded => failure("deadline exceeded"),
        }
    }

    fn of_converged(service: &Service, status: &'a ServiceStatus) -> Self {
        let rolled_back = status.condition(ConditionKind::RolledBack);
        if let Some(failure) = rolled_back.filter(|condition| condition.reason == ConditionReason::UpdateFailed) {
            return Self::new(Degraded, "rolled back", failure.message.as_str());
        }
        if let Some(degraded) = status.condition(ConditionKind::Degraded) {
            let label = degraded.impairment().unwrap_or("port conflict");
            return Self::new(Degraded, label, degraded.message.as_str());
        }
        let (condition, label) = match (service.spec.cron.as_deref(), status.replicas) {
            (Some(cron), _) if cron.suspend => (Inactive, "suspended"),
            (Some(_), _) => (Healthy, "scheduled"),
            (None, counts) if counts.ready == 0 && counts.completed > 0 => (Inactive, "completed"),
            (None, counts) if counts.desired == 0 => (Inactive, "no replicas"),
            (None, _) => (Healthy, "ready"),
        };
        Self::new(condition, label, status.summary.as_str())
    }
}

/// Returns a label for what holds up a service, unless that is only the start of its replicas.
fn impairment(
    state: &State,
    service: &Service,
    status: &ServiceStatus,
    converged: &ServiceCondition,
) -> Option<&'static str> {
    let is_blocked = status.replicas.active == 0 && !converged.message.is_empty();
    let active = state.replicas_of(service.id).filter(|replica| replica.is_active());
    let mut statuses = active.map(|replica| Status::of_replica(state, replica));
    let unhealthy = statuses.find(|status| is_problem(status.condition));
    unhealthy.map(|status| status.label).or(is_blocked.then_some("blocked"))
}

/// Returns whether an object in this condition needs attention.
pub const fn is_problem(condition: SummaryCondition) -> bool {
    matches!(condition, Failed | Degraded)
}

/// Orders conditions from the worst to the best.
pub const fn severity(condition: SummaryCondition) -> u8 {
    match condition {
        Failed => 0,
        Degraded => 1,
        Progressing => 2,
        Healthy => 3,
        Inactive | Unspecified => 4,
    }
}

/// The sort key that puts problems first. Other rows keep their place when their condition changes.
pub fn problems_first(condition: SummaryCondition) -> u8 {
    severity(condition).min(severity(Progressing))
}

/// Counts objects by condition.
pub fn tally(conditions: impl Iterator<Item = SummaryCondition>) -> ConditionCounts {
    let mut counts = ConditionCounts::default();
    for condition in conditions {
        counts.total += 1;
        *match condition {
            Healthy => &mut counts.healthy,
            Progressing => &mut counts.progressing,
            Degraded => &mut counts.degraded,
            Failed => &mut counts.failed,
            Inactive | Unspecified => &mut counts.inactive,
        } += 1;
    }
    counts
}

/// Returns what one replica reserves.
pub fn reservation(spec: &ServiceSpec) -> ComputeAmount {
    let (cpu, memory) = spec.reserved();
    ComputeAmount {
        cpu_millis: cpu.0,
        memory_bytes: memory.0,
    }
}

/// Adds a multiple of an amount to a sum.
pub fn add_amount(sum: &mut ComputeAmount, amount: ComputeAmount, times: u32) {
    let add = |sum: u64, amount: u64| sum.saturating_add(amount.saturating_mul(times.into()));
    sum.cpu_millis = add(sum.cpu_millis, amount.cpu_millis);
    sum.memory_bytes = add(sum.memory_bytes, amount.memory_bytes);
}

/// Adds replica counts to a sum.
pub const fn add_replicas(sum: &mut api::ReplicaCounts, counts: api::ReplicaCounts) {
    sum.desired = sum.desired.saturating_add(counts.desired);
    sum.active = sum.active.saturating_add(counts.active);
    sum.ready = sum.ready.saturating_add(counts.ready);
    sum.updated = sum.updated.saturating_add(counts.updated);
    sum.completed = sum.completed.saturating_add(counts.completed);
    sum.failed = sum.failed.saturating_add(counts.failed);
}

fn is_winning_claim(state: &State, replica: &Replica) -> bool {
    let primary = state
        .service(replica.service)
        .and_then(|service| state.primary(service));
    primary.is_none_or(|primary| primary.member().is_some_and(|winner| winner.id == replica.id))
}
