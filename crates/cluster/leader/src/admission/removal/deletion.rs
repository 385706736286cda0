//! Deletes services, with the frontends, routes, configs and secrets that only they need.

use std::collections::BTreeSet;

use gantry_env::Env;
use gantry_model::event::EventKind;
use gantry_model::object::Service;
use gantry_model::resource::{Kind, Resource};
use gantry_model::{ApiError, ChangeDetail, Name};
use gantry_state::{Key, Op, State};

use crate::admission::metadata::lifecycle;
use crate::admission::specs::workload;
use crate::admission::storage::volume_policies;
use crate::admission::versions::{data, releases};
use crate::admission::{Action, Change, Decision, TransactionBuilder};

/// The services of a namespace to delete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeleteScope {
    /// All services, along with the namespace's frontends, routes, configs and secrets.
    All,
    /// These services, which must exist.
    Named(Vec<Name>),
    /// A manifest's services, if they exist. The configs and secrets of manifests are deleted with the last service.
    OfManifest(Vec<Name>),
}

impl DeleteScope {
    /// Returns a predicate for the selected services. A manifest never has a service outside its project, even one of the same name.
    pub(crate) fn selector(&self) -> impl Fn(&Service) -> bool + '_ {
        let names = self.names();
        move |service| {
            let is_foreign = matches!(self, Self::OfManifest(_)) && service.spec.behavior.outside_project();
            !is_foreign && names.as_ref().is_none_or(|names| names.contains(&service.name))
        }
    }

    /// Returns the selected names; `None` selects all.
    fn names(&self) -> Option<BTreeSet<&Name>> {
        match self {
            Self::All => None,
            Self::Named(names) | Self::OfManifest(names) => Some(names.iter().collect()),
        }
    }
}

/// Admits the deletion of services in a namespace.
///
/// # Errors
/// Fails if a named service or the namespace does not exist.
pub fn delete(state: &State, env: &dyn Env, namespace: &Name, scope: &DeleteScope) -> Result<Decision, ApiError> {
    let mut builder = TransactionBuilder::new(state, env);
    if delete_scope(&mut builder, namespace, scope)? {
        releases::keep_outcome(&mut builder, namespace);
    }
    Ok(builder.finish())
}

/// Like [`delete`], and lets the next apply choose again where the writable project directories of these services are
/// stored. That includes services that were deleted earlier. The project's releases are deleted with its last service.
///
/// # Errors
/// See [`delete`].
pub fn delete_and_forget_directories(
    state: &State,
    env: &dyn Env,
    namespace: &Name,
    scope: &DeleteScope,
) -> Result<Decision, ApiError> {
    let mut builder = TransactionBuilder::new(state, env);
    if delete_scope(&mut builder, namespace, scope)? {
        releases::delete_all(&mut builder, namespace);
    }
    let names = scope.names();
    let selected = state
        .project_directories(namespace)
        .filter(|record| names.as_ref().is_none_or(|names| names.contains(&record.user.name)));
    for record in selected {
        let key = Key::Volume(record.key.clone());
        builder.require_unchanged(key.clone());
        builder.ops.push(Op::Delete(key));
    }
    Ok(builder.finish())
}

/// Returns whether no service of the namespace remains.
fn delete_scope(builder: &mut TransactionBuilder<'_>, namespace: &Name, scope: &DeleteScope) -> Result<bool, ApiError> {
    let state = builder.state;
    let mut services: Vec<Service> = state.services_in(namespace).cloned().collect();
    let exists = |name: &Name| state.service_named(namespace, name).is_some();
    if let DeleteScope::Named(names) = scope
        && let Some(unknown) = names.iter().find(|name| !exists(name))
    {
        return Err(ApiError::not_found(
            format!("service {namespace}/{unknown}"),
            "does not exist",
        ));
    }
    if *scope == DeleteScope::All {
        services.iter().try_for_each(workload::reject_deletion_of_all)?;
    }
    let is_selected = scope.selector();
    // Runs are deleted with their cron job.
    let is_emptied = services
        .iter()
        .all(|service| is_selected(service) || service.deleting || service.owner.is_some());
    services.retain(is_selected);
    if services.iter().any(|service| !service.spec.volume_policies.is_empty()) {
        volume_policies::keep_backups(builder, namespace);
    }
    for service in services.into_iter().filter(|service| !service.deleting) {
        delete_service(builder, service, None);
    }
    let is_needed = |resource: &Resource| volume_policies::opens_backups(state, namespace, resource);
    match scope {
        DeleteScope::All => {
            delete_frontends(builder, namespace);
            data::delete_all(builder, namespace, |resource| !is_needed(resource));
        }
        DeleteScope::OfManifest(_) if is_emptied => data::delete_all(builder, namespace, |resource| {
            let is_served =
                |(kind, _)| !data::routes_serving(state, kind, namespace, &resource.metadata.name).is_empty();
            data::is_applied(resource) && !resource.data().is_some_and(is_served) && !is_needed(resource)
        }),
        DeleteScope::OfManifest(_) | DeleteScope::Named(_) => {}
    }
    Ok(is_emptied)
}

/// Deletes the stored routes, gateways and frontends of a namespace. Derived ones follow their sources.
fn delete_frontends(builder: &mut TransactionBuilder<'_>, namespace: &Name) {
    let state = builder.state;
    for (kind, kind_name) in [
        (Kind::Route, "route"),
        (Kind::Gateway, "gateway"),
        (Kind::Frontend, "frontend"),
    ] {
        let stored = state.resources_in(kind, namespace.as_str());
        for resource in stored.filter(|resource| !resource.is_derived()) {
            let Some(op) = lifecycle::deletion(&mut resource.clone(), builder.env.now()) else {
                continue;
            };
            builder
                .changes
                .push(Change::new(Action::Delete, kind_name, &resource.metadata.name));
            builder.require_unchanged(Key::Resource(resource.key()));
            builder.ops.push(op);
        }
    }
}

pub(crate) fn delete_service(builder: &mut TransactionBuilder<'_>, mut service: Service, why: Option<&str>) {
    builder.require_unchanged(Key::Service(service.id));
    builder.record(
        service.reference(),
        EventKind::Deleting,
        why.unwrap_or_default().to_string(),
    );
    builder.changes.push(Change {
        details: vec![ChangeDetail::note(why.unwrap_or("deleted"))],
        ..Change::new(Action::Delete, "service", &service.name)
    });
    service.deleting = true;
    service.metadata.stop_timeout = None;
    service.metadata.deleted_at = Some(builder.env.now());
    service.quarantine = Default::default();
    builder.ops.push(Op::put(service));
}
