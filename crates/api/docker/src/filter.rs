//! The filters of `docker ps` and `docker events`, which a node applies to its containers and the API to replicas. This module is pure.
//!
//! Values of the same key are ORed and different keys are ANDed. All `label` values must match.
//!
//! **Invariant:** an unknown key or an invalid value is an error, because clients remove whatever a filter returns.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use gantry_model::container::{Container, ContainerStatus, RunSpec, network_id};
use gantry_model::{ApiError, EngineEvent, ImageReference, ReplicaId, Subject, Timestamp};
use regex_lite::Regex;

use crate::options::ports;
use crate::pattern;
use crate::render::{health_name, source};

/// The label by which clients recognize an anonymous volume.
pub const LABEL_ANONYMOUS: &str = "com.docker.volume.anonymous";

/// The keys of [`ContainerFilters`].
pub(crate) const CONTAINER_KEYS: &[&str] = &[
    "id",
    "name",
    "label",
    "label!",
    "status",
    "ancestor",
    "exited",
    "health",
    "network",
    "volume",
    "publish",
    "expose",
    "until",
    "before",
    "since",
    "is-task",
    "isolation",
];

/// The keys of [`EventFilters`]. A node has no events about the objects from `daemon` on.
pub(crate) const EVENT_KEYS: &[&str] = &[
    "type",
    "event",
    "container",
    "image",
    "volume",
    "network",
    "label",
    "node",
    "scope",
    "daemon",
    "plugin",
    "service",
    "secret",
    "config",
];

const STATUSES: [&str; 7] = [
    "created",
    "running",
    "paused",
    "restarting",
    "exited",
    "removing",
    "dead",
];

/// The values of each key.
type Values = BTreeMap<&'static str, Vec<String>>;

fn parse_pairs(texts: &[String], keys: &[&'static str]) -> Result<Values, ApiError> {
    let mut values = Values::new();
    for text in texts {
        let pair = text.split_once('=');
        let pair = pair.and_then(|(key, value)| Some((keys.iter().find(|known| **known == key)?, value)));
        let (key, value) = pair.ok_or_else(|| {
            let hint = format!("use KEY=VALUE, where KEY is one of {}", keys.join(", "));
            ApiError::invalid(format!("filter '{text}'"), "unknown filter").hint(hint)
        })?;
        values.entry(*key).or_default().push(value.to_string());
    }
    Ok(values)
}

/// Filters for containers.
#[derive(Debug, Clone, Default)]
pub struct ContainerFilters {
    values: Values,
    names: Vec<Regex>,
    /// The container must have been created before all of these times.
    until: Vec<Timestamp>,
    /// The container must have been created after all of these times.
    since: Vec<Timestamp>,
}

impl ContainerFilters {
    /// Parses `KEY=VALUE` strings. `until=24h` is relative to `now`, and `created_at` looks up the containers named by
    /// `before` and `since`.
    ///
    /// # Errors
    /// Fails for an unknown key or an invalid value, and with the errors of `created_at`.
    pub fn parse(
        texts: &[String],
        now: Timestamp,
        created_at: impl Fn(&str) -> Result<Timestamp, ApiError>,
    ) -> Result<Self, ApiError> {
        let values = parse_pairs(texts, CONTAINER_KEYS)?;
        let mut filters = Self::default();
        for (key, value) in values
            .iter()
            .flat_map(|(key, values)| values.iter().map(move |value| (*key, value.as_str())))
        {
            let invalid = |expected: &str| {
                ApiError::invalid(
                    format!("invalid filter '{key}={value}'"),
                    format!("expected {expected}"),
                )
            };
            match key {
                "until" => {
                    let expected = "a time such as 2026-01-31T08:00:00Z, or a duration such as 24h";
                    filters
                        .until
                        .push(timestamp(value, now).ok_or_else(|| invalid(expected))?);
                }
                "before" => filters.until.push(created_at(value)?),
                "since" => filters.since.push(created_at(value)?),
                "name" => {
                    let compiled =
                        pattern::compile(value, values[key].len()).map_err(|_| invalid(pattern::EXPECTED))?;
                    filters
                        .names
                        .push(compiled.ok_or_else(|| invalid("a regular expression"))?);
                }
                "status" if !STATUSES.contains(&value) => return Err(invalid(&STATUSES.join(", "))),
                "health" if !matches!(value, "none" | "starting" | "healthy" | "unhealthy") => {
                    return Err(invalid("none, starting, healthy or unhealthy"));
                }
                "exited" if value.parse::<i32>().is_err() => return Err(invalid("an exit code")),
                "is-task" if !matches!(value, "true" | "false" | "1" | "0") => return Err(invalid("true or false")),
                "publish" | "expose" if port_range(value).is_none() => {
                    return Err(invalid("PORT[-PORT][/PROTOCOL]"));
                }
                _ => {}
            }
        }
        Ok(Self { values, ..filters })
    }

    /// Returns whether there is a filter with this key.
    #[must_use]
    pub fn has(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    /// Returns the containers that match, newest first. Stopped ones need `all`, or a filter for their state.
    #[must_use]
    pub fn select(&self, mut containers: Vec<Container>, all: bool) -> Vec<Container> {
        let all = all || self.has("status") || self.has("exited");
        containers.retain(|found| {
            let status = found.state.status;
            let is_up = matches!(
                status,
                ContainerStatus::Running | ContainerStatus::Paused | ContainerStatus::Restarting
            );
            (all || is_up) && self.matches(found)
        });
        containers.sort_by_key(|found| (std::cmp::Reverse(found.created_at), found.id));
        containers
    }

    /// Returns whether a container matches.
    #[must_use]
    pub fn matches(&self, found: &Container) -> bool {
        let has_labels = |values: &[String]| {
            values
                .iter()
                .all(|value| has_label(&found.spec.container.labels, value))
        };
        self.values.iter().all(|(key, values)| match *key {
            "label" => has_labels(values),
            "label!" => !has_labels(values),
            "until" | "before" => self.until.iter().all(|until| found.created_at < *until),
            "since" => self.since.iter().all(|since| found.created_at > *since),
            // Docker's names have a leading slash.
            "name" => {
                let names = [found.name.clone(), format!("/{}", found.name)];
                self.names
                    .iter()
                    .any(|pattern| names.iter().any(|name| pattern.is_match(name)))
            }
            key => values.iter().any(|value| matches_container(found, key, value)),
        })
    }
}

/// Parses a time: seconds since the epoch with an optional fraction, RFC 3339, or a duration before `now`.
#[must_use]
pub fn timestamp(text: &str, now: Timestamp) -> Option<Timestamp> {
    crate::time::parse(text, now).ok()
}

/// Returns whether the labels match `KEY` or `KEY=VALUE`.
#[must_use]
pub fn has_label(labels: &BTreeMap<String, String>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|found| found == value),
        None => labels.contains_key(wanted),
    }
}

