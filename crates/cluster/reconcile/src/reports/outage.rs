//! Decides whether a service has an outage: it should serve, does not, and is not merely starting.
//!
//! # Example
//!
//! The service `db` has one replica, and a volume on node alpha.
//!
//! 1. Its first replica initializes the database for a minute. The service is [unavailable](is_unavailable), but that is expected.
//! 2. An update stops the replica and starts another. That is expected too, for five minutes or until the service has failed.
//! 3. Alpha loses power. That is an [`Outage`] at once, with the text of `explain` and the age of the volume's newest copy.

use std::collections::BTreeSet;

use gantry_model::limits::truncate;
use gantry_model::object::{ConditionKind, ConditionReason, Replica, Service, ServiceStatus, VolumeRecord};
use gantry_model::{DurationMs, Hint, Timestamp};
use gantry_scheduler::serves;
use gantry_state::State;

use crate::reports::explain::{Target, explain};
use crate::reports::roles::missing_primary;
use crate::requirements::depends::is_migration;
use crate::storage::unprotected::is_unprotected;
use crate::storage::usable_copies::SpareCopy;

/// How long a new replica may take to become ready, unless its health check has a longer start period. The progress deadline is no
/// substitute, because a service may have none.
const START_GRACE: DurationMs = DurationMs::secs(300);

/// How long new members may take to elect their first primary.
const ELECTION_GRACE: DurationMs = DurationMs::secs(60);

/// Leaves room for the copies in an alert, whose text is limited.
const CAUSE_BYTES_MAX: usize = 300;

/// Why a service does not serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outage {
    /// What the service waits for, followed by the newest copy of each of its volumes.
    pub reason: String,
    /// What to do; may be empty.
    pub hint: Hint,
}

/// Returns whether a service should have a ready replica or a primary, and has none. Only with roles does it visit the replicas.
#[must_use]
pub fn is_unavailable(state: &State, service: &Service) -> bool {
    let spec = &service.spec;
    let is_off = service.deleting || service.suspension.is_some();
    if is_off || spec.mode.is_job() || spec.cron.is_some() || spec.is_one_off() {
        return false;
    }
    let Some(status) = state.status_of(service.id) else {
        return false;
    };
    let counts = status.replicas;
    // A service that is not restarted may end like a job.
    let should_serve = counts.completed < counts.desired;
    should_serve && (counts.ready == 0 || missing_primary(state, service).is_some()) && !is_migration(state, service)
}

/// Returns the outage of a service, unless it serves or is not expected to.
#[must_use]
pub fn outage(state: &State, service: &Service, now: Timestamp) -> Option<Outage> {
    let status = state.status_of(service.id)?;
    if !is_unavailable(state, service) || is_expected(state, service, status, now) {
        return None;
    }
    // The stored status follows the replicas with a delay.
    let has_recovered = state.replicas_of(service.id).any(|replica| serves(state, replica));
    if has_recovered && missing_primary(state, service).is_none() {
        return None;
    }
    let diagnosis = explain(state, Target::Service(service.id))?;
    let waiting = diagnosis
        .replica_reason
        .map(|(replicas, reason)| format!("{replicas}: {reason}"));
    let cause = match (missing_primary(state, service), waiting) {
        (Some(claims), Some(waiting)) => format!("{claims}; {waiting}"),
        (Some(cause), None) | (None, Some(cause)) => cause,
        (None, None) => diagnosis.summary,
    };
    let mut clauses = vec![truncate(&cause, CAUSE_BYTES_MAX).to_string()];
    let records = records_of(state, service);
    clauses.extend(records.filter_map(|record| describe_newest_copy(state, record, now)));
    Some(Outage {
        reason: clauses.join("; "),
        hint: diagnosis.hint,
    })
}

