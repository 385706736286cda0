//! Completes the pod template of a native service for webhooks and policies. Views omit this, because variables may be confidential.

use std::collections::BTreeMap;

use gantry_kube_objects::Json;
use gantry_model::spec::{Container, ContainerSpec, DataKind, HealthTest, MountKind, ProbeAction, ServiceSpec};
use serde_json::{Value, json};

/// Adds what is confidential, and variables, probes, sysctls and the volumes other than host paths to a pod or template that has the containers of `spec` in order.
pub(super) fn complete(template: &mut Value, spec: &ServiceSpec) {
    let mut volumes = template.items("spec.volumes").to_vec();
    for (list, natives) in [
        ("spec.containers", &spec.template.containers[..]),
        ("spec.initContainers", &spec.template.init_containers[..]),
    ] {
        for (container, native) in template.items_mut(list).iter_mut().zip(natives) {
            container.set_or_omit("command", native.spec.entrypoint.clone());
            container.set_or_omit("args", native.spec.command.clone());
            add_variables(container, &native.spec);
            add_probes(container, native);
            let mut mounts = container.items("volumeMounts").to_vec();
            for (target, is_read_only, mut volume) in volumes_of(&native.spec) {
                let name = format!("volume-{}", volumes.len());
                mounts.push(json!({"name": name, "mountPath": target, "readOnly": is_read_only}));
                volume.set("name", name);
                volumes.push(volume);
            }
            container.set_or_omit("volumeMounts", mounts);
        }
    }
    template.set_or_omit("spec.volumes", volumes);
    add_confidential_labels(template, spec, &spec.template.labels);
    let mut sysctls = Vec::new();
    for container in spec.containers() {
        for (name, value) in container.sysctls.iter() {
            sysctls.push(json!({"name": name, "value": value}));
        }
    }
    template.set_or_omit("spec.securityContext.sysctls", sysctls);
}

/// Adds those of some labels of `spec` that views omit.
pub(super) fn add_confidential_labels(object: &mut Value, spec: &ServiceSpec, labels: &BTreeMap<String, String>) {
    for (key, value) in labels.iter().filter(|(_, value)| spec.confidential.contains(value)) {
        object.at_mut("metadata.labels")[key] = value.as_str().into();
    }
}

fn add_variables(container: &mut Value, spec: &ContainerSpec) {
    let literals = spec.environment.literals();
    let variables: Vec<Value> = literals
        .map(|(name, value)| json!({"name": name, "value": value}))
        .collect();
    container.set_or_omit("env", variables);
    let mut sources = Vec::new();
    for all in spec.env_from.iter() {
        sources.push(match all.source.kind {
            DataKind::Config => json!({"configMapRef": {"name": all.source.name}}),
            DataKind::Secret => json!({"secretRef": {"name": all.source.name}}),
        });
    }
    container.set_or_omit("envFrom", sources);
}

/// A health check decides about both traffic and restarts.
fn add_probes(container: &mut Value, native: &Container) {
    let command = match native.spec.healthcheck.as_ref().map(|check| &check.test) {
        Some(HealthTest::Exec(command)) => json!(command),
        Some(HealthTest::Shell(line)) => json!(["/bin/sh", "-c", line]),
        Some(HealthTest::Disabled | HealthTest::Image) | None => Value::Null,
    };
    container.set_or_omit("readinessProbe.exec.command", command.clone());
    container.set_or_omit("livenessProbe.exec.command", command);
    for (field, probe) in [
        ("startupProbe", &native.probes.startup),
        ("readinessProbe", &native.probes.readiness),
        ("livenessProbe", &native.probes.liveness),
    ] {
        let Some(probe) = probe else { continue };
        let action = match &probe.action {
            ProbeAction::Exec(command) => json!({"exec": {"command": command}}),
            ProbeAction::Http(get) => json!({"httpGet": {"path": get.path, "port": get.port}}),
            ProbeAction::Tcp { port, .. } => json!({"tcpSocket": {"port": port}}),
            ProbeAction::Grpc { port, .. } => json!({"grpc": {"port": port}}),
            ProbeAction::Fail(_) => continue,
        };
        container.set(field, action);
    }
}

/// Returns the target of each mount, whether it is read-only, and its volume without a name.
fn volumes_of(spec: &ContainerSpec) -> Vec<(&str, bool, Value)> {
    let mut volumes = Vec::new();
    for mount in &spec.mounts {
        let volume = match &mount.kind {
            MountKind::Bind { .. } => continue,
            MountKind::Volume { name: Some(name), .. } => {
                json!({"persistentVolumeClaim": {"claimName": name.as_str()}})
            }
            MountKind::Tmpfs { .. } => json!({"emptyDir": {"medium": "Memory"}}),
            _ => json!({"emptyDir": {}}),
        };
        volumes.push((mount.target.as_str(), mount.read_only, volume));
    }
    for config in &spec.configs {
        let volume = json!({"configMap": {"name": config.source.as_str()}});
        volumes.push((config.target.as_str(), true, volume));
    }
    for secret in &spec.secrets {
        let volume = json!({"secret": {"secretName": secret.source.as_str()}});
        volumes.push((secret.target.as_str(), true, volume));
    }
    volumes
}
