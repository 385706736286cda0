//! A human-readable diff of two specs, one line per field.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::spec::{Container, Delivery, Mode, Mount, MountKind, ServiceSpec, VolumePolicy};
use gantry_model::{ChangeDetail, DataId, plural};
use serde_json::{Value, json};

/// Maximum length of a displayed value. Longer values are truncated.
const VALUE_LENGTH_MAX: usize = 60;

/// Number of common characters shown before the first difference.
const CONTEXT_LENGTH: usize = 20;

/// Number of hexadecimal digits shown of a digest, as in an image ID.
const DIGEST_LENGTH: usize = 12;

/// Lines such as `container.image: web:v1 -> web:v2`, in order of field.
pub fn lines(from: &ServiceSpec, to: &ServiceSpec) -> Vec<ChangeDetail> {
    let mut from = from.clone();
    let mut to = to.clone();
    let [followed_before, followed_after] =
        [&from, &to].map(|spec| spec.image_pull.follow.as_ref().map(|follow| follow.settings()));
    // The pulls that these settings cause are listed instead.
    (from.image_pull, to.image_pull) = Default::default();
    // What it was translated to is listed instead.
    (from.source, to.source) = Default::default();
    // It only repeats texts of other fields.
    (from.confidential, to.confidential) = Default::default();
    let mut lines = Vec::new();
    if followed_before != followed_after {
        let change = if followed_after.is_some() {
            "new settings"
        } else {
            "off"
        };
        lines.push(ChangeDetail::field("follow", change));
    }
    let earlier = take_versions(&mut from);
    for (label, versions) in take_versions(&mut to) {
        if earlier.get(&label).is_some_and(|earlier| *earlier != versions) {
            lines.push(ChangeDetail::field(label, "new content"));
        }
    }
    walk(
        "",
        &take_project_mounts(&mut from),
        &take_project_mounts(&mut to),
        &mut lines,
    );
    let is_reordered = mount_targets(&from) != mount_targets(&to);
    let (Ok(from), Ok(to)) = (by_container(from), by_container(to)) else {
        return Vec::new();
    };
    walk("", &from, &to, &mut lines);
    if lines.is_empty() && is_reordered {
        lines.push(ChangeDetail::field("mounts", "reordered"));
    }
    lines.sort();
    lines
}

/// Returns `details`, which include the [`lines`] of two specs, without the confidential texts of either.
pub fn concealed(from: &ServiceSpec, to: &ServiceSpec, details: &[ChangeDetail]) -> Vec<ChangeDetail> {
    if from.confidential.is_empty() && to.confidential.is_empty() {
        return details.to_vec();
    }
    let full = BTreeSet::from_iter(lines(from, to));
    let public = BTreeSet::from_iter(lines(&from.concealed_with(to), &to.concealed_with(from)));
    let mut details = details.to_vec();
    for detail in &mut details {
        if full.contains(detail) && !public.contains(detail) {
            *detail = ChangeDetail::field(&detail.field, "(value hidden)");
        }
    }
    details
}

fn mount_targets(spec: &ServiceSpec) -> Vec<&str> {
    let mounts = spec.containers().flat_map(|container| &container.mounts);
    mounts.map(|mount| mount.target.as_str()).collect()
}

/// `replicated, 3 replicas`.
pub fn mode(mode: &Mode) -> String {
    match mode {
        Mode::Replicated { replicas } => format!("replicated, {}", plural(replicas, "replica")),
        Mode::Global => "global".into(),
        Mode::ReplicatedJob { completions, .. } => format!("job, {}", plural(completions, "completion")),
        Mode::GlobalJob => "global job".into(),
    }
}

