//! Parses the `gantry.io/` annotations of a claim, or the parameters of a class, into the policy of a volume.

use std::collections::BTreeMap;
use std::str::{FromStr, ParseBoolError};

use gantry_kube_objects::{FieldError, Json};
use gantry_model::spec::{
    BackupPolicy, CronError, Mount, MountKind, Retention, ServiceSpec, StandbyPolicy, VolumePolicy,
};
use gantry_model::validate::{Segment, Violation};
use gantry_model::{ByteSize, DurationMs, Name, NameError, UnitError};
use serde_json::Value;

use super::trash;

const PREFIX: &str = "gantry.io/";

/// The value of `backup-to` for data that needs no copy.
const NO_BACKUP: &str = "none";

/// The keys without their prefix, each with the last segment of the field's path in a [`VolumePolicy`].
const KEYS: [(&str, &str); 10] = [
    ("enforce-size", "size"),
    ("backup-to", "to"),
    ("backup-secret", "secret"),
    ("backup-schedule", "schedule"),
    ("backup-keep", "keep"),
    ("backup-before", "before"),
    ("backup-after", "after"),
    ("standby-every", "every"),
    ("standby-promote", "promote"),
    ("standby-max-age", "promote_max_age"),
];

/// What is wrong with a setting.
#[derive(Debug, thiserror::Error)]
enum SettingError {
    #[error("unknown key: expected one of {}", KEYS.map(|(key, _)| key).join(", "))]
    UnknownKey,
    #[error("{PREFIX}{0} needs it")]
    RequiredBy(String),
    #[error(transparent)]
    Boolean(#[from] ParseBoolError),
    #[error(transparent)]
    Duration(#[from] UnitError),
    #[error(transparent)]
    Schedule(#[from] CronError),
    #[error(transparent)]
    SecretName(#[from] NameError),
    #[error("name a Secret with the key RESTIC_PASSWORD")]
    NoSecret,
    #[error("expected a number, or a list such as last=3,hourly=24,daily=7,weekly=4,monthly=12,yearly=2")]
    Retention,
    #[error("expected manual or auto")]
    Promotion,
    #[error("automatic promotion needs it")]
    NoMaxAge,
    #[error("applies only if standby-promote is auto")]
    UnusedMaxAge,
    #[error("{}", .0.reason)]
    Violation(Violation),
}

/// An invalid setting.
struct Invalid {
    /// The key without the prefix.
    key: String,
    reason: SettingError,
}

/// The settings of one claim or class, by key without the prefix. An empty value counts as unset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Settings(BTreeMap<String, String>);

impl Settings {
    /// Returns the settings in the map at `path`.
    pub(super) fn at(object: &Value, path: &str) -> Self {
        let entries = object.string_map(path).into_iter();
        // The trash is no part of a policy, and a class selects it by an annotation.
        let entries = entries.filter(|(key, _)| key != trash::REQUESTED || path == "parameters");
        let own = entries.filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?.to_string(), value)));
        Self(own.collect())
    }

    /// Adds the settings of `defaults` that are absent.
    pub(super) fn or(self, mut defaults: Self) -> Self {
        defaults.0.extend(self.0);
        defaults
    }

    /// Iterates over the settings with their full keys.
    pub(super) fn entries(&self) -> impl Iterator<Item = (String, String)> {
        self.0
            .iter()
            .map(|(key, value)| (format!("{PREFIX}{key}"), value.clone()))
    }

    /// Iterates over the settings of a group, such as `backup-`.
    pub(super) fn group(&self, group: &'static str) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().filter(move |(key, _)| key.starts_with(group))
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.0
            .get(key)
            .map(|value| value.trim())
            .filter(|value| !value.is_empty())
    }

    /// Returns the valid policy for a claim of this size, unless nothing is set. `path` is that of the map, for errors.
    pub(super) fn policy(&self, path: &str, volume: &Name, size: ByteSize) -> Result<Option<VolumePolicy>, FieldError> {
        self.parse(volume, size).map_err(|Invalid { key, reason }| {
            let field = format!("{path}[{PREFIX}{key}]");
            match self.get(&key) {
                Some(value) => FieldError::invalid(field, &value.into(), reason),
                None => FieldError::required(field, reason),
            }
        })
    }

    fn parse(&self, volume: &Name, size: ByteSize) -> Result<Option<VolumePolicy>, Invalid> {
        let known = KEYS.map(|(key, _)| key);
        if let Some(key) = self.0.keys().find(|key| !known.contains(&key.as_str())) {
            return Err(invalid(key, SettingError::UnknownKey));
        }
        let policy = VolumePolicy {
            volume: volume.clone(),
            class: None,
            size: self.parsed("enforce-size")?.unwrap_or(false).then_some(size),
            backup: self.backup()?,
            standby: self.standby()?,
            needs_no_copy: self.get("backup-to") == Some(NO_BACKUP),
        };
        if policy.size.is_none() && policy.backup.is_none() && policy.standby.is_none() && !policy.needs_no_copy {
            return Ok(None);
        }
        validate(&policy).map(|()| Some(policy))
    }

    fn parsed<T: FromStr<Err: Into<SettingError>>>(&self, key: &str) -> Result<Option<T>, Invalid> {
        let value = self.get(key).map(str::parse).transpose();
        value.map_err(|error| invalid(key, error))
    }

    /// Returns the value that enables a group. It may be empty, which disables what a class has set.
    fn main_value(&self, group: &'static str, key: &str) -> Result<Option<&str>, Invalid> {
        match self.group(group).next() {
            Some((other, _)) if !self.0.contains_key(key) => Err(invalid(key, SettingError::RequiredBy(other.clone()))),
            Some(_) | None => Ok(self.get(key)),
        }
    }

    fn backup(&self) -> Result<Option<BackupPolicy>, Invalid> {
        let Some(to) = self.main_value("backup-", "backup-to")?.filter(|to| *to != NO_BACKUP) else {
            return Ok(None);
        };
        let missing = || invalid("backup-secret", SettingError::NoSecret);
        let secret = Name::long(self.get("backup-secret").ok_or_else(missing)?);
        let keep = self.get("backup-keep").map_or(Some(Retention::default()), retention);
        let command = |key| Some(["/bin/sh", "-c", self.get(key)?].map(String::from).to_vec());
        Ok(Some(BackupPolicy {
            to: to.to_string(),
            secret: secret.map_err(|error| invalid("backup-secret", error))?,
            schedule: self.parsed("backup-schedule")?,
            keep: keep.ok_or_else(|| invalid("backup-keep", SettingError::Retention))?,
            before: command("backup-before").unwrap_or_default(),
            after: command("backup-after").unwrap_or_default(),
        }))
    }

    fn standby(&self) -> Result<Option<StandbyPolicy>, Invalid> {
        self.main_value("standby-", "standby-every")?;
        let Some(every) = self.parsed("standby-every")? else {
            return Ok(None);
        };
        let promote_max_age: Option<DurationMs> = self.parsed("standby-max-age")?;
        match (self.get("standby-promote").unwrap_or("manual"), promote_max_age) {
            ("manual", None) | ("auto", Some(_)) => Ok(Some(StandbyPolicy { every, promote_max_age })),
            ("manual", Some(_)) => Err(invalid("standby-max-age", SettingError::UnusedMaxAge)),
            ("auto", None) => Err(invalid("standby-max-age", SettingError::NoMaxAge)),
            _ => Err(invalid("standby-promote", SettingError::Promotion)),
        }
    }
}

fn invalid(key: &str, reason: impl Into<SettingError>) -> Invalid {
    Invalid {
        key: key.to_string(),
        reason: reason.into(),
    }
}

fn retention(text: &str) -> Option<Retention> {
    let mut keep = Retention::default();
    for item in text.split(',') {
        let (period, count) = item.split_once('=').unwrap_or(("last", item));
        let field = match period.trim() {
            "last" => &mut keep.last,
            "hourly" => &mut keep.hourly,
            "daily" => &mut keep.daily,
            "weekly" => &mut keep.weekly,
            "monthly" => &mut keep.monthly,
            "yearly" => &mut keep.yearly,
            _ => return None,
        };
        *field = count.trim().parse().ok()?;
    }
    Some(keep)
}

/// Applies the model's rules, which are those of a service, so that a claim is rejected before any workload mounts it.
fn validate(policy: &VolumePolicy) -> Result<(), Invalid> {
    let mut spec = ServiceSpec::default();
    spec.template.first_mut().spec.mounts.push(Mount {
        target: "/data".to_string(),
        read_only: false,
        kind: MountKind::Volume {
            name: Some(policy.volume.clone()),
            node_name: None,
            no_copy: true,
            subpath: None,
            device: None,
        },
    });
    spec.volume_policies.push(policy.clone());
    let Err(violations) = spec.validate() else {
        return Ok(());
    };
    let of_setting = |violation: &Violation| {
        let [Segment::Key(top), .., Segment::Key(last)] = &violation.path.0[..] else {
            return None;
        };
        let (key, _) = KEYS
            .iter()
            .find(|(_, field)| top == "volume_policies" && field == last)?;
        Some(invalid(key, SettingError::Violation(violation.clone())))
    };
    violations.all().iter().find_map(of_setting).map_or(Ok(()), Err)
}
