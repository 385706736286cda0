//! The ConfigMap of ingress-nginx, whose settings apply to all of its Ingresses. A Gantry cluster does not read it.
//!
//! **Invariant:** a setting is reported unless `config_map.txt` lists it as harmless.

use gantry_kube_objects::Json;
use serde_json::Value;

use super::Assessment;
use crate::network::ingress::annotations::PREFIX;
use crate::network::ingress::compression::COMPRESS;
use crate::network::ingress::unread::matches_entry;

const SETTINGS: &str = include_str!("config_map.txt");

/// What takes the place of a setting.
enum Replacement {
    Nothing,
    /// An annotation of each Ingress.
    Annotation(String),
    Remedy(&'static str),
}

/// Recognizes the ConfigMaps of the chart and the static manifests, also in RKE2 and MicroK8s.
pub(super) fn is_of_controller(config_map: &Value) -> bool {
    const NAMES: [&str; 4] = [
        "ingress-nginx-controller",
        "nginx-ingress-controller",
        "nginx-configuration",
        "nginx-load-balancer",
    ];
    config_map.at("metadata.labels")["app.kubernetes.io/name"] == "ingress-nginx"
        || NAMES
            .into_iter()
            .any(|name| config_map.text("metadata.name").contains(name))
}

/// Reports the settings that no annotation replaces.
pub(super) fn assess(config_map: &Value) -> Assessment {
    let mut assessment = Assessment::of(config_map);
    for (key, value) in config_map.string_map("data") {
        if let Replacement::Remedy(remedy) = replacement(&key, &value) {
            assessment.problems.push(format!("data[{key}]: is not read: {remedy}"));
        }
    }
    assessment
}

/// Describes the settings that an Ingress inherits, and so would lose.
pub(super) fn missing_annotations(config_map: &Value, ingress: &Value) -> Vec<String> {
    let annotations = ingress.at("metadata.annotations");
    // ingress-nginx treats an empty annotation as absent.
    let has = |key: &str| !annotations[key].text("").trim().is_empty();
    let has_own_authentication =
        annotations[format!("{PREFIX}enable-global-auth")] == "false" || has(&format!("{PREFIX}auth-url"));
    let name = config_map.text("metadata.name");
    let mut missing = Vec::new();
    for (key, value) in config_map.string_map("data") {
        if has_own_authentication && key.starts_with("global-auth-") {
            continue;
        }
        if let Replacement::Annotation(annotation) = replacement(&key, &value)
            && !has(&annotation)
            && !has(&annotation.replace("whitelist", "allowlist"))
        {
            missing.push(format!(
                "metadata.annotations: {key} of ConfigMap {name} would no longer apply: add {annotation}: {value:?}"
            ));
        }
    }
    missing
}

fn replacement(key: &str, value: &str) -> Replacement {
    if key.parse::<u16>().is_ok() {
        return Replacement::Remedy("publish the port with a Service of type LoadBalancer");
    }
    let lines = SETTINGS.lines().filter(|line| !line.starts_with('#'));
    let mut rows = lines.filter_map(|line| line.split_once(": "));
    let row = rows.find(|(entries, _)| entries.split(' ').any(|entry| matches_entry(entry, key, value)));
    match row.map(|(_, action)| action) {
        _ if value.is_empty() => Replacement::Nothing,
        Some("harmless") => Replacement::Nothing,
        Some("annotation") => Replacement::Annotation(format!("{PREFIX}{}", key.trim_start_matches("global-"))),
        Some("compression") => Replacement::Annotation(COMPRESS.to_string()),
        Some(remedy) => Replacement::Remedy(remedy),
        None => Replacement::Remedy("it has no replacement, so make sure that no application depends on it"),
    }
}