/// Returns the spec as JSON with the fields of the first container at the top, and the other containers by name.
fn by_container(mut spec: ServiceSpec) -> serde_json::Result<Value> {
    let mut template = std::mem::take(&mut spec.template);
    if template.labels == template.first().spec.labels {
        template.labels.clear();
    }
    let names = |list: &[Container]| {
        let names: Vec<&str> = list.iter().map(|entry| entry.name.as_str()).collect();
        Some(names.join(", ")).filter(|names| !names.is_empty())
    };
    let policies = std::mem::take(&mut spec.volume_policies);
    let mut value = serde_json::to_value(spec)?;
    value["volumes"] = json!({});
    for policy in policies.iter() {
        value["volumes"][policy.volume.as_str()] = volume_policy(policy);
    }
    value["template"] = json!({
        "labels": template.labels,
        "volumes": template.volumes,
        "containers": names(&template.containers),
        "init_containers": names(&template.init_containers),
    });
    value["containers"] = json!({});
    for (index, container) in template.all().enumerate() {
        let Value::Object(mut fields) = serde_json::to_value(container)? else {
            continue;
        };
        fields.remove("name");
        if let Some(Value::Object(spec)) = fields.get_mut("spec") {
            spec.remove("mounts");
        }
        for mount in &container.spec.mounts {
            fields.insert(format!("mount {}", mount.target), describe_mount(mount)?.into());
        }
        fields.entry("probes").or_insert_with(|| json!({}));
        fields.entry("hooks").or_insert_with(|| json!({}));
        if index > 0 {
            value["containers"][container.name.as_str()] = Value::Object(fields);
            continue;
        }
        for (key, field) in fields {
            value[if key == "spec" { "container" } else { key.as_str() }] = field;
        }
    }
    Ok(value)
}

/// `volume data (shop_data), read_only`.
fn describe_mount(mount: &Mount) -> serde_json::Result<String> {
    let mut parts = vec![match &mount.kind {
        MountKind::Volume { name, node_name, .. } => {
            let key = name.as_ref().map(|key| format!("volume {key}"));
            let on_node = node_name.as_ref().map(|name| format!(" ({name})"));
            key.unwrap_or_else(|| "anonymous volume".to_string()) + &on_node.unwrap_or_default()
        }
        MountKind::Bind { .. } if mount.is_docker_socket() => "Docker socket".to_string(),
        MountKind::Bind { source, .. } => format!("host path {source}"),
        MountKind::Tmpfs { .. } => "tmpfs".to_string(),
    }];
    let fields = serde_json::to_value(mount)?;
    for (key, value) in fields.as_object().into_iter().flatten() {
        match (key.as_str(), value) {
            ("target" | "type" | "name" | "node_name" | "source", _) | (_, Value::Null | Value::Bool(false)) => {}
            (_, Value::Bool(true)) => parts.push(key.clone()),
            _ => parts.push(format!("{key}={}", text(value))),
        }
    }
    Ok(parts.join(", "))
}

/// Returns a policy with the keys and units of a manifest.
fn volume_policy(policy: &VolumePolicy) -> Value {
    let standby = policy.standby.map(|standby| {
        let max_age = standby.promote_max_age.map(|age| age.to_string());
        json!({"every": standby.every.to_string(), "max_age": max_age})
    });
    let backup = match &policy.backup {
        None if policy.needs_no_copy => json!("none"),
        backup => json!(backup),
    };
    json!({"size": policy.size.map(|size| size.to_string()), "backup": backup, "standby": standby})
}

/// Removes the versions of the mounted configs and secrets from the spec, and returns them by a label such as `config nginx`.
fn take_versions(spec: &mut ServiceSpec) -> BTreeMap<String, BTreeSet<DataId>> {
    let mut versions: BTreeMap<String, BTreeSet<DataId>> = BTreeMap::new();
    for container in spec.containers_mut() {
        for (kind, mounts) in [("config", &mut container.configs), ("secret", &mut container.secrets)] {
            for mount in mounts {
                versions
                    .entry(format!("{kind} {}", mount.source))
                    .or_default()
                    .extend(mount.id.take());
            }
        }
    }
    versions
}

/// Removes the project mounts from the spec and describes them by source, so that their lines name the file.
fn take_project_mounts(spec: &mut ServiceSpec) -> Value {
    let short = |digest: &str| -> String {
        digest
            .trim_start_matches("sha256:")
            .chars()
            .take(DIGEST_LENGTH)
            .collect()
    };
    let mut by_source: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for container in spec.containers_mut() {
        let mounts = std::mem::take(&mut container.project_mounts);
        for mount in mounts.iter() {
            let delivery = match &mount.delivery {
                Delivery::Copy {
                    image,
                    target,
                    read_only,
                } => {
                    let access = if *read_only { ":ro" } else { "" };
                    format!("content {} at {target}{access}", short(image))
                }
                Delivery::Seed { image, volume } => format!("content {} in volume {volume}", short(image)),
                Delivery::Bind { node, path } => format!("{path} on node {node}"),
            };
            by_source.entry(mount.source.clone()).or_default().push(delivery);
        }
    }
    let entries = by_source.into_iter();
    Value::Object(
        entries
            .map(|(source, all)| (format!("mount {source}"), Value::String(all.join(", "))))
            .collect(),
    )
}

