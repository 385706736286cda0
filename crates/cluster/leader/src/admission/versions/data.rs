//! Configs and secrets. Each is a resource; the state keeps a version of every content, and services refer to these versions.
//!
//! **Invariant:** `apply`, the API and certificate renewal all write through [`store`].

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::event::EventKind;
use gantry_model::object::{DataRecord, Service};
use gantry_model::resource::{DataEntries, DataObject, Resource, ResourceKey, Spec, single_entry};
use gantry_model::spec::{Application, DataKind, DataSpec, MountedSize, ServiceSpec};
use gantry_model::{ApiError, DataId, DurationMs, ErrorCode, Name, Timestamp};
use gantry_reconcile::live_specs;
use gantry_state::{Claimant, Key, Object, Op, State};

use super::reload::ChangedData;
use crate::admission::metadata::lifecycle;
use crate::admission::specs::services::update_service;
use crate::admission::specs::update_cause::UpdateCause;
use crate::admission::{Action, Change, TransactionBuilder};

/// The annotation of a config or secret that was written for a manifest, and is therefore deleted with it.
const ANNOTATION_APPLIED: &str = "gantry.applied";

/// How long a superseded version is retained, since a write admitted earlier may still refer to it.
const SUPERSEDED_RETENTION: DurationMs = DurationMs::secs(3_600);

/// The reason of the error for an external config or secret that does not exist.
pub(crate) const REASON_MISSING: &str = "is external and does not exist in the cluster";

/// The resolved version of each config and secret of an application.
#[derive(Debug, Default)]
pub struct Versions(BTreeMap<(DataKind, Name), DataId>);

impl Versions {
    /// Writes the versions into a spec's configs and secrets.
    pub fn fill_in(&self, spec: &mut ServiceSpec) {
        for_each_version(spec, |kind, source, version| {
            *version = self.0.get(&(kind, source.clone())).copied()
        });
    }
}

/// Visits each reference of a spec to a config or secret: its kind, its name in the manifest, and its version.
pub(crate) fn for_each_version(spec: &mut ServiceSpec, mut visit: impl FnMut(DataKind, &Name, &mut Option<DataId>)) {
    for container in spec.containers_mut() {
        for mount in &mut container.configs {
            visit(DataKind::Config, &mount.source, &mut mount.id);
        }
        for mount in &mut container.secrets {
            visit(DataKind::Secret, &mount.source, &mut mount.id);
        }
    }
    for secret in spec.ingress.iter_mut().flat_map(|rule| rule.secrets_mut()) {
        visit(DataKind::Secret, &secret.source, &mut secret.id);
    }
}

/// Stores new content as new versions and resolves the versions of the rest.
///
/// # Errors
/// Fails if an external config or secret does not exist.
pub fn resolve(builder: &mut TransactionBuilder<'_>, application: &Application) -> Result<Versions, ApiError> {
    let mut versions = Versions::default();
    let all = [
        (DataKind::Config, &application.configs),
        (DataKind::Secret, &application.secrets),
    ];
    for (kind, specs) in all {
        for (name, spec) in specs {
            let id = resolve_one(builder, kind, &application.namespace, name, spec)?;
            versions.0.extend(id.map(|id| ((kind, name.clone()), id)));
        }
    }
    let rules = application.services.values().flat_map(|spec| &spec.ingress);
    for tls in rules
        .filter_map(|rule| rule.tls.as_ref())
        .filter(|tls| tls.acme.is_some())
    {
        // ACME certificates are obtained by the cluster, not defined in a manifest.
        let name = &tls.secret.source;
        if let Some(newest) = builder.state.data_named(DataKind::Secret, &application.namespace, name) {
            versions.0.insert((DataKind::Secret, name.clone()), newest.id);
        }
    }
    Ok(versions)
}

