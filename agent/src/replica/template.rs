//! Expands placeholders such as `{{.Task.Slot}}` in the environment, hostname and mounts. This module is pure.
//!
//! Supports Swarm's placeholders: `.Service.ID`, `.Service.Name`, `.Service.Labels.KEY`, `.Node.ID`, `.Node.Hostname`,
//! `.Node.Platform.OS`, `.Node.Platform.Architecture`, `.Task.ID`, `.Task.Name`, `.Task.Slot`, and
//! `index .Service.Labels "KEY"` for keys with dots. Adds `.Task.Index`, the zero-based slot.
//!
//! Any other text in braces is left unchanged, because many programs use templates in their own settings.

use std::collections::BTreeMap;

use gantry_model::assignment::{NodeAssignment, ReplicaAssignment};
use gantry_model::limits::EXPANSION_BYTES_MAX;
use gantry_model::spec::{ContainerSpec, Delivery, MountKind};

/// The values of the placeholders.
#[derive(Debug, Clone, Copy)]
pub struct TemplateContext<'a> {
    /// The replica.
    pub item: &'a ReplicaAssignment,
    /// The node.
    pub node: &'a NodeAssignment,
    /// The node's CPU architecture, as named in image platforms.
    pub architecture: &'a str,
}

/// A template expansion error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// The placeholder has a reserved prefix but an unknown field.
    #[error("unknown template '{{{{{0}}}}}' in {1}: expected a field of .Service, .Task or .Node")]
    Unknown(String, String),
    /// The values of a container's placeholders are too large together.
    #[error("templates expand to more than {max} bytes in {0}", max = EXPANSION_BYTES_MAX)]
    TooLarge(String),
}

impl TemplateContext<'_> {
    /// Returns the container spec with its templates expanded.
    ///
    /// # Errors
    /// Fails on an unknown placeholder, or if the values are too large.
    pub fn expand_container(&self, container: &ContainerSpec) -> Result<ContainerSpec, TemplateError> {
        let mut expanded = container.clone();
        let mut inserted = 0;
        for (name, value) in expanded.environment.iter_mut() {
            if let Some(text) = value {
                *text = self.expand(text, &format!("variable {name}"), &mut inserted)?;
            }
        }
        if let Some(hostname) = &mut expanded.hostname {
            *hostname = self.expand(hostname, "the hostname", &mut inserted)?;
        }
        for mount in &mut expanded.mounts {
            let location = format!("mount {}", mount.target);
            mount.target = self.expand(&mount.target, &location, &mut inserted)?;
            match &mut mount.kind {
                MountKind::Bind { source, .. } => *source = self.expand(source, &location, &mut inserted)?,
                MountKind::Volume { node_name, subpath, .. } => {
                    for text in [node_name, subpath].into_iter().flatten() {
                        *text = self.expand(text, &location, &mut inserted)?;
                    }
                }
                MountKind::Tmpfs { .. } => {}
            }
        }
        for mount in expanded.project_mounts.iter_mut() {
            if let Delivery::Copy { target, .. } = &mut mount.delivery {
                *target = self.expand(target, &format!("mount {target}"), &mut inserted)?;
            }
        }
        Ok(expanded)
    }

    /// Replaces the placeholders in `text`, and adds the length of their values to `inserted`. `location` identifies the text in errors.
    fn expand(&self, text: &str, location: &str, inserted: &mut usize) -> Result<String, TemplateError> {
        let mut out = String::with_capacity(text.len());
        let mut rest = text;
        while let Some((before, inner, after)) = next_braces(rest) {
            out.push_str(before);
            match self.value(inner) {
                Some(value) => {
                    *inserted += value.len();
                    if *inserted > EXPANSION_BYTES_MAX {
                        return Err(TemplateError::TooLarge(location.to_string()));
                    }
                    out.push_str(&value);
                }
                None if is_reserved(inner) => {
                    return Err(TemplateError::Unknown(inner.to_string(), location.to_string()));
                }
                None => out.push_str(&rest[before.len()..rest.len() - after.len()]),
            }
            rest = after;
        }
        out.push_str(rest);
        Ok(out)
    }

    fn value(&self, inner: &str) -> Option<String> {
        let inner = inner.trim();
        if let Some(arguments) = inner.strip_prefix("index ") {
            let (map, key) = arguments.trim().split_once(' ')?;
            let key = key.trim().strip_prefix('"')?.strip_suffix('"')?;
            return Some(self.labels(map.trim())?.get(key).cloned().unwrap_or_default());
        }
        if let Some((map, key)) = inner.split_once(".Labels.") {
            let labels = self.labels(&format!("{map}.Labels"))?;
            return Some(labels.get(key).cloned().unwrap_or_default());
        }
        Some(match inner {
            ".Service.ID" => self.item.service.to_string(),
            ".Service.Name" => self.item.service_name.to_string(),
            ".Task.ID" => self.item.id.to_string(),
            ".Task.Name" => self.item.name(),
            ".Task.Slot" => self.item.slot.to_string(),
            ".Task.Index" => self.item.slot.index()?.to_string(),
            ".Node.ID" => self.node.id.to_string(),
            ".Node.Hostname" => self.node.name.clone(),
            ".Node.Platform.OS" => "linux".to_string(),
            ".Node.Platform.Architecture" => self.architecture.to_string(),
            _ => return None,
        })
    }

    fn labels(&self, map: &str) -> Option<&BTreeMap<String, String>> {
        match map {
            ".Service.Labels" => Some(&self.item.spec.labels),
            ".Node.Labels" => Some(&self.node.labels),
            _ => None,
        }
    }
}

