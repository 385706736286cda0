//! Writes and deletes the service of a workload.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::{self, Decision, DeleteScope, owners, suspend};
use gantry_model::limits::truncate;
use gantry_model::object::{MapDiff, Service, SingleReplica, Suspension};
use gantry_model::resource::{LabelSelector, Resource};
use gantry_model::spec::{Mode, PodNaming};
use gantry_model::{ApiError, Bytes64, Name, ServiceId};
use gantry_state::{Key, Op, State};
use serde_json::{Value, json};

use super::spec::{self, Workload};
use super::{cron_runs, job_spec, service_of, template, updates};
use crate::{DeleteOptions, ObjectKey, Propagation, Write, document, status_of};

/// Length of the part of an object's name in a derived name, which also has two hyphens and a uid of 13 characters.
const STEM_LENGTH_MAX: usize = 48;

/// With a hyphen and a hash, a longer name of a StatefulSet is not a valid label value.
const STATEFUL_SET_NAME_MAX: usize = 52;

/// Creates or updates the service of a stored object.
pub(super) fn put(write: &mut Write<'_>, resource: &ResourceType, object: &Value) -> Result<(), Status> {
    let state = write.state().clone();
    let key = ObjectKey::of(object);
    // A Pod gets its service when its last scheduling gate is removed.
    let is_held = object.is_true("spec.paused") || !object.items("spec.schedulingGates").is_empty();
    if is_held {
        // The template does not reach the service yet. Without this check, it would run with the rights of the user who resumes.
        let mut resumed = object.clone();
        resumed.remove_at("spec.paused");
        resumed.remove_at("spec.schedulingGates");
        write.dry_run(
            |trial| put(trial, resource, &resumed),
            |error| status_of(resource, &key.name, error),
        )?;
    }
    let stored = document::stored(&state, resource, &key).filter(|stored| stored.metadata.deleted_at.is_none());
    let Some((stored, namespace)) = stored.and_then(|stored| Some((stored, stored.metadata.namespace.as_ref()?)))
    else {
        return Ok(());
    };
    if resource.built_in_kind() == KubeKind::StatefulSet && key.name.len() > STATEFUL_SET_NAME_MAX {
        write.warn(format!(
            "metadata.name: it gets no pods, because their label controller-revision-hash has room for only {STATEFUL_SET_NAME_MAX} characters of it"
        ));
        return Ok(());
    }
    let existing = service_of(&state, resource, &key).or_else(|| adoptable(&state, resource, &key, object));
    // The object of a service that is being deleted is about to follow it.
    if existing.map_or(is_held, |service| service.deleting) {
        return Ok(());
    }
    if let Some(orphans) =
        existing.filter(|service| resource.built_in_kind() == KubeKind::StatefulSet && service.is_orphan())
    {
        check_orphans(&state, resource, object, orphans)?;
    }
    let name = existing.map_or_else(|| free_name(&state, namespace, stored), |service| service.name.clone());
    let workload = Workload {
        resource,
        object,
        namespace,
        service_name: &name,
        existing,
    };
    let mut spec = workload.translate(write)?;
    crate::storage::mark_file_shares(write.state(), existing.map(|service| &*service.spec), &mut spec);
    crate::storage::configure(write, object.items("spec.volumeClaimTemplates"), &mut spec);
    if resource.built_in_kind() == KubeKind::StatefulSet {
        crate::storage::apply_retention_policy(write, object, spec.mode.slots().unwrap_or(0))?;
    }
    let application = admission::application_of(write.state(), namespace, &name, &spec);
    let owner = document::as_owner(stored);
    let mut decision = admission::apply_workload(write.state(), write.env, &application, &owner, write.server_ports);
    let reload = updates::reload(resource.built_in_kind(), object);
    let reload = reload.map_err(|error| Status::invalid(resource, &key.name, &[error]))?;
    if let Ok(decision) = &mut decision {
        let edit = |service: &mut Service| {
            set_selection(service, resource, object);
            service.metadata.reload = reload;
        };
        owners::edit_metadata(write.state(), (namespace, &name), &mut decision.transaction, edit);
    }
    add(write, resource, &key.name, decision)?;
    let is_stopped = existing.is_some_and(|service| service.suspension == Some(Suspension::Stopped));
    if resource.built_in_kind() == KubeKind::Job && job_spec::is_suspended(object) != is_stopped {
        let change = if is_stopped { suspend::start } else { suspend::stop };
        let decision = change(write.state(), write.env, namespace, &[name]);
        add(write, resource, &key.name, decision)?;
    }
    Ok(())
}

