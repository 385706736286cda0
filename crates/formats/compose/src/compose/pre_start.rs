//! `pre_start`: init containers with the environment and the volumes of the service's container.

use gantry_model::Name;
use gantry_model::limits::CONTAINERS_MAX;
use gantry_model::spec::{Container, ContainerSpec, Join, JoinKind, JoinSource};

use super::process::{command_line, user};
use super::scalar::{boolean, non_empty_text};
use super::{Context, environment, keys};
use crate::yaml::cursor::Cursor;

/// The names of the containers start with this, followed by their position from 1.
pub(crate) const PREFIX: &str = "pre-start-";

/// Reads the hooks of the service whose container is `main`.
pub(crate) fn containers(service: &Cursor<'_>, main: &Container, context: &Context<'_>) -> Vec<Container> {
    let Some(list) = service.get("pre_start") else {
        return Vec::new();
    };
    let hooks = list.items();
    // Checked before validation, because each hook gets a copy of the environment.
    if hooks.len() > CONTAINERS_MAX {
        list.error(format!(
            "there are {} hooks, and the limit is {CONTAINERS_MAX}",
            hooks.len()
        ));
        return Vec::new();
    }
    let numbered = hooks.iter().zip(1..);
    numbered
        .filter_map(|(at, number)| container(at, number, main, context))
        .collect()
}

/// As in Compose, the entrypoint, the user and the working directory default to those of the image, not of the service.
fn container(at: &Cursor<'_>, number: usize, main: &Container, context: &Context<'_>) -> Option<Container> {
    if !at.check_keys(keys::PRE_START) {
        return None;
    }
    let mut spec = ContainerSpec {
        image: at
            .read("image", non_empty_text)
            .unwrap_or_else(|| main.spec.image.clone()),
        command: at.read("command", command_line).filter(|words| !words.is_empty()),
        user: at.read("user", user).map(Box::new),
        privileged: at.read("privileged", boolean).unwrap_or(false),
        working_dir: at.read("working_dir", non_empty_text),
        environment: main.spec.environment.clone(),
        log: main.spec.log.clone(),
        ..ContainerSpec::default()
    };
    for (name, value) in environment::environment(at, context) {
        spec.environment.insert(name, value);
    }
    let volumes = Join {
        source: JoinSource::Container(main.name.clone()),
        kind: JoinKind::Volumes,
    };
    Some(Container {
        joins: vec![volumes].into(),
        runs_once: !at.read("per_replica", boolean).unwrap_or(false),
        ..Container::new(Name::new(format!("{PREFIX}{number}")).ok()?, spec)
    })
}
