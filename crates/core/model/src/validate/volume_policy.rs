//! Rules for the size limits, backups and standby copies of a service's volumes.

use super::field::Field;
use crate::ByteSize;
use crate::claim_volumes::claim_of;
use crate::limits::{ITEMS_MAX, PATH_BYTES_MAX, RULES_MAX};
use crate::spec::{
    BackupPolicy, MountKind, STANDBY_INTERVAL_MIN, ServiceSpec, StandbyPolicy, VolumePolicy, VolumeRule,
};

/// Smaller limits are probably missing their unit.
const SIZE_MIN: ByteSize = ByteSize::mib(1);

/// The length of a DNS name (RFC 1123).
const OBJECT_NAME_BYTES_MAX: usize = 253;

pub(super) fn check_volume_policies(at: Field<'_>, spec: &ServiceSpec) {
    let mut seen = std::collections::BTreeSet::new();
    at.list(&spec.volume_policies, RULES_MAX, |at, policy| {
        if !seen.insert(policy.volume.clone()) {
            at.reject(format_args!("volume {} has two policies", policy.volume));
        }
        check_use(at, policy, spec);
        if let Some(class) = &policy.class {
            check_class(at.key("class"), class, policy, spec);
        }
        at.key("size").size(policy.size);
        if policy.size.is_some_and(|size| size < SIZE_MIN) {
            at.key("size").reject(format_args!("must be at least {SIZE_MIN}"));
        }
        if let Some(backup) = &policy.backup {
            check_backup(at.key("backup"), backup);
        }
        if let Some(standby) = policy.standby {
            check_standby(at.key("standby"), standby);
        }
    });
}

fn check_class(at: Field<'_>, class: &str, policy: &VolumePolicy, spec: &ServiceSpec) {
    if !is_object_name(class) {
        at.reject("expected the name of a storage class: lower-case letters, digits, '-' and '.'");
    }
    if policy.size.is_none() {
        at.reject("requires 'size'");
    }
    if policy.standby.is_some() {
        at.reject_with(
            "excludes 'standby'",
            "remove 'standby': the volume does not depend on a node",
        );
    }
    if spec.mode.slots().is_none() {
        at.reject_with(
            "a global service cannot mount a volume with a class",
            "use a replicated service",
        );
    }
    for mount in spec.containers().flat_map(|container| &container.mounts) {
        if matches!(&mount.kind, MountKind::Volume { name: Some(name), .. } if *name == policy.volume) {
            let volume = mount.kind.node_name().unwrap_or_default();
            let first = spec.first_slot().volume_name(volume);
            if !spec.is_attached_volume(volume) || claim_of(&first).is_none_or(|(_, claim)| !is_object_name(&claim)) {
                at.reject("the mounts of the volume must name a valid claim among placement.attached_volumes");
            }
        }
    }
}

/// Returns whether the text is a DNS subdomain, as Kubernetes requires of the names of classes and claims.
fn is_object_name(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_label = |label: &str| !label.is_empty() && label.trim_matches('-') == label && label.bytes().all(is_plain);
    text.len() <= OBJECT_NAME_BYTES_MAX && text.split('.').all(is_label)
}

fn check_use(at: Field<'_>, policy: &VolumePolicy, spec: &ServiceSpec) {
    let volume = &policy.volume;
    let mut mounts = spec.containers().flat_map(|container| &container.mounts);
    let device = mounts.find_map(|mount| match &mount.kind {
        MountKind::Volume { name, device, .. } if name.as_ref() == Some(volume) => Some(device),
        MountKind::Volume { .. } | MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
    });
    let has_copies = policy.backup.is_some() || policy.standby.is_some();
    let only_declines_copies = policy.needs_no_copy && !has_copies && policy.size.is_none();
    match device {
        None => at.reject(format_args!("the service does not mount volume {volume}")),
        Some(Some(_)) if !only_declines_copies => at.reject(format_args!(
            "volume {volume} has driver options, so it cannot have a size, a backup or a standby copy"
        )),
        Some(_) => {}
    }
    let is_pinned = spec.mode.slots().is_some() && spec.placement.volumes == VolumeRule::Stay;
    if !is_pinned && has_copies {
        at.reject_with(
            format_args!("volume {volume} has a backup or a standby copy, but does not pin the service to one node"),
            "use a replicated service, with x-gantry.placement.volumes set to stay",
        );
    }
}

fn check_backup(at: Field<'_>, backup: &BackupPolicy) {
    let to = at.key("to");
    to.length(backup.to.len(), PATH_BYTES_MAX);
    match backup.to.strip_prefix("s3:") {
        None if backup.directory().is_none() => {
            to.reject("expected an absolute path or s3:https://HOST/BUCKET[/PREFIX]")
        }
        None if backup.to.split('/').any(|part| part == "..") => to.reject("must not contain '..'"),
        None if backup.to.bytes().all(|byte| byte == b'/') => to.reject("must not be the root directory"),
        Some(url) if url.starts_with('/') => to.reject("expected s3:https://HOST/BUCKET[/PREFIX], as in restic"),
        None => to.absolute_path(&backup.to),
        Some(url) => {
            let rest = ["https://", "http://"]
                .iter()
                .find_map(|scheme| url.strip_prefix(scheme));
            let mut parts = rest.unwrap_or(url).split('/').filter(|part| !part.is_empty());
            match (parts.next(), parts.next()) {
                (Some(host), _) if host.contains('@') => {
                    to.reject("must not contain credentials: put them in the secret")
                }
                (Some(host), Some(_)) if !host.ends_with(':') => {}
                _ => to.reject("expected s3:https://HOST/BUCKET[/PREFIX]"),
            }
        }
    }
    at.key("before").count(backup.before.len(), ITEMS_MAX);
    at.key("after").count(backup.after.len(), ITEMS_MAX);
}

fn check_standby(at: Field<'_>, standby: StandbyPolicy) {
    at.key("every").duration(standby.every);
    if standby.every < STANDBY_INTERVAL_MIN {
        at.key("every")
            .reject(format_args!("must be at least {STANDBY_INTERVAL_MIN}"));
    }
    let max_age = at.key("promote_max_age");
    max_age.duration(standby.promote_max_age);
    if standby.promote_max_age.is_some_and(|age| age <= standby.every) {
        max_age.reject_with(
            format_args!("must be longer than the interval of {}", standby.every),
            "allow for the interval, the duration of a copy and the node lease",
        );
    }
}
