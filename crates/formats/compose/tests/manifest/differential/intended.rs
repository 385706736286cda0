//! The intended differences from Docker Compose. `docs/reference/compose.md` explains them to users.

use serde_json::{Value, json};

/// Parts of Gantry's error messages for projects that Compose loads.
pub const REFUSALS: &[&str] = &[
    // Features that Gantry does not have.
    "is not supported",
    // Errors that Docker only reports when it creates the container.
    "requires a memory limit",
    "is already published",
];

/// Parts of Compose's error messages for projects that Gantry loads.
pub const LENIENCY: &[&str] = &[
    // Gantry reads a null value as an absent one, and a scalar as the type that its key needs.
    "must be a",
];

/// Parts of the warnings with which Gantry departs from an accident of Compose.
pub const ACCIDENTS: &[&str] = &["Docker Compose"];

/// Removes from a model what the two programs print differently on purpose.
pub fn normalize(model: &mut Value) {
    let Value::Object(model) = model else { return };
    // Gantry records the bind sources that were relative.
    model.shift_remove("x-gantry");
    for service in model["services"]
        .as_object_mut()
        .into_iter()
        .flat_map(|services| services.values_mut())
    {
        normalize_service(service);
    }
}

fn normalize_service(service: &mut Value) {
    // Compose's output omits it.
    remove(service, "pull_refresh_after");
    for mount in items(service, "volumes") {
        // Gantry creates no directory for a source that looks like a file, so it must say when it is asked to.
        if let Some(bind) = mount.get_mut("bind").filter(|bind| bind["create_host_path"] == true) {
            remove(bind, "create_host_path");
        }
    }
    // Compose's JSON has `Path`, `Rate` and `Weight`, which it cannot load.
    if let Some(limits) = service.get_mut("blkio_config") {
        *limits = serde_json::from_str(&limits.to_string().to_lowercase()).unwrap();
    }
    // Compose takes these zeros for absent values.
    for (parent, key, zero) in [
        ("", "cpu_rt_runtime", json!(0)),
        ("", "mem_swappiness", json!("0")),
        ("", "oom_score_adj", json!(0)),
        ("/deploy/update_config", "monitor", json!("0s")),
        ("/deploy/rollback_config", "monitor", json!("0s")),
    ] {
        if let Some(parent) = service.pointer_mut(parent).filter(|parent| parent[key] == zero) {
            remove(parent, key);
        }
    }
}

fn items<'v>(mapping: &'v mut Value, key: &str) -> impl Iterator<Item = &'v mut Value> + use<'v> {
    mapping.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten()
}

fn remove(mapping: &mut Value, key: &str) {
    mapping.as_object_mut().map(|entries| entries.shift_remove(key));
}
