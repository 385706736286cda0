//! Applies an application to its namespace.

use std::collections::{BTreeMap, BTreeSet};

use gantry_env::Env;
use gantry_model::object::Service;
use gantry_model::resource::OwnerReference;
use gantry_model::spec::{Application, Mode, ServiceSpec};
use gantry_model::{ApiError, ChangeDetail, Name};
use gantry_state::{Claimant, State};

use super::external;
use crate::admission::networking::port_handover;
use crate::admission::removal::deletion::delete_service;
use crate::admission::specs::services::{put_service, put_workload};
use crate::admission::specs::validate;
use crate::admission::storage::volumes;
use crate::admission::versions::data;
use crate::admission::{Action, Change, Decision, TransactionBuilder};

/// Admits `application`. Services of its namespace that its manifest does not define are retained, or deleted with `prune`.
///
/// # Errors
/// An invalid spec, or a [`ApiError`] about the first object that cannot be resolved: an image that cannot be pulled,
/// a missing config, secret, external volume or external network, a published port in use, an exhausted address pool, or a namespace that is
/// being deleted.
pub fn apply(state: &State, env: &dyn Env, application: &Application, prune: bool) -> Result<Decision, ApiError> {
    decide(TransactionBuilder::new(state, env), application, prune)
}

/// Like [`apply`], for an API request: required dependencies must exist, and `server_ports` are reserved.
///
/// # Errors
/// As [`apply`].
pub fn apply_request(
    state: &State,
    env: &dyn Env,
    application: &Application,
    prune: bool,
    server_ports: &[u16],
) -> Result<Decision, ApiError> {
    validate::dependencies_exist(state, application, prune)?;
    let mut builder = TransactionBuilder::new(state, env);
    builder.network.reserve_server_ports(server_ports);
    decide(builder, application, prune)
}

/// Like [`apply`], for the service of the Kubernetes object `owner`. Nothing that has failed or completed is restarted, and images
/// are resolved only for a new pod template.
///
/// # Errors
/// As [`apply`].
pub fn apply_workload(
    state: &State,
    env: &dyn Env,
    application: &Application,
    owner: &OwnerReference,
    server_ports: &[u16],
) -> Result<Decision, ApiError> {
    let mut builder = TransactionBuilder::new(state, env);
    builder.network.reserve_server_ports(server_ports);
    write_services(&mut builder, application, false, |builder, name, spec| {
        put_workload(builder, &application.namespace, name, spec, owner)
    })?;
    finish(builder)
}

fn decide(mut builder: TransactionBuilder<'_>, application: &Application, prune: bool) -> Result<Decision, ApiError> {
    let others = others(builder.state, application, prune);
    if prune {
        port_handover::begin(&mut builder, others.iter().copied(), application.services.values())?;
    }
    write_services(&mut builder, application, prune, |builder, name, spec| {
        put_service(builder, &application.namespace, name, spec)
    })?;
    for service in others {
        if prune {
            delete_service(&mut builder, service.clone(), Some("no longer in the manifest"));
        } else {
            builder
                .changes
                .push(Change::new(Action::Kept, "service", &service.name));
        }
    }
    port_handover::complete(&mut builder);
    finish(builder)
}

