//! The numbered releases of a project: when one is stored, how they differ, and which one a rollback returns to.
//!
//! **Invariant:** a release is stored in the transaction that it describes, and an apply that changes nothing stores none.
//! Out of scope: the content of a release, which the state fills in, and restoring one (`project_rollback`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::explain::WaitReason;
use gantry_model::object::{
    ConditionKind, ConditionReason, DataRecord, RELEASES_KEPT, Release, Replica, Service, ServiceStatus,
};
use gantry_model::phase::{Phase, StateReason};
use gantry_model::spec::{Application, DataKind, ServiceSpec};
use gantry_model::{ChangeDetail, DurationMs, Name, Timestamp};
use gantry_state::{Key, Op, Precondition, State, Transaction};

use super::data;
use crate::admission::specs::{diff, images};
use crate::admission::{Action, Change, Decision, TransactionBuilder, unchanged};

/// How long after a release the failure of one of its services counts against it. It exceeds the default progress deadline.
const FAILURE_WINDOW: DurationMs = DurationMs::secs(15 * 60);

/// A release that is superseded sooner than this after its replicas were created has had no chance to become healthy.
const START_PERIOD: DurationMs = DurationMs::secs(5);

/// Adds a release to the apply of `application`, and returns its number. An apply that leaves the project as it is gets none.
/// The release omits `orphans`, which are to be deleted once it has proven to work.
pub fn record_apply(
    state: &State,
    application: &Application,
    orphans: &BTreeSet<Name>,
    author: &str,
    decision: &mut Decision,
) -> Option<u32> {
    let namespace = &application.namespace;
    let transaction = &mut decision.transaction;
    let current = state.releases(namespace).next_back();
    let applied = application.services.iter().filter(|(_, spec)| is_in_project(spec));
    let applied: BTreeSet<Name> = applied.map(|(name, _)| name.clone()).collect();
    // The manifest may have caught up with a change that was made to the service directly.
    let is_in_release = |name: &Name| {
        let released = current.and_then(|release| release.spec(name));
        let both = released.zip(state.service_named(namespace, name));
        both.is_some_and(|(released, service)| released.template == service.spec.template)
    };
    let is_dropped = |name: &Name| orphans.contains(name) && !application.services.contains_key(name);
    let drops_orphans = current.is_some_and(|release| release.services.keys().any(is_dropped));
    if !changes_project(state, transaction) && !drops_orphans && applied.iter().all(is_in_release) {
        return None;
    }
    let mut release = successor(state, namespace, author, transaction, applied);
    release.services.retain(|name, _| !is_dropped(name));
    Some(store(state, transaction, release))
}

/// Adds a release to a write of the cluster itself, if that changes a service of the current release.
pub(crate) fn record_update(state: &State, namespace: &Name, author: &str, transaction: &mut Transaction) {
    let Some(current) = state.releases(namespace).next_back() else {
        return;
    };
    let mut written = transaction.ops.iter().filter_map(Op::service);
    if written.any(|service| current.services.contains_key(&service.name)) {
        let release = successor(state, namespace, author, transaction, BTreeSet::new());
        store(state, transaction, release);
    }
}

/// Returns whether a release can have a service with this spec.
pub(crate) fn is_in_project(spec: &ServiceSpec) -> bool {
    !spec.is_one_off() && !spec.behavior.outside_project()
}

/// Returns whether a transaction creates, deletes or changes a service of a project, or makes one pull its images.
pub(crate) fn changes_project(state: &State, transaction: &Transaction) -> bool {
    let mut written = transaction.ops.iter().filter_map(Op::service);
    written.any(|service| {
        let is_changed = state
            .service(service.id)
            .is_none_or(|stored| stored.deleting || stored.spec != service.spec);
        is_in_project(&service.spec) && (is_changed || service.deleting || service.next_pull().is_some())
    })
}

/// Returns the next release of a project. It has `services`, and those of the current release that outlast the transaction.
pub(crate) fn successor(
    state: &State,
    namespace: &Name,
    author: &str,
    transaction: &Transaction,
    mut services: BTreeSet<Name>,
) -> Release {
    let current = state.releases(namespace).next_back();
    let written = transaction.ops.iter().filter_map(Op::service);
    let deleted: BTreeSet<&Name> = written
        .filter(|service| service.deleting)
        .map(|service| &service.name)
        .collect();
    let earlier = current.iter().flat_map(|release| release.services.keys());
    let stays = |name: &&Name| !deleted.contains(name) && deployed(state, namespace, name).is_some();
    services.extend(earlier.filter(stays).cloned());
    Release {
        namespace: namespace.clone(),
        number: current.map_or(1, |release| release.number.saturating_add(1)),
        author: author.to_string(),
        created_at: transaction.at,
        restores: None,
        services: services.into_iter().map(|name| (name, None)).collect(),
        data: Vec::new(),
        failed: BTreeSet::new(),
        jobs: BTreeSet::new(),
        left_volumes: BTreeMap::new(),
    }
}

