//! Human-readable explanations of a service's or replica's status, for `gantry explain`.

use std::collections::BTreeMap;

use gantry_model::event::EventKind;
use gantry_model::explain::{Filter, NodeRejection};
use gantry_model::object::{
    Availability, ConditionKind, ConditionReason, NodeStatus, Replica, Rollout, RolloutKind, RolloutState, Service,
    StopCause, Suspension,
};
use gantry_model::phase::{Desired, Health, OomCause, Phase};
use gantry_model::spec::{CronSpec, DeviceGrant, WHOLE_DEVICE, format_devices};
use gantry_model::trial::Trial;
use gantry_model::volume_move::MovePhase;
use gantry_model::{DurationMs, Hint, NodeId, Remedy, ReplicaId, ServiceId, Timestamp, hint, plural};
use gantry_scheduler::explain_removed_directory;
use gantry_state::State;

use crate::calendar::{local_time, next_run, time_zone};
use crate::evacuation::{attachments, volume_moves};
use crate::names::{auxiliary_exit, display_name, last_exit, not_serving_reason, pod_name, replica_object, warning};
use crate::remedies;
use crate::reports::convergence::converged;
use crate::reports::roles;
use crate::requirements::{budget, depends, desired, strategy};
use crate::rollouts::{exposure, rollout};
use crate::scaling::sleep;
use crate::slots::{fence, relocate, stateful};
use crate::storage::{copies, volumes};
use crate::workloads::job_end;

/// What to explain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// A service.
    Service(ServiceId),
    /// A replica.
    Replica(ReplicaId),
}

/// The explanation of an object's status.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// `service shop/web` or `replica shop/web.2`.
    pub object: String,
    /// One line.
    pub summary: String,
    /// Reasons, the most important first.
    pub reasons: Vec<String>,
    /// Of a service's reasons, the first that is about replicas: their names, and the reason.
    pub replica_reason: Option<(String, String)>,
    /// A suggested next step; empty if there is none.
    pub hint: Hint,
    /// The affected replicas.
    pub replicas: Vec<ReplicaId>,
}

/// Explains a service or replica. Returns `None` if it does not exist.
#[must_use]
pub fn explain(state: &State, target: Target) -> Option<Diagnosis> {
    match target {
        Target::Service(id) => state.service(id).map(|service| explain_service(state, service)),
        Target::Replica(id) => state.replica(id).map(|replica| explain_replica(state, replica)),
    }
}

/// How long a restart remains worth mentioning: as long as the kubelet keeps a container's backoff.
const RECENT_RESTART: DurationMs = DurationMs::secs(600);

/// Describes the latest restart of a ready replica and returns a hint, if it was recent. Between two crashes, nothing else shows a
/// crash loop.
#[must_use]
pub fn explain_recent_restart(state: &State, service: ServiceId, now: Timestamp) -> Option<(String, Hint)> {
    let ready = state.replicas_of(service).filter(|replica| replica.is_ready());
    let restarts = ready.filter_map(|replica| {
        let observed = &replica.observed;
        let container = observed.last_restarted().filter(|_| observed.containers.len() > 1);
        let exit = match container {
            Some(container) => container.last_exit,
            None => observed.last_exit.filter(|_| observed.restarts > 0),
        };
        Some((exit?.at, replica, container))
    });
    let (at, replica, container) = restarts.max_by_key(|(at, ..)| *at)?;
    if now.since(at) > RECENT_RESTART {
        return None;
    }
    let name = display_name(state, replica);
    let exit = auxiliary_exit(replica).or_else(|| last_exit(replica))?;
    let container = container.map(|container| container.name.to_string());
    let hint = hint!("see {}", remedies::replica_logs(state, replica, container));
    let ago = DurationMs::secs(now.since(at).0 / 1000);
    Some((format!("{name}: {exit}, last {ago} ago"), hint))
}

