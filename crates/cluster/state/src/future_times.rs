//! Finds and resets the stored times that a server has written while its clock was ahead.
//!
//! Suppose that a leader whose clock is two years ahead starts a run of a cron job. The next run is due after that one, so none would
//! start for two years. [`Op::ResetFutureTimes`](crate::Op::ResetFutureTimes) sets the time of that run to the present.
//!
//! **Invariant:** the times that are reset keep their order, on which the history of a slot depends.
//! Out of scope: times by the clocks of nodes, which each report replaces, and whether to trust the clock (`leader`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::object::{BackupStatus, Node, Replica, Service};
use gantry_model::resource::Spec;
use gantry_model::{MaybeTime, Timestamp};

use crate::{Change, Object, State};

/// Reads a time, and returns the time to store instead.
type Edit<'a> = dyn FnMut(Timestamp) -> Timestamp + 'a;

impl State {
    /// The latest time of any event. Nearly every write records one, so this is a cheap hint of [`Self::latest_future_time`].
    #[must_use]
    pub fn latest_event_time(&self) -> Timestamp {
        self.history.latest_time()
    }

    /// The latest stored time of a past event, if it is ahead of `now`. Reads every object.
    #[must_use]
    pub fn latest_future_time(&self, now: Timestamp) -> Option<Timestamp> {
        let (_, times) = self.find_future_times(now);
        let of_events = Some(self.latest_event_time()).filter(|at| at.is_ahead_of(now));
        times.last().copied().max(of_events)
    }

    pub(crate) fn reset_future_times(&mut self, now: Timestamp, changes: &mut Vec<Change>) {
        let (objects, times) = self.find_future_times(now);
        let present = (0..).map(|rank| Timestamp(now.millis().saturating_sub(rank)));
        let replacements: BTreeMap<Timestamp, Timestamp> = times.into_iter().rev().zip(present).collect();
        for mut object in objects {
            edit_times(&mut object, &mut |at| replacements.get(&at).copied().unwrap_or(at));
            // A retry is meant to be in the future, but this one was planned by the wrong clock.
            if let Object::Service(service) = &mut object
                && service.pull.retry_at.is_some()
            {
                service.pull.retry_at = Some(now);
            }
            self.store(object.key(), Arc::new(object), changes);
        }
        Arc::make_mut(&mut self.history).reset_future_times(now);
    }

    /// Returns the objects with a time that is ahead of `now`, and those times.
    fn find_future_times(&self, now: Timestamp) -> (Vec<Object>, BTreeSet<Timestamp>) {
        let mut objects = Vec::new();
        let mut times = BTreeSet::new();
        let stored = self.objects.iter().map(|stored| stored.object.as_ref());
        for mut object in stored.filter(|object| may_be_ahead(object, now)).cloned() {
            let mut is_ahead = false;
            edit_times(&mut object, &mut |at| {
                if at.is_ahead_of(now) {
                    is_ahead = true;
                    times.insert(at);
                }
                at
            });
            objects.extend(is_ahead.then_some(object));
        }
        (objects, times)
    }
}

/// Excludes most of the objects that are too many to be cloned.
fn may_be_ahead(object: &Object, now: Timestamp) -> bool {
    if let Object::Resource(resource) = object {
        return resource.metadata.created_at.is_ahead_of(now) || resource.expiry().is_some();
    }
    object.as_replica().is_none_or(|replica| {
        let relocated_at = replica.extra.relocation.as_ref().map(|relocation| relocation.since);
        let changed_at = [replica.assigned_at.get(), replica.desired_since.get(), relocated_at];
        let mut times = changed_at.into_iter().flatten().chain([replica.created_at]);
        times.any(|at| at.is_ahead_of(now))
    })
}

