//! Environment variables and the downward API.

use gantry_kube_objects::{FieldError, Json};
use gantry_model::spec::{
    ContainerSpec, DataKind, DataReference, EnvFrom, EnvValue, EnvVar, FileKey, LABEL_COMPLETION_INDEX, PodField,
    PodNaming, ValueSource,
};
use serde_json::{Value, json};

use super::container::{limit, request};
use super::{Translation, amount};

impl Translation<'_> {
    pub(super) fn environment(&mut self, path: &str, container: &Value, spec: &mut ContainerSpec) {
        for all in container.items("envFrom") {
            let source = match all.has("secretRef") {
                true => reference(DataKind::Secret, all.at("secretRef")),
                false => reference(DataKind::Config, all.at("configMapRef")),
            };
            let prefix = all.text("prefix").to_string();
            spec.env_from.push(EnvFrom { source, prefix });
        }
        let mut variables = Vec::new();
        if matches!(self.input.naming, PodNaming::Indexed { .. }) {
            variables.push(EnvVar {
                name: "JOB_COMPLETION_INDEX".to_string(),
                value: ValueSource::Field(PodField::Index).into(),
            });
        }
        for (index, variable) in container.items("env").iter().enumerate() {
            let from = variable.at("valueFrom");
            let key = |kind, selector: &Value| ValueSource::Key {
                source: reference(kind, selector),
                key: selector.text("key").to_string(),
            };
            let value = if from.is_null() {
                EnvValue::Text(variable.text("value").to_string())
            } else if from.has("secretKeyRef") {
                key(DataKind::Secret, from.at("secretKeyRef")).into()
            } else if from.has("configMapKeyRef") {
                key(DataKind::Config, from.at("configMapKeyRef")).into()
            } else if from.has("fileKeyRef") {
                let Some(key) = self.file_key(&format!("{path}.env[{index}].valueFrom"), from.at("fileKeyRef")) else {
                    continue;
                };
                ValueSource::File(key).into()
            } else {
                ValueSource::Field(self.field(&format!("{path}.env[{index}].valueFrom"), from, container)).into()
            };
            let name = variable.text("name").to_string();
            variables.push(EnvVar { name, value });
        }
        spec.environment = variables.into_iter().collect();
    }

    /// Translates a `fileKeyRef`, and declares its volume, which no container has to mount.
    fn file_key(&mut self, path: &str, selector: &Value) -> Option<FileKey> {
        let named = json!({"name": selector.text("volumeName")});
        self.declare_unmounted(path, &named);
        Some(FileKey {
            volume: self.name(path, &named)?,
            path: selector.text("path").trim_start_matches('/').to_string(),
            key: selector.text("key").to_string(),
            is_optional: selector.is_true("optional"),
        })
    }

    /// Translates the `fieldRef` or `resourceFieldRef` of `selector`. The latter refers to `container` unless it names another.
    pub(super) fn field(&mut self, path: &str, selector: &Value, container: &Value) -> PodField {
        let empty = PodField::Constant(String::new());
        if self.bytes_left.is_none() {
            return empty;
        }
        let field = match selector.has("resourceFieldRef") {
            true => self.resource_field(selector.at("resourceFieldRef"), container),
            false => self.object_field(selector.text("fieldRef.fieldPath")),
        };
        let copied_bytes = match &field {
            Some(PodField::Constant(text) | PodField::Annotation { initial: text, .. }) => text.len(),
            Some(PodField::Annotations { initial }) => initial.iter().map(|(key, value)| key.len() + value.len()).sum(),
            _ => 0,
        };
        if self.spend(path, copied_bytes).is_none() {
            return empty;
        }
        field.unwrap_or_else(|| {
            let error = FieldError::invalid(path, selector, "refers to nothing that Gantry can provide");
            self.errors.push(error);
            empty
        })
    }

    fn object_field(&self, path: &str) -> Option<PodField> {
        let metadata = self.input.template.at("metadata");
        let constant = |text: &str| PodField::Constant(text.to_string());
        let subscript = |map: &str| path.strip_prefix(map)?.strip_prefix("['")?.strip_suffix("']");
        if let Some(key) = subscript("metadata.labels") {
            return Some(match key {
                LABEL_COMPLETION_INDEX => PodField::Index,
                key => PodField::Label(key.to_string()),
            });
        }
        if let Some(key) = subscript("metadata.annotations") {
            return Some(match key {
                LABEL_COMPLETION_INDEX => PodField::Index,
                key => PodField::Annotation {
                    key: key.to_string(),
                    initial: metadata.at("annotations")[key].as_str().unwrap_or_default().to_string(),
                },
            });
        }
        let has_uid = matches!(self.input.naming, PodNaming::Fixed(_)) && metadata.has("uid");
        Some(match path {
            "metadata.name" => PodField::Name,
            "metadata.namespace" => constant(self.input.namespace.as_str()),
            "metadata.uid" if has_uid => constant(metadata.text("uid")),
            "metadata.uid" => PodField::Uid,
            "metadata.labels" => PodField::Labels,
            "metadata.annotations" => PodField::Annotations {
                initial: metadata.string_map("annotations"),
            },
            "spec.nodeName" | "spec.host" => PodField::NodeName,
            "spec.serviceAccountName" => constant(super::service_account(self.pod)),
            "status.hostIP" | "status.hostIPs" => PodField::HostIp,
            "status.podIP" | "status.podIPs" => PodField::PodIp,
            _ => return None,
        })
    }

    fn resource_field(&self, selector: &Value, own: &Value) -> Option<PodField> {
        let container = match selector.text("containerName") {
            "" => own,
            name => {
                let all = self.pod.items("containers").iter();
                let mut all = all.chain(self.pod.items("initContainers"));
                all.find(|entry| entry.text("name") == name)?
            }
        };
        let (bound, resource) = selector.text("resource").split_once('.')?;
        let divisor = amount(resource, selector.at("divisor")).filter(|divisor| *divisor > 0);
        let divisor = divisor.unwrap_or(if resource == "cpu" { 1000 } else { 1 });
        let value = match bound {
            "limits" => limit(container, resource).or_else(|| limit(self.pod, resource)),
            _ => request(container, resource).or(Some(0)),
        };
        Some(match (value, resource) {
            (None, "cpu") => PodField::NodeCpu(divisor),
            (None, "memory") => PodField::NodeMemory(divisor),
            (None, "ephemeral-storage") => PodField::NodeDisk(divisor),
            (value, _) => PodField::Constant(value.unwrap_or(0).div_ceil(divisor).to_string()),
        })
    }
}

/// Translates an object with `name` and `optional`.
pub(super) fn reference(kind: DataKind, selector: &Value) -> DataReference {
    DataReference {
        kind,
        name: selector.text("name").to_string(),
        optional: selector.is_true("optional"),
    }
}
