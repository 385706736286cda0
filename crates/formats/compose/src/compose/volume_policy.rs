//! `class`, `size`, `backup` and `standby` in the `x-gantry` of a top-level volume. They become a policy of each service that mounts it.

use gantry_model::spec::{BackupPolicy, DataKind, MountKind, Retention, ServiceSpec, StandbyPolicy, VolumePolicy};
use gantry_model::{DurationMs, Name};

use super::scalar::{choice, count, name, non_empty_text, parsed, text, to_name};
use super::{Context, ParsedService, data, keys, volume_class};
use crate::yaml::cursor::Cursor;

#[derive(Clone, Copy)]
enum StandbyPromotion {
    Manual,
    Auto,
}

const PROMOTIONS: &[(&str, StandbyPromotion)] =
    &[("manual", StandbyPromotion::Manual), ("auto", StandbyPromotion::Auto)];

/// Gives the services the policies of their volumes, sorted by volume, and marks the secrets of these policies as used.
pub(super) fn assign(root: &Cursor<'_>, services: &mut [ParsedService], context: &Context<'_>) {
    let Some(declared) = root.get("volumes").filter(Cursor::is_map) else {
        return;
    };
    let mut claims = volume_class::Claims::default();
    for entry in declared.all_entries() {
        let (Ok(volume), Some(at)) = (to_name(entry.key()), entry.get("x-gantry")) else {
            continue;
        };
        let Some(policy) = policy(&at, volume, root, context) else {
            continue;
        };
        let class = at.get("class").filter(|_| policy.class.is_some());
        let claimed = class.and_then(|class| claims.add(&class, &policy.volume, context));
        let mut is_mounted = false;
        for service in services
            .iter_mut()
            .filter(|service| mounts(&service.spec, &policy.volume))
        {
            service.spec.volume_policies.push(policy.clone());
            if let Some(claimed) = &claimed {
                volume_class::attach(&mut service.spec, &policy.volume, claimed);
            }
            is_mounted = true;
        }
        if !is_mounted {
            at.warn_key("'class', 'size', 'backup' and 'standby' have no effect: no active service mounts the volume");
        } else if let Some(key) = at.read("backup", |backup| backup.read("secret", name)) {
            context.used.borrow_mut().insert((DataKind::Secret, key));
        }
    }
    for service in services
        .iter_mut()
        .filter(|service| service.spec.volume_policies.len() > 1)
    {
        let policies = &mut service.spec.volume_policies;
        policies.sort_by(|first, other| first.volume.cmp(&other.volume));
    }
}

fn mounts(spec: &ServiceSpec, volume: &Name) -> bool {
    let mut mounts = spec.containers().flat_map(|container| &container.mounts);
    mounts.any(|mount| matches!(&mount.kind, MountKind::Volume { name: Some(name), .. } if name == volume))
}

fn policy(at: &Cursor<'_>, volume: Name, root: &Cursor<'_>, context: &Context<'_>) -> Option<VolumePolicy> {
    let needs_no_copy = at.read("backup", |at| Some(is_none(at))).unwrap_or(false);
    let policy = VolumePolicy {
        volume,
        class: at.read("class", text),
        size: at.read("size", parsed),
        backup: at.read("backup", |at| backup(at, root, context)),
        standby: at.read("standby", standby),
        needs_no_copy,
    };
    let has_copies = policy.backup.is_some() || policy.standby.is_some();
    (policy.class.is_some() || policy.size.is_some() || has_copies || needs_no_copy).then_some(policy)
}

/// Returns whether the value of `backup` is `none`. Reports any other value that is not a mapping.
fn is_none(at: &Cursor<'_>) -> bool {
    !at.is_map() && choice(at, &[("none", ())]).is_some()
}

fn required<T>(at: &Cursor<'_>, key: &str, reader: impl FnOnce(&Cursor<'_>) -> Option<T>) -> Option<T> {
    if at.get(key).is_none() {
        at.error_key(format!("'{key}' is missing"), None);
    }
    at.read(key, reader)
}

fn backup(at: &Cursor<'_>, root: &Cursor<'_>, context: &Context<'_>) -> Option<BackupPolicy> {
    if !at.is_map() || !at.check_keys(keys::BACKUP) {
        return None;
    }
    let to = required(at, "to", non_empty_text);
    let secret = required(at, "secret", |at| secret(at, root, context));
    let schedule = at.read("schedule", parsed);
    let keep = at.read("keep", retention);
    let before = at.read("before", command);
    let after = at.read("after", command);
    Some(BackupPolicy {
        to: to?,
        secret: secret?,
        schedule,
        keep: keep.unwrap_or_default(),
        before: before.unwrap_or_default(),
        after: after.unwrap_or_default(),
    })
}

/// Reads a key of the top-level `secrets`, and returns the secret's name in the namespace.
fn secret(at: &Cursor<'_>, root: &Cursor<'_>, context: &Context<'_>) -> Option<Name> {
    let key = name(at)?;
    let known = &context.secrets;
    if !Context::check_declared(at, "secret", &key, known.contains(&key), known.iter()) {
        return None;
    }
    Some(data::stored_secret_name(root, key, context))
}

fn retention(at: &Cursor<'_>) -> Option<Retention> {
    if !at.is_map() {
        return Some(Retention {
            last: count(at)?,
            ..Retention::default()
        });
    }
    at.check_keys(keys::BACKUP_KEEP);
    let kept = |key| at.read(key, count).unwrap_or(0);
    Some(Retention {
        last: kept("last"),
        hourly: kept("hourly"),
        daily: kept("daily"),
        weekly: kept("weekly"),
        monthly: kept("monthly"),
        yearly: kept("yearly"),
    })
}

/// Reads a list of arguments, or a string for the shell.
fn command(at: &Cursor<'_>) -> Option<Vec<String>> {
    if at.is_list() {
        return Some(at.items().iter().filter_map(text).collect());
    }
    Some(vec!["/bin/sh".to_string(), "-c".to_string(), non_empty_text(at)?])
}

fn standby(at: &Cursor<'_>) -> Option<StandbyPolicy> {
    if !at.check_keys(keys::STANDBY) {
        return None;
    }
    let every = required(at, "every", parsed);
    let promotion = match at.get("promote") {
        Some(promote) => choice(&promote, PROMOTIONS)?,
        None => StandbyPromotion::Manual,
    };
    let promote_max_age: Option<DurationMs> = match (promotion, at.get("max_age")) {
        (StandbyPromotion::Manual, None) => None,
        (StandbyPromotion::Auto, Some(age)) => Some(parsed(&age)?),
        (StandbyPromotion::Manual, Some(age)) => {
            let help = "remove it, or set 'promote: auto'".to_string();
            age.error_key("'max_age' applies only to automatic promotion", Some(help));
            return None;
        }
        (StandbyPromotion::Auto, None) => {
            let help = "set it to the longest period whose writes may be lost".to_string();
            at.error_key("'promote: auto' requires 'max_age'", Some(help));
            return None;
        }
    };
    Some(StandbyPolicy {
        every: every?,
        promote_max_age,
    })
}
