//! The lifecycle phase of a replica, whose rank only increases.
//!
//! | phase | set by | meaning |
//! |---|---|---|
//! | pending | leader | waiting for a node or for a dependency |
//! | assigned | leader | placed; its node, address and spec never change again |
//! | preparing | agent | accepted; image, volumes and files are being prepared |
//! | starting | agent | its container is being started for the first time |
//! | running | agent | its container has started; in-place restarts do not lower the phase |
//! | completed | agent | exited with code 0 and will not be restarted |
//! | failed | agent | exited otherwise, and its restart policy gave up |
//! | rejected | agent | could not be prepared or started on this node |
//! | stopped | agent | stopped on request |
//! | lost | leader | its node was removed or left permanently |
//!
//! **Invariant:** a report with a lower rank, or with an equal rank and no newer sequence, is ignored.

use std::fmt;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;
use crate::member::MemberStatus;
use crate::spec::{ReplicaTemplate, Resources};
use crate::{BoxedOrDefault, MaybeTime, Name, Text, Timestamp};

/// The phase of a replica; the order of the variants is the rank, with gaps for insertion in [`Phase::rank`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Waiting for a node or for a dependency.
    #[default]
    Pending,
    /// Placed.
    Assigned,
    /// Image, volumes and files are being prepared.
    Preparing,
    /// The container is being started for the first time.
    Starting,
    /// The container has started; see [`Observed::ready`] for whether it serves.
    Running,
    /// Exited successfully.
    Completed,
    /// Stopped on request.
    Stopped,
    /// Exited with an error, and the restart policy gave up.
    Failed,
    /// Could not be prepared or started.
    Rejected,
    /// The replica's node is gone.
    Lost,
}

impl Phase {
    /// All phases in order of rank.
    pub const ALL: [Self; 10] = [
        Self::Pending,
        Self::Assigned,
        Self::Preparing,
        Self::Starting,
        Self::Running,
        Self::Completed,
        Self::Stopped,
        Self::Failed,
        Self::Rejected,
        Self::Lost,
    ];

    /// Returns the rank. Gaps leave room for future phases.
    #[must_use]
    pub const fn rank(self) -> u16 {
        match self {
            Self::Pending => 0,
            Self::Assigned => 100,
            Self::Preparing => 200,
            Self::Starting => 300,
            Self::Running => 400,
            Self::Completed => 500,
            Self::Stopped => 510,
            Self::Failed => 520,
            Self::Rejected => 530,
            Self::Lost => 600,
        }
    }

    /// Returns whether the replica has stopped permanently.
    #[must_use]
    pub const fn is_terminal(self) -> bool {
        self.rank() >= Self::Completed.rank()
    }

    /// Returns whether `next` may follow `self`: the rank never decreases, and terminal phases are final.
    #[must_use]
    pub const fn can_transition_to(self, next: Self) -> bool {
        !self.is_terminal() && next.rank() >= self.rank()
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Preparing => "preparing",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Completed => "completed",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Lost => "lost",
        })
    }
}

/// The desired state of a replica. Only the leader changes it, and only to a later variant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Desired {
    /// Run and serve.
    #[default]
    Run,
    /// Keep running without new traffic: every node removes the replica from its endpoints and acknowledges that.
    Drain,
    /// Stop; keep the record for `ps` and `logs`.
    Stop,
    /// Stop, remove everything on the node, then delete the record.
    Remove,
}

/// How a container exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Exit {
    /// Exit code, or 128 plus the signal number.
    pub code: i32,
    /// Whether the OOM killer killed one of the container's processes.
    #[serde(default)]
    pub oom_killed: bool,
    /// Whose memory had run out then, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oom_cause: Option<OomCause>,
    /// Whether the container was not found, as after a power cut. Its real code and time are then unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vanished: bool,
    /// Exit time.
    pub at: Timestamp,
}

static_default!(Option<Exit>);

/// Whose memory ran out when the OOM killer killed a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OomCause {
    /// The container reached its limit.
    ContainerLimit,
    /// The containers of the replica reached the limit that they share.
    SharedLimit,
    /// The node ran out of memory.
    Node,
}

impl OomCause {
    /// Returns the remark that follows the report of a kill, with a leading space. It is empty if the cause is unknown.
    #[must_use]
    pub const fn remark(cause: Option<Self>) -> &'static str {
        match cause {
            Some(Self::ContainerLimit) => " at the container's limit",
            Some(Self::SharedLimit) => " at the pod's limit",
            Some(Self::Node) => " because the node ran out",
            None => "",
        }
    }

    /// Returns what prevents another kill.
    #[must_use]
    pub const fn remedy(cause: Option<Self>) -> &'static str {
        match cause {
            Some(Self::ContainerLimit) | None => "raise the memory limit",
            Some(Self::SharedLimit) => "raise the memory limit of the pod",
            Some(Self::Node) => "reserve the memory that it needs, or add memory to the cluster",
        }
    }
}