/// Validates an application, stores its configs and secrets, and passes each of its services to `put` with all references resolved.
fn write_services(
    builder: &mut TransactionBuilder<'_>,
    application: &Application,
    prune: bool,
    put: impl Fn(&mut TransactionBuilder<'_>, &Name, ServiceSpec) -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    let state = builder.state;
    let namespace = &application.namespace;
    let valid = application.validate();
    valid.map_err(|violations| violations.into_error(format!("application {namespace}")))?;
    if !prune || !application.unselected.is_empty() {
        let written = |name: &Name| application.services.get(name);
        validate::acyclic(state, namespace, application.services.keys(), written)?;
    }
    external::check(state, application)?;
    data::check_credentials(application)?;
    // A one-off command gets the new content at once, and running services when they are next applied.
    builder.defers_rotation = application.services.values().any(ServiceSpec::is_one_off);
    let data = data::resolve(builder, application)?;
    let decided: Vec<&Service> = match prune {
        true => state
            .services_in(namespace)
            .filter(|service| !application.unselected.contains(&service.name))
            .collect(),
        false => application
            .services
            .keys()
            .filter_map(|name| state.service_named(namespace, name))
            .collect(),
    };
    builder.ingress.release(decided.iter().map(|service| service.id));
    let external_volumes = external::Volumes::of(application);
    for (name, spec) in &application.services {
        let mut spec = spec.clone();
        data.fill_in(&mut spec);
        external_volumes.fill_in(&mut spec);
        for (key, attachment) in spec.networks.iter_mut() {
            attachment.network = attachment.name_in(namespace, key);
        }
        if application.keep_replicas.contains(name)
            && matches!(spec.mode, Mode::Replicated { .. })
            && spec.autoscale.is_none()
            && let Some(existing) = state.service_named(namespace, name)
            && existing.is_scaled()
        {
            spec.mode = existing.spec.mode;
        }
        put(builder, name, spec)?;
    }
    data::rotate(builder, namespace, |name| !application.services.contains_key(name))?;
    data::check_mounts(builder)
}

/// Returns the services of the namespace that the application does not define.
fn others<'a>(state: &'a State, application: &'a Application, prune: bool) -> Vec<&'a Service> {
    // Runs of a cron job are managed by the cron job.
    let is_unlisted = |service: &&Service| {
        let named = application.services.contains_key(&service.name) || application.unselected.contains(&service.name);
        // A one-off command is never in a manifest. It is pruned once it has finished.
        let is_kept = service.spec.is_one_off() && !(prune && service.job.ended.is_some());
        let is_kept = is_kept || service.spec.behavior.outside_project();
        !named && !service.deleting && service.owner.is_none() && !is_kept
    };
    state.services_in(&application.namespace).filter(is_unlisted).collect()
}

pub(crate) fn finish(mut builder: TransactionBuilder<'_>) -> Result<Decision, ApiError> {
    gantry_reconcile::claims::check_conflicts(builder.state, builder.services().map(Into::into))?;
    volumes::check(&mut builder)?;
    let overridden = overridden_rules(builder.state, builder.services().map(Into::into).collect());
    let sockets: Vec<_> = builder.services().filter_map(describe_docker_socket).collect();
    let mut decision = builder.finish();
    for (service, warning) in overridden {
        decision.warn(&service, warning);
    }
    for (service, line) in sockets {
        let is_own = |change: &&mut Change| change.kind == "service" && change.name == service.as_str();
        if let Some(change) = decision.changes.iter_mut().find(is_own)
            && (change.action == Action::Create || change.rollout)
        {
            change.details.push(ChangeDetail::note(line));
        }
    }
    Ok(decision)
}

/// Returns the service's name with what its mount of the Docker socket means, if it has one.
fn describe_docker_socket(service: &Service) -> Option<(Name, String)> {
    let namespace = &service.namespace;
    service.spec.mounts_docker_socket().then(|| {
        let line = format!(
            "Docker socket: shows the replicas of namespace {namespace}, read-only and without access to the node; \
             for more, bind a role to system:serviceaccount:{namespace}:{}",
            service.docker_socket_account()
        );
        (service.name.clone(), line)
    })
}

/// Returns a warning for each rule of the `decided` services whose requests go to an older service or route, with the service's name.
fn overridden_rules<'a>(state: &'a State, mut decided: Vec<Claimant<'a>>) -> Vec<(Name, String)> {
    let replaced: BTreeSet<_> = decided.iter().map(|service| service.id).collect();
    decided.retain(|service| !service.is_deleting() && service.rules().next().is_some());
    decided.sort_by_cached_key(|service| service.rule_source());
    let mut oldest = BTreeMap::new();
    let mut warnings = Vec::new();
    for service in decided {
        for rule in service.rules() {
            let first = *oldest.entry(rule.to_string()).or_insert(service);
            let stored = state.claimants_of_route(rule);
            let stored = stored.filter(|other| !other.is_deleting() && !replaced.contains(&other.id));
            let winner = stored.chain([first]).min_by_key(|other| other.rule_source());
            if let Some(older) = winner.filter(|winner| winner.id != service.id) {
                let older = older.object();
                let rule = service.public_rule(rule);
                let warning = format!("the older {older} gets the requests for {rule} while it is served");
                warnings.push((service.name.clone(), warning));
            }
        }
    }
    warnings
}