fn explain_service(state: &State, service: &Service) -> Diagnosis {
    let progress = converged(state, service.id);
    let mut diagnosis = Diagnosis {
        object: service.object(),
        summary: progress.message.clone(),
        ..Diagnosis::default()
    };
    if !service.quarantine.is_empty() {
        let reason = "no replica is created, replaced or removed while it is quarantined";
        diagnosis.reasons.push(reason.to_string());
        diagnosis.hint = "apply a corrected manifest, or delete the service".into();
        return diagnosis;
    }
    if service.suspension == Some(Suspension::Stopped) && !service.deleting {
        diagnosis.hint = hint!("start it with {}", Remedy::StartService(remedies::target(service)));
        return diagnosis;
    }
    if service.is_asleep() && !service.deleting {
        diagnosis.reasons.extend(scaling(state, service));
        diagnosis.hint = hint!(
            "to wake it now, run {}",
            Remedy::StartService(remedies::target(service))
        );
        return diagnosis;
    }
    diagnosis.reasons.extend(sleep::describe(state, service));
    match stored_failure(state, service) {
        Some(failure) if failure.contains(&diagnosis.summary) => diagnosis.summary = failure.to_string(),
        Some(failure) if !diagnosis.summary.contains(failure) => diagnosis.reasons.push(format!("failed: {failure}")),
        Some(_) | None => {}
    }
    let status = state.status_of(service.id);
    if let Some(refused) = status.and_then(|status| status.condition(ConditionKind::CreationRefused)) {
        diagnosis.reasons.push(refused.message.as_str().to_string());
    }
    if let Some(degraded) = status.and_then(|status| status.condition(ConditionKind::Degraded)) {
        // The server adds the conflicts of ports, with all their nodes.
        let finding = match degraded.reason {
            ConditionReason::PortUnpublished => "a port is published on no node",
            ConditionReason::PortPartlyPublished => "a port is not published everywhere",
            _ => degraded.message.as_str(),
        };
        if progress.ready >= progress.wanted && !progress.failed {
            diagnosis.summary = format!("{} of {} ready, but {finding}", progress.ready, progress.wanted);
        }
        if degraded.reason == ConditionReason::OutOfMemory {
            let latest = state
                .replicas_of(service.id)
                .max_by_key(|replica| replica.observed.oom_killed_at());
            diagnosis.hint = OomCause::remedy(latest.and_then(|replica| replica.observed.oom_cause())).into();
        } else if degraded.reason == ConditionReason::ContainerFailed {
            diagnosis.hint = hint!("see {}", Remedy::ProjectLogs(service.namespace.to_string()));
        }
    }
    diagnosis.reasons.extend(still_serving(state, service, progress.failed));
    if let Some(rollout) = &service.rollout {
        match rollout.state {
            RolloutState::Paused => {
                if stored_failure(state, service) != Some(diagnosis.summary.as_str()) {
                    diagnosis
                        .reasons
                        .push(format!("rollout to revision {} is paused", rollout.to));
                }
                diagnosis.hint = paused_hint(state, service, rollout);
            }
            // Before its first replica, a service has no revision to leave.
            RolloutState::Running if rollout.from == 0 => {}
            RolloutState::Running => explain_running_rollout(state, service, rollout, &mut diagnosis),
            RolloutState::Completed => {
                let trial = rollout.failed_trial().or(rollout.running_trial());
                diagnosis.reasons.extend(trial.map(|trial| trial.describe(rollout.to)));
            }
            RolloutState::Superseded => {}
        }
    }
    explain_members(state, service, &mut diagnosis);
    if let Some(stage) = strategy::awaiting_promotion(service) {
        diagnosis.reasons.push(stage);
        diagnosis.hint = hint!(
            "continue with {}, or roll back with {}",
            Remedy::PromoteRollout(remedies::target(service)),
            Remedy::AbortRollout(remedies::target(service))
        );
    }
    if let Some(gate) = depends::gate(state, service) {
        diagnosis.hint = gate.to_hint();
        // The summary describes a pull in more detail.
        diagnosis
            .reasons
            .extend(service.describe_pull().is_none().then_some(gate.summary));
    }
    for slot in &service.metadata.stopped_slots {
        let name = format!("{}.{slot}", service.name);
        diagnosis.reasons.push(format!("{name} was stopped by a user"));
        if diagnosis.hint.is_empty() {
            diagnosis.hint = hint!("start it with {}", Remedy::StartService(remedies::target(service)));
        }
    }
    if let Some(cron) = &service.spec.cron {
        diagnosis.reasons.extend(runs(cron, service));
    } else if desired::wanted(state, service).slots.is_empty() {
        match explain_removed_directory(&service.spec, |node| state.node(node).is_some()) {
            Some(why) => {
                diagnosis.hint = why.to_hint();
                diagnosis.reasons.push(why.summary);
            }
            None => diagnosis.reasons.push(no_replicas_reason(service)),
        }
    }
    diagnosis.reasons.extend(scaling(state, service));
    diagnosis.reasons.extend(exposure::describe_retained(state, service));
    if let Some(other) = job_end::retained_for(state, service) {
        let reason = format!("is retained beyond its TTL while {} depends on it", other.object());
        diagnosis.reasons.push(reason);
    }
    let mut by_reason = ReasonList::default();
    for replica in state.replicas_of(service.id) {
        let Some((reason, hint)) = blocked_by_node(state, replica) else {
            continue;
        };
        by_reason.add(replica, reason);
        diagnosis.hint = hint;
        diagnosis.replicas.push(replica.id);
    }
    let mut replicas: Vec<&Replica> = state
        .replicas_of(service.id)
        .filter(|replica| replica.desired == Desired::Run)
        .collect();
    replicas.sort_by_key(|replica| (replica.slot, std::cmp::Reverse((replica.created_at, replica.id))));
    diagnosis.reasons.extend(relocations(state, &replicas));
    replicas.dedup_by_key(|replica| replica.slot);
    // A replica that is blocked by its node has named the path already.
    let first = replicas.first().filter(|_| diagnosis.replicas.is_empty());
    let shared_path = first.and_then(|replica| volumes::path_group::explain(state, replica));
    for replica in replicas.iter().filter(|replica| !replica.is_endpoint()) {
        let Some(text) = not_serving_reason(replica) else {
            continue;
        };
        by_reason.add(replica, text);
        if diagnosis.replicas.len() < REPLICAS_NAMED {
            diagnosis.reasons.extend(describe_preemption(state, replica));
        }
        diagnosis.replicas.push(replica.id);
        if diagnosis.hint.is_empty() {
            diagnosis.hint = hint(state, replica);
        }
    }
    for (replica, text) in replicas.iter().filter_map(|replica| Some((replica, warning(replica)?))) {
        by_reason.add(replica, text.to_string());
    }
    for replica in replicas {
        let Some(stay) = volume_data_note(replica).filter(|_| service.spec.has_local_data()) else {
            continue;
        };
        by_reason.add(replica, format!("{} ({})", stay.reason, names(state, &stay.nodes)));
        // A hint about why it is not serving takes precedence.
        if diagnosis.hint.is_empty() {
            diagnosis.hint = "set 'x-gantry: {placement: {volumes: stay}}' to pin replicas to their volume data".into();
        }
    }
    if let Some((_, hint)) = crate::deletion_blocker(state, service) {
        diagnosis.hint = hint;
    }
    for (names, reason) in by_reason.named(state) {
        // The summary names only one of the replicas.
        let is_stuck = !progress.failed && !service.deleting && !service.spec.mode.is_job();
        if diagnosis.replicas.len() > 1 && is_stuck && diagnosis.summary.contains(&reason) {
            diagnosis.summary = format!("{} of {} ready", progress.ready, progress.wanted);
        }
        let is_repeated =
            diagnosis.summary.contains(&reason) || diagnosis.reasons.iter().any(|line| line.contains(&reason));
        let is_pulling = service.spec.image_pull.pending && progress.ready == 0;
        if !is_pulling && !is_repeated {
            diagnosis.reasons.push(format!("{names}: {reason}"));
        }
        diagnosis.replica_reason.get_or_insert((names, reason));
    }
    diagnosis.reasons.extend(shared_path);
    diagnosis
}

