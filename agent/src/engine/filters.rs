//! List filters with the semantics of `docker ps --filter`. This module is pure.
//!
//! Values of the same key are ORed and different keys are ANDed. All `label` values must match.

use std::collections::BTreeMap;

use gantry_model::container::ContainerStatus;
use gantry_model::phase::Health;
use gantry_model::{ApiError, DurationMs, Timestamp};

use super::record::Record;

/// The supported filter keys.
const KEYS: [&str; 13] = [
    "id", "name", "label", "status", "ancestor", "exited", "health", "network", "volume", "publish", "until", "before",
    "since",
];

/// Parsed container filters.
#[derive(Debug, Clone, Default)]
pub(crate) struct Filters {
    values: BTreeMap<&'static str, Vec<String>>,
    /// The container must have been created before all of these times.
    until: Vec<Timestamp>,
    /// The container must have been created after all of these times.
    since: Vec<Timestamp>,
}

impl Filters {
    /// Parses `KEY=VALUE` strings. `until=24h` is relative to `now`, and `created_at` looks up the containers named by
    /// `before` and `since`.
    pub(crate) fn parse(
        texts: &[String],
        now: Timestamp,
        created_at: impl Fn(&str) -> Result<Timestamp, ApiError>,
    ) -> Result<Self, ApiError> {
        let mut filters = Self::default();
        for text in texts {
            let invalid = |reason: String| {
                let hint = format!("use KEY=VALUE, where KEY is one of {}", KEYS.join(", "));
                ApiError::invalid(format!("filter '{text}'"), reason).hint(hint)
            };
            let (key, value) = text
                .split_once('=')
                .ok_or_else(|| invalid("missing value".to_string()))?;
            let known = KEYS.into_iter().find(|known| *known == key);
            let known = known.ok_or_else(|| invalid(format!("unknown filter '{key}'")))?;
            if known == "until" {
                let hint = "use a timestamp such as 2026-01-31T08:00:00Z, or a relative time such as 24h";
                let moment = timestamp(value, now).ok_or_else(|| invalid("invalid time".to_string()).hint(hint))?;
                filters.until.push(moment);
                continue;
            }
            if known == "before" {
                filters.until.push(created_at(value)?);
                continue;
            }
            if known == "since" {
                filters.since.push(created_at(value)?);
                continue;
            }
            if known == "name"
                && let Err(error) = regex_lite::Regex::new(value)
            {
                return Err(invalid(format!("invalid regular expression: {error}")));
            }
            filters.values.entry(known).or_default().push(value.to_string());
        }
        Ok(filters)
    }

    /// Returns whether the filters select containers that are not running.
    pub(crate) fn includes_stopped(&self) -> bool {
        self.values.contains_key("status") || self.values.contains_key("exited")
    }

    /// Returns whether a container matches.
    pub(crate) fn matches(&self, record: &Record) -> bool {
        let is_old = self.until.iter().all(|until| record.created_at < *until);
        let is_new = self.since.iter().all(|since| record.created_at > *since);
        is_old
            && is_new
            && self.values.iter().all(|(key, values)| match *key {
                "label" => values
                    .iter()
                    .all(|value| has_label(&record.spec.container.labels, value)),
                key => values.iter().any(|value| matches_filter(record, key, value)),
            })
    }
}

/// Parses a user-supplied time: RFC 3339, seconds since the epoch, or a duration before `now`.
pub(crate) fn timestamp(text: &str, now: Timestamp) -> Option<Timestamp> {
    if let Ok(ago) = text.parse::<DurationMs>() {
        return Some(Timestamp(now.0.saturating_sub(ago.0)));
    }
    if let Ok(seconds) = text.parse::<u64>() {
        return Some(Timestamp(seconds.saturating_mul(1000)));
    }
    let timestamp: jiff::Timestamp = text.parse().ok()?;
    u64::try_from(timestamp.as_millisecond()).ok().map(Timestamp)
}

/// Returns whether the labels match `KEY` or `KEY=VALUE`.
pub(crate) fn has_label(labels: &BTreeMap<String, String>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|found| found == value),
        None => labels.contains_key(wanted),
    }
}

