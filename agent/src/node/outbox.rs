//! Status reports waiting to be sent to the leader.
//!
//! Workers submit reports and the session drains them. Reports for the same replica are coalesced, so memory is bounded
//! by the number of replicas. All reports are resent when a new session begins.
//!
//! Each message costs the leader a Raft entry. A status that only shows progress is therefore deferred, and usually superseded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use gantry_model::demand::{DemandSample, UsageSample};
use gantry_model::event::EventKind;
use gantry_model::phase::{Observed, Phase};
use gantry_model::trial::TrialReport;
use gantry_model::usage_report::UsageReport;
use gantry_model::{ReplicaId, ServiceId, Timestamp};
use gantry_proto::internal::ReplicaWarning;
use tokio::sync::Notify;

/// Maximum number of warnings that are kept for a replica, whose containers can choose parts of their messages.
const WARNINGS_MAX: usize = 32;

/// Maximum number of unsent samples of demand per frontend. Without a session, the oldest are dropped.
const DEMAND_SAMPLES_MAX: usize = 4;

/// Maximum number of unsent pieces of evidence per trial. Without a session, the oldest are dropped.
const EVIDENCE_MAX: usize = 16;

/// The latest status of each replica, and which statuses have not been sent yet.
#[derive(Debug, Default)]
pub struct StatusOutbox {
    inner: Mutex<Inner>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    observed: BTreeMap<ReplicaId, Observed>,
    /// Replicas removed from the node but still in the leader's assignment set, with the status that precedes that report.
    removed: BTreeMap<ReplicaId, Option<Observed>>,
    unsent: BTreeSet<ReplicaId>,
    /// The replicas that are starting or stopping, each with the time at which its status is due unless it has been queued.
    in_transition: BTreeMap<ReplicaId, Option<Timestamp>>,
    /// The warnings of each replica by message, with their kinds and the sequence of its status at the time.
    warnings: BTreeMap<ReplicaId, BTreeMap<String, (EventKind, u64)>>,
    /// Replicas with warnings that this session has not sent.
    unsent_warnings: BTreeSet<ReplicaId>,
    /// Recent resource usage per replica, until sent.
    usage: BTreeMap<ReplicaId, UsageSample>,
    /// Recent demand per frontend in order of time, until sent.
    demand: BTreeMap<ServiceId, Vec<DemandSample>>,
    /// The reports of trials, until sent.
    trials: BTreeMap<ServiceId, TrialReport>,
    /// The latest usage of the node, which a new leader needs again.
    load: Option<UsageReport>,
    is_load_sent: bool,
}

/// One entry of a report to the leader.
#[derive(Debug, Clone, PartialEq)]
pub enum StatusUpdate {
    /// The replica's observed status.
    Observed(ReplicaId, Observed),
    /// The replica has been removed from this node.
    Removed(ReplicaId),
}

impl StatusOutbox {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the latest status of a replica.
    pub fn status(&self, replica: ReplicaId) -> Option<Observed> {
        self.lock().observed.get(&replica).cloned()
    }

    /// Records a newer status.
    pub fn report(&self, replica: ReplicaId, observed: Observed) {
        self.report_by(replica, observed, None);
    }

    /// Records a newer status, which is deferred if it has a due time. It never delays an earlier status that it replaces.
    pub fn report_by(&self, replica: ReplicaId, observed: Observed, due_at: Option<Timestamp>) {
        let mut inner = self.lock();
        inner.removed.remove(&replica);
        inner.observed.insert(replica, observed);
        let earlier = inner.in_transition.remove(&replica).flatten();
        if let Some(due_at) = due_at {
            let due_at = earlier.map_or(due_at, |earlier| earlier.min(due_at));
            inner.in_transition.insert(replica, Some(due_at));
        } else {
            inner.unsent.insert(replica);
        }
        drop(inner);
        self.changed.notify_one();
    }

    /// Returns whether a replica is starting or stopping, so that another status is about to follow.
    #[must_use]
    pub fn expects_more(&self) -> bool {
        !self.lock().in_transition.is_empty()
    }