/// Adds the roles, and what keeps a planned change from stopping a replica.
fn explain_members(state: &State, service: &Service, diagnosis: &mut Diagnosis) {
    let turn = roles::describe_turn(state, service);
    // Not for one that waits for another member: that would take two out of service.
    let mut members = state.replicas_of(service.id).filter(|replica| replica.is_active());
    if let Some(member) = members.find(|replica| replica.handover().is_some()) {
        let name = format!("{}/{}", member.namespace, member.name());
        diagnosis.hint =
            format!("to stop it without its handover, run `gantry stop {name}`, and then `gantry start {name}`").into();
    }
    let wait = turn.or_else(|| exhausted_budget(state, service));
    let lines = wait.into_iter().chain(roles::describe(state, service));
    diagnosis
        .reasons
        .extend(lines.filter(|line| !diagnosis.summary.contains(line)));
}

/// Describes the preemption that has left a replica without a node.
fn describe_preemption(state: &State, replica: &Replica) -> Option<String> {
    if replica.node.is_some() {
        return None;
    }
    let earlier = state
        .replicas_of(replica.service)
        .filter(|other| other.slot == replica.slot && other.id != replica.id);
    let reason = &earlier.max_by_key(|other| other.created_at)?.desired_reason;
    reason
        .is(StopCause::Preempted)
        .then(|| format!("{} was {reason}", display_name(state, replica)))
}