fn matches_filter(record: &Record, key: &str, value: &str) -> bool {
    match key {
        "id" => record.id.to_string().starts_with(value),
        // `parse` has validated the pattern. Docker's names have a leading slash.
        "name" => regex_lite::Regex::new(value).is_ok_and(|pattern| {
            let names = [record.name.clone(), format!("/{}", record.name)];
            names.iter().any(|name| pattern.is_match(name))
        }),
        "status" => record.lifecycle.state.status.as_str() == value,
        "ancestor" => is_ancestor(record, value),
        "exited" => {
            record.lifecycle.state.status == ContainerStatus::Exited
                && record.lifecycle.state.exit_code.map(|code| code.to_string()).as_deref() == Some(value)
        }
        "health" => {
            let word = match record.lifecycle.state.health {
                Health::None => "none",
                Health::Starting => "starting",
                Health::Healthy => "healthy",
                Health::Unhealthy => "unhealthy",
            };
            word == value
        }
        "network" => {
            let network = &record.spec.network;
            network.name() == value || network.memberships().iter().any(|joined| joined.network == value)
        }
        "volume" => record
            .spec
            .container
            .mounts
            .iter()
            .any(|mount| uses_volume(mount, value)),
        "publish" => record.ports.iter().any(|port| {
            let number = value.split('/').next().unwrap_or(value);
            port.published.map(|number| number.to_string()).as_deref() == Some(number)
        }),
        _ => false,
    }
}

fn is_ancestor(record: &Record, value: &str) -> bool {
    let digest = record.image_digest.trim_start_matches("sha256:");
    let wanted = value.trim_start_matches("sha256:");
    let normalize = |text: &str| {
        text.parse::<gantry_model::ImageReference>()
            .map(|parsed| parsed.to_string())
            .ok()
    };
    let same = normalize(&record.spec.container.image) == normalize(value) && normalize(value).is_some();
    same || (wanted.len() >= 4 && digest.starts_with(wanted))
}

fn uses_volume(mount: &gantry_model::spec::Mount, value: &str) -> bool {
    use gantry_model::spec::MountKind;
    let named = match &mount.kind {
        MountKind::Volume { name, node_name, .. } => {
            node_name.as_deref() == Some(value) || name.as_ref().is_some_and(|name| name.as_str() == value)
        }
        MountKind::Bind { source, .. } => source == value,
        MountKind::Tmpfs { .. } => false,
    };
    named || mount.target == value
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::record;

    /// Milliseconds.
    const DAY: u64 = 86_400_000;

    #[test]
    fn keys_are_anded_and_values_are_ored() {
        let created_at = |named: &str| match named {
            "younger" => Ok(Timestamp(5)),
            _ => Err(ApiError::not_found(named, "not found")),
        };
        let mut record = record("web");
        record.spec.container.labels = BTreeMap::from([("tier".into(), "front".into()), ("x".into(), String::new())]);
        for (texts, expected) in [
            (&[][..], true),
            (&["name=we", "status=created"], true),
            (&["name=nope", "name=web"], true),
            (&["name=^web$"], true),
            (&["name=^/?we[a-b]$"], true),
            (&["name=^eb"], false),
            (&["network=bridge"], true),
            (&["network=host"], false),
            (&["label=tier=front", "label=x"], true),
            (&["label=tier=front", "label=y"], false),
            (&["status=running"], false),
            (&["ancestor=busybox"], true),
            (&["ancestor=docker.io/library/busybox:latest"], true),
            (&["ancestor=redis"], false),
            (&["ancestor=aaaa"], true),
            (&["health=none"], true),
            (&["until=23h"], true),
            (&["until=24h"], false),
            (&["until=1"], true),
            (&["until=1970-01-01T00:00:00Z"], false),
            (&["until=1970-01-02T00:00:00Z", "name=nope"], false),
            (&["before=younger"], true),
            (&["since=younger"], false),
        ] {
            let texts: Vec<String> = texts.iter().map(ToString::to_string).collect();
            let filters = Filters::parse(&texts, Timestamp(DAY), created_at).expect("valid");
            assert_eq!(filters.matches(&record), expected, "{texts:?}");
        }
        for invalid in ["name", "colour=red", "until=yesterday", "before=missing"] {
            assert!(Filters::parse(&[invalid.to_string()], Timestamp(DAY), created_at).is_err());
        }
    }
}