    /// Returns whether a status that is due has not been sent.
    #[must_use]
    pub fn has_unsent(&self) -> bool {
        !self.lock().unsent.is_empty()
    }

    /// Returns when the first deferred status is due.
    #[must_use]
    pub fn next_due(&self) -> Option<Timestamp> {
        self.lock().in_transition.values().flatten().min().copied()
    }

    /// Queues the deferred statuses that are due.
    pub fn queue_due(&self, now: Timestamp) {
        let inner = &mut *self.lock();
        for (replica, due_at) in &mut inner.in_transition {
            if due_at.take_if(|at| *at <= now).is_some() {
                inner.unsent.insert(*replica);
            }
        }
        self.changed.notify_one();
    }

    /// Queues a `warning` event for a replica.
    pub fn warn(&self, replica: ReplicaId, message: String) {
        self.warn_as(replica, EventKind::Warning, message);
    }

    /// Queues an event of this kind for a replica, unless the replica has had it since its status last changed.
    pub fn warn_as(&self, replica: ReplicaId, kind: EventKind, message: String) {
        let mut inner = self.lock();
        let sequence = inner.observed.get(&replica).map_or(0, |observed| observed.sequence);
        let warnings = inner.warnings.entry(replica).or_default();
        // Each check of a probe may have another message.
        let is_repeated = match kind {
            EventKind::ProbeWarning => warnings.values().any(|known| known.0 == kind && known.1 == sequence),
            _ => warnings.get(&message).is_some_and(|(_, known)| *known == sequence),
        };
        if is_repeated {
            return;
        }
        let oldest = warnings.iter().min_by_key(|(_, (_, known))| *known);
        if let Some((oldest, _)) = oldest.filter(|_| warnings.len() >= WARNINGS_MAX) {
            let oldest = oldest.clone();
            warnings.remove(&oldest);
        }
        warnings.insert(message, (kind, sequence));
        inner.unsent_warnings.insert(replica);
        // The warning refers to the current status.
        if inner.in_transition.get_mut(&replica).and_then(Option::take).is_some() {
            inner.unsent.insert(replica);
        }
        drop(inner);
        self.changed.notify_one();
    }

    /// Takes the warnings that this session has not sent.
    #[must_use]
    pub fn take_warnings(&self) -> Vec<ReplicaWarning> {
        let mut inner = self.lock();
        let mut taken = Vec::new();
        while let Some(replica) = inner.unsent_warnings.pop_first() {
            let warnings = inner.warnings.get(&replica).into_iter().flatten();
            taken.extend(warnings.map(|(message, (kind, sequence))| ReplicaWarning {
                kind: kind.to_string(),
                replica: replica.0,
                sequence: *sequence,
                message: message.clone(),
            }));
        }
        taken
    }

    /// Records that the replica has been removed. The last status of a pod is sent too, because its watchers expect that.
    pub fn removed(&self, replica: ReplicaId, is_pod: bool) {
        let mut inner = self.lock();
        let last = inner.observed.remove(&replica).filter(|_| is_pod);
        inner.warnings.remove(&replica);
        inner.in_transition.remove(&replica);
        inner.removed.insert(replica, last);
        inner.unsent.insert(replica);
        drop(inner);
        self.changed.notify_one();
    }

    /// Drops the removals of replicas that the leader no longer assigns to this node; they need not be resent.
    pub fn retain_removed(&self, wanted: impl Fn(ReplicaId) -> bool) {
        let mut inner = self.lock();
        inner.removed.retain(|replica, _| wanted(*replica));
    }

    /// Returns the replica's last reported status.
    #[must_use]
    pub fn observed(&self, replica: ReplicaId) -> Option<Observed> {
        self.lock().observed.get(&replica).cloned()
    }

    /// Returns the replica's last reported phase.
    #[must_use]
    pub fn phase(&self, replica: ReplicaId) -> Option<Phase> {
        self.lock().observed.get(&replica).map(|observed| observed.phase)
    }