/// Returns whether a prefix stands for a container's ID. A Docker client sees only the hexadecimal form, and a name that it has
/// mistyped must not match the start of the other form, which has most letters.
#[must_use]
pub fn has_id(id: ReplicaId, spec: &RunSpec, prefix: &str) -> bool {
    match spec.docker_config.is_some() && prefix.len() < 8 {
        true => id.to_hex().starts_with(prefix),
        false => id.has_prefix(prefix),
    }
}

fn matches_container(found: &Container, key: &str, value: &str) -> bool {
    let state = &found.state;
    let spec = &found.spec;
    let is_port = |number: Option<u16>, protocol: &str| {
        let wanted = port_range(value).filter(|(_, wanted)| *wanted == protocol);
        wanted
            .zip(number)
            .is_some_and(|((range, _), number)| range.contains(&number))
    };
    match key {
        "id" => has_id(found.id, spec, value),
        "status" => state.status.as_str() == value,
        "ancestor" => is_ancestor(found, value),
        "exited" => state.status == ContainerStatus::Exited && state.exit_code == value.parse().ok(),
        "health" => health_name(state.health) == value,
        "network" => {
            let mut joined = spec.network.memberships().iter();
            is_network(&spec.network.name(), None, value)
                || joined.any(|joined| is_network(&joined.network, joined.local_id.as_ref(), value))
        }
        "volume" => {
            let mut anonymous = found.anonymous_volumes.iter();
            let mut mounts = spec.container.mounts.iter();
            anonymous.any(|volume| volume.target == value || volume.name.as_deref() == Some(value))
                || mounts.any(|mount| mount.target == value || (!value.is_empty() && source(mount).1 == value))
        }
        "publish" => found
            .ports
            .iter()
            .any(|port| is_port(port.published, &port.protocol.to_string())),
        "expose" => {
            let mut exposed = spec.exposed_ports.iter().filter_map(|name| name.split_once('/'));
            exposed.any(|(number, protocol)| is_port(number.parse().ok(), protocol))
        }
        "is-task" => found.service.is_some() == matches!(value, "true" | "1"),
        "isolation" => value == "default",
        _ => false,
    }
}

/// Parses `PORT[-PORT][/PROTOCOL]`.
fn port_range(text: &str) -> Option<(RangeInclusive<u16>, &str)> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = ports::range(numbers).ok()?;
    Some((first..=last, protocol))
}

fn is_network(name: &str, id: Option<&String>, wanted: &str) -> bool {
    // A short name, such as `db`, is likely to be the prefix of another network's ID.
    name == wanted || (wanted.len() >= 8 && id.unwrap_or(&network_id(name)).starts_with(wanted))
}

fn is_ancestor(found: &Container, value: &str) -> bool {
    let wanted = value.trim_start_matches("sha256:");
    let has_prefix = |digest: &str| wanted.len() >= 4 && digest.trim_start_matches("sha256:").starts_with(wanted);
    is_same_image(&found.spec.container.image, value) || has_prefix(&found.image_digest) || has_prefix(&found.image.id)
}

fn is_same_image(first: &str, second: &str) -> bool {
    let normalize = |text: &str| text.parse::<ImageReference>().map(|parsed| parsed.to_string()).ok();
    first == second || normalize(first).is_some_and(|first| Some(first) == normalize(second))
}

