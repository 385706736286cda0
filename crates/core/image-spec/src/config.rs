//! The complete image config document, as read, modified and written by a builder.
//!
//! **Invariant:** unknown fields are preserved.

use std::collections::BTreeMap;

use gantry_model::Digest;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{host_architecture, or_default};

/// A config blob (OCI image specification, "Image Configuration", with Docker's extensions).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigDocument {
    /// The creation time (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// The author.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    /// CPU architecture, using Go's names.
    #[serde(default)]
    pub architecture: String,
    /// CPU variant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
    /// The operating system: `linux`.
    #[serde(default)]
    pub os: String,
    /// The default settings for containers.
    #[serde(default, deserialize_with = "or_default")]
    pub config: RuntimeConfig,
    /// The layers.
    #[serde(default, deserialize_with = "or_default")]
    pub rootfs: RootFs,
    /// The build history, oldest step first.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<HistoryEntry>,
    /// Unknown fields.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The layers of an image, identified by content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootFs {
    /// Always `layers`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Digests of the decompressed layers, base layer first.
    #[serde(default, deserialize_with = "or_default")]
    pub diff_ids: Vec<Digest>,
}

/// One step of an image's build history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// The creation time (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// The command that created the layer.
    #[serde(default, skip_serializing_if = "String::is_empty", deserialize_with = "or_default")]
    pub created_by: String,
    /// The author.
    #[serde(default, skip_serializing_if = "String::is_empty", deserialize_with = "or_default")]
    pub author: String,
    /// A free-form comment.
    #[serde(default, skip_serializing_if = "String::is_empty", deserialize_with = "or_default")]
    pub comment: String,
    /// The step did not create a layer.
    #[serde(default, skip_serializing_if = "is_false")]
    pub empty_layer: bool,
}

/// The `config` object of an image config, which `docker inspect` shows as `Config`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RuntimeConfig {
    /// `user[:group]`.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Maps ports such as `8080/tcp` to `{}`.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub exposed_ports: BTreeMap<String, Value>,
    /// `NAME=value`.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<String>,
    /// The entrypoint. An empty list resets the entrypoint of the base image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    /// Arguments to the entrypoint, or the command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cmd: Option<Vec<String>>,
    /// The health check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<HealthcheckConfig>,
    /// The command was given in shell form (used by Docker on Windows).
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_false")]
    pub args_escaped: bool,
    /// Maps directories to `{}`.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, Value>,
    /// Absolute working directory.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    /// `ONBUILD` triggers.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub on_build: Vec<String>,
    /// Labels.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Name or number of the stop signal.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    /// The shell for shell-form commands.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub shell: Vec<String>,
    /// Unknown fields.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// A health check in Docker's format: durations in nanoseconds, 0 for the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthcheckConfig {
    /// `["NONE"]`, `["CMD", …]` or `["CMD-SHELL", LINE]`.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub test: Vec<String>,
    /// Nanoseconds between checks.
    #[serde(skip_serializing_if = "is_zero")]
    pub interval: i64,
    /// Timeout of a check, in nanoseconds.
    #[serde(skip_serializing_if = "is_zero")]
    pub timeout: i64,
    /// Start period, during which failures do not count, in nanoseconds.
    #[serde(skip_serializing_if = "is_zero")]
    pub start_period: i64,
    /// Nanoseconds between checks during the start period.
    #[serde(skip_serializing_if = "is_zero")]
    pub start_interval: i64,
    /// Consecutive failures after which the container is unhealthy.
    #[serde(skip_serializing_if = "is_zero")]
    pub retries: i64,
}

impl Default for RootFs {
    fn default() -> Self {
        Self {
            kind: "layers".to_string(),
            diff_ids: Vec::new(),
        }
    }
}

impl Default for ConfigDocument {
    /// An empty config for the host architecture: the starting point of `FROM scratch`.
    fn default() -> Self {
        Self {
            created: None,
            author: None,
            architecture: host_architecture().to_string(),
            variant: None,
            os: "linux".to_string(),
            config: RuntimeConfig::default(),
            rootfs: RootFs::default(),
            history: Vec::new(),
            extra: Map::new(),
        }
    }
}

/// Length of an RFC 3339 time with nanoseconds and an offset.
const TIME_BYTES_MAX: usize = 35;

impl ConfigDocument {
    /// Makes the history list each layer once, so that steps can be appended. OCI makes the history optional. As in BuildKit,
    /// unlisted layers get blank entries, and surplus entries are marked as empty.
    pub fn normalize_history(&mut self) {
        let mut unlisted = self.rootfs.diff_ids.len();
        for entry in self.history.iter_mut().filter(|entry| !entry.empty_layer) {
            entry.empty_layer = unlisted == 0;
            unlisted = unlisted.saturating_sub(1);
        }
        let blank = HistoryEntry {
            created: self.created.clone().filter(|time| time.len() <= TIME_BYTES_MAX),
            ..HistoryEntry::default()
        };
        self.history.extend(std::iter::repeat_n(blank, unlisted));
    }

    /// Serializes the document deterministically.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("documents have string keys and no failing serializer")
    }
}

const fn is_false(value: &bool) -> bool {
    !*value
}

const fn is_zero(value: &i64) -> bool {
    *value == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serialized_form_is_stable() {
        let text = concat!(
            r#"{"created":"2024-05-01T10:00:00Z","author":"a","architecture":"arm","variant":"v7","os":"linux","#,
            r#""config":{"User":"u","ExposedPorts":{"80/tcp":{}},"Env":["A=1"],"Entrypoint":[],"Cmd":["sh"],"#,
            r#""Healthcheck":{"Test":["NONE"],"Interval":1,"Retries":2},"Volumes":{"/v":{}},"WorkingDir":"/","#,
            r#""OnBuild":["RUN x"],"Labels":{"k":"v"},"StopSignal":"9","Shell":["sh"]},"#,
            r#""rootfs":{"type":"layers","diff_ids":[]},"history":[{"created_by":"x","empty_layer":true}]}"#,
        );
        let document: ConfigDocument = serde_json::from_str(text).expect("valid");
        assert_eq!(String::from_utf8_lossy(&document.to_bytes()), text);
    }

    #[test]
    fn unknown_fields_are_preserved() {
        let text = r#"{"architecture":"amd64","os":"linux","config":{"Env":["A=1"],"Hostname":"x","Cmd":null,"Volumes":null},
            "rootfs":{"type":"layers","diff_ids":[]},"os.features":["f"],
            "history":[{"created_by":"RUN x # buildkit","comment":null},{"empty_layer":true}]}"#;
        let mut document: ConfigDocument = serde_json::from_str(text).expect("valid");
        assert_eq!(
            (document.config.extra["Hostname"].as_str(), document.config.cmd.clone()),
            (Some("x"), None)
        );
        document.config.entrypoint = Some(vec!["/a".to_string()]);
        let again: ConfigDocument = serde_json::from_slice(&document.to_bytes()).expect("valid");
        assert_eq!(again, document);
        assert_eq!(again.extra["os.features"][0], "f");
        assert!(again.history[1].empty_layer);
    }
}