/// Edits each time at which something has happened by a server's clock.
fn edit_times(object: &mut Object, edit: &mut Edit<'_>) {
    match object {
        Object::Cluster(cluster) => {
            edit_all([&mut cluster.tunnels.since], edit);
            edit_all(&mut cluster.last_backup_at, edit);
        }
        Object::Node(node) => edit_node(node, edit),
        Object::Machine(machine) => edit_all([&mut machine.since], edit),
        Object::Service(service) => edit_service(service, edit),
        Object::Replica(replica) => edit_replica(replica, edit),
        Object::Status(status) => edit_all(status.conditions.iter_mut().map(|condition| &mut condition.since), edit),
        Object::Revision(revision) => edit_all([&mut revision.created_at], edit),
        Object::Release(release) => edit_all([&mut release.created_at], edit),
        Object::Resource(resource) => {
            edit_all([&mut resource.metadata.created_at], edit);
            if let Spec::Namespace(settings) = &mut resource.spec {
                edit_all(settings.expiry.as_mut().map(|expiry| &mut expiry.renewed_at), edit);
            }
        }
        Object::Volume(volume) | Object::RecoverableVolume(volume) => {
            edit_all(volume.created_at.iter_mut().chain(&mut volume.deleted_at), edit);
            if let Some(status) = &mut volume.backup {
                edit_backups(status, edit);
            }
        }
        Object::VolumeMove(record) => edit_all([&mut record.started_at, &mut record.phase_since], edit),
        Object::Image(image) => edit_all(&mut image.removing_since, edit),
        Object::Tag(tag) => edit_all([&mut tag.updated_at], edit),
        Object::Channel(channel) => {
            edit_all(&mut channel.delivery.sent_at, edit);
            edit_all(channel.delivery.alerts.iter_mut().map(|alert| &mut alert.since), edit);
        }
        // Their times, if any, are part of a credential, or only keep something for longer.
        Object::Data(_)
        | Object::Token(_)
        | Object::SignIn(_)
        | Object::Registry(_)
        | Object::Identity(_)
        | Object::BackupSeries(_)
        | Object::CsiAttachment(_)
        | Object::UsageEstimate(_) => {}
    }
}

fn edit_all<'a>(times: impl IntoIterator<Item = &'a mut Timestamp>, edit: &mut Edit<'_>) {
    for at in times {
        *at = edit(*at);
    }
}

fn edit_node(node: &mut Node, edit: &mut Edit<'_>) {
    edit_all([&mut node.status_since, &mut node.joined_at], edit);
    edit_all(&mut node.ingress_draining_since, edit);
    if let Some(metadata) = node.metadata.as_set_mut() {
        edit_all(metadata.tainted_at.values_mut(), edit);
    }
}

fn edit_service(service: &mut Service, edit: &mut Edit<'_>) {
    edit_all([&mut service.created_at, &mut service.updated_at], edit);
    if let Some(rollout) = service.rollout.as_deref_mut() {
        edit_all([&mut rollout.started_at], edit);
        let steps = [
            &mut rollout.ended_at,
            &mut rollout.batch_done_at,
            &mut rollout.resumed_at,
            &mut rollout.stage_reached_at,
        ];
        edit_all(steps.into_iter().flatten(), edit);
    }
    let Some(job) = service.job.as_set_mut() else { return };
    let steps = [
        &mut job.started_at,
        &mut job.resumed_at,
        &mut job.last_due,
        &mut job.last_started,
        &mut job.last_success,
    ];
    edit_all(steps.into_iter().flatten(), edit);
    if let Some(outcome) = job.ended.as_deref_mut() {
        edit_all(outcome.stopped_at.iter_mut().chain([&mut outcome.at]), edit);
    }
}

fn edit_replica(replica: &mut Replica, edit: &mut Edit<'_>) {
    replica.created_at = edit(replica.created_at);
    replica.assigned_at = MaybeTime::from(replica.assigned_at.get().map(&mut *edit));
    replica.desired_since = MaybeTime::from(replica.desired_since.get().map(&mut *edit));
    if let Some(relocation) = replica.extra.as_set_mut().and_then(|extra| extra.relocation.as_mut()) {
        relocation.since = edit(relocation.since);
    }
}

fn edit_backups(status: &mut BackupStatus, edit: &mut Edit<'_>) {
    edit_all([&mut status.since, &mut status.keep_since], edit);
    let outcomes = [&mut status.succeeded_at, &mut status.failed_at, &mut status.checked_at];
    edit_all(outcomes.into_iter().flatten(), edit);
}