    /// Returns the replicas whose last reported phase is terminal.
    #[must_use]
    pub fn terminated(&self) -> BTreeSet<ReplicaId> {
        let inner = self.lock();
        let ended = inner
            .observed
            .iter()
            .filter(|(_, observed)| observed.phase.is_terminal());
        ended.map(|(id, _)| *id).collect()
    }

    /// Marks everything as unsent, because the leader of a new session may have missed any of it.
    pub fn resend_all(&self) {
        let mut inner = self.lock();
        let all: BTreeSet<_> = inner.observed.keys().chain(inner.removed.keys()).copied().collect();
        inner.unsent = all;
        inner.unsent_warnings = inner.warnings.keys().copied().collect();
        inner.is_load_sent = false;
        let any = !inner.unsent.is_empty() || inner.load.is_some();
        drop(inner);
        if any {
            self.changed.notify_one();
        }
    }

    /// Takes about `max` unsent entries at most.
    #[must_use]
    pub fn take(&self, max: usize) -> Vec<StatusUpdate> {
        let mut inner = self.lock();
        let mut updates = Vec::new();
        while updates.len() < max {
            let Some(replica) = inner.unsent.pop_first() else { break };
            if let Some(observed) = inner.observed.get(&replica) {
                updates.push(StatusUpdate::Observed(replica, observed.clone()));
            } else if let Some(last) = inner.removed.get(&replica) {
                updates.extend(last.clone().map(|last| StatusUpdate::Observed(replica, last)));
                updates.push(StatusUpdate::Removed(replica));
            }
        }
        if !inner.unsent.is_empty() {
            self.changed.notify_one();
        }
        updates
    }

    /// Records the usage of containers. It replaces what has not been sent.
    pub fn set_usage(&self, usage: BTreeMap<ReplicaId, UsageSample>) {
        self.lock().usage = usage;
        self.changed.notify_one();
    }

    /// Queues samples of the demand for frontends.
    pub fn add_demand(&self, samples: Vec<(ServiceId, DemandSample)>) {
        let mut inner = self.lock();
        for (frontend, sample) in samples {
            let unsent = inner.demand.entry(frontend).or_default();
            if unsent.len() == DEMAND_SAMPLES_MAX {
                unsent.remove(0);
            }
            unsent.push(sample);
            self.changed.notify_one();
        }
    }

    /// Queues the report of a trial.
    pub fn add_trial(&self, service: ServiceId, report: TrialReport) {
        let mut inner = self.lock();
        let unsent = inner.trials.entry(service).or_default();
        unsent.recent_requests = report.recent_requests;
        unsent.recent_connections = report.recent_connections;
        unsent.evidence.extend(report.evidence);
        let excess = unsent.evidence.len().saturating_sub(EVIDENCE_MAX);
        unsent.evidence.drain(..excess);
        drop(inner);
        self.changed.notify_one();
    }

    /// Takes the unsent reports of trials.
    #[must_use]
    pub fn take_trials(&self) -> BTreeMap<ServiceId, TrialReport> {
        std::mem::take(&mut self.lock().trials)
    }

    /// Returns whether a sample of demand or the report of a trial has not been sent.
    #[must_use]
    pub fn has_demand(&self) -> bool {
        let inner = self.lock();
        !inner.demand.is_empty() || !inner.trials.is_empty()
    }

    /// Records the usage of the node.
    pub fn set_load(&self, load: UsageReport) {
        let mut inner = self.lock();
        inner.load = Some(load);
        inner.is_load_sent = false;
        drop(inner);
        self.changed.notify_one();
    }

    /// Returns the usage of the node, unless this session has sent it.
    #[must_use]
    pub fn take_load(&self) -> Option<UsageReport> {
        let mut inner = self.lock();
        let is_sent = std::mem::replace(&mut inner.is_load_sent, true);
        inner.load.as_ref().filter(|_| !is_sent).cloned()
    }

    /// Takes the unsent metrics.
    #[must_use]
    pub fn take_metrics(&self) -> (BTreeMap<ReplicaId, UsageSample>, BTreeMap<ServiceId, Vec<DemandSample>>) {
        let mut inner = self.lock();
        (std::mem::take(&mut inner.usage), std::mem::take(&mut inner.demand))
    }

