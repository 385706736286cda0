//! The intended differences from Docker Compose. `docs/reference/compose.md` and `docs/reference/compose-commands.md` explain them to users.

use serde_json::{Value, json};

use super::project::Project;

/// Parts of Gantry's error messages for projects that Compose loads. Docker reports them when it creates the container.
const REFUSALS: &[&str] = &[
    "requires a memory limit",
    "is already published",
    "devices[0]: must not be empty",
];

/// The parts of each of Compose's error messages for projects that Gantry loads.
const LENIENCY: &[&[&str]] = &[
    // A later value of another type replaces an earlier one, and so does a mount whose target is spelled differently.
    &["cannot override", ".x-custom"],
    &["target /data already mounted as"],
    // Compose cannot merge two empty mappings of hosts.
    &["services.web", ".extra_hosts must be a mapping"],
    // Gantry does not read a value that a later file replaces.
    &["invalid boolean: part"],
    // A container name is an alias, which may be shared. Gantry warns if it is not a valid name.
    &["container name", "is already in use by service"],
    &["container_name '-' does not match pattern"],
];

/// Returns whether Gantry may report this error for a project that Compose loads.
pub fn is_refusal(error: &str) -> bool {
    REFUSALS.iter().any(|part| error.contains(part))
}

/// Returns whether Gantry may load a project for which Compose reports this error.
pub fn is_leniency(project: &Project, error: &str) -> bool {
    // Compose checks the dependencies before it activates the profiles of the services that the command names.
    let is_activated = !project.invocation.services.is_empty() && error.contains("undefined service \"tool\"");
    let matches = |parts: &&[&str]| parts.iter().all(|part| error.contains(part));
    is_activated || LENIENCY.iter().any(matches)
}

/// Parts of the warnings with which Gantry departs from Compose, each with the keys whose values may then differ.
const DEPARTURES: &[(&str, &str)] = &[
    (
        "Docker Compose miscounts",
        "annotations args command content entrypoint environment healthcheck labels",
    ),
    (
        "Docker Compose keeps it because it was set in a list",
        "environment labels",
    ),
    ("Docker Compose resets them to a required service_started", "depends_on"),
    ("only TCP and UDP", "ports"),
    ("'provider' has no effect", "exists"),
];

/// Returns the keys whose values may differ after a warning.
pub fn departures(warning: &str) -> Vec<&'static str> {
    let matching = DEPARTURES.iter().filter(|(part, _)| warning.contains(part));
    matching.flat_map(|(_, keys)| keys.split(' ')).collect()
}

/// Removes what a list with only an empty string, such as an unset variable, leaves in a model. Gantry skips that item.
pub fn drop_empty_items(model: &mut Value) {
    let empty = [json!([""]), json!({"": ""}), json!({"": null})];
    for service in children(model, "/services").filter_map(Value::as_object_mut) {
        service.retain(|key, value| key == "command" || key == "entrypoint" || !empty.contains(value));
    }
}

/// Removes from a model what the two programs print differently on purpose.
pub fn normalize(model: &mut Value) {
    // Gantry records the bind sources that were relative.
    remove(model, "x-gantry");
    children(model, "/services").for_each(normalize_service);
}

fn normalize_service(service: &mut Value) {
    // Compose's output omits it.
    remove(service, "pull_refresh_after");
    // Compose's JSON has `Path`, `Rate` and `Weight`, which it cannot load.
    if let Some(limits) = service.get_mut("blkio_config") {
        *limits = serde_json::from_str(&limits.to_string().to_lowercase()).expect("still JSON");
    }
    // Values that only one of the two prints. The application's values are compared before they are removed.
    for (collection, parent, key, value) in [
        ("/volumes", "/bind", "create_host_path", json!(true)),
        ("/ports", "", "published", json!("0")),
        ("/pre_start", "", "privileged", json!(false)),
        ("/develop/watch", "", "exec", json!({"command": null})),
        ("/deploy", "", "monitor", json!("0s")),
        ("/ulimits", "", "soft", json!(0)),
        ("/ulimits", "", "hard", json!(0)),
        ("/build/ulimits", "", "soft", json!(0)),
        ("/build/ulimits", "", "hard", json!(0)),
    ] {
        let parents = children(service, collection).filter_map(|child| child.pointer_mut(parent));
        parents
            .filter(|parent| parent[key] == value)
            .for_each(|parent| remove(parent, key));
    }
    for key in ["cpu_rt_runtime", "mem_swappiness", "oom_score_adj"] {
        if service[key] == 0 || service[key] == "0" {
            remove(service, key);
        }
    }
    // Compose keeps an entry twice if it is written in two spellings.
    for list in ["/ports", "/extra_hosts", "/build/extra_hosts"] {
        if let Some(Value::Array(items)) = service.pointer_mut(list) {
            items.sort_by_cached_key(Value::to_string);
            items.dedup();
        }
    }
}

/// Returns the items of a list, or the values of a mapping.
fn children<'v>(parent: &'v mut Value, pointer: &str) -> std::vec::IntoIter<&'v mut Value> {
    let children: Vec<_> = match parent.pointer_mut(pointer) {
        Some(Value::Array(items)) => items.iter_mut().collect(),
        Some(Value::Object(entries)) => entries.values_mut().collect(),
        _ => Vec::new(),
    };
    children.into_iter()
}

fn remove(mapping: &mut Value, key: &str) {
    if let Value::Object(entries) = mapping {
        entries.shift_remove(key);
    }
}