/// Returns whether a start, an update or a user explains why no replica is ready.
fn is_expected(state: &State, service: &Service, status: &ServiceStatus, now: Timestamp) -> bool {
    let reason = status
        .condition(ConditionKind::Converged)
        .map(|condition| condition.reason);
    // The outage is that of the dependency.
    if matches!(
        reason,
        Some(ConditionReason::WaitingForDependency | ConditionReason::DependencyFailed)
    ) {
        return true;
    }
    let replicas = Vec::from_iter(state.replicas_of(service.id));
    let has_lost_node = replicas
        .iter()
        .any(|replica| replica.node.is_some_and(|node| !state.is_ready(node)));
    if has_lost_node || status.condition(ConditionKind::Failed).is_some() {
        return false;
    }
    let grace = start_grace(service);
    if replicas.iter().all(|replica| replica.node.is_none()) {
        return reason == Some(ConditionReason::PullingImage) || now.since(service.updated_at) < grace;
    }
    // Members that have all just started may be ready before they have elected a primary.
    let mut active = replicas.iter().filter(|replica| replica.is_active());
    let is_electing = status.replicas.ready > 0 && active.all(|replica| awaits_first_election(replica, now));
    is_electing || replicas.iter().any(|replica| is_in_transition(replica, grace, now))
}

/// Returns whether a member is new, and nothing that it has reported shows that there has been a primary.
fn awaits_first_election(replica: &Replica, now: Timestamp) -> bool {
    let status = replica.observed.member();
    let has_known_primary = status.is_some_and(|status| status.epoch > 0 || status.was_primary);
    now.since(replica.created_at) < ELECTION_GRACE && !has_known_primary
}

fn start_grace(service: &Service) -> DurationMs {
    let containers = service.spec.containers();
    let checks = containers.filter_map(|container| container.healthcheck.as_deref());
    checks.map(|check| check.start_period).fold(START_GRACE, Ord::max)
}

/// Returns whether a replica is being stopped, is paused, or is starting for the first time.
fn is_in_transition(replica: &Replica, grace: DurationMs, now: Timestamp) -> bool {
    let observed = &replica.observed;
    let Some(assigned_at) = replica.assigned_at.get().filter(|_| !observed.phase.is_terminal()) else {
        return false;
    };
    let is_starting = observed.ready_since.is_none() && now.since(assigned_at) < grace;
    is_starting || !replica.is_active() || observed.is_paused()
}

/// Returns the records of the data that the service's replicas wait for or use.
fn records_of<'a>(state: &'a State, service: &Service) -> impl Iterator<Item = &'a VolumeRecord> + use<'a> {
    let replicas = state.replicas_of(service.id).filter(|replica| replica.is_active());
    let claims = replicas.flat_map(|replica| state.claims_of(replica));
    let keys: BTreeSet<String> = claims.filter(|claim| claim.pinned).map(|claim| claim.key).collect();
    keys.into_iter().filter_map(|key| state.volume(&key))
}

/// Describes the newest copy or backup of a volume, or that it has none although it needs one.
fn describe_newest_copy(state: &State, record: &VolumeRecord, now: Timestamp) -> Option<String> {
    let volume = record.kind.describe(&record.name);
    let spares = SpareCopy::of(state, record).into_iter();
    let elsewhere = spares.filter(|spare| spare.node.id != record.node);
    let copies = elsewhere.filter_map(|spare| Some((spare.taken_at(state)?, format!("on node {}", spare.node.name))));
    let backed_up_at = record.backup.as_ref().and_then(|status| status.succeeded_at);
    let backup = backed_up_at.map(|at| (at, "a backup".to_string()));
    let Some((at, place)) = copies.chain(backup).max() else {
        let has_policy = state.backup_policy(record).is_some() || state.standby_policy(record).is_some();
        return (has_policy || is_unprotected(state, record)).then(|| format!("there is no copy of {volume}"));
    };
    let age = DurationMs::secs(now.since(at).0 / 1000);
    Some(format!("the newest copy of {volume} is {place}, and {age} old"))
}