/// The result of health checks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// No health check is configured.
    #[default]
    None,
    /// No result yet.
    Starting,
    /// The last check succeeded.
    Healthy,
    /// The number of consecutive failures reached the spec's limit.
    Unhealthy,
}

/// The reasons for the state of a container or replica that its phase, exit and health do not show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StateReason {
    /// The container waits for something that its spec requires, such as a secret.
    ConfigError,
    /// The container waits for the source of a volume.
    MountError,
    /// The container could not be prepared or started, and that is retried.
    CreateError,
    /// A health check or probe of the running container is failing.
    CheckFailing,
    /// The containers are ready, but a readiness gate is closed.
    GateClosed,
    /// The replica is stopping on request.
    Stopping,
    /// The replica is stopping or has stopped, because its node has lost its lease.
    LeaseLost,
    /// The replica is stopping or has failed, because it has exceeded its deadline.
    DeadlineExceeded,
    /// The replica has started, but listens on no TCP port.
    NotListening,
    /// The replica has started, but listens only on other ports than its published ones, or only on loopback.
    WrongPort,
    /// A user has frozen the container. For a replica, that is its first container.
    Paused,
    /// The container has failed and is down, while its replica serves without it.
    Crashed,
    /// The replica has left the endpoints, is stopping or has stopped, because its node shuts down. That is no failure.
    NodeShutdown,
    /// The container waits for an image that its node is fetching or unpacking.
    FetchingImage,
}

/// The status that an agent last reported for a replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Observed {
    /// Lifecycle phase.
    pub phase: Phase,
    /// Sequence number of the agent's reports for this replica; orders reports of the same phase.
    #[serde(default)]
    pub sequence: u64,
    /// Whether the replica may receive traffic: it is running, and healthy if it has a check.
    #[serde(default)]
    pub ready: bool,
    /// Human-readable reason for the phase.
    #[serde(default, skip_serializing_if = "Text::is_empty")]
    pub message: Text,
    /// What `message` reports, if code depends on that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<StateReason>,
    /// Host PID of the container's first process, while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid: Option<NonZeroU32>,
    /// When the current container started.
    #[serde(default, skip_serializing_if = "MaybeTime::is_none")]
    pub started_at: MaybeTime,
    /// When the replica first became ready.
    #[serde(default, skip_serializing_if = "MaybeTime::is_none")]
    pub ready_since: MaybeTime,
    /// Number of restarts, except those of auxiliary containers; see [`Self::total_restarts`].
    #[serde(default)]
    pub restarts: u32,
    /// How the previous container exited.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub last_exit: BoxedOrDefault<Option<Exit>>,
    /// Result of the health checks.
    #[serde(default)]
    pub health: Health,
    /// The status of each container, init containers first. Empty if there is only one and the other fields describe it; see
    /// [`Self::container_statuses`].
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub containers: BoxedOrDefault<Vec<ObservedContainer>>,
    /// When this was observed, by the agent's clock.
    #[serde(default)]
    pub at: Timestamp,
}

impl Observed {
    /// Returns what the agent reports of a member.
    #[must_use]
    pub fn member(&self) -> Option<&MemberStatus> {
        self.containers.iter().find_map(|container| container.member.as_deref())
    }

    /// Returns whether `report` is newer and may follow this status. A stale report stays stale, because the phase only
    /// increases, and so does the sequence within a phase.
    #[must_use]
    pub fn is_superseded_by(&self, report: &Self) -> bool {
        let newer = report.phase > self.phase || report.sequence > self.sequence;
        newer && self.phase.can_transition_to(report.phase)
    }

    /// Adopts `report` if it is newer, and returns whether it was.
    pub fn merge(&mut self, report: &Self) -> bool {
        let is_newer = self.is_superseded_by(report);
        if is_newer {
            *self = report.clone();
        }
        is_newer
    }

    /// Returns the number of restarts of all containers, including sidecars.
    #[must_use]
    pub fn total_restarts(&self) -> u32 {
        let each = self.containers.iter().map(|container| container.restarts);
        each.fold(0, u32::saturating_add).max(self.restarts)
    }

    /// Returns the restarted container that exited last, if the replica has several containers.
    #[must_use]
    pub fn last_restarted(&self) -> Option<&ObservedContainer> {
        let restarted = self.containers.iter().filter(|container| container.restarts > 0);
        restarted.max_by_key(|container| container.last_exit.map(|exit| exit.at))
    }