fn walk(path: &str, from: &Value, to: &Value, lines: &mut Vec<ChangeDetail>) {
    match (from, to) {
        (Value::Object(left), Value::Object(right)) => {
            let keys = left.keys().chain(right.keys().filter(|key| !left.contains_key(*key)));
            for key in keys {
                let path = if path.is_empty() {
                    key.clone()
                } else {
                    format!("{path}.{key}")
                };
                let left = left.get(key).unwrap_or(&Value::Null);
                let right = right.get(key).unwrap_or(&Value::Null);
                walk(&path, left, right, lines);
            }
        }
        // A new or removed policy is listed by setting, because as one value it would be truncated.
        (Value::Null, Value::Object(_)) if path.starts_with("volumes.") => walk(path, &json!({}), to, lines),
        (Value::Object(_), Value::Null) if path.starts_with("volumes.") => walk(path, from, &json!({}), lines),
        (left, right) if left != right => {
            let (left, right) = differing(&text(left), &text(right));
            lines.push(ChangeDetail::changed(path, left, right));
        }
        _ => {}
    }
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => "(none)".to_string(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Returns both values, shortening long ones to the part that differs with some leading context.
fn differing(left: &str, right: &str) -> (String, String) {
    let same = left
        .chars()
        .zip(right.chars())
        .take_while(|(left, right)| left == right);
    let is_long = |text: &str| text.chars().count() > VALUE_LENGTH_MAX;
    let skipped = match is_long(left) || is_long(right) {
        true => same.count().saturating_sub(CONTEXT_LENGTH),
        false => 0,
    };
    (cut(left, skipped), cut(right, skipped))
}

fn cut(text: &str, skipped: usize) -> String {
    let shown: String = text.chars().skip(skipped).take(VALUE_LENGTH_MAX).collect();
    let before = if skipped > 0 { "…" } else { "" };
    let after = if text.chars().count() > skipped + VALUE_LENGTH_MAX {
        "…"
    } else {
        ""
    };
    format!("{before}{shown}{after}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_show_the_differing_part() {
        let port = |published: u16| {
            format!(
                "[{}{published}]",
                "{\"target\":80,\"published\":18081,\"mode\":\"ingress\"},".repeat(2)
            )
        };
        let (left, right) = differing(&port(18082), &port(18083));
        assert!(
            left.starts_with('…') && left.ends_with("18082]") && right.ends_with("18083]"),
            "{left} {right}"
        );
        assert_eq!(
            differing("web:v1", "web:v2"),
            ("web:v1".to_string(), "web:v2".to_string())
        );
        let (left, right) = differing(&"a".repeat(100), "b");
        assert_eq!(
            (left, right.as_str()),
            (format!("{}…", "a".repeat(VALUE_LENGTH_MAX)), "b")
        );
    }

    #[test]
    fn changed_config_is_named() {
        let mounting = |id: u64| {
            let mount =
                json!({ "source": "nginx", "id": DataId(id), "target": "/nginx", "uid": 0, "gid": 0, "mode": 0 });
            let mut spec = ServiceSpec::default();
            spec.template.containers[0]
                .spec
                .configs
                .push(serde_json::from_value(mount).expect("a mount"));
            spec
        };
        assert_eq!(
            lines(&mounting(1), &mounting(2)),
            [ChangeDetail::field("config nginx", "new content")]
        );
    }

    #[test]
    fn changed_project_file_is_named() {
        let shipping = |digit: &str| {
            let mut spec = ServiceSpec::default();
            spec.template.containers[0]
                .spec
                .project_mounts
                .push(gantry_model::spec::ProjectMount {
                    source: "./app.conf".to_string(),
                    delivery: Delivery::Copy {
                        image: format!("sha256:{}", digit.repeat(64)),
                        target: "/app.conf".to_string(),
                        read_only: true,
                    },
                });
            spec
        };
        assert_eq!(
            lines(&shipping("1"), &shipping("2")),
            [ChangeDetail::changed(
                "mount ./app.conf",
                "content 111111111111 at /app.conf:ro",
                "content 222222222222 at /app.conf:ro"
            )]
        );
    }
}
