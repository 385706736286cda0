//! `pre_start`: init containers that are the service's container, with the settings of a step merged over it.
//!
//! Volumes, configs and secrets are not merged. The node adds those of the service's container, because only it knows the anonymous
//! volumes. A step's own mount hides one with the same target.

use gantry_model::Name;
use gantry_model::limits::CONTAINERS_MAX;
use gantry_model::spec::{Container, Join, JoinKind, JoinSource};

use super::scalar::boolean;
use super::{Context, container, joins, keys, resources};
use crate::yaml::cursor::Cursor;
use crate::yaml::merge::{apply_tags, is_same, merge};
use crate::yaml::tree::{Directive, Node, Value};

/// The names of the containers start with this, followed by their position from 1.
pub(crate) const PREFIX: &str = "pre-start-";

/// The keys of a container that a step inherits on the node.
const MOUNTS: &str = "configs secrets use_api_socket volumes";

/// The keys of a container that have one value for the whole replica.
const OF_REPLICA: &str = "dns dns_opt dns_search domainname extra_hosts hostname network_mode networks platform \
    pull_policy pull_refresh_after volumes_from";

/// Reads the steps of the service whose container is `main`.
pub(crate) fn containers(service: &Cursor<'_>, main: &Container, context: &Context<'_>) -> Vec<Container> {
    let Some(list) = service.get("pre_start") else {
        return Vec::new();
    };
    let steps = list.items();
    // Checked before validation, because each step gets a copy of the service's settings.
    if steps.len() > CONTAINERS_MAX {
        list.error(format!(
            "there are {} hooks, and the limit is {CONTAINERS_MAX}",
            steps.len()
        ));
        return Vec::new();
    }
    let mut containers = Vec::new();
    for (step, number) in steps.iter().zip(1..) {
        let excluded = [keys::OF_SERVICES, keys::OF_WORKLOADS];
        if keys::check_subset(step, "a pre_start step", keys::PRE_START, &excluded) {
            check_overrides(step, service);
            let merged = merged(step, service);
            containers.extend(container(&step.with_node(&merged), number, main, context));
        }
    }
    containers
}

/// Merges a step over the container settings of its service, as an override file would be.
fn merged(step: &Cursor<'_>, service: &Cursor<'_>) -> Node {
    let not_inherited = [keys::OF_SERVICES, keys::OF_WORKLOADS, MOUNTS, OF_REPLICA, "command"];
    // A built image is named after its service.
    let is_inherited = |key: &str| key == "build" || !(key.starts_with("x-") || keys::is_listed(key, &not_inherited));
    let entries = service.node.entries().iter().filter(|entry| is_inherited(&entry.key));
    let base = Node::new(Value::Map(entries.cloned().collect()), service.node.place);
    let mut own = Node::new(step.node.value.clone(), step.node.place);
    if step.get("image").is_none() {
        own.remove("image");
    }
    let mut merged = merge(base, own, &["services", service.key()], step.sink());
    apply_tags(&mut merged);
    merged
}

/// Reports the settings in which a step cannot differ from its service. Docker Compose prints each step with all that it inherits, so
/// repeating them is valid.
fn check_overrides(step: &Cursor<'_>, service: &Cursor<'_>) {
    for entry in step.entries() {
        let key = entry.key();
        let is_repeated = service.node.get(key).is_some_and(|own| is_same(own, entry.node));
        let is_removal = entry.node.directive != Directive::None || entry.node.text() == Some("false");
        if key == "network_mode" && !is_repeated {
            let help = "remove it, or run the step as a service that this one depends on".to_string();
            let message = "a pre_start step always has the network of its service";
            entry.deferring().error_key(message, Some(help));
        } else if keys::is_listed(key, &[OF_REPLICA]) && !is_repeated {
            entry.warn_ignored("a pre_start step has the setting of its service");
        } else if is_removal && !is_repeated && keys::is_listed(key, &[MOUNTS]) && service.get(key).is_some() {
            entry.warn_key(format!("a pre_start step also has the '{key}' of its service"));
        } else if matches!(key, "pid" | "ipc") && entry.node.text().is_some_and(joins::is_reference) {
            entry.warn_ignored("a pre_start step cannot join the namespace of another container");
        }
    }
}

fn container(at: &Cursor<'_>, number: usize, main: &Container, context: &Context<'_>) -> Option<Container> {
    let mut spec = container::container(at, &main.name, context);
    spec.command.take_if(|words| words.is_empty());
    let mut resources = resources::resources(at);
    // An inherited swap limit is relative to the memory limit, which may be under `deploy` and so not merged.
    if resources.memory_swap_limit.is_some() {
        resources.memory_limit = resources.memory_limit.or(main.resources.memory_limit);
    }
    let volumes = Join {
        source: JoinSource::Container(main.name.clone()),
        kind: JoinKind::Volumes,
    };
    Some(Container {
        resources,
        joins: vec![volumes].into(),
        runs_once: !at.read("per_replica", boolean).unwrap_or(false),
        ..Container::new(Name::new(format!("{PREFIX}{number}")).ok()?, spec)
    })
}
