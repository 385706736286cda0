//! Counts the replicas of a service by state, and describes the counts.

use std::collections::BTreeMap;

use gantry_model::object::{Replica, ReplicaCounts, Rollout, Service, Slot};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::CronSpec;
use gantry_state::State;

use crate::requirements::desired;
use crate::requirements::revisions::ignores_revisions;

/// The replicas of a service, counted once for all rules of its status.
#[derive(Debug, Default)]
pub(crate) struct Tally<'a> {
    /// All replicas, except those on nodes that are down, which neither serve nor report that they have stopped.
    pub(crate) replicas: Vec<&'a Replica>,
    /// Replicas of earlier revisions on nodes that accept no new replicas. Rollouts skip them.
    pub(crate) skipped: Vec<&'a Replica>,
    /// The newest replica of each slot.
    latest: BTreeMap<Slot, &'a Replica>,
    pub(crate) counts: ReplicaCounts,
    /// Desired slots that serve, or of a job have completed, with any revision.
    pub(crate) filled: u32,
    /// Of these, the slots at the current revision.
    pub(crate) filled_current: u32,
    /// Desired slots whose replica of the current revision is ready or has completed.
    finished: u32,
    /// The following count active replicas of the current revision.
    ready: u32,
    pending: u32,
    preparing: u32,
    starting: u32,
    unready: u32,
    paused: u32,
    /// Active replicas of other revisions.
    old: u32,
    /// Of these, the replicas that receive traffic.
    old_ready: u32,
    /// Replicas that still run, but are no longer desired.
    stopping: u32,
    /// Slots that a user has stopped, while the others run.
    stopped: u32,
    /// Active replicas of slots that are no longer desired.
    surplus: u32,
}

impl<'a> Tally<'a> {
    pub(crate) fn of(state: &'a State, service: &Service) -> Self {
        let wanted = desired::wanted(state, service);
        let mut tally = Self::default();
        for replica in state.replicas_of(service.id) {
            let last = tally.latest.entry(replica.slot).or_insert(replica);
            if (replica.created_at, replica.id) > (last.created_at, last.id) {
                *last = replica;
            }
            if replica.holds_resources() && replica.node.is_some_and(|node| !state.is_ready(node)) {
                continue;
            }
            if replica.is_active() && replica.revision != service.revision && wanted.frozen.contains(&replica.slot) {
                tally.skipped.push(replica);
                tally.counts.active += 1;
                tally.counts.ready += u32::from(replica.is_endpoint());
                continue;
            }
            tally.replicas.push(replica);
            tally.surplus += u32::from(replica.is_active() && !wanted.contains(replica.slot));
        }
        let replicas = std::mem::take(&mut tally.replicas);
        replicas.iter().for_each(|replica| tally.add(service, replica));
        let mut in_desired_slots = replicas.clone();
        in_desired_slots.retain(|replica| wanted.slots.contains(&replica.slot));
        in_desired_slots.sort_unstable_by_key(|replica| replica.slot);
        let filled = count_slots(&in_desired_slots, &|replica| fills_slot(service, replica));
        let filled_current = count_slots(&in_desired_slots, &|replica| {
            counts_as_current(service, replica) && fills_slot(service, replica)
        });
        let finished = count_slots(&in_desired_slots, &|replica| {
            counts_as_current(service, replica)
                && (fills_slot(service, replica) || tally.has_completed(service, replica))
        });
        // No replica is missing from a sleeping service, so that nothing alarms.
        let is_asleep = service.suspension == Some(gantry_model::object::Suspension::Asleep);
        tally.counts.desired = if is_asleep { 0 } else { count(wanted.slots.len()) };
        tally.stopped = count(service.metadata.stopped_slots.len());
        Self {
            replicas,
            filled,
            filled_current,
            finished,
            ..tally
        }
    }

    fn add(&mut self, service: &Service, replica: &Replica) {
        let has_ended = replica.observed.phase.is_terminal();
        if !has_ended && !replica.is_active() {
            self.stopping += 1;
            return;
        }
        self.counts.active += u32::from(!has_ended);
        self.counts.ready += u32::from(replica.is_endpoint());
        if !service.is_current(replica.revision) && (has_ended || !ignores_revisions(service)) {
            self.old += u32::from(!has_ended);
            self.old_ready += u32::from(replica.is_endpoint());
            return;
        }
        self.counts.updated += u32::from(!has_ended);
        match replica.observed.phase {
            Phase::Pending => self.pending += 1,
            Phase::Assigned | Phase::Preparing => self.preparing += 1,
            Phase::Starting => self.starting += 1,
            Phase::Running if replica.observed.ready => self.ready += 1,
            Phase::Running if replica.observed.is_paused() => self.paused += 1,
            Phase::Running => self.unready += 1,
            Phase::Completed => self.counts.completed += u32::from(self.has_completed(service, replica)),
            Phase::Failed | Phase::Rejected => {
                self.counts.failed += u32::from(replica.desired == Desired::Run && self.is_latest(replica));
            }
            Phase::Stopped | Phase::Lost => {}
        }
    }