/// Checks that the application declares each of [`ServiceSpec::credentials`]. Like any declared secret, each then has to exist,
/// and the caller needs access to it.
pub(crate) fn check_credentials(application: &Application) -> Result<(), ApiError> {
    for (service, spec) in &application.services {
        for secret in spec.credentials() {
            let is_named = |(key, data): (&Name, &DataSpec)| data.shared_name.as_ref().unwrap_or(key) == secret;
            if !application.secrets.iter().any(is_named) {
                let object = format!("service {}/{service}", application.namespace);
                let reason = format!("secret '{secret}' of a volume's backup or a DNS provider is not declared");
                return Err(ApiError::invalid(object, reason).hint("add it to the application's secrets"));
            }
        }
    }
    Ok(())
}

pub(crate) fn kind_name(kind: DataKind) -> &'static str {
    match kind {
        DataKind::Config => "config",
        DataKind::Secret => "secret",
    }
}

/// Returns the command that creates a config or secret.
pub(crate) fn create_command(kind: DataKind, namespace: &Name, name: &Name) -> String {
    format!("gantry {} create {name} FILE -n {namespace}", kind_name(kind))
}

/// Stores the content of one declaration if it is new, and returns its current version.
pub(crate) fn resolve_one(
    builder: &mut TransactionBuilder<'_>,
    kind: DataKind,
    namespace: &Name,
    key: &Name,
    spec: &DataSpec,
) -> Result<Option<DataId>, ApiError> {
    let state = builder.state;
    let name = spec.shared_name.as_ref().unwrap_or(key);
    let key = ResourceKey::new(kind.into(), namespace.as_str(), name.as_str());
    let stored = state.resource(&key);
    if stored.is_some_and(|stored| stored.metadata.deleted_at.is_some()) {
        let error = ApiError::conflict(key.to_string(), "is being deleted");
        return Err(error.hint("wait until its finalizers are removed"));
    }
    builder.require_unchanged(Key::Resource(key.clone()));
    let Some(content) = &spec.content else {
        return stored.map(version).ok_or_else(|| {
            let error = ApiError::not_found(key.to_string(), REASON_MISSING);
            error.hint(format!("create it with `{}`", create_command(kind, namespace, name)))
        });
    };
    let resource = applied(
        builder,
        (kind, namespace, name),
        single_entry(content.0.clone()),
        spec.labels.clone(),
    );
    let action = match stored {
        None => Action::Create,
        Some(stored) if *stored == resource => Action::Unchanged,
        Some(_) => Action::Update,
    };
    builder.changes.push(change(action, kind, name));
    let id = version(&resource);
    if action != Action::Unchanged {
        store(builder, resource);
    }
    Ok(id)
}

pub(crate) fn change(action: Action, kind: DataKind, name: &Name) -> Change {
    Change::new(action, kind_name(kind), name)
}

/// Returns the current version of a config or secret.
pub(crate) fn version(resource: &Resource) -> Option<DataId> {
    resource.data()?.1.version
}

/// Returns the resource for content that belongs to a manifest. It keeps the type and the other metadata of a stored one.
pub(crate) fn applied(
    builder: &TransactionBuilder<'_>,
    (kind, namespace, name): (DataKind, &Name, &Name),
    data: DataEntries,
    labels: BTreeMap<String, String>,
) -> Resource {
    let new = Resource::new(
        Some(namespace.clone()),
        name.clone(),
        Spec::of_data(kind, DataObject::default()),
    );
    let stored = builder.state.resource(&new.key());
    let mut resource = stored.cloned().unwrap_or(new);
    resource.metadata.labels = labels;
    resource
        .metadata
        .annotations
        .insert(ANNOTATION_APPLIED.to_string(), "true".to_string());
    if let Some(object) = resource.data_mut() {
        object.data = data;
    }
    lifecycle::succeeding(stored, resource, builder.env)
}

/// Stores a config or secret. With new content, it also deletes the earlier versions that no service, revision or release refers to.
pub fn store(builder: &mut TransactionBuilder<'_>, resource: Resource) {
    let state = builder.state;
    let key = resource.key();
    if let (Some((kind, _)), Some(namespace)) = (resource.data(), &resource.metadata.namespace)
        && let Some(id) = version(&resource).filter(|id| state.data(*id).is_none())
    {
        let versions: Vec<&DataRecord> = state.versions_of(kind, namespace, &resource.metadata.name).collect();
        let number = versions.last().map_or(0, |newest| newest.version) + 1;
        builder.record(key.reference(), EventKind::Stored, format!("version {number}"));
        let unused = unused_versions(state, namespace, &versions, builder.env.now());
        builder
            .ops
            .extend(unused.into_iter().map(|id| Op::Delete(Key::Data(id))));
        builder.require_unchanged(Key::Data(id));
    }
    builder.require_unchanged(Key::Resource(key));
    builder.ops.push(Op::put(resource));
}