/// Returns the service that has this name in a project, unless it is being deleted.
pub(crate) fn deployed<'a>(state: &'a State, namespace: &Name, name: &Name) -> Option<&'a Service> {
    let service = state.service_named(namespace, name);
    service.filter(|service| !service.deleting && is_in_project(&service.spec))
}

/// Appends a new release to a transaction that has written its services, and returns its number.
pub(crate) fn store(state: &State, transaction: &mut Transaction, release: Release) -> u32 {
    let number = release.number;
    let stored: Vec<&Release> = state.releases(&release.namespace).collect();
    if let Some(current) = stored.last() {
        transaction.require.push(unchanged(state, key(current)));
        transaction
            .ops
            .extend(outcome_write(state, current, release.created_at));
    }
    if stored.len() >= RELEASES_KEPT {
        // Neither idle pulls nor a series of failures may evict the last release that has worked.
        let fallback = previous(state, &release.namespace).map(|release| release.number);
        let is_spare = |release: &&Release| Some(release.number) != fallback;
        let earlier = &stored[..stored.len() - 1];
        let repeated = earlier.windows(2).filter(|pair| is_same(state, pair[0], pair[1]));
        let mut candidates = repeated.map(|pair| pair[1]).chain(earlier.iter().copied());
        let evicted = candidates.find(is_spare);
        transaction.ops.extend(evicted.map(|release| Op::Delete(key(release))));
    }
    transaction.require.push(Precondition::Absent(key(&release)));
    transaction.ops.push(Op::put(release));
    number
}

fn key(release: &Release) -> Key {
    Key::Release(release.namespace.to_string(), release.number)
}

/// Stores what the services show about the current release, before they are deleted.
pub(crate) fn keep_outcome(builder: &mut TransactionBuilder<'_>, namespace: &Name) {
    let state = builder.state;
    if let Some(current) = state.releases(namespace).next_back()
        && let Some(write) = outcome_write(state, current, builder.now)
    {
        builder.require_unchanged(key(current));
        builder.ops.push(write);
    }
}

/// Makes a stop store the failures of the current release, which its services then no longer show.
pub(crate) fn keep_failures(state: &State, namespace: &Name, transaction: &mut Transaction) {
    let Some(current) = state.releases(namespace).next_back() else {
        return;
    };
    let concluded = with_outcome(state, current);
    if concluded.failed != current.failed {
        transaction.require.push(unchanged(state, key(current)));
        transaction.ops.push(Op::put(concluded.outline()));
    }
}

/// Deletes the releases of a project.
pub(crate) fn delete_all(builder: &mut TransactionBuilder<'_>, namespace: &Name) {
    let releases = builder.state.releases(namespace);
    builder.ops.extend(releases.map(|release| Op::Delete(key(release))));
}

/// Returns the write that completes a release which ends at `now`. What has not become healthy until then has failed.
fn outcome_write(state: &State, current: &Release, now: Timestamp) -> Option<Op> {
    let concluded = conclude(state, current, Some(now));
    (concluded.failed != current.failed || concluded.jobs != current.jobs).then(|| Op::put(concluded.outline()))
}

/// Returns a release with the failures and completions that its services show, if it is the current one. The others have theirs.
#[must_use]
pub fn with_outcome(state: &State, release: &Release) -> Release {
    conclude(state, release, None)
}

fn conclude(state: &State, release: &Release, ended_at: Option<Timestamp>) -> Release {
    let mut concluded = release.clone();
    let mut newest = state.releases(&release.namespace).rev();
    if newest.next().is_none_or(|current| current.number != release.number) {
        return concluded;
    }
    let predecessor = newest.next();
    for (name, spec) in release.specs() {
        let Some(service) = deployed(state, &release.namespace, name) else {
            continue;
        };
        let earlier = predecessor.and_then(|earlier| earlier.spec(name));
        let is_unchanged = earlier.is_some_and(|earlier| !earlier.replaces_replicas(spec));
        let ends_unproven = || ended_at.is_some_and(|now| is_unproven(state, service, now));
        let is_retried = predecessor.is_some_and(|earlier| earlier.failed.contains(name)) && release.restores.is_none();
        if (!is_unchanged || is_retried) && (has_failed(state, service, release) || ends_unproven()) {
            concluded.failed.insert(name.clone());
        } else if has_recovered(state, service) {
            concluded.failed.remove(name);
        }
        let was_job = is_unchanged && predecessor.is_some_and(|earlier| earlier.jobs.contains(name));
        if was_job || !gantry_reconcile::completed(state, service).is_empty() {
            concluded.jobs.insert(name.clone());
        }
    }
    concluded
}