    /// Returns when any container of the template last started.
    #[must_use]
    pub fn last_started_at(&self) -> Option<Timestamp> {
        let own = self.containers.iter().filter(|container| !container.is_ephemeral);
        let each = own.filter_map(|container| container.started_at);
        each.chain(self.started_at.get()).max()
    }

    /// Returns when a process was last killed for lack of memory, unless its container has exited in another way since.
    #[must_use]
    pub fn oom_killed_at(&self) -> Option<Timestamp> {
        self.last_oom_kill().map(|(at, _)| at)
    }

    /// Returns the cause of the kill at [`Self::oom_killed_at`], if it is known.
    #[must_use]
    pub fn oom_cause(&self) -> Option<OomCause> {
        self.last_oom_kill()?.1
    }

    fn last_oom_kill(&self) -> Option<(Timestamp, Option<OomCause>)> {
        let own = self.containers.iter().filter(|container| !container.is_ephemeral);
        let survived = own
            .clone()
            .filter_map(|container| Some((container.child_oom_killed_at?, container.child_oom_cause)));
        let exits = own.filter_map(|container| container.last_exit).chain(*self.last_exit);
        let kills = exits.filter(|exit| exit.oom_killed && exit.code != 0);
        kills
            .map(|exit| (exit.at, exit.oom_cause))
            .chain(survived)
            .max_by_key(|(at, _)| *at)
    }

    /// Returns when a process was last killed for lack of memory in a container that still runs.
    #[must_use]
    pub fn child_oom_killed_at(&self) -> Option<Timestamp> {
        let own = self.containers.iter().filter(|container| !container.is_ephemeral);
        own.filter_map(|container| container.child_oom_killed_at).max()
    }

    /// Returns whether a shutdown of its node has taken the replica out of service.
    #[must_use]
    pub fn is_interrupted_by_shutdown(&self) -> bool {
        self.reason == Some(StateReason::NodeShutdown)
    }

    /// Returns the progress of an image that a container waits for.
    #[must_use]
    pub fn image_progress(&self) -> Option<&str> {
        let each = self
            .containers
            .iter()
            .map(|container| (container.reason, &container.message));
        let mut all = each.chain([(self.reason, &self.message)]);
        let (_, message) = all.find(|(reason, _)| *reason == Some(StateReason::FetchingImage))?;
        Some(message.as_str())
    }

    /// Returns whether the first container is frozen.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.reason == Some(StateReason::Paused)
    }

    /// Returns whether any container is unhealthy.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        let is_failing = |container: &ObservedContainer| container.health == Health::Unhealthy;
        self.health == Health::Unhealthy || self.containers.iter().any(is_failing)
    }

    /// Returns whether the replica has started, and listens on none of the ports that its clients use.
    #[must_use]
    pub const fn has_closed_ports(&self) -> bool {
        matches!(self.reason, Some(StateReason::NotListening | StateReason::WrongPort))
    }

    /// Returns the status of every container of `template`, init containers first. That of a single container is derived
    /// from the replica's.
    #[must_use]
    pub fn container_statuses(&self, template: &ReplicaTemplate) -> Vec<ObservedContainer> {
        if !self.containers.is_empty() {
            return self.containers.to_vec();
        }
        if template.all().count() > 1 {
            let all = template.init_containers.iter().chain(&template.containers);
            return all
                .map(|container| ObservedContainer::waiting(container.name.clone()))
                .collect();
        }
        let state = if self.phase.is_terminal() {
            RunState::Terminated
        } else if self.phase == Phase::Running && self.pid.is_some() {
            RunState::Running
        } else {
            RunState::Waiting
        };
        vec![ObservedContainer {
            state,
            ready: self.ready || self.reason == Some(StateReason::GateClosed),
            restarts: self.restarts,
            started_at: self.started_at.get(),
            last_exit: *self.last_exit,
            health: self.health,
            message: self.message.clone(),
            reason: self.reason,
            ..ObservedContainer::waiting(template.first().name.clone())
        }]
    }
}

