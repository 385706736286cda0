//! Expands the [placeholders](gantry_model::placeholder) in the environment, hostname and mounts. This module is pure.

use gantry_model::assignment::{NodeAssignment, ReplicaAssignment};
use gantry_model::placeholder::{Placeholders, TemplateError};
use gantry_model::spec::{ContainerSpec, Delivery, EnvValue, EnvVar, Expansion, MountKind};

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

impl TemplateContext<'_> {
    /// Returns the container spec with its templates expanded, and with the submitted volumes of its claims.
    ///
    /// # Errors
    /// Fails on an unknown placeholder, or if the values are too large.
    pub fn expand_container(&self, container: &ContainerSpec) -> Result<ContainerSpec, TemplateError> {
        let mut expanded = container.clone();
        let mut inserted = 0;
        let has_placeholders = container.expansion == Expansion::Placeholders;
        for EnvVar { name, value } in expanded.environment.iter_mut() {
            if has_placeholders && let EnvValue::Text(text) = value {
                *text = self.expand(text, &format!("variable {name}"), &mut inserted)?;
            }
        }
        if let Some(hostname) = &mut expanded.hostname {
            *hostname = self.expand(hostname, "the hostname", &mut inserted)?;
        }
        for mount in &mut expanded.mounts {
            let location = format!("mount {}", mount.target);
            mount.target = self.expand(&mount.target, &location, &mut inserted)?;
            if let MountKind::Volume {
                node_name: Some(name), ..
            } = &mut mount.kind
            {
                *name = self.item.slot.volume_name(name);
            }
            match &mut mount.kind {
                MountKind::Bind { source, .. } => *source = self.expand(source, &location, &mut inserted)?,
                MountKind::Volume { node_name, subpath, .. } => {
                    for text in node_name
                        .iter_mut()
                        .chain(subpath.as_mut().filter(|_| has_placeholders))
                    {
                        *text = self.expand(text, &location, &mut inserted)?;
                    }
                }
                MountKind::Tmpfs { .. } => {}
            }
            let mut submitted = self.item.pod.iter().flat_map(|pod| &pod.submitted_volumes);
            if let Some(volume) = submitted.find(|volume| mount.kind.node_name() == Some(volume.replaces.as_str())) {
                volume.apply(mount);
            }
        }
        for mount in expanded.project_mounts.iter_mut() {
            if let Delivery::Copy { target, .. } = &mut mount.delivery {
                *target = self.expand(target, &format!("mount {target}"), &mut inserted)?;
            }
        }
        Ok(expanded)
    }

    fn expand(&self, text: &str, location: &str, inserted: &mut usize) -> Result<String, TemplateError> {
        let values = Placeholders {
            service: self.item.service,
            service_name: &self.item.service_name,
            service_labels: &self.item.spec.labels,
            replica: self.item.id,
            slot: self.item.slot,
            node: self.node.id,
            node_name: &self.node.name,
            node_labels: &self.node.labels,
            architecture: self.architecture,
        };
        values.expand(text, location, inserted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;
    use gantry_model::limits::EXPANSION_BYTES_MAX;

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