/// Returns whether a service works, as it may when it is started again after a failure with an outside cause.
fn has_recovered(state: &State, service: &Service) -> bool {
    state.status_of(service.id).is_some_and(|status| {
        let converged = status.condition(ConditionKind::Converged);
        status.observed_generation == service.generation()
            && status.defect().is_none()
            && converged.is_some_and(|condition| condition.holds && condition.reason == ConditionReason::ReplicasReady)
    })
}

/// Returns whether a service has failed soon after a release. A later failure is more likely to have another cause.
fn has_failed(state: &State, service: &Service, release: &Release) -> bool {
    let status = state.status_of(service.id);
    let status = status.filter(|status| status.observed_generation == service.generation());
    if service.rollout.as_deref().is_some_and(|rollout| rollout.paused_by_user) {
        return false;
    }
    // A process that is killed in a container which keeps working, such as a command of `exec`, is no evidence against it.
    let is_incidental = |replica: &Replica| {
        let observed = &replica.observed;
        observed
            .oom_killed_at()
            .is_none_or(|at| observed.ready && observed.child_oom_killed_at() == Some(at))
    };
    let defect = status.and_then(ServiceStatus::defect).filter(|defect| {
        let mut active = state.replicas_of(service.id).filter(|replica| replica.is_active());
        defect.reason != ConditionReason::OutOfMemory || !active.all(is_incidental)
    });
    let mut conditions = status.iter().flat_map(|status| &status.conditions);
    let has_failure = conditions.any(|condition| {
        let is_failure = condition.kind == ConditionKind::Failed
            || condition.reason == ConditionReason::UpdateFailed
            || defect == Some(condition);
        is_failure && condition.since < release.created_at.after(FAILURE_WINDOW)
    });
    let mut replicas = state.replicas_of(service.id);
    has_failure
        || (service.spec.image_pull.pending && service.pull.attempts > 0)
        || replicas.any(|replica| {
            let observed = &replica.observed;
            let is_current = replica.revision == service.revision && replica.is_active();
            is_current && observed.is_unhealthy() && observed.ready_since.is_none()
        })
}

/// Returns whether the replicas of a service's revision have had time to start, and none has served on its ports.
fn is_unproven(state: &State, service: &Service, now: Timestamp) -> bool {
    if service.spec.mode.is_job() || gantry_reconcile::is_migration(state, service) {
        return false;
    }
    let replicas = || {
        state
            .replicas_of(service.id)
            .filter(|replica| replica.revision == service.revision)
    };
    let has_worked = |replica: &Replica| {
        let observed = &replica.observed;
        let has_served = observed.ready_since.is_some() && observed.reason != Some(StateReason::WrongPort);
        has_served || observed.phase == Phase::Completed
    };
    let is_late = |replica: &Replica| {
        let reason = replica.explanation.as_ref().and_then(|why| why.reason.as_ref());
        let was_free = replica.node.is_some() || reason == Some(&WaitReason::Unschedulable);
        replica.is_active() && was_free && now.since(replica.created_at) >= START_PERIOD
    };
    replicas().any(is_late) && !replicas().any(has_worked)
}

/// Returns the release that a rollback restores by default: the newest earlier one that differs, preferably one that has not failed.
/// After a rollback it precedes the restored one, so that a second rollback does not bring back what the first has undone.
#[must_use]
pub fn previous<'a>(state: &'a State, namespace: &Name) -> Option<&'a Release> {
    let current = state.releases(namespace).next_back()?;
    let mut origin = current.number;
    while let Some(restored) = state.release(namespace, origin).and_then(|release| release.restores) {
        origin = restored;
    }
    let candidates = || {
        let earlier = state.releases(namespace).rev();
        earlier.filter(move |release| release.number < origin && !is_same(state, release, current))
    };
    let has_images = |release: &Release| release.specs().all(|(_, spec)| !spec.image_pull.pending);
    let working = candidates().find(|release| release.failed.is_empty() && has_images(release));
    working.or_else(|| candidates().next())
}

