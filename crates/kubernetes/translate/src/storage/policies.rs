//! Carries the size limit, backups and standby copy of a claim to the services that mount it.
//!
//! **Invariant:** the author of a setting is authorized when it is stored, for every pod that it can reach: those of its namespace, or
//! for a class all pods. A workload that another user applies later therefore grants nothing.

use std::collections::BTreeSet;

use gantry_auth::{Attributes, Authorizer, Scope, resource, verb};
use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_leader::admission;
use gantry_leader::volumes::{backups, csi_backups};
use gantry_model::claim_volumes::{claim_of, resource_of, slot_volumes, volume_of};
use gantry_model::csi::CsiAttachment;
use gantry_model::object::VolumeRecord;
use gantry_model::resource::PodSecurityLevel;
use gantry_model::spec::{DataKind, MountKind, ServiceSpec, VolumePolicy};
use gantry_model::{ByteSize, Name, Timestamp};
use gantry_state::{Key, State, Transaction};
use serde_json::Value;

use super::settings::Settings;
use crate::input::amount;
use crate::{ObjectKey, Write, appearance, data, document, status_of};

const ANNOTATIONS: &str = "metadata.annotations";

/// Returns the settings of a claim that is about to be created: its own, and those of its class.
pub(super) fn initial_settings(state: &State, claim: &Value) -> Settings {
    let class = super::class_of(state, claim);
    Settings::at(claim, ANNOTATIONS).or(Settings::at(&class, "parameters"))
}

/// Copies the settings of its class to a new claim. As in Kubernetes, a later change of the class does not affect the claim.
pub(super) fn inherit(state: &State, claim: &mut Value) {
    let mut annotations = claim.string_map(ANNOTATIONS);
    annotations.extend(initial_settings(state, claim).entries());
    claim.set_or_omit(ANNOTATIONS, from_string_map(&annotations));
}

/// Returns whether a claim has settings.
pub(crate) fn has_settings(claim: &Value) -> bool {
    Settings::at(claim, ANNOTATIONS).entries().next().is_some()
}

/// Returns whether a claim has no settings but those of backups, which also apply to the file system of a CSI volume.
pub(super) fn suits_csi(claim: &Value) -> bool {
    let settings = Settings::at(claim, ANNOTATIONS);
    claim.text("spec.volumeMode") != "Block" && settings.group("backup-").count() == settings.entries().count()
}

pub(super) fn size_of_claim(claim: &Value) -> ByteSize {
    ByteSize(amount("storage", claim.at("spec.resources.requests.storage")).unwrap_or(0))
}

fn any_volume() -> Name {
    Name::new("claim").expect("a valid name")
}

/// Returns the policy of a stored claim, for the pod's volume `volume`.
fn of_claim(claim: &Value, volume: &Name) -> Result<Option<VolumePolicy>, FieldError> {
    Settings::at(claim, ANNOTATIONS).policy(ANNOTATIONS, volume, size_of_claim(claim))
}

/// Checks the settings of the claim template with this index.
pub(super) fn check_template(state: &State, index: usize, template: &Value) -> Result<(), FieldError> {
    let path = format!("spec.volumeClaimTemplates[{index}].{ANNOTATIONS}");
    let policy = initial_settings(state, template).policy(&path, &any_volume(), size_of_claim(template));
    policy.map(drop)
}

/// Checks the parameters of a class.
pub(super) fn check_class(class: &Value) -> Result<(), FieldError> {
    let policy = Settings::at(class, "parameters").policy("parameters", &any_volume(), ByteSize::mib(1024));
    policy.map(drop)
}

/// Checks that the caller may set the backups of a claim, of a class, or of the claim templates of a StatefulSet.
pub(crate) fn authorize(
    write: &Write<'_>,
    resource: &ResourceType,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), Status> {
    let claims = |object: &Value| -> Vec<Settings> {
        let claims = match resource.built_in_kind() {
            KubeKind::PersistentVolumeClaim => std::slice::from_ref(object),
            KubeKind::StatefulSet => object.items("spec.volumeClaimTemplates"),
            KubeKind::StorageClass => return vec![Settings::at(object, "parameters")],
            _ => &[],
        };
        claims.iter().map(|claim| Settings::at(claim, ANNOTATIONS)).collect()
    };
    let known = old.map(claims).unwrap_or_default();
    for (index, settings) in claims(new).into_iter().enumerate() {
        let before = known.get(index).cloned().unwrap_or_default();
        if settings.group("backup-").eq(before.group("backup-")) {
            continue;
        }
        let key = ObjectKey::of(new);
        let effective = match (old, resource.built_in_kind()) {
            (_, KubeKind::StatefulSet) => {
                initial_settings(write.state(), &new.items("spec.volumeClaimTemplates")[index])
            }
            (None, KubeKind::PersistentVolumeClaim) => initial_settings(write.state(), new),
            _ => settings,
        };
        check_backup(write, &key.namespace, &effective).map_err(|why| Status::forbidden(resource, &key.name, why))?;
    }
    Ok(())
}