/// Gives a service the selector of its workload, or the current labels and annotations of its pod.
fn set_selection(service: &mut Service, resource: &ResourceType, object: &Value) {
    // The selector of each ReplicaSet of a Deployment also requires the hash of its template.
    let hash_label =
        template::hash_label(resource.built_in_kind()).filter(|_| resource.built_in_kind() == KubeKind::Deployment);
    service.metadata.revision_label = hash_label.map(str::to_string);
    match resource.built_in_kind() {
        KubeKind::Pod => {
            let template = template::of_pods(&service.spec).unwrap_or_default();
            let annotations = template.string_map("metadata.annotations");
            let owners = object.items("metadata.ownerReferences");
            let single = SingleReplica {
                labels: MapDiff::between(&service.spec.template.labels, &object.string_map("metadata.labels")),
                annotations: MapDiff::between(&annotations, &object.string_map("metadata.annotations")),
                is_adoptable: !owners.iter().any(|owner| owner.is_true("controller")),
                document: match owners {
                    [] => Bytes64::default(),
                    _ => Bytes64(json!({"ownerReferences": owners}).to_string().into_bytes()),
                },
            };
            service.metadata.single_replica = Some(single);
        }
        KubeKind::CronJob => {}
        _ => {
            let old = std::mem::replace(&mut service.metadata.selector, selector_of(resource, object));
            // The selectors of the other kinds are immutable.
            let may_change = resource.built_in_kind() == KubeKind::ReplicationController && old.is_some();
            service.metadata.has_new_selector |= may_change && old != service.metadata.selector;
        }
    }
}

/// Sets the replica count of a service to that of `object`.
pub(super) fn scale(
    write: &mut Write<'_>,
    resource: &ResourceType,
    service: &Service,
    object: &Value,
) -> Result<(), Status> {
    let replicas = spec::number(object, "spec.replicas").unwrap_or(1);
    let decision = admission::scale(write.state(), write.env, service, replicas);
    add(write, resource, object.text("metadata.name"), decision)
}

/// Deletes a stored object together with its service, so that the caller's Pod Security exemption applies to that.
pub(super) fn delete_with_object(
    write: &mut Write<'_>,
    resource: &ResourceType,
    old: &Value,
    options: &DeleteOptions,
) -> Result<(), Status> {
    let key = ObjectKey::of(old);
    let kind = resource.built_in_kind();
    let service = service_of(write.state(), resource, &key).cloned();
    if kind == KubeKind::Job && options.propagation.is_none() {
        write.warn("child pods are preserved by default when jobs are deleted; set propagationPolicy to Background to delete them");
    }
    let options = DeleteOptions {
        propagation: options.propagation_of(resource),
        ..*options
    };
    document::delete(write, resource, old, &options)?;
    let remains = document::stored(write.state(), resource, &key).is_some();
    let is_kept = match options.propagation {
        _ if kind == KubeKind::Pod => false,
        Some(Propagation::Orphan) if kind == KubeKind::CronJob => {
            if let Some(cron_job) = &service {
                cron_runs::orphan(write, cron_job)?;
            }
            false
        }
        Some(Propagation::Orphan) => true,
        Some(Propagation::Foreground) => false,
        Some(Propagation::Background) | None => remains,
    };
    if let Some(service) = service
        .as_ref()
        .filter(|_| options.propagation == Some(Propagation::Orphan))
        && matches!(kind, KubeKind::ReplicaSet | KubeKind::ReplicationController)
    {
        return release_all(write, resource, service.id);
    }
    match service.filter(|_| !is_kept) {
        Some(service) => delete(
            write,
            resource,
            &service,
            options.grace_period_seconds.filter(|_| kind == KubeKind::Pod),
        ),
        None => Ok(()),
    }
}

/// Deletes an orphaned service, and releases its replicas. It stays if one of them cannot leave its slot.
fn release_all(write: &mut Write<'_>, resource: &ResourceType, id: ServiceId) -> Result<(), Status> {
    let state = write.state().clone();
    let Some(mut service) = state.service(id).filter(|service| !service.deleting).cloned() else {
        return Ok(());
    };
    service.metadata.orphans_replicas = true;
    let mut active = state.replicas_of(id).filter(|replica| replica.is_active());
    if !active.all(|replica| gantry_reconcile::outlives_service(&state, &service, replica)) {
        return Ok(());
    }
    write.depend_on(Key::Service(id));
    write.add_ops(vec![Op::put(service.clone())])?;
    delete(write, resource, &service, None)
}

