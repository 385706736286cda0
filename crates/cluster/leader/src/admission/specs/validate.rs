//! Validation that needs more than the spec: the time zone database, the stored services, the size of the cluster.
//!
//! **Invariant:** every spec that admission stores has passed [`service`].

use gantry_model::limits::CLUSTER_REPLICAS_MAX;
use gantry_model::spec::{Application, Mode, ServiceSpec};
use gantry_model::validate::dependency_cycle;
use gantry_model::{ApiError, Name};
use gantry_state::State;

use crate::admission::TransactionBuilder;

/// Checks a spec that is about to be stored.
pub(crate) fn service(object: &str, spec: &ServiceSpec) -> Result<(), ApiError> {
    spec.validate().map_err(|violations| violations.into_error(object))?;
    let cron = spec.cron.iter().map(|cron| ("cron", &cron.time_zone));
    let schedule = spec.autoscale.iter().flat_map(|autoscale| &autoscale.schedule);
    let follow = spec
        .image_pull
        .follow
        .iter()
        .filter_map(|follow| Some(("follow", follow.time_zone.as_ref()?)));
    let mut zones = cron
        .chain(follow)
        .chain(schedule.map(|bounds| ("autoscale.schedule", &bounds.time_zone)));
    match zones.find(|(_, zone)| gantry_reconcile::time_zone(zone).is_none()) {
        Some((field, zone)) => {
            let reason = format!("{field}.time_zone: unknown time zone '{zone}'");
            Err(ApiError::invalid(object, reason).hint("use a name such as Europe/Berlin"))
        }
        None => Ok(()),
    }
}

/// Checks that no dependency cycle is reachable from `roots`. `written` looks up the specs about to be stored; other
/// services of the namespace use their stored specs.
pub(crate) fn acyclic<'a>(
    state: &'a State,
    namespace: &Name,
    roots: impl Iterator<Item = &'a Name>,
    written: impl Fn(&Name) -> Option<&'a ServiceSpec>,
) -> Result<(), ApiError> {
    let stored = |name: &Name| {
        let service = state.service_named(namespace, name).filter(|service| !service.deleting);
        service.map(|service| &*service.spec)
    };
    let Some(cycle) = dependency_cycle(roots, |name| written(name).or_else(|| stored(name))) else {
        return Ok(());
    };
    let names: Vec<&str> = cycle.iter().take(16).map(|name| name.as_str()).collect();
    let reason = format!("services would depend on each other in a cycle: {}", names.join(" → "));
    Err(ApiError::invalid(format!("namespace {namespace}"), reason).hint("remove one of these dependencies first"))
}

/// Checks that every required dependency is in the application or stays in its namespace.
pub(crate) fn dependencies_exist(state: &State, application: &Application, prune: bool) -> Result<(), ApiError> {
    let namespace = &application.namespace;
    let exists = |name: &Name| {
        let stays = !prune || application.unselected.contains(name);
        application.services.contains_key(name) || (stays && state.service_named(namespace, name).is_some())
    };
    for (name, spec) in &application.services {
        let mut dependencies = spec.depends_on.iter();
        if let Some((missing, _)) = dependencies.find(|(other, dependency)| dependency.required && !exists(other)) {
            let reason = format!("services.{name}.depends_on.{missing}: service '{missing}' not found");
            return Err(ApiError::invalid(format!("application {namespace}"), reason)
                .hint("add that service, or mark the dependency as not required"));
        }
    }
    Ok(())
}

/// Counts the replicas that a change of mode adds, and checks the cluster's total. Scaling in always passes.
pub(crate) fn grow(
    builder: &mut TransactionBuilder<'_>,
    object: &str,
    before: Option<Mode>,
    after: Mode,
) -> Result<(), ApiError> {
    let counts = builder.state.counts();
    let count = |mode: Mode| counts.replicas_for(mode);
    let added = count(after).saturating_sub(before.map_or(0, count));
    builder.replicas_added += added;
    let total = counts.replicas_desired() + builder.replicas_added;
    if added == 0 || total <= CLUSTER_REPLICAS_MAX {
        return Ok(());
    }
    let reason = format!("the cluster would have {total} replicas, above its limit of {CLUSTER_REPLICAS_MAX}");
    Err(ApiError::exhausted(object, reason).hint("scale in or delete other services"))
}
