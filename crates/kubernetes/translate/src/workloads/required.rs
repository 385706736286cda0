//! The service account and RuntimeClass that pods need, and that their settings come from. Until those exist, the reconciler creates none
//! for a workload.
//!
//! **Invariant:** a write of an account replaces no pod, and neither it nor that of a class fails because of a workload.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::admission;
use gantry_model::object::Service;
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, Name};
use gantry_reconcile::check_account;
use gantry_state::State;
use serde_json::{Value, json};

use super::{identity, service, services, template};
use crate::pod::{mountable_secrets, service_account};
use crate::{Handler, Object, ObjectKey, Write, document, status_of};

/// The fields of an account that its pods get.
const SETTINGS: [&str; 2] = ["automountServiceAccountToken", "imagePullSecrets"];

/// Checks that the account of a new Pod exists.
pub(crate) fn admit_pod(state: &State, resource: &ResourceType, pod: &Value) -> Result<(), Status> {
    if resource.built_in_kind() != KubeKind::Pod {
        return Ok(());
    }
    let checked = check_account(
        state,
        pod.text("metadata.namespace"),
        Some(service_account(pod.at("spec"))),
    );
    checked.map_err(|refusal| Status::forbidden(resource, pod.text("metadata.name"), refusal.to_string()))
}

/// Checks that the account of a Pod allows the Secrets of its ephemeral containers.
pub(crate) fn admit_ephemeral(state: &State, resource: &ResourceType, pod: &Value) -> Result<(), Status> {
    let key = ObjectKey::of(pod);
    let account = document::read(
        state,
        KubeKind::ServiceAccount,
        &key.namespace,
        service_account(pod.at("spec")),
    );
    let added = json!({"ephemeralContainers": pod.at("spec.ephemeralContainers")});
    let checked = mountable_secrets::check(&account.unwrap_or_default(), &added);
    checked.map_err(|why| Status::forbidden(resource, &key.name, why))
}

/// Gives the workloads of an account that has just been written its settings, for their later pods.
pub(crate) fn follow_account(write: &mut Write<'_>, old: Option<&Value>, account: &Value) -> Result<(), Status> {
    let key = ObjectKey::of(account);
    let is_unchanged = |old: &Value| SETTINGS.iter().all(|field| old.at(field) == account.at(field));
    if old.is_some_and(is_unchanged) {
        return Ok(());
    }
    let state = write.state().clone();
    let uses_account = |service: &&Service| {
        let name = service.spec.template.identity.service_account.as_deref();
        name == Some(key.name.as_str()) && service.managing_owner().is_some() && !service.deleting
    };
    for service in services(&state, Some(&key.namespace)).filter(uses_account) {
        let (kind, name, _) = identity(service);
        let resource = ResourceType::named(kind);
        if kind == KubeKind::Pod || service.job.ended.is_some() {
            continue;
        }
        let step = |write: &mut Write<'_>| match state.replicas_of(service.id).next() {
            Some(_) => set_pull_secrets(write, resource, service, account),
            None => {
                let object = workload(&state, resource, &ObjectKey::new(key.namespace.as_str(), name.as_str()));
                object.map_or(Ok(()), |object| service::put(write, resource, &object.value))
            }
        };
        let denied = |error: &ApiError| status_of(resource, name.as_str(), error);
        match write.dry_run(step, denied) {
            Ok(()) => step(write)?,
            Err(status) => write.warn(format!(
                "{kind} {name} keeps the earlier settings of this account: {status}"
            )),
        }
    }
    Ok(())
}

/// Translates the workloads again that wait for a RuntimeClass which has just been created.
pub(crate) fn follow_class(write: &mut Write<'_>, class: &str) -> Result<(), Status> {
    let state = write.state().clone();
    let waits = |service: &&Service| {
        let named = service
            .spec
            .template
            .runtime
            .as_ref()
            .filter(|named| named.name == class);
        let is_unused = || state.replicas_of(service.id).next().is_none() && service.job.ended.is_none();
        named.is_some_and(|named| named.handler.is_empty() || is_unused())
            && service.managing_owner().is_some()
            && !service.deleting
    };
    for service in services(&state, None).filter(waits) {
        let (kind, name, _) = identity(service);
        let resource = ResourceType::named(kind);
        let key = ObjectKey::new(service.namespace.as_str(), name.as_str());
        let Some(object) = workload(&state, resource, &key) else {
            continue;
        };
        let step = |write: &mut Write<'_>| service::put(write, resource, &object.value);
        match write.dry_run(step, |error| status_of(resource, &key.name, error)) {
            Ok(()) => step(write)?,
            Err(status) => write.warn(format!(
                "{kind} {}/{name} cannot use this class: {status}",
                key.namespace
            )),
        }
    }
    Ok(())
}

/// Gives a workload the pull secrets of its account, unless its template has its own.
fn set_pull_secrets(
    write: &mut Write<'_>,
    resource: &ResourceType,
    service: &Service,
    account: &Value,
) -> Result<(), Status> {
    let pod = template::of_pods(&service.spec).unwrap_or_default();
    let Some(owner) = service
        .managing_owner()
        .filter(|_| pod.items("spec.imagePullSecrets").is_empty())
    else {
        return Ok(());
    };
    let secrets = account.items("imagePullSecrets").iter();
    let mut spec = ServiceSpec::clone(&service.spec);
    spec.image_pull.secrets = secrets
        .filter_map(|secret| Name::new(secret.text("name")).ok())
        .collect();
    if spec == *service.spec {
        return Ok(());
    }
    let application = admission::application_of(write.state(), &service.namespace, &service.name, &spec);
    let decision = admission::apply_workload(write.state(), write.env, &application, owner, write.server_ports);
    write.add_decision(decision.map_err(|error| status_of(resource, owner.name.as_str(), &error))?)
}

fn workload(state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Object> {
    super::objects::Workloads.render(state, resource, &document::find(state, resource, key)?)
}