/// Gives the releases that wait for the images of `service` the digests of `pinned`.
pub(crate) fn pin_pulled(builder: &mut TransactionBuilder<'_>, service: &Service, pinned: &ServiceSpec) {
    let state = builder.state;
    let images = || pinned.images().map(|(image, _)| image);
    let Some(current) = state.releases(&service.namespace).next_back() else {
        return;
    };
    for release in state.releases(&service.namespace) {
        let Some(released) = release.spec(&service.name) else {
            continue;
        };
        let waits = released.image_pull.pending || (release.number == current.number && *released == service.spec);
        if !waits || released.images().map(|(image, _)| image).ne(images()) {
            continue;
        }
        let mut spec = ServiceSpec::clone(released);
        for ((_, digest), (_, pulled)) in spec.images_mut().zip(pinned.images()) {
            digest.clone_from(pulled);
        }
        let mut settings = std::mem::take(&mut spec.image_pull).into_inner();
        settings.pending = false;
        spec.image_pull = settings.into();
        images::note_volumes(state, &mut spec);
        let mut written = release.outline();
        written.services.insert(service.name.clone(), Some(Arc::new(spec)));
        builder.require_unchanged(key(release));
        builder.ops.push(Op::put(written));
    }
    // A release that is stored meanwhile would wait for ever.
    let next = Key::Release(service.namespace.to_string(), current.number.saturating_add(1));
    builder.require.push(Precondition::Absent(next));
}

fn is_same(state: &State, from: &Release, to: &Release) -> bool {
    differences(state, Some(from), to).next().is_none()
}

/// Iterates over the configs, secrets and services in which two releases differ.
pub fn differences<'a>(
    state: &'a State,
    from: Option<&'a Release>,
    to: &'a Release,
) -> impl Iterator<Item = Change> + 'a {
    let earlier_names = from.into_iter().flat_map(|release| release.services.keys());
    let names: BTreeSet<&Name> = earlier_names.chain(to.services.keys()).collect();
    let services = names.into_iter().filter_map(move |name| {
        let (action, details) = match (from.and_then(|release| release.spec(name)), to.spec(name)) {
            (Some(before), Some(after)) => (
                Action::Update,
                Some(lines(before, after)).filter(|lines| !lines.is_empty())?,
            ),
            (Some(_), None) => (Action::Delete, Vec::new()),
            (None, _) => (Action::Create, Vec::new()),
        };
        Some(Change {
            details,
            ..Change::new(action, "service", name)
        })
    });
    data_differences(state, from, to).into_iter().chain(services)
}

/// Returns the differences between two specs, apart from restarts and the versions of their configs and secrets. Confidential values are
/// hidden.
pub(crate) fn lines(from: &ServiceSpec, to: &ServiceSpec) -> Vec<ChangeDetail> {
    let comparable = |spec: &ServiceSpec| {
        let mut spec = spec.clone();
        spec.restart_generation = 0;
        data::for_each_version(&mut spec, |_, _, version| *version = None);
        spec
    };
    match from == to {
        true => Vec::new(),
        false => {
            let [from, to] = [from, to].map(comparable);
            diff::concealed(&from, &to, &diff::lines(&from, &to))
        }
    }
}

/// Returns the newest version of each config and secret of a release. Certificates that the cluster renews are no part of it.
pub(crate) fn versions(release: &Release) -> BTreeMap<(DataKind, &Name), &DataRecord> {
    let rules = release.specs().flat_map(|(_, spec)| &spec.ingress);
    let issued = rules
        .filter_map(|rule| rule.tls.as_ref())
        .filter(|tls| tls.acme.is_some());
    let issued: BTreeSet<&Name> = issued.map(|tls| &tls.secret.source).collect();
    let mut records: Vec<&DataRecord> = release.data.iter().collect();
    records.retain(|record| record.kind != DataKind::Secret || !issued.contains(&record.name));
    records.sort_by_key(|record| record.version);
    let by_name = records.into_iter().map(|record| ((record.kind, &record.name), record));
    by_name.collect()
}

fn data_differences(state: &State, from: Option<&Release>, to: &Release) -> Vec<Change> {
    let mut earlier = from.map(versions).unwrap_or_default();
    let mut changes = Vec::new();
    for ((kind, name), after) in versions(to) {
        // A release has no values of secrets, and those of a deleted secret cannot be compared.
        let has_changed = |before: &DataRecord| match state.data(before.id).zip(state.data(after.id)) {
            Some((before, after)) => before.data != after.data,
            None => before.data != after.data,
        };
        match earlier.remove(&(kind, name)) {
            Some(before) if has_changed(before) => changes.push(data::change(Action::Update, kind, name)),
            Some(_) => {}
            None => changes.push(data::change(Action::Create, kind, name)),
        }
    }
    changes.extend(
        earlier
            .into_keys()
            .map(|(kind, name)| data::change(Action::Delete, kind, name)),
    );
    changes
}