/// Describes the moves in progress, and those that were cancelled and may not be repeated yet.
fn relocations(state: &State, replicas: &[&Replica]) -> Vec<String> {
    let moving = replicas
        .iter()
        .filter(|replica| replica.is_active() && replica.extra.relocation.is_some());
    let lines = moving.filter_map(|replica| {
        let text = relocate::explain(state, replica)?;
        Some(format!("{} {text}", display_name(state, replica)))
    });
    lines.take(REPLICAS_NAMED).collect()
}

/// Describes a running rollout, and the remedy if it cannot continue by itself.
fn explain_running_rollout(state: &State, service: &Service, rollout: &Rollout, diagnosis: &mut Diagnosis) {
    diagnosis.reasons.push(match rollout.from == rollout.to {
        true => format!("rollout back to revision {} is running", rollout.to),
        false => format!("rollout from revision {} to {} is running", rollout.from, rollout.to),
    });
    diagnosis.reasons.extend(rollout::describe_monitor_wait(service));
    if let Some(trial) = rollout.running_trial().filter(|trial| !trial.summary.is_empty()) {
        diagnosis.reasons.push(trial.summary.clone());
        diagnosis.hint = hint!(
            "wait for the verdict, continue without one with {}, or roll back with {}",
            Remedy::PromoteRollout(remedies::target(service)),
            Remedy::AbortRollout(remedies::target(service))
        );
    }
    if let Some(pod) = halting_pod(state, service, rollout) {
        let reason = format!("it replaces no pod while {pod}, of an earlier template, is not ready");
        diagnosis.reasons.push(reason);
        let namespace = &service.namespace;
        diagnosis.hint = format!("if it cannot become ready, run `kubectl delete pod {pod} -n {namespace}`").into();
    }
}

/// Returns the outdated pod that halts an ordered rollout. As in Kubernetes (kubernetes/kubernetes#67250), not even a corrected
/// template replaces it.
fn halting_pod(state: &State, service: &Service, rollout: &Rollout) -> Option<String> {
    if !stateful::is_ordered(service) || strategy::engine_of(&service.spec, rollout.kind).limits().is_none() {
        return None;
    }
    let mut outdated = state
        .replicas_of(service.id)
        .filter(|replica| replica.revision != rollout.to);
    pod_name(
        state,
        outdated.find(|replica| replica.is_active() && !replica.is_ready())?,
    )
}