/// Filters for events.
#[derive(Debug, Default)]
pub struct EventFilters(Values);

impl EventFilters {
    /// Parses `KEY=VALUE` strings.
    ///
    /// # Errors
    /// Fails for an unknown key.
    pub fn parse(texts: &[String]) -> Result<Self, ApiError> {
        parse_pairs(texts, EVENT_KEYS).map(Self)
    }

    /// Returns whether an event matches.
    #[must_use]
    pub fn matches(&self, event: &EngineEvent) -> bool {
        self.0.iter().all(|(key, values)| match *key {
            "label" => values.iter().all(|value| has_label(&event.attributes, value)),
            key => values.iter().any(|value| matches_event(event, key, value)),
        })
    }
}

fn matches_event(event: &EngineEvent, key: &str, value: &str) -> bool {
    let attribute = |name: &str| event.attributes.get(name).is_some_and(|found| found == value);
    let is = |subject| event.subject == subject;
    match key {
        "type" => event.subject.as_str() == value,
        "event" => event.action == value || event.action.split(':').next() == Some(value),
        "container" => {
            let has_id = || event.id.parse::<ReplicaId>().is_ok_and(|id| id.has_prefix(value));
            (is(Subject::Container) && (attribute("name") || has_id())) || attribute("container")
        }
        "image" => {
            let image = if is(Subject::Image) {
                Some(&event.id)
            } else {
                event.attributes.get("image")
            };
            // A repository matches all of its tags.
            let repository = image
                .and_then(|image| image.rsplit_once(':'))
                .filter(|(_, tag)| !tag.contains('/'));
            image.is_some_and(|image| is_same_image(image, value))
                || repository.is_some_and(|(repository, _)| is_same_image(repository, value))
        }
        "volume" => is(Subject::Volume) && event.id == value,
        "network" => is(Subject::Network) && is_network(&event.id, event.attributes.get("networkID"), value),
        "node" => event.node == value,
        "scope" => value == "local",
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::spec::ContainerSpec;

    use super::*;

    /// Milliseconds.
    const DAY: u64 = 86_400_000;

    #[test]
    fn keys_are_anded_and_values_are_ored() {
        let created_at = |named: &str| match named {
            "younger" => Ok(Timestamp(5)),
            _ => Err(ApiError::not_found(named, "not found")),
        };
        let spec = RunSpec::new(ContainerSpec {
            image: "busybox".into(),
            ..ContainerSpec::default()
        });
        let mut found = Container::new(ReplicaId(0xabcd << 48), "web".into(), "alpha".into(), spec);
        found.created_at = Timestamp(1);
        found.image_digest = format!("sha256:{}", "a".repeat(64));
        found.spec.exposed_ports.insert("80/tcp".into());
        found.spec.container.labels = BTreeMap::from([("tier".into(), "front".into()), ("x".into(), String::new())]);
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
            (&["label!=tier=front"], false),
            (&["label!=y"], true),
            (&["id=abcd00000000"], true),
            (&["id=bcd"], false),
            (&["expose=70-90"], true),
            (&["expose=80/udp"], false),
            (&["publish=80"], false),
            (&["is-task=false"], true),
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
            let filters = ContainerFilters::parse(&texts, Timestamp(DAY), created_at).expect("valid");
            assert_eq!(filters.matches(&found), expected, "{texts:?}");
        }
        for invalid in [
            "name",
            "colour=red",
            "until=yesterday",
            "before=missing",
            "status=up",
            "exited=x",
            "expose=x",
            "name=(",
        ] {
            assert!(ContainerFilters::parse(&[invalid.to_string()], Timestamp(DAY), created_at).is_err());
        }
    }

    #[test]
    fn events_are_selected_as_in_docker() {
        let id = ReplicaId(0xabcd << 48);
        let event = EngineEvent {
            at: Timestamp(1),
            node: "alpha".into(),
            subject: Subject::Container,
            action: "health_status: healthy".into(),
            id: id.to_string(),
            attributes: [("name", "web"), ("image", "redis:7"), ("tier", "front")]
                .map(|(key, value)| (key.to_string(), value.to_string()))
                .into(),
        };
        let by_id = format!("container={}", id.to_hex());
        for (texts, expected) in [
            (&["type=container", "scope=local"][..], true),
            (&["type=image"], false),
            (&["container=web"], true),
            (&[by_id.as_str()], true),
            (&["event=start", "event=health_status"], true),
            (&["event=start", "container=web"], false),
            (&["image=redis"], true),
            (&["image=redis:6"], false),
            (&["label=tier=front", "label=no"], false),
            (&["service=web"], false),
        ] {
            let texts: Vec<String> = texts.iter().map(ToString::to_string).collect();
            let filters = EventFilters::parse(&texts).expect("known filters");
            assert_eq!(filters.matches(&event), expected, "{texts:?}");
        }
        assert!(EventFilters::parse(&["colour=red".to_string()]).is_err());
    }
}
