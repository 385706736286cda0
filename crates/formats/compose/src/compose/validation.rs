//! Runs the model's validation and maps the field path of each violation to a position in the Compose file.
//!
//! Out of scope: the rules themselves (`gantry_model::validate`), which the server also applies.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::Name;
use gantry_model::spec::Application;
use gantry_model::validate::{FieldPath, Segment, Violation};

use super::ParsedService;
use crate::diagnostic::{Sink, Site};
use crate::yaml::cursor::Cursor;

/// Maps fields of a service spec to the Compose keys that they may have been read from. The first matching row wins,
/// and the rest of the path is resolved below the key. A field without a row has the same name in Compose.
const SOURCES: &[(&str, &[&str])] = &[
    (
        "mode.replicated_job.completions",
        &["x-gantry.job.completions", "deploy.replicas", "scale"],
    ),
    (
        "mode.replicated_job.parallelism",
        &["x-gantry.job.parallelism", "deploy.replicas", "scale"],
    ),
    ("mode", &["deploy.replicas", "scale", "x-gantry.autoscale.min"]),
    ("spec.mounts", &["volumes", "tmpfs"]),
    ("spec.image_mounts", &["volumes"]),
    ("joins", &["volumes_from", "pid", "ipc"]),
    ("spec.log", &["logging.options"]),
    ("spec", &[""]),
    ("template.labels", &["labels"]),
    ("template.replication", &["x-gantry.stateful"]),
    ("template.volumes", &["x-gantry.shared_volumes"]),
    ("shared_mounts", &["x-gantry.shared_mounts", "shared_mounts"]),
    ("probes", &["x-gantry.probes", "probes"]),
    ("hooks", &[""]),
    (
        "resources.cpu_limit",
        &["deploy.resources.limits.cpus", "cpus", "cpu_quota"],
    ),
    ("resources.cpu_reservation", &["deploy.resources.reservations.cpus"]),
    ("resources.cpuset_cpus", &["cpuset"]),
    (
        "resources.memory_limit",
        &["deploy.resources.limits.memory", "mem_limit"],
    ),
    (
        "resources.memory_reservation",
        &["deploy.resources.reservations.memory", "mem_reservation"],
    ),
    ("resources.memory_swap_limit", &["memswap_limit"]),
    ("placement.disruption_group", &["x-gantry.disruption.group"]),
    ("placement", &["deploy.placement", "x-gantry.placement"]),
    ("restart.delay_max", &["deploy.restart_policy.delay"]),
    ("restart", &["deploy.restart_policy"]),
    ("update.strategy", &["x-gantry.rollout"]),
    ("update.progress_deadline", &["x-gantry.rollout.progress_deadline"]),
    ("rollback.progress_deadline", &["x-gantry.rollout.progress_deadline"]),
    ("update", &["deploy.update_config", "x-gantry.rollout"]),
    ("rollback", &["deploy.rollback_config"]),
    ("labels", &["deploy.labels"]),
    ("image_pull.follow", &["x-gantry.follow"]),
    ("job", &["x-gantry.job"]),
    ("cron", &["x-gantry.cron"]),
    ("autoscale", &["x-gantry.autoscale"]),
    (
        "demand.sleep_after",
        &["x-gantry.sleep_after", "x-gantry.autoscale.min"],
    ),
    ("demand.max_concurrency", &["x-gantry.max_concurrency"]),
    ("demand.queue_size", &["x-gantry.queue.size"]),
    ("demand.queue_timeout", &["x-gantry.queue.timeout"]),
    ("demand", &["x-gantry.autoscale.concurrency"]),
    ("ingress", &["x-gantry.ingress"]),
];

/// Positions that cannot be derived from a path: a port range expands to many ports, and dependencies also come from
/// `links`.
pub(super) struct Sites {
    ports: BTreeMap<Name, Vec<Site>>,
    depends_on: BTreeMap<Name, BTreeMap<Name, Site>>,
}

impl Sites {
    /// Moves the positions out of the parsed services.
    pub(super) fn take(services: &mut [ParsedService]) -> Self {
        let mut ports = BTreeMap::new();
        let mut depends_on = BTreeMap::new();
        for service in services {
            ports.insert(service.name.clone(), std::mem::take(&mut service.ports));
            depends_on.insert(service.name.clone(), std::mem::take(&mut service.depends_on));
        }
        Self { ports, depends_on }
    }

    fn find(&self, service: &str, path: &[Segment]) -> Option<Site> {
        match path {
            [Segment::Key(key), Segment::Index(index), ..] if key == "ports" => self.ports.get(service)?.get(*index),
            [Segment::Key(key), Segment::Key(other)] if key == "depends_on" => {
                self.depends_on.get(service)?.get(other.as_str())
            }
            _ => None,
        }
        .cloned()
    }
}

/// Reports every violation of the application.
pub(super) fn report(application: &Application, root: &Cursor<'_>, sites: &Sites, sink: &Sink) {
    let Err(violations) = application.validate() else {
        return;
    };
    // A value that a reader has deferred is often a violation too.
    let may_repeat = sink.has_deferred();
    let mut of_policies = BTreeSet::new();
    for violation in violations.all() {
        let (site, message) = match locate_in_volume(violation, application, root) {
            // Each service that mounts the volume has the same violation.
            Some((site, message)) if !of_policies.insert((site.path.clone(), message.clone())) => continue,
            Some(found) => found,
            None => locate(violation, application, root, sites),
        };
        let help = violation.hint.map(str::to_string);
        if !is_deferred(&violation.path.0) {
            sink.error(&site, message, help);
        } else if !may_repeat {
            sink.defer(&site, message, help);
        }
    }
}