/// Suggests how to go on after a bad verdict.
fn failed_trial_hint(state: &State, service: &Service, rollout: &Rollout, trial: &Trial) -> Hint {
    let test = rollout
        .failed_test()
        .and_then(|run| state.service_named(&service.namespace, run));
    let logs = remedies::service_logs(test.unwrap_or(service));
    let abort = Remedy::AbortRollout(remedies::target(service));
    let resume = Remedy::ResumeRollout(remedies::target(service));
    let promote = Remedy::PromoteRollout(remedies::target(service));
    match trial.is_in_place {
        true => hint!(
            "the new revision keeps its traffic: see {}, then apply a corrected manifest, or roll back with {} if the old revision can \
             use the data as it is now; repeat the trial with {}, or override it with {}",
            logs,
            abort,
            resume,
            promote
        ),
        false => hint!(
            "see {}, then apply a corrected manifest, or roll back with {}; repeat the trial with {}, or override it with {}",
            logs,
            abort,
            resume,
            promote
        ),
    }
}

/// Suggests how to go on with a paused rollout. A rollback would not undo a migration.
fn paused_hint(state: &State, service: &Service, rollout: &Rollout) -> Hint {
    let abort = Remedy::AbortRollout(remedies::target(service));
    let resume = Remedy::ResumeRollout(remedies::target(service));
    match (rollout.paused_by_user, depends::is_migration(state, service)) {
        (true, true) => hint!("continue with {}", resume),
        (true, false) => hint!("continue with {}, or roll back with {}", resume, abort),
        (false, true) => hint!("see {}, fix the cause and apply again", remedies::service_logs(service)),
        (false, false) if let Some(trial) = rollout.failed_trial() => failed_trial_hint(state, service, rollout, trial),
        (false, false) => hint!(
            "inspect the failed replicas, then apply a corrected manifest, or roll back with {}, \
             or ignore the failure with {}",
            abort,
            resume
        ),
    }
}

/// Describes the earlier revision that serves instead of one that has failed.
fn still_serving(state: &State, service: &Service, has_failed: bool) -> Option<String> {
    let rollout = service.rollout.as_deref().filter(|_| has_failed)?;
    let serving = state.replicas_of(service.id).filter(|replica| {
        let is_up = replica.node.is_some_and(|node| state.is_ready(node));
        is_up
            && replica.is_endpoint()
            && (replica.revision != service.revision || rollout.kind == RolloutKind::Rollback)
    });
    let revisions: Vec<u32> = serving.map(|replica| replica.revision).collect();
    let newest = revisions.iter().max()?;
    Some(format!(
        "revision {newest} still serves, with {}",
        plural(revisions.len(), "replica")
    ))
}

/// Returns the message of the `Failed` condition, unless the status is of an earlier generation.
fn stored_failure<'a>(state: &'a State, service: &Service) -> Option<&'a str> {
    let status = state
        .status_of(service.id)
        .filter(|status| status.observed_generation == service.generation())?;
    Some(status.condition(ConditionKind::Failed)?.message.as_str())
}

/// Why a replica has no successor although its node is down or drained, or why its node lacks a volume, and a hint.
fn blocked_by_node(state: &State, replica: &Replica) -> Option<(String, Hint)> {
    let keys = std::cell::LazyCell::new(|| volumes::keys_of(state, replica));
    let mut unfinished = state.volume_moves().filter(|volume_move| {
        replica.is_active() && (!volume_move.phase.has_outcome() || state.holds_users(volume_move))
    });
    if let Some(record) = unfinished.find(|volume_move| keys.iter().any(|key| volume_move.keys.contains(key))) {
        if let Some(why) = copies::await_data(state, replica).filter(|_| record.phase == MovePhase::Standby) {
            return Some((
                format!("{}; {}", volume_moves::describe(state, record), why.summary),
                why.to_hint(),
            ));
        }
        let volume = record.keys.iter().find_map(|key| state.volume(key));
        let hint = volume.filter(|_| record.phase == MovePhase::Standby).map(|volume| {
            hint!(
                "run {}; to start without the data, remove x-gantry.standby from the volume",
                Remedy::PromoteVolume {
                    volume: copies::argument(volume),
                    force: false
                }
            )
        });
        return Some((volume_moves::describe(state, record), hint.unwrap_or_default()));
    }
    let is_running = replica.is_active() && replica.node.is_some();
    let dispute = is_running.then(|| copies::hold(state, replica)).flatten();
    (dispute.map(|why| (why.summary.clone(), why.to_hint())))
        .or_else(|| volumes::explain(state, replica))
        .or_else(|| fence::explain(state, replica))
        .or_else(|| attachments::explain_attachment(state, replica).map(|why| (why.summary.clone(), why.to_hint())))
        .or_else(|| attachments::explain_mounted(state, replica))
}