    /// After a rollback, a slot has also kept the earlier run of its revision, which counts only for a job. Nor does a run
    /// count that an apply is about to repeat.
    fn has_completed(&self, service: &Service, replica: &Replica) -> bool {
        replica.observed.phase == Phase::Completed && (service.spec.mode.is_job() || self.is_final(replica))
    }

    /// Whether the replica is the latest of its slot, and has not been stopped.
    fn is_final(&self, replica: &Replica) -> bool {
        replica.desired == Desired::Run && self.is_latest(replica)
    }

    fn is_latest(&self, replica: &Replica) -> bool {
        self.latest.get(&replica.slot).is_some_and(|last| last.id == replica.id)
    }

    const fn in_progress(&self) -> u32 {
        self.pending + self.preparing + self.starting + self.unready + self.paused
    }

    /// Whether every desired slot serves or has completed, with any revision.
    pub(crate) fn is_available(&self) -> bool {
        self.filled.max(self.finished) >= self.counts.desired
    }

    /// Whether the service has one replica per node, but no node.
    pub(crate) fn has_no_node(&self, service: &Service) -> bool {
        let is_rolling = service.rollout.as_deref().is_some_and(Rollout::is_running);
        service.spec.mode.slots().is_none()
            && service.spec.cron.is_none()
            && !is_rolling
            && self.counts.desired == 0
            && self.replicas.iter().all(|replica| replica.desired > Desired::Run)
    }

    /// Whether exactly the desired replicas are ready or have completed.
    pub(crate) fn is_settled(&self, service: &Service) -> bool {
        let unfinished = match service.spec.mode.is_job() {
            true => self.ready,
            false => self.old + self.stopping + self.surplus,
        };
        self.finished >= self.counts.desired && self.in_progress() + unfinished == 0 && !self.has_no_node(service)
    }

    /// Describes the counts, such as `2/3 ready, 1 starting`.
    pub(crate) fn describe(&self, service: &Service) -> String {
        if let Some(cron) = &service.spec.cron {
            return describe_schedule(cron);
        }
        let is_job = service.spec.mode.is_job();
        let desired = service.spec.mode.slots().map(|_| self.counts.desired);
        let completed = self.counts.completed;
        let old_ready = if is_job { 0 } else { self.old_ready };
        // A service that is not restarted, such as a migration, ends like a job.
        let has_finished = self.ready + old_ready + self.in_progress() == 0
            && completed > 0
            && desired.is_none_or(|desired| completed == desired);
        let counts_completions = is_job || has_finished;
        let (done, word) = if counts_completions {
            (completed, "completed".to_string())
        } else if old_ready > 0 {
            let word = format!("ready ({} new, {old_ready} old)", self.ready);
            (self.ready + old_ready, word)
        } else {
            (self.ready, "ready".to_string())
        };
        let mut text = match desired {
            Some(desired) => format!("{done}/{desired} {word}"),
            None => format!("{done} {word}"),
        };
        for (number, word) in [
            (if is_job { self.ready + self.unready } else { 0 }, "running"),
            (if counts_completions { 0 } else { completed }, "completed"),
            (if is_job { 0 } else { self.unready }, "not ready yet"),
            (self.paused, "paused"),
            (self.starting, "starting"),
            (self.preparing, "preparing"),
            (self.pending, "pending"),
            (self.counts.failed, "failed"),
            (self.old - old_ready, if is_job { "old" } else { "old and not ready" }),
            (self.stopping, "stopping"),
            (self.stopped, "stopped"),
        ] {
            if number > 0 {
                text.push_str(&format!(", {number} {word}"));
            }
        }
        text
    }
}

/// Whether the replica counts as one of the current revision.
fn counts_as_current(service: &Service, replica: &Replica) -> bool {
    service.is_current(replica.revision) || ignores_revisions(service)
}

/// Whether the replica does what its slot is for: that of a job has completed, and any other receives traffic.
fn fills_slot(service: &Service, replica: &Replica) -> bool {
    match service.spec.mode.is_job() {
        true => replica.observed.phase == Phase::Completed,
        false => replica.is_endpoint(),
    }
}

/// Counts the slots that have a replica for which `is_counted` holds. The replicas are sorted by slot.
fn count_slots(replicas: &[&Replica], is_counted: &dyn Fn(&Replica) -> bool) -> u32 {
    let slots = replicas.chunk_by(|left, right| left.slot == right.slot);
    count(
        slots
            .filter(|slot| slot.iter().any(|replica| is_counted(replica)))
            .count(),
    )
}

fn count(slots: usize) -> u32 {
    u32::try_from(slots).unwrap_or(u32::MAX)
}

/// Describes a cron job, which has no replicas of its own to count.
pub(crate) fn describe_schedule(cron: &CronSpec) -> String {
    let suspended = if cron.suspend { ", suspended" } else { "" };
    format!("runs at '{}' {}{suspended}", cron.schedule, cron.time_zone)
}