/// Returns whether the path is that of a service, or of a setting that Docker only checks when it creates the container.
fn is_deferred(path: &[Segment]) -> bool {
    let keys = path.iter().filter_map(|segment| match segment {
        Segment::Key(key) => Some(key.as_str()),
        Segment::Index(_) => None,
    });
    matches!(
        keys.collect::<Vec<_>>()[..],
        ["services", _]
            | ["services", _, "ports" | "networks", ..]
            | ["services", _, "template", "labels", ..]
            | ["services", _, "template", _, "spec" | "resources", ..]
    )
}

/// Like [`locate`], if the violation is one of a volume's policy.
fn locate_in_volume(violation: &Violation, application: &Application, root: &Cursor<'_>) -> Option<(Site, String)> {
    let [
        _,
        Segment::Key(service),
        Segment::Key(field),
        Segment::Index(index),
        rest @ ..,
    ] = &violation.path.0[..]
    else {
        return None;
    };
    let spec = application.services.get(service.as_str());
    let policy = spec
        .filter(|_| field == "volume_policies")?
        .volume_policies
        .get(*index)?;
    let mut path = ["volumes", policy.volume.as_str(), "x-gantry"]
        .map(|key| Segment::Key(key.to_string()))
        .to_vec();
    path.extend(rest.iter().map(|segment| match segment {
        Segment::Key(key) if key == "promote_max_age" => Segment::Key("max_age".to_string()),
        Segment::Key(_) | Segment::Index(_) => segment.clone(),
    }));
    let message = match rest {
        [] => format!("service '{service}': {}", violation.reason),
        _ => violation.reason.clone(),
    };
    Some((deepest(root, &path), message))
}

/// Returns the position of a violation and its message, which names the field if only the service was found.
fn locate(violation: &Violation, application: &Application, root: &Cursor<'_>, sites: &Sites) -> (Site, String) {
    let reason = violation.reason.clone();
    let (service, path) = match &violation.path.0[..] {
        [Segment::Key(top), Segment::Key(service), path @ ..] if top == "services" => (service.as_str(), path),
        path => return (deepest(root, path), reason),
    };
    if let Some(site) = sites.find(service, path) {
        return (site, reason);
    }
    let (mut owner, rest) = container_owner(application, service, path);
    if root.node.get("jobs").is_some_and(|jobs| jobs.get(service).is_some()) {
        owner[0] = Segment::Key("jobs".to_string());
    }
    if path.is_empty() {
        return (deepest(root, &owner), reason);
    }
    let path = rest;
    let (field, sources) = SOURCES
        .iter()
        .map(|(field, sources)| (keys(field), *sources))
        .find(|(field, _)| path.starts_with(field))
        .unwrap_or((Vec::new(), &[""]));
    // These lists are numbered differently in the file.
    let is_renumbered = [keys("spec.image_mounts"), keys("joins")].contains(&field);
    let rest = if is_renumbered { &[] } else { &path[field.len()..] };
    let site = sources.iter().find_map(|source| {
        let source = keys(source);
        let requested = [&owner[..], &source[..], rest].concat();
        descend(root, &requested, owner.len() + source.len().max(1))
    });
    match site {
        Some(site) => (site, reason),
        None => (deepest(root, &owner), format!("{}: {reason}", FieldPath(path.to_vec()))),
    }
}

/// Returns the path of the Compose mapping that describes the service or one of its containers, and the rest of
/// `path` below it.
fn container_owner<'p>(application: &Application, service: &str, path: &'p [Segment]) -> (Vec<Segment>, &'p [Segment]) {
    let segments = |keys: &[&str]| keys.iter().map(|key| Segment::Key((*key).to_string())).collect();
    if let [Segment::Key(key), Segment::Key(list), Segment::Index(index), rest @ ..] = path
        && key == "template"
        && let Some(spec) = application.services.get(service)
        && let Some(container) = match list.as_str() {
            "containers" => spec.template.containers.get(*index),
            "init_containers" => spec.template.init_containers.get(*index),
            _ => None,
        }
    {
        let name = container.name.as_str();
        let owner = match (list.as_str(), container.sidecar) {
            ("containers", _) => segments(&["services", name]),
            (_, false) if let Some(index) = pre_start_index(name) => {
                let mut owner: Vec<Segment> = segments(&["services", service, "pre_start"]);
                owner.push(Segment::Index(index));
                owner
            }
            (_, true) => segments(&["services", service, "x-gantry", "sidecars", name]),
            (_, false) => segments(&["services", service, "x-gantry", "init", name]),
        };
        return (owner, rest);
    }
    (segments(&["services", service]), path)
}

fn pre_start_index(container: &str) -> Option<usize> {
    let number: usize = container.strip_prefix(super::pre_start::PREFIX)?.parse().ok()?;
    number.checked_sub(1)
}

fn keys(dotted: &str) -> Vec<Segment> {
    let keys = dotted.split('.').filter(|key| !key.is_empty());
    keys.map(|key| Segment::Key(key.to_string())).collect()
}

fn deepest(root: &Cursor<'_>, path: &[Segment]) -> Site {
    descend(root, path, 0).unwrap_or_default()
}

/// Follows `path` as far as it exists in the file. Returns `None` if that is fewer than `required` steps.
fn descend(at: &Cursor<'_>, path: &[Segment], required: usize) -> Option<Site> {
    let child = match path.first() {
        Some(Segment::Key(key)) => at.get(key),
        Some(Segment::Index(index)) if at.is_list() => at.items().get(*index).copied(),
        Some(Segment::Index(_)) | None => None,
    };
    match child {
        Some(child) => descend(&child, &path[1..], required.saturating_sub(1)),
        None => (required == 0).then(|| at.site()),
    }
}