/// Maximum number of replicas named per reason.
const REPLICAS_NAMED: usize = 3;

/// Distinct reasons in insertion order, each with its replicas.
#[derive(Default)]
struct ReasonList<'a>(BTreeMap<String, (usize, Vec<&'a Replica>)>);

impl<'a> ReasonList<'a> {
    fn add(&mut self, replica: &'a Replica, reason: String) {
        let place = self.0.len();
        self.0.entry(reason).or_insert((place, Vec::new())).1.push(replica);
    }

    /// Iterates over the names of the replicas that share a reason, and that reason.
    fn named(self, state: &State) -> impl Iterator<Item = (String, String)> {
        let mut reasons = Vec::from_iter(self.0);
        reasons.sort_by_key(|(_, (place, _))| *place);
        reasons.into_iter().map(move |(reason, (_, mut replicas))| {
            // A replica and its pending successor have the same name.
            replicas.sort_by_key(|replica| replica.slot);
            replicas.dedup_by_key(|replica| replica.slot);
            let named = Vec::from_iter(
                replicas
                    .iter()
                    .take(REPLICAS_NAMED)
                    .map(|replica| display_name(state, replica)),
            )
            .join(", ");
            match replicas.len().saturating_sub(REPLICAS_NAMED) {
                0 => (named, reason),
                more => (format!("{named} and {more} more"), reason),
            }
        })
    }
}

/// Returns the note recorded when the replica was placed away from its volume data.
fn volume_data_note(replica: &Replica) -> Option<&NodeRejection> {
    let explanation = replica.explanation.as_ref().filter(|_| replica.node.is_some())?;
    explanation
        .rejections
        .iter()
        .find(|rejection| rejection.filter == Filter::VolumeData)
}

/// Describes an exhausted disruption budget while replicas are being replaced by a rollout or a node drain.
fn exhausted_budget(state: &State, service: &Service) -> Option<String> {
    if service.rollout.as_deref().is_some_and(Rollout::is_running) {
        return budget::update_blocker(state, service);
    }
    let drained = state.replicas_of(service.id).filter(|replica| {
        let node = replica.node.and_then(|node| state.node(node));
        node.is_some_and(|node| node.availability == Availability::Drain)
    });
    budget::first_eviction_blocker(state, drained)
}

/// Describes the autoscaling bounds and the last scaling event.
fn scaling(state: &State, service: &Service) -> Option<String> {
    let autoscale = service.spec.autoscale.as_ref()?;
    let object = service.reference();
    let mut events = state
        .events()
        .filter(|event| event.kind == EventKind::Autoscaled && event.object == object);
    let last = events.next_back().map(|event| format!("; last {}", event.message));
    Some(format!(
        "is autoscaled between {} and {} replicas{}",
        autoscale.min,
        autoscale.max,
        last.unwrap_or_default()
    ))
}