/// Returns the unreferenced versions whose retention period has passed.
fn unused_versions(state: &State, namespace: &Name, versions: &[&DataRecord], now: Timestamp) -> BTreeSet<DataId> {
    let is_old = |next: &DataRecord| now.since(next.created_at) >= SUPERSEDED_RETENTION;
    let superseded = versions.windows(2).filter(|pair| is_old(pair[1]));
    let mut unused: BTreeSet<DataId> = superseded.map(|pair| pair[0].id).collect();
    if unused.is_empty() {
        return unused;
    }
    for service in state.services_in(namespace) {
        let kept = state.revisions_of(service.id).map(|revision| &revision.spec);
        for id in kept.chain([&service.spec]).flat_map(|spec| spec.data_versions()) {
            unused.remove(&id);
        }
    }
    for record in state.releases(namespace).flat_map(|release| &release.data) {
        unused.remove(&record.id);
    }
    unused
}

/// Returns the services that run, or may return to, a version of a config or secret.
pub(crate) fn users(state: &State, resource: &Resource) -> Vec<String> {
    let (Some((kind, _)), Some(namespace)) = (resource.data(), &resource.metadata.namespace) else {
        return Vec::new();
    };
    let versions = state.versions_of(kind, namespace, &resource.metadata.name);
    let ids: BTreeSet<DataId> = versions.map(|record| record.id).collect();
    let is_user = |service: &&Service| {
        let specs = live_specs(state, service);
        let uses = |spec: &ServiceSpec| {
            let mut by_name = spec.credentials().filter(|_| kind == DataKind::Secret);
            spec.data_versions().any(|id| ids.contains(&id)) || by_name.any(|name| *name == resource.metadata.name)
        };
        !service.deleting && specs.into_iter().any(uses)
    };
    let services = state.services_in(namespace).filter(is_user).map(Service::object);
    let routes = routes_serving(state, kind, namespace, &resource.metadata.name);
    services.chain(routes.into_iter().map(Claimant::object)).collect()
}

/// Returns the stored routes and gateways that keep a config or secret from being deleted.
pub(crate) fn routes_serving<'a>(
    state: &'a State,
    kind: DataKind,
    namespace: &'a Name,
    name: &'a Name,
) -> Vec<Claimant<'a>> {
    match kind {
        DataKind::Secret => state.ingress_users(namespace, name.as_str()).collect(),
        DataKind::Config => Vec::new(),
    }
}

/// Returns the configs and secrets that the transaction gives new content, with their new versions.
fn stored_now<'a>(builder: &'a TransactionBuilder<'_>) -> BTreeMap<DataId, &'a Resource> {
    let mut stored = BTreeMap::new();
    for op in &builder.ops {
        if let Some(Object::Resource(resource)) = op.object()
            && let Some(id) = version(resource).filter(|id| builder.state.data(*id).is_none())
        {
            stored.insert(id, resource.as_ref());
        }
    }
    stored
}

/// Checks that the mounts of the services in the transaction refer to existing versions and keys, and are not too large.
pub(crate) fn check_mounts(builder: &TransactionBuilder<'_>) -> Result<(), ApiError> {
    let stored = stored_now(builder);
    let entries = |id: DataId| match stored.get(&id) {
        Some(resource) => resource.data().map(|(_, object)| object.data.clone()),
        None => builder.state.data(id).map(|record| record.data.clone()),
    };
    for service in builder.services().filter(|service| !service.deleting) {
        let mut size = MountedSize::default();
        for container in service.spec.containers() {
            let configs = container.configs.iter().map(|mount| ("config", mount));
            for (kind, mount) in configs.chain(container.secrets.iter().map(|mount| ("secret", mount))) {
                let Some(id) = mount.id else { continue };
                let entries = entries(id);
                let (reason, hint) = match entries.as_ref().map(|entries| mount.files(entries)) {
                    Some(Ok(files)) => match size.add_files(&files) {
                        Ok(()) => continue,
                        Err(reason) => (
                            reason.to_string(),
                            "mount it fewer times, or move large files into an image",
                        ),
                    },
                    Some(Err(reason)) => (
                        reason.to_string(),
                        "select an existing key with x-gantry.key, or set x-gantry.directory",
                    ),
                    None => ("was deleted".to_string(), "apply a manifest with the wanted content"),
                };
                let reason = format!("{kind} '{}' {reason}", mount.source);
                return Err(ApiError::about(ErrorCode::Invalid, service.reference(), reason).hint(hint));
            }
        }
    }
    Ok(())
}