    /// Waits until there is something to send.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observed(sequence: u64) -> Observed {
        Observed {
            phase: Phase::Running,
            sequence,
            ..Observed::default()
        }
    }

    #[test]
    fn reports_for_a_replica_are_coalesced() {
        let outbox = StatusOutbox::default();
        for sequence in 1..=3 {
            outbox.report(ReplicaId(1), observed(sequence));
        }
        outbox.report(ReplicaId(2), observed(9));
        assert_eq!(
            outbox.take(10),
            [
                StatusUpdate::Observed(ReplicaId(1), observed(3)),
                StatusUpdate::Observed(ReplicaId(2), observed(9))
            ]
        );
        assert_eq!(outbox.take(10), []);
    }

    #[test]
    fn a_deferred_status_is_sent_only_if_it_is_still_current_when_due() {
        let outbox = StatusOutbox::default();
        for id in 1..=2 {
            outbox.report_by(ReplicaId(id), observed(1), Some(Timestamp(100)));
            outbox.report_by(ReplicaId(id), observed(2), Some(Timestamp(150)));
        }
        outbox.report(ReplicaId(1), observed(3));
        outbox.queue_due(Timestamp(99));
        assert_eq!(outbox.take(10), [StatusUpdate::Observed(ReplicaId(1), observed(3))]);
        assert_eq!(outbox.next_due(), Some(Timestamp(100)));
        outbox.queue_due(Timestamp(100));
        assert_eq!(outbox.take(10), [StatusUpdate::Observed(ReplicaId(2), observed(2))]);
        assert_eq!((outbox.next_due(), outbox.expects_more()), (None, true));
        outbox.removed(ReplicaId(2), false);
        assert!(!outbox.expects_more());
    }

    #[test]
    fn the_last_status_of_a_pod_precedes_its_removal() {
        let outbox = StatusOutbox::default();
        let pod = ReplicaId(1);
        outbox.report(pod, observed(1));
        outbox.removed(pod, true);
        let expected = [StatusUpdate::Observed(pod, observed(1)), StatusUpdate::Removed(pod)];
        assert_eq!(outbox.take(10), expected);
    }

    #[test]
    fn a_replica_cannot_accumulate_warnings() {
        let outbox = StatusOutbox::default();
        for number in 0..100 {
            outbox.warn_as(ReplicaId(1), EventKind::ProbeWarning, format!("redirect {number}"));
        }
        assert_eq!(outbox.take_warnings().len(), 1);
        for sequence in 1..=100 {
            outbox.report(ReplicaId(1), observed(sequence));
            outbox.warn_as(ReplicaId(1), EventKind::ProbeFailed, format!("output {sequence}"));
        }
        let kept = outbox.take_warnings();
        assert_eq!(kept.len(), WARNINGS_MAX);
        assert!(kept.iter().any(|warning| warning.message == "output 100"));
    }

    #[test]
    fn new_session_resends_everything_including_removals() {
        let outbox = StatusOutbox::default();
        outbox.report(ReplicaId(1), observed(1));
        outbox.report(ReplicaId(2), observed(1));
        outbox.removed(ReplicaId(2), false);
        assert_eq!(outbox.take(10).len(), 2);
        outbox.resend_all();
        assert_eq!(
            outbox.take(10),
            [
                StatusUpdate::Observed(ReplicaId(1), observed(1)),
                StatusUpdate::Removed(ReplicaId(2))
            ]
        );
        outbox.retain_removed(|replica| replica != ReplicaId(2));
        outbox.resend_all();
        assert_eq!(outbox.take(10), [StatusUpdate::Observed(ReplicaId(1), observed(1))]);
    }

    #[tokio::test]
    async fn remaining_entries_trigger_another_wakeup() {
        let outbox = StatusOutbox::default();
        for id in 0..5 {
            outbox.report(ReplicaId(id), observed(1));
        }
        let mut updates = 0;
        while updates < 5 {
            outbox.changed().await;
            updates += outbox.take(2).len();
        }
        assert_eq!(updates, 5);
    }
}