/// Describes a cron job's last and next runs.
fn runs(cron: &CronSpec, service: &Service) -> Vec<String> {
    let at = |when: Option<Timestamp>| when.and_then(|when| local_time(cron, when));
    let due = service.job.last_due;
    let success = service.job.last_success;
    // Only the last due time is stored, so compute the next run from it.
    let since = due.unwrap_or_default().max(service.updated_at);
    let next = next_run(cron, since).filter(|_| !cron.suspend);
    let mut reasons = Vec::new();
    reasons.extend(at(due).map(|at| format!("was last due at {at}")));
    reasons.extend(at(success).map(|at| format!("a run last succeeded at {at}")));
    reasons.extend(at(next).map(|at| format!("is next due at {at}")));
    if time_zone(&cron.time_zone).is_none() {
        reasons.push(format!("its time zone {} is unknown: it never runs", cron.time_zone));
    }
    reasons
}

fn no_replicas_reason(service: &Service) -> String {
    match service.spec.mode {
        gantry_model::spec::Mode::Global | gantry_model::spec::Mode::GlobalJob => {
            "no active node satisfies its constraints".to_string()
        }
        gantry_model::spec::Mode::Replicated { .. } | gantry_model::spec::Mode::ReplicatedJob { .. } => {
            "it is scaled to zero".to_string()
        }
    }
}

fn explain_replica(state: &State, replica: &Replica) -> Diagnosis {
    let mut reasons = Vec::from_iter(pod_name(state, replica).map(|pod| format!("is the Kubernetes pod {pod}")));
    if replica.desired > Desired::Run {
        reasons.push(format!(
            "requested to {}: {}",
            verb(replica.desired),
            replica.desired_reason
        ));
    }
    if !replica.observed.message.is_empty() {
        reasons.push(replica.observed.message.to_string());
    }
    reasons.extend(relocate::explain(state, replica));
    for changed in &replica.metadata().changes.images {
        if !changed.pull.error.is_empty() {
            reasons.push(format!("lacks its new image {}: {}", changed.image, changed.pull.error));
        }
    }
    reasons.extend(last_exit(replica));
    reasons.extend(auxiliary_exit(replica));
    reasons.extend(health(replica));
    reasons.extend(unready_containers(replica));
    reasons.extend(node_problem(state, replica));
    let fence = blocked_by_node(state, replica);
    let held = fence.as_ref().map(|(reason, _)| reason.clone());
    reasons.extend(held.or_else(|| volumes::path_group::explain(state, replica)));
    if let Some(explanation) = &replica.explanation {
        reasons.push(explanation.summary.clone());
        reasons.extend(explanation.rejections.iter().map(|rejection| {
            format!(
                "{}: {} ({})",
                rejection.filter,
                rejection.reason,
                names(state, &rejection.nodes)
            )
        }));
    }
    if replica.holds_resources() {
        reasons.extend(replica.extra.devices.iter().map(describe_device));
    }
    Diagnosis {
        object: replica_object(state, replica),
        summary: summary(state, replica),
        reasons,
        replica_reason: None,
        hint: fence.map_or_else(|| hint(state, replica), |(_, hint)| hint),
        replicas: vec![replica.id],
    }
}

fn describe_device(grant: &DeviceGrant) -> String {
    match grant.permille {
        0 | WHOLE_DEVICE => format!("has device {}", grant.name),
        permille => format!("has {} of device {}", format_devices(permille), grant.name),
    }
}

fn verb(desired: Desired) -> &'static str {
    match desired {
        Desired::Run => "run",
        Desired::Drain => "drain",
        Desired::Stop => "stop",
        Desired::Remove => "be removed",
    }
}

fn summary(state: &State, replica: &Replica) -> String {
    let phase = replica.observed.phase;
    let place = replica
        .node
        .map(|node| format!(" on node {}", state.node_name(node)))
        .unwrap_or_default();
    let node = replica.node.and_then(|node| state.node(node));
    if !phase.is_terminal() && node.is_some_and(|node| node.was_shut_down()) {
        return format!("stopped{place}");
    }
    if !phase.is_terminal() && node.is_some_and(|node| node.status == NodeStatus::Down) {
        return format!("unknown{place}; last reported as {phase}");
    }
    match (phase, replica.observed.ready) {
        (Phase::Running, true) => format!("running and ready{place}"),
        (Phase::Running, false) => format!("running, not ready{place}"),
        _ => format!("{phase}{place}"),
    }
}

