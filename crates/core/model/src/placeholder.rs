//! Expands placeholders such as `{{.Task.Slot}}` in the environment, hostname and mounts.
//!
//! Supports Swarm's placeholders: `.Service.ID`, `.Service.Name`, `.Service.Labels.KEY`, `.Node.ID`, `.Node.Hostname`,
//! `.Node.Platform.OS`, `.Node.Platform.Architecture`, `.Task.ID`, `.Task.Name`, `.Task.Slot`, and
//! `index .Service.Labels "KEY"` for keys with dots. Adds `.Task.Index`, the zero-based slot.
//!
//! Any other text in braces is left unchanged, because many programs use templates in their own settings.

use std::collections::BTreeMap;

use crate::limits::EXPANSION_BYTES_MAX;
use crate::object::Slot;
use crate::{Name, NodeId, ReplicaId, ServiceId};

/// The values of the placeholders for one replica.
#[derive(Debug, Clone, Copy)]
pub struct Placeholders<'a> {
    /// `.Service.ID`.
    pub service: ServiceId,
    /// `.Service.Name`.
    pub service_name: &'a Name,
    /// `.Service.Labels`.
    pub service_labels: &'a BTreeMap<String, String>,
    /// `.Task.ID`.
    pub replica: ReplicaId,
    /// `.Task.Slot`.
    pub slot: Slot,
    /// `.Node.ID`.
    pub node: NodeId,
    /// `.Node.Hostname`.
    pub node_name: &'a str,
    /// `.Node.Labels`.
    pub node_labels: &'a BTreeMap<String, String>,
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

impl Placeholders<'_> {
    /// Replaces the placeholders in `text`, and adds the length of their values to `inserted`. `location` identifies the text in errors.
    ///
    /// # Errors
    /// Fails on an unknown placeholder, or if the values are too large.
    pub fn expand(&self, text: &str, location: &str, inserted: &mut usize) -> Result<String, TemplateError> {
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
            ".Service.ID" => self.service.to_string(),
            ".Service.Name" => self.service_name.to_string(),
            ".Task.ID" => self.replica.to_string(),
            ".Task.Name" => format!("{}.{}", self.service_name, self.slot),
            ".Task.Slot" => self.slot.to_string(),
            ".Task.Index" => self.slot.index()?.to_string(),
            ".Node.ID" => self.node.to_string(),
            ".Node.Hostname" => self.node_name.to_string(),
            ".Node.Platform.OS" => "linux".to_string(),
            ".Node.Platform.Architecture" => self.architecture.to_string(),
            _ => return None,
        })
    }

    fn labels(&self, map: &str) -> Option<&BTreeMap<String, String>> {
        match map {
            ".Service.Labels" => Some(self.service_labels),
            ".Node.Labels" => Some(self.node_labels),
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