/// Rolls out the transaction's new versions to the selected services that use them. Jobs are skipped, since a new revision would
/// rerun them; cron jobs are updated for their next run.
pub(crate) fn rotate(
    builder: &mut TransactionBuilder<'_>,
    namespace: &Name,
    is_selected: impl Fn(&Name) -> bool,
) -> Result<(), ApiError> {
    let named = |(id, resource): (DataId, &Resource)| Some(((resource.data()?.0, resource.metadata.name.clone()), id));
    let newest: BTreeMap<(DataKind, Name), DataId> = stored_now(builder).into_iter().filter_map(named).collect();
    if newest.is_empty() || builder.defers_rotation {
        return Ok(());
    }
    let state = builder.state;
    let mut changed: Option<Vec<ChangedData>> = None;
    for service in state.services_in(namespace) {
        let runs_once = service.spec.mode.is_job() && service.spec.cron.is_none();
        let is_skipped = service.deleting || runs_once || !service.quarantine.is_empty();
        let reloads = service.metadata.reload.is_some();
        if is_skipped || !is_selected(&service.name) || (!reloads && service.spec.data_versions().next().is_none()) {
            continue;
        }
        let mut spec = ServiceSpec::clone(&service.spec);
        if reloads {
            let changed = changed.get_or_insert_with(|| {
                let written = stored_now(builder).into_values();
                written
                    .filter_map(|resource| ChangedData::of(state, resource))
                    .collect()
            });
            if let Some(data) = changed.iter().find(|data| data.restarts(service)) {
                spec.restart_generation = spec.restart_generation.saturating_add(1);
                let message = format!("restarting, because {} has changed", data.object);
                builder.record(service.reference(), EventKind::Updated, message);
            }
        }
        if renew(state, &mut spec, &newest) || spec.restart_generation != service.spec.restart_generation {
            update_service(builder, service, spec, UpdateCause::Rotation)?;
        }
    }
    Ok(())
}

/// Points a spec at newer versions of its configs and secrets. Returns whether any changed.
fn renew(state: &State, spec: &mut ServiceSpec, newest: &BTreeMap<(DataKind, Name), DataId>) -> bool {
    let mut any = false;
    for_each_version(spec, |_, _, id| {
        let used = id.and_then(|id| state.data(id));
        let newer = used.and_then(|used| newest.get(&(used.kind, used.name.clone())));
        if let Some(newer) = newer {
            *id = Some(*newer);
            any = true;
        }
    });
    any
}

/// Returns whether a config or secret was written for a manifest.
pub(crate) fn is_applied(resource: &Resource) -> bool {
    resource.metadata.annotations.contains_key(ANNOTATION_APPLIED)
}

/// Deletes the selected configs and secrets of a namespace whose services are all deleted.
pub fn delete_all(builder: &mut TransactionBuilder<'_>, namespace: &Name, is_selected: impl Fn(&Resource) -> bool) {
    let state = builder.state;
    for kind in [DataKind::Config, DataKind::Secret] {
        for resource in state.resources_in(kind.into(), namespace.as_str()) {
            if is_selected(resource)
                && let Some(op) = lifecycle::deletion(&mut resource.clone(), builder.env.now())
            {
                builder
                    .changes
                    .push(change(Action::Delete, kind, &resource.metadata.name));
                builder.require_unchanged(Key::Resource(resource.key()));
                builder.ops.push(op);
            }
        }
    }
}
