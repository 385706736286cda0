//! A service as last received, and the leader's verdicts on it, which all goals share.

use gantry_model::object::{ConditionKind, ConditionReason, Rollout, Service, ServiceCondition, ServiceStatus};

use super::display::Progress;

/// Number of failed pulls after which a Compose command gives up. Compose tries once, and the cluster keeps trying.
const PULL_ATTEMPTS_MAX: u32 = 3;

/// What a command waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// Every slot has started the current revision, and no other replica gets new connections.
    Started,
    /// Like `Started`, and the replicas are ready or have completed.
    Ready,
    /// The leader reports the desired state, which includes the monitor period.
    Converged,
    /// No replica runs.
    Stopped,
    /// The deletion of the service has ended. A new service may have its name.
    Removed,
    /// No service has the name.
    Absent,
}

/// A service as last received.
#[derive(Debug)]
pub struct Seen {
    pub service: Service,
    /// Absent until the leader has seen the latest write of the service.
    pub(super) status: Option<ServiceStatus>,
    /// The newest revision seen. A rollback to another one is a failure.
    pub expected: u32,
    /// The failed pulls that preceded the command.
    pub(super) earlier_pulls: u32,
    /// Whether `service` is the last known state of a service that no longer exists.
    pub is_deleted: bool,
}

impl Seen {
    /// Returns the progress towards [`Goal::Converged`].
    pub(super) fn convergence(&self) -> Progress {
        if let Some(reason) = self.failure().or_else(|| self.defect(Goal::Converged)) {
            return Progress::Failed(reason.to_string());
        }
        match self.converged_by().is_some() && !self.is_degraded_by(ConditionReason::AwaitingPort) {
            true => Progress::Done("Converged"),
            false => self.working("Waiting"),
        }
    }

    /// Returns the result of a deleted service that was meant to run. Only a job can have succeeded, and been deleted after its TTL.
    pub(super) fn outcome_after_deletion(&self) -> Progress {
        let job = &self.service.job;
        let Some(outcome) = job.ended.as_deref().filter(|_| job.revision == self.service.revision) else {
            return Progress::Failed("was deleted".to_string());
        };
        match outcome.failure.as_deref() {
            Some(reason) => Progress::Failed(reason.to_string()),
            None => Progress::Done("Exited"),
        }
    }

    /// Returns why the expected revision will not converge.
    pub(super) fn failure(&self) -> Option<&str> {
        let service = &self.service;
        let has_expired = service.spec.job.ttl.is_some() && service.job.ended.is_some();
        if service.deleting && !has_expired {
            return Some("is being deleted");
        }
        Some(self.status.as_ref()?.failure(self.expected)?.message.as_str())
    }

    /// Returns the defect that ends the wait for a goal. A running rollout handles the failures of its replicas itself.
    pub(super) fn defect(&self, goal: Goal) -> Option<&str> {
        let defect = self.status.as_ref()?.defect()?;
        let is_rolling = self.service.rollout.as_deref().is_some_and(Rollout::is_running);
        // Compose fails to start a container whose port is taken.
        let is_unpublished = defect.reason == ConditionReason::PortUnpublished;
        let ends_wait = match goal {
            Goal::Started => is_unpublished,
            Goal::Ready => is_unpublished || !is_rolling,
            Goal::Converged => !is_rolling || self.converged_by().is_some(),
            Goal::Stopped | Goal::Removed | Goal::Absent => false,
        };
        ends_wait.then_some(defect.message.as_str())
    }

    /// Returns the error of a pull that has failed too often, and at least once during the command.
    pub(super) fn pull_failure(&self) -> Option<String> {
        let pull = &self.service.pull;
        let image = self.service.next_pull()?;
        (pull.attempts >= PULL_ATTEMPTS_MAX && pull.attempts > self.earlier_pulls)
            .then(|| format!("failed to pull image {image}: {}", pull.error))
    }

    /// Returns the reason of the `Converged` condition, if that holds.
    pub(super) fn converged_by(&self) -> Option<ConditionReason> {
        let converged = self.status.as_ref()?.condition(ConditionKind::Converged)?;
        converged.holds.then_some(converged.reason)
    }

    /// Returns a word such as `Starting`, with the leader's summary.
    pub(super) fn working(&self, text: &'static str) -> Progress {
        let summary = self.status.as_ref().map(|status| status.summary.to_string());
        Progress::Working(text, summary.unwrap_or_default())
    }

    /// Like [`Self::working`], for a command that does not wait for the monitor period and so must not announce it.
    pub(super) fn starting(&self, text: &'static str) -> Progress {
        let mut conditions = self.status.iter().flat_map(|status| &status.conditions);
        if conditions.any(|condition| condition.reason == ConditionReason::Monitoring) {
            return Progress::Working(text, String::new());
        }
        self.working(text)
    }

    pub(super) fn degraded(&self) -> Option<&ServiceCondition> {
        self.status.as_ref()?.condition(ConditionKind::Degraded)
    }

    pub(super) fn is_degraded_by(&self, reason: ConditionReason) -> bool {
        self.degraded().is_some_and(|degraded| degraded.reason == reason)
    }
}