/// What a backup would use that the caller has no access to.
#[derive(Debug, thiserror::Error)]
enum BackupDenial {
    #[error("User {user:?} cannot create pods/exec, and therefore cannot configure the hooks of a backup")]
    Hooks { user: String },
    #[error("User {user:?} cannot create pods, and therefore cannot configure a backup")]
    Data { user: String },
    #[error("its backup refers to secrets {secret:?}, which User {user:?} cannot get")]
    Secret { user: String, secret: String },
    #[error("a backup to the host path {0:?} requires the Pod Security level privileged: use S3")]
    HostPath(String),
}

/// A backup reads the data, runs commands in the pods that mount it, and sends credentials to its repository. An empty `namespace`
/// stands for all.
fn check_backup(write: &Write<'_>, namespace: &str, settings: &Settings) -> Result<(), BackupDenial> {
    let user = &write.principal.name;
    let authorizer = Authorizer::new(write.state().rbac());
    let may_create = |resource: &str| {
        let create = Attributes {
            api_group: String::new(),
            ..Attributes::new(verb::CREATE, resource, Scope::of(namespace))
        };
        authorizer.allows(write.principal, &create)
    };
    let has_hook = settings.get("backup-before").is_some() || settings.get("backup-after").is_some();
    if has_hook && !may_create("pods/exec") {
        return Err(BackupDenial::Hooks { user: user.to_string() });
    }
    let Some(to) = settings.get("backup-to") else {
        return Ok(());
    };
    if !may_create("pods") {
        return Err(BackupDenial::Data { user: user.to_string() });
    }
    if let Some(secret) = settings.get("backup-secret")
        && !data::may_get(write, namespace, DataKind::Secret, secret)
    {
        return Err(BackupDenial::Secret {
            user: user.to_string(),
            secret: secret.to_string(),
        });
    }
    let host_access = Attributes::new(verb::USE, resource::HOST_ACCESS, Scope::Cluster);
    let level = Name::new(namespace)
        .ok()
        .and_then(|name| write.state().namespace(&name)?.pod_security);
    let may_use_host = match level {
        Some(level) => level == PodSecurityLevel::Privileged,
        None => authorizer.allows(write.principal, &host_access),
    };
    if to.starts_with('/') && !may_use_host {
        return Err(BackupDenial::HostPath(to.to_string()));
    }
    Ok(())
}

/// Sets the policies of a workload's spec. `templates` are the claim templates of a StatefulSet, whose first claims replace them.
pub(crate) fn configure(write: &mut Write<'_>, templates: &[Value], spec: &mut ServiceSpec) {
    // A change would run a job again.
    if spec.mode.is_job() && spec.cron.is_none() {
        return;
    }
    let mut policies = Vec::new();
    let mut seen = BTreeSet::new();
    for mount in spec.containers().flat_map(|container| &container.mounts) {
        if let MountKind::Volume {
            name: Some(name),
            node_name: Some(node_name),
            ..
        } = &mount.kind
            && seen.insert(node_name)
        {
            policies.extend(of_volume(
                write,
                templates,
                name,
                &spec.first_slot().volume_name(node_name),
            ));
        }
    }
    if spec.mode.slots().is_none()
        && policies
            .iter()
            .any(|policy| policy.backup.is_some() || policy.standby.is_some())
    {
        write.warn("a DaemonSet applies only the size limit of a claim: its volume gets no standby copy, and backups run no hooks in it");
        policies.retain_mut(|policy| {
            policy.backup = None;
            policy.standby = None;
            policy.size.is_some()
        });
    }
    policies.sort_by(|first, other| first.volume.cmp(&other.volume));
    spec.volume_policies = policies.into();
}

fn of_volume(write: &mut Write<'_>, templates: &[Value], name: &Name, volume: &str) -> Option<VolumePolicy> {
    let (namespace, claim) = claim_of(volume)?;
    let resource = ResourceType::named(KubeKind::PersistentVolumeClaim);
    write.depend_on(Key::Resource(document::key_of(
        resource,
        &ObjectKey::new(namespace, claim.as_str()),
    )));
    let claim = document::read(write.state(), KubeKind::PersistentVolumeClaim, namespace, &claim).or_else(|| {
        let mut templates = templates.iter();
        let mut template = templates
            .find(|template| template.text("metadata.name") == name.as_str())?
            .clone();
        inherit(write.state(), &mut template);
        Some(template)
    })?;
    of_claim(&claim, name).unwrap_or_else(|_| {
        write.warn(format!(
            "the gantry.io annotations of claim {:?} are invalid",
            claim.text("metadata.name")
        ));
        None
    })
}