fn is_reserved(inner: &str) -> bool {
    let name = inner.trim().trim_start_matches("index ").trim_start();
    [".Service.", ".Task.", ".Node."]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

/// Splits `text` into the parts before, inside and after the next pair of braces.
fn next_braces(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once("{{")?;
    let (inner, after) = rest.split_once("}}")?;
    Some((before, inner, after))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    fn expand(text: &str) -> Result<String, TemplateError> {
        let mut item = testing::replica(3);
        let spec = std::sync::Arc::make_mut(&mut item.spec);
        spec.labels.insert("tier".into(), "front".into());
        spec.labels.insert("com.example".into(), "dots".into());
        let node = testing::node();
        let values = TemplateContext {
            item: &item,
            node: &node,
            architecture: "amd64",
        };
        values.expand(text, "variable X", &mut 0)
    }

    #[test]
    fn placeholders_are_replaced() {
        for (text, expected) in [
            ("{{.Service.Name}}-{{.Task.Slot}}", "web-3"),
            ("{{ .Task.Name }}", "web.3"),
            ("{{.Task.Index}}", "2"),
            ("on {{.Node.Hostname}}!", "on alpha!"),
            ("{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}", "linux/amd64"),
            ("{{.Service.Labels.tier}}", "front"),
            ("{{index .Service.Labels \"com.example\"}}", "dots"),
            ("{{.Service.Labels.absent}}", ""),
            ("plain", "plain"),
        ] {
            assert_eq!(expand(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn unrelated_braces_are_preserved() {
        for text in [
            "{{ request.id }}",
            "{{",
            "a }} b {{ c",
            "{{.Level}}",
            "{\"a\":{\"b\":{}}}",
            "{{{{.x}}",
        ] {
            assert_eq!(expand(text).as_deref(), Ok(text), "{text}");
        }
    }

    #[test]
    fn unknown_field_is_named_in_the_error() {
        let error = expand("{{.Task.Slott}}").expect_err("unknown");
        assert_eq!(
            error.to_string(),
            "unknown template '{{.Task.Slott}}' in variable X: expected a field of .Service, .Task or .Node"
        );
    }

    #[test]
    fn expansion_is_limited() {
        let text = "{{.Service.Labels.tier}}".repeat(EXPANSION_BYTES_MAX / "front".len() + 1);
        assert_eq!(expand(&text), Err(TemplateError::TooLarge("variable X".to_string())));
    }
}
