//! The stored, resumable progress from one revision to another.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::explain::Explanation;
use crate::spec::{IngressRule, PortSpec};
use crate::trial::{Trial, TrialVerdict};
use crate::{Name, ReplicaId, Timestamp};

/// One rollout of a service; at most one is in progress, and a newer revision supersedes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rollout {
    /// The source revision.
    pub from: u32,
    /// The target revision.
    pub to: u32,
    /// Update or rollback.
    pub kind: RolloutKind,
    /// Current state.
    pub state: RolloutState,
    /// Start time.
    pub started_at: Timestamp,
    /// When the rollout ended or paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Timestamp>,
    /// When the last batch completed; the next batch waits for the configured delay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch_done_at: Option<Timestamp>,
    /// Replicas of the new revision that failed within their monitor period, each counted once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<ReplicaId>,
    /// Failures acknowledged by resuming the rollout. These replicas count again only if they fail again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub acknowledged_failures: Vec<AcknowledgedFailure>,
    /// When a user resumed the rollout; deadlines count from this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_at: Option<Timestamp>,
    /// Number of completed stages of a canary or blue-green rollout.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub stage: u32,
    /// When the current stage was reached; its hold time counts from this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage_reached_at: Option<Timestamp>,
    /// Whether the first batch has passed its monitor period.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub first_batch_verified: bool,
    /// Human-readable reason for a pause or rollback.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Whether it was paused on request and not by a failure.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused_by_user: bool,
    /// The `depends_on` conditions that must hold before it replaces the first replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<Arc<Explanation>>,
    /// Ports and ingress rules of the revisions that it replaces; they stay open while those revisions serve.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retained: Vec<Exposure>,
    /// The trial of the new revision, if it has one. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Trial>,
}

/// How an outgoing revision is reached from outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Exposure {
    /// The revision.
    pub revision: u32,
    /// Its published ports, all numbered.
    pub ports: Vec<PortSpec>,
    /// Its ingress rules.
    pub ingress: Vec<IngressRule>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
const fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// A failure that a user acknowledged by resuming the rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcknowledgedFailure {
    /// The failed replica.
    pub replica: ReplicaId,
    /// Time of the replica's last known status, by its node's clock.
    pub until: Timestamp,
}

/// The direction of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutKind {
    /// To a newer revision, using the service's `update` settings.
    Update,
    /// To an earlier revision, using the service's `rollback` settings.
    Rollback,
}

/// The state of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    /// Replacing replicas.
    Running,
    /// Paused by a failure or by a user.
    Paused,
    /// Every slot runs the new revision.
    Completed,
    /// Superseded by a newer revision or by its own rollback.
    Superseded,
}

impl Rollout {
    /// Creates a running rollout.
    #[must_use]
    pub const fn new(from: u32, to: u32, kind: RolloutKind, started_at: Timestamp) -> Self {
        Self {
            from,
            to,
            kind,
            state: RolloutState::Running,
            started_at,
            ended_at: None,
            batch_done_at: None,
            failed: Vec::new(),
            acknowledged_failures: Vec::new(),
            resumed_at: None,
            stage: 0,
            stage_reached_at: None,
            first_batch_verified: false,
            message: String::new(),
            paused_by_user: false,
            blocked: None,
            retained: Vec::new(),
            trial: None,
        }
    }

    /// Resumes the rollout at `now`: acknowledges the failures so far and monitors the replaced replicas again.
    /// A trial that has not let it continue starts again. `last_known` returns the time of a replica's last status, by its node's clock.
    pub fn resume(&mut self, now: Timestamp, last_known: impl Fn(ReplicaId) -> Option<Timestamp>) {
        self.state = RolloutState::Running;
        self.ended_at = None;
        self.resumed_at = Some(now);
        self.batch_done_at = None;
        self.first_batch_verified = false;
        self.message.clear();
        self.paused_by_user = false;
        if let Some(trial) = self.trial.as_mut().filter(|trial| trial.is_open()) {
            trial.restart();
        }
        for replica in std::mem::take(&mut self.failed) {
            self.acknowledged_failures.retain(|failure| failure.replica != replica);
            let until = last_known(replica).unwrap_or_default();
            self.acknowledged_failures.push(AcknowledgedFailure { replica, until });
        }
    }

    /// Returns the number of replicas that failed, including acknowledged failures.
    #[must_use]
    pub fn failures(&self) -> usize {
        let failed_again = |failure: &&AcknowledgedFailure| self.failed.contains(&failure.replica);
        self.failed.len() + self.acknowledged_failures.len()
            - self.acknowledged_failures.iter().filter(failed_again).count()
    }

    /// Returns the trial if it is collecting evidence. One that a rollout does not wait for may outlast that rollout.
    #[must_use]
    pub fn running_trial(&self) -> Option<&Trial> {
        let is_active = matches!(self.state, RolloutState::Running | RolloutState::Completed);
        self.trial.as_ref().filter(|trial| is_active && trial.verdict.is_none())
    }

    /// Returns the running trial if the rollout has yet to end, and its verdict is worth waiting for.
    #[must_use]
    pub fn awaited_trial(&self) -> Option<&Trial> {
        self.running_trial()
            .filter(|trial| self.is_running() && trial.is_awaited())
    }

    /// Returns whether the rollout has yet to get past its trial. A trial in place also runs while a stage waits for its promotion.
    #[must_use]
    pub fn is_held_by_trial(&self) -> bool {
        let is_awaited = self.awaited_trial().is_some() && self.stage_reached_at.is_none();
        is_awaited || (self.is_open() && self.failed_trial().is_some())
    }

    /// Returns the run of the test job, if that has failed the trial.
    #[must_use]
    pub fn failed_test(&self) -> Option<&Name> {
        self.failed_trial().filter(|trial| trial.awaits_test)?.test_run.as_ref()
    }

    /// Returns the trial if the new revision runs beside the old one for it, or has done so.
    #[must_use]
    pub fn trial_beside(&self) -> Option<&Trial> {
        self.trial.as_ref().filter(|trial| !trial.is_in_place)
    }

    /// Returns the trial if the new revision has failed it.
    #[must_use]
    pub fn failed_trial(&self) -> Option<&Trial> {
        let trial = self.trial.as_ref();
        trial.filter(|trial| trial.verdict == Some(TrialVerdict::Failed))
    }

    /// Returns whether a trial keeps the rollout from replacing any replica.
    #[must_use]
    pub fn is_on_trial(&self) -> bool {
        self.trial.as_ref().is_some_and(Trial::keeps_old_revision)
    }

    /// Returns whether the rollout is running or paused.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.state, RolloutState::Running | RolloutState::Paused)
    }

    /// Returns whether the rollout is still replacing replicas.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.state == RolloutState::Running
    }
}