/// Checks the settings of a claim that has just been stored, and updates the workloads that mount it.
pub(super) fn carry_out(
    write: &mut Write<'_>,
    resource: &ResourceType,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), Status> {
    let inputs = |claim: &Value| (Settings::at(claim, ANNOTATIONS), size_of_claim(claim));
    if old.is_some_and(|old| inputs(old) == inputs(new)) {
        return Ok(());
    }
    let key = ObjectKey::of(new);
    let state = write.state().clone();
    let policy = of_claim(new, &any_volume()).map_err(|error| Status::invalid(resource, &key.name, &[error]))?;
    let mut users: Vec<_> = state.volume_users(&volume_of(&key.namespace, &key.name)).collect();
    if let Some((base, _)) = key.name.rsplit_once('-') {
        let volumes = slot_volumes(&key.namespace, base);
        for set in state.volume_users(&volumes) {
            let volume = set.spec.first_slot().volume_name(&volumes);
            let Some((_, first)) = claim_of(&volume) else {
                continue;
            };
            let leading = document::read(&state, KubeKind::PersistentVolumeClaim, &key.namespace, &first);
            if first == key.name {
                users.push(set);
            } else if leading.is_some_and(|claim| of_claim(&claim, &any_volume()).ok().as_ref() != Some(&policy)) {
                write.warn(format!(
                    "the size limit, backups and standby copies of all pods follow claim {first:?}"
                ));
            }
        }
    }
    for service in users.into_iter().filter(|service| service.owner.is_none()) {
        let Some(owner) = service.managing_owner() else {
            continue;
        };
        let (kind, name, _) = appearance::object_of(&state, service);
        let object = document::read(&state, kind, &key.namespace, &name).unwrap_or_default();
        let mut spec = ServiceSpec::clone(&service.spec);
        configure(write, object.items("spec.volumeClaimTemplates"), &mut spec);
        if spec != *service.spec {
            let application = admission::application_of(write.state(), &service.namespace, &service.name, &spec);
            let decision = admission::apply_workload(write.state(), write.env, &application, owner, write.server_ports);
            write.add_decision(decision.map_err(|error| status_of(resource, &key.name, &error))?)?;
        }
    }
    update_unmounted(write, &key, new)
}

/// Gives a claim's backup policy to its volume, if no workload carries the policy there.
fn update_unmounted(write: &mut Write<'_>, key: &ObjectKey, claim: &Value) -> Result<(), Status> {
    let state = write.state();
    let (Some(volume), Ok(namespace)) = (
        state.volume(&volume_of(&key.namespace, &key.name)),
        Name::new(key.namespace.as_str()),
    ) else {
        return Ok(());
    };
    let backup = of_claim(claim, &any_volume())
        .ok()
        .flatten()
        .and_then(|policy| policy.backup);
    let policy = backup.as_ref().map(|backup| (&namespace, backup));
    let step = backups::set_policy(state, write.env.now(), volume, policy);
    let step = step.filter(|_| !state.is_declared(volume, &namespace));
    step.map_or(Ok(()), |step| write.add(step))
}

/// Returns the write that gives a volume the backup policy of its claim, if it has none because its users carry none: Jobs, Pods that
/// run to completion, and DaemonSets. A later change of the claim reaches the volume when it is written.
#[must_use]
pub fn inherit_backup_policy(state: &State, now: Timestamp, volume: &VolumeRecord) -> Option<Transaction> {
    let (namespace, name) = claim_of(&volume.name)?;
    let own = Name::new(namespace).ok()?;
    let is_bound = volume.key == volume_of(namespace, &name);
    if !is_bound || state.backup_policy(volume).is_some() || state.is_declared(volume, &own) {
        return None;
    }
    let claim = document::read(state, KubeKind::PersistentVolumeClaim, namespace, &name)?;
    let backup = of_claim(&claim, &any_volume()).ok()??.backup?;
    backups::set_policy(state, now, volume, Some((&own, &backup)))
}

/// Returns the next write to the backup records of CSI volumes. It reads only the claims that have changed, or have been attached,
/// after the revision `checked`.
#[must_use]
pub fn track_csi_backups(state: &State, now: Timestamp, checked: u64) -> Option<Transaction> {
    csi_backups::track(state, now, &|attachment: &CsiAttachment| {
        let Some(key) = resource_of(&attachment.volume.claim) else {
            return false;
        };
        let keys = [Key::Resource(key.clone()), Key::CsiAttachment(attachment.key())];
        keys.iter().any(|key| state.modified(key) > checked)
            && document::read(state, KubeKind::PersistentVolumeClaim, &key.namespace, &key.name)
                .is_some_and(|claim| Settings::at(&claim, ANNOTATIONS).get("backup-to").is_some())
    })
}
