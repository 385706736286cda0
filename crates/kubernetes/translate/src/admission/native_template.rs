//! Completes the pod template of a native service for webhooks and policies. Views omit this, because variables may be confidential.

use std::collections::BTreeMap;

use gantry_kube_objects::Json;
use gantry_model::spec::{Container, ContainerSpec, DataKind, HealthTest, Hook, MountKind, ProbeAction, ServiceSpec};
use serde_json::{Value, json};

/// Adds what is confidential, and variables, probes, hooks, sysctls, name resolution and the volumes other than host paths to a pod
/// or template that has the containers of `spec` in order.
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
            add_hooks(container, native);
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
    add_name_resolution(template, spec);
}

/// A pod has these settings once, so it gets those of all containers.
fn add_name_resolution(template: &mut Value, spec: &ServiceSpec) {
    let mut aliases = Vec::new();
    let mut servers = Vec::new();
    let mut searches = Vec::new();
    let mut options = Vec::new();
    for container in spec.containers() {
        for (name, address) in &container.extra_hosts {
            aliases.push(json!({"ip": address, "hostnames": [name]}));
        }
        servers.extend(container.dns.iter().map(|server| json!(server)));
        searches.extend(container.dns_search.iter().map(|domain| json!(domain)));
        for option in container.dns_opt.iter() {
            options.push(match option.split_once(':') {
                Some((name, value)) => json!({"name": name, "value": value}),
                None => json!({"name": option}),
            });
        }
    }
    template.set_or_omit("spec.hostAliases", aliases);
    template.set_or_omit("spec.dnsConfig.nameservers", servers);
    template.set_or_omit("spec.dnsConfig.searches", searches);
    template.set_or_omit("spec.dnsConfig.options", options);
}

/// A container of a pod has one hook of each kind, so several commands appear as one that runs them in turn.
fn add_hooks(container: &mut Value, native: &Container) {
    for (field, hooks) in [
        ("postStart", &native.hooks.post_start),
        ("preStop", &native.hooks.pre_stop),
    ] {
        let mut commands = Vec::new();
        for hook in hooks {
            match hook {
                Hook::Exec(exec) => commands.push(exec.command.as_slice()),
                Hook::Http(get) => {
                    container.set(
                        &format!("lifecycle.{field}.httpGet"),
                        json!({"path": get.path, "port": get.port}),
                    );
                }
                Hook::Fail(_) | Hook::Sleep(_) => {}
            }
        }
        container.set_or_omit(
            &format!("lifecycle.{field}.exec.command"),
            commands.join(&";".to_string()),
        );
    }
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
            MountKind::Volume { name: None, .. } => json!({"emptyDir": {}}),
        };
        volumes.push((mount.target.as_str(), mount.read_only, volume));
    }
    for mount in spec.image_mounts.iter() {
        volumes.push((
            mount.target.as_str(),
            true,
            json!({"image": {"reference": mount.image}}),
        ));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_see_image_mounts_name_resolution_and_hooks() {
        let container = json!({
            "name": "main",
            "spec": {
                "image": "app:1",
                "image_mounts": [{"image": "tools:1", "target": "/tools"}],
                "extra_hosts": [["db", "192.0.2.1"]],
                "dns": ["192.0.2.53"],
                "dns_opt": ["ndots:2"],
            },
            "hooks": {"post_start": [{"exec": {"command": ["/tools/run"]}}]},
        });
        let spec = json!({"mode": {"replicated": {"replicas": 1}}, "template": {"containers": [container]}});
        let mut pod = json!({"spec": {"containers": [{"name": "main"}]}});
        complete(&mut pod, &serde_json::from_value(spec).expect("a spec"));
        let spec = &pod["spec"];
        assert_eq!(spec["volumes"][0]["image"]["reference"], "tools:1");
        assert_eq!(spec["hostAliases"], json!([{"ip": "192.0.2.1", "hostnames": ["db"]}]));
        let dns = json!({"nameservers": ["192.0.2.53"], "options": [{"name": "ndots", "value": "2"}]});
        assert_eq!(spec["dnsConfig"], dns);
        assert_eq!(
            spec["containers"][0]["lifecycle"],
            json!({"postStart": {"exec": {"command": ["/tools/run"]}}})
        );
    }
}