/// Deletes a service. `grace_seconds` replaces the grace period of its replicas.
pub(super) fn delete(
    write: &mut Write<'_>,
    resource: &ResourceType,
    service: &Service,
    grace_seconds: Option<u64>,
) -> Result<(), Status> {
    let state = write.state();
    let names = vec![service.name.clone()];
    let seconds = grace_seconds.map(|seconds| u32::try_from(seconds).unwrap_or(u32::MAX));
    let mut decision = admission::delete(state, write.env, &service.namespace, &DeleteScope::Named(names.clone()));
    if let Ok(decision) = &mut decision {
        suspend::set_stop_timeout(state, decision, &service.namespace, &names, seconds);
    }
    add(write, resource, service.name.as_str(), decision)
}

/// Iterates over the services whose names are, or are derived from, that of an object.
pub(super) fn named_after<'a>(
    state: &'a State,
    namespace: &'a str,
    name: &str,
) -> impl Iterator<Item = &'a Service> + use<'a> {
    let exact = state.services_from(namespace, name).next();
    let exact = exact.filter(|service| service.namespace.as_str() == namespace && service.name.as_str() == name);
    let stem = stem(name);
    let derived = state.services_from(namespace, &stem);
    let derived = derived
        .take_while(move |service| service.namespace.as_str() == namespace && service.name.as_str().starts_with(&stem));
    exact.into_iter().chain(derived)
}

/// Whether [`named_after`] finds the service.
pub(super) fn is_named_after(service: &Name, name: &str) -> bool {
    service.as_str() == name || service.as_str().starts_with(&stem(name))
}

fn stem(name: &str) -> String {
    format!("{}--", truncate(name, STEM_LENGTH_MAX))
}

fn free_name(state: &State, namespace: &Name, stored: &Resource) -> Name {
    let name = stored.metadata.name.as_str();
    let uid = stored.metadata.uid;
    let own = Name::new(name)
        .ok()
        .filter(|own| state.service_named(namespace, own).is_none());
    own.unwrap_or_else(|| Name::new(format!("{}{uid}", stem(name))).expect("a prefix of a name and an id are a name"))
}

/// Returns a service that an earlier workload has orphaned, and whose pods `object` takes over: a StatefulSet by their names, and others
/// by their labels. The reconciler adopts the other orphans one by one, as a Job must, which would otherwise count as having run.
fn adoptable<'a>(state: &'a State, resource: &ResourceType, key: &'a ObjectKey, object: &Value) -> Option<&'a Service> {
    let is_free = |service: &&Service| service.is_orphan() && !service.deleting;
    let is_global = match resource.built_in_kind() {
        KubeKind::StatefulSet => {
            let has_name = |service: &&Service| {
                let naming = &service.spec.template.identity.naming;
                matches!(naming, Some(PodNaming::Ordinal { prefix }) if *prefix == key.name)
            };
            return named_after(state, &key.namespace, &key.name)
                .filter(is_free)
                .find(has_name);
        }
        KubeKind::DaemonSet => true,
        KubeKind::ReplicaSet | KubeKind::ReplicationController => false,
        _ => return None,
    };
    let selector = selector_of(resource, object)?;
    let is_selected = |service: &&Service| {
        let spec = &service.spec;
        let is_alike = !spec.mode.is_job() && spec.stateful.is_none() && (spec.mode == Mode::Global) == is_global;
        let mut active = state.replicas_of(service.id).filter(|replica| replica.is_active());
        is_alike && active.all(|replica| selector.matches(&state.replica_labels(replica)))
    };
    super::services(state, Some(&key.namespace))
        .filter(is_free)
        .find(is_selected)
}

/// A StatefulSet takes over all orphans that have its names, since it cannot run beside them. It must therefore select each.
fn check_orphans(state: &State, resource: &ResourceType, set: &Value, orphans: &Service) -> Result<(), Status> {
    let selector = selector_of(resource, set).unwrap_or(LabelSelector::NOTHING);
    let mut active = state.replicas_of(orphans.id).filter(|replica| replica.is_active());
    let Some(replica) = active.find(|replica| !selector.matches(&state.replica_labels(replica))) else {
        return Ok(());
    };
    let name = set.text("metadata.name");
    let ordinal = replica.slot.index().unwrap_or(0);
    let why =
        format!("the name {name}-{ordinal} is taken by a pod that it does not select: delete or relabel that pod");
    Err(Status::forbidden(resource, name, why))
}

fn selector_of(resource: &ResourceType, workload: &Value) -> Option<LabelSelector> {
    match resource.built_in_kind() {
        KubeKind::ReplicationController => Some(LabelSelector::from_map(&workload.string_map("spec.selector"))),
        _ => LabelSelector::from_json(workload.at("spec.selector")).ok(),
    }
}

fn add(
    write: &mut Write<'_>,
    resource: &ResourceType,
    name: &str,
    decision: Result<Decision, ApiError>,
) -> Result<(), Status> {
    write.add_decision(decision.map_err(|error| status_of(resource, name, &error))?)
}