/// What an agent last reported about one container of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ObservedContainer {
    /// The container's name in the template.
    pub name: Name,
    /// Whether it waits, runs or has ended.
    pub state: RunState,
    /// Whether it runs and its hooks and probes have succeeded.
    #[serde(default)]
    pub ready: bool,
    /// Whether it runs, but its post-start hooks or its startup probe have not succeeded yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_starting: bool,
    /// Number of restarts.
    #[serde(default)]
    pub restarts: u32,
    /// When it last started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    /// How it last exited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_exit: Option<Exit>,
    /// When the run that ended with `last_exit` had started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_run_started_at: Option<Timestamp>,
    /// The [message](crate::spec::TerminationMessage) that this run has left.
    #[serde(default, skip_serializing_if = "Text::is_empty")]
    pub termination_message: Text,
    /// The exit before `last_exit`. The log of the run that ended with `last_exit` begins there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_exit: Option<Exit>,
    /// When the run that ended with `earlier_exit` had started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_run_started_at: Option<Timestamp>,
    /// Whether it waits for a restart, and has exited only seconds ago.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_just_exited: bool,
    /// When the OOM killer last killed one of its other processes, if that was in the current run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub child_oom_killed_at: Option<Timestamp>,
    /// Whose memory had run out then, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub child_oom_cause: Option<OomCause>,
    /// Whether it has ended alone, or a user has stopped it alone. Its replica is ready without it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stopped: bool,
    /// Result of its probes or health check.
    #[serde(default)]
    pub health: Health,
    /// Why it is not ready.
    #[serde(default, skip_serializing_if = "Text::is_empty")]
    pub message: Text,
    /// What `message` reports, if code depends on that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<StateReason>,
    /// Whether it was [added to the replica](crate::object::EphemeralContainer).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ephemeral: bool,
    /// The CPU and memory that are in effect, once it has been resized.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Box<Resources>>,
    /// Why its granted size is not in effect yet.
    #[serde(default, skip_serializing_if = "Text::is_empty")]
    pub resize_error: Text,
    /// Set for the first container of a [member](crate::member). Since cluster version 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<Box<MemberStatus>>,
}

static_default!(Vec<ObservedContainer>);

/// The state of a container of a replica, as in Kubernetes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    /// Not started yet, or waiting for a restart.
    #[default]
    Waiting,
    /// Its process runs.
    Running,
    /// It has exited and will not be restarted.
    Terminated,
}

impl fmt::Display for RunState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Terminated => "terminated",
        })
    }
}

impl ObservedContainer {
    /// Returns the status of a container that has not started.
    #[must_use]
    pub fn waiting(name: Name) -> Self {
        Self {
            name,
            state: RunState::Waiting,
            ready: false,
            is_starting: false,
            restarts: 0,
            started_at: None,
            last_exit: None,
            last_run_started_at: None,
            earlier_exit: None,
            earlier_run_started_at: None,
            has_just_exited: false,
            child_oom_killed_at: None,
            child_oom_cause: None,
            is_stopped: false,
            termination_message: Text::default(),
            health: Health::None,
            message: Text::default(),
            reason: None,
            is_ephemeral: false,
            resources: None,
            resize_error: Text::default(),
            member: None,
        }
    }

    /// Returns whether it has [failed](StateReason::Crashed) beside containers that keep serving.
    #[must_use]
    pub fn has_crashed(&self) -> bool {
        self.reason == Some(StateReason::Crashed)
    }

    /// Returns whether the container keeps its replica from being ready: it is not ready, completed or stopped.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        let has_completed = self.state == RunState::Terminated && self.last_exit.is_some_and(|exit| exit.code == 0);
        !self.ready && !has_completed && !self.is_ephemeral && !self.is_stopped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variant_order_matches_rank_order() {
        for pair in Phase::ALL.windows(2) {
            assert!(pair[0] < pair[1] && pair[0].rank() < pair[1].rank(), "{pair:?}");
        }
    }

    #[test]
    fn rank_never_decreases() {
        for from in Phase::ALL {
            for to in Phase::ALL {
                let allowed = from.can_transition_to(to);
                assert_eq!(allowed, !from.is_terminal() && to >= from, "{from} -> {to}");
                let mut observed = Observed {
                    phase: from,
                    sequence: 1,
                    ..Observed::default()
                };
                let report = Observed {
                    phase: to,
                    sequence: 2,
                    ..Observed::default()
                };
                assert_eq!(observed.merge(&report), allowed, "{from} -> {to}");
                assert!(observed.phase >= from);
            }
        }
    }

    #[test]
    fn an_older_report_of_the_same_phase_changes_nothing() {
        let mut observed = Observed {
            phase: Phase::Running,
            sequence: 5,
            ready: true,
            ..Observed::default()
        };
        assert!(!observed.merge(&Observed {
            phase: Phase::Running,
            sequence: 5,
            ..Observed::default()
        }));
        assert!(!observed.merge(&Observed {
            phase: Phase::Running,
            sequence: 4,
            ..Observed::default()
        }));
        assert!(observed.ready);
    }
}