fn health(replica: &Replica) -> Option<String> {
    match replica.observed.health {
        Health::Unhealthy => Some("its health check is failing".to_string()),
        Health::Starting if replica.observed.phase == Phase::Running => {
            Some("waiting for its first health check".to_string())
        }
        Health::Starting | Health::None | Health::Healthy => None,
    }
}

/// Describes the containers of a replica with several that are not ready, except completed ones.
fn unready_containers(replica: &Replica) -> impl Iterator<Item = String> {
    let containers = replica.observed.containers.iter();
    let unready = containers.filter(move |container| replica.is_active() && container.is_awaited());
    unready.map(|container| {
        let mut line = format!("container {} is {} and not ready", container.name, container.state);
        if container.restarts > 0 {
            line += &format!(" after {}", gantry_model::plural(container.restarts, "restart"));
        }
        if !container.message.is_empty() {
            line += &format!(": {}", container.message);
        }
        line
    })
}

fn node_problem(state: &State, replica: &Replica) -> Option<String> {
    let id = replica.node?;
    match state.node(id) {
        None => Some(format!("node {id} was removed from the cluster")),
        Some(node) if node.was_shut_down() => Some(format!("node {} was shut down", node.name)),
        Some(node) if node.status == NodeStatus::Down => Some(format!("node {} is down", node.name)),
        Some(_) => None,
    }
}

fn hint(state: &State, replica: &Replica) -> Hint {
    let oom = replica.observed.last_exit.is_some_and(|exit| exit.oom_killed);
    match replica.observed.phase {
        Phase::Pending => replica
            .explanation
            .as_ref()
            .map(|why| why.to_hint())
            .unwrap_or_default(),
        Phase::Preparing | Phase::Rejected if has_failed_init(state, replica) => logs_hint(state, replica),
        Phase::Rejected => "check the image and mounts; the replica is retried automatically".into(),
        Phase::Running if replica.observed.is_paused() => {
            let name = display_name(state, replica);
            format!("let it continue with `gantry unpause {}/{name}`", replica.namespace).into()
        }
        Phase::Running | Phase::Failed if oom => {
            OomCause::remedy(replica.observed.last_exit.and_then(|exit| exit.oom_cause)).into()
        }
        Phase::Failed => logs_hint(state, replica),
        Phase::Running if !replica.observed.ready => logs_hint(state, replica),
        Phase::Preparing if replica.observed.last_restarted().is_some() => logs_hint(state, replica),
        Phase::Assigned | Phase::Preparing | Phase::Starting | Phase::Running => Hint::default(),
        Phase::Completed | Phase::Stopped | Phase::Lost => Hint::default(),
    }
}

/// Whether an init container, not a sidecar, has exited without completing.
fn has_failed_init(state: &State, replica: &Replica) -> bool {
    let Some(spec) = state.effective_spec(replica) else {
        return false;
    };
    let mut init = spec
        .template
        .init_containers
        .iter()
        .zip(replica.observed.containers.iter());
    init.any(|(container, status)| !container.sidecar && status.is_awaited() && status.last_exit.is_some())
}

/// Refers to the logs of the container that has failed or is not ready.
fn logs_hint(state: &State, replica: &Replica) -> Hint {
    if replica.node.is_some_and(|node| state.node(node).is_none()) {
        return "its logs were removed with its node; run it again to get new ones".into();
    }
    let observed = &replica.observed;
    let awaited = observed
        .containers
        .iter()
        .filter(|container| container.is_awaited() && container.started_at.is_some());
    // The first exit is the cause: the other containers are stopped after it.
    let cause =
        awaited.min_by_key(|container| (container.last_exit.is_none(), container.last_exit.map(|exit| exit.at)));
    let container = cause.map(|container| container.name.to_string());
    hint!("see {}", remedies::replica_logs(state, replica, container))
}

fn names(state: &State, nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(|node| state.node_name(*node)).collect();
    names.join(", ")
}
