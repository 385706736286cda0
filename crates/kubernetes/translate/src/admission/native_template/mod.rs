//! Completes the pod template of a native service for webhooks and policies. Views omit this, because variables may be confidential.
//!
//! **Invariant:** the types that describe a replica are destructured without `..`, so a new field or variant does not compile until it
//! is shown, or omitted for a stated reason. "In the view" means that `workloads::views` has shown it already.

mod actions;
mod container;
mod volumes;

use std::collections::BTreeMap;

use gantry_kube_objects::Json;
use gantry_model::DurationMs;
use gantry_model::spec::{
    Identity, ImagePullSpec, Placement, PullOptions, PullPolicy, ReplicaTemplate, RuntimeClass, ServiceSpec,
    TaintEffect, Toleration, UserNamespace,
};
use serde_json::{Value, json};

/// Adds what views omit to a pod or template that has the containers of `spec` in order.
pub(super) fn complete(template: &mut Value, spec: &ServiceSpec) {
    let ServiceSpec {
        template: replica,
        image_pull,
        placement,
        behavior,
        // In the view.
        host_network: _,
        ports: _,
        restart: _,
        // These belong to the workload and its Service.
        mode: _,
        update: _,
        rollback: _,
        labels: _,
        restart_generation: _,
        revisions_kept: _,
        job: _,
        cron: _,
        autoscale: _,
        stateful: _,
        endpoint_mode: _,
        balance: _,
        expose: _,
        // A pod has no field for these. Pod Security and the reserved settings restrict them.
        external_volumes: _,
        volume_policies: _,
        networks: _,
        policy: _,
        depends_on: _,
        ingress: _,
        // These only repeat other fields.
        source: _,
        confidential: _,
    } = spec;
    add_replica(template, replica);
    add_confidential_labels(template, spec, &replica.labels);
    add_pulls(template, image_pull);
    add_placement(template, placement);
    template.set_or_omit("spec.shareProcessNamespace", behavior.containers_share_processes);
}

/// Adds those of some labels of `spec` that views omit.
pub(super) fn add_confidential_labels(object: &mut Value, spec: &ServiceSpec, labels: &BTreeMap<String, String>) {
    for (key, value) in labels.iter().filter(|(_, value)| spec.confidential.contains(value)) {
        object.at_mut("metadata.labels")[key] = value.as_str().into();
    }
}

fn add_replica(template: &mut Value, replica: &ReplicaTemplate) {
    let ReplicaTemplate {
        containers,
        init_containers,
        volumes: shared,
        fs_group,
        readiness_gates,
        identity,
        runtime,
        resources,
        // In the view, apart from the confidential ones.
        labels: _,
        // A pod has no field for it.
        drain_timeout: _,
    } = replica;
    for (list, natives) in [
        ("spec.containers", containers),
        ("spec.initContainers", init_containers),
    ] {
        let mut all = template.items(list).to_vec();
        for (shown, native) in all.iter_mut().zip(natives) {
            container::add(template, shown, native);
        }
        template.set_or_omit(list, all);
    }
    for volume in shared.iter() {
        volumes::add_shared(template, volume);
    }
    if let Some(group) = fs_group {
        template.set("spec.securityContext.fsGroup", *group);
    }
    for gate in readiness_gates.iter() {
        push(template, "spec.readinessGates", json!({"conditionType": gate}));
    }
    if let Some(RuntimeClass { name, handler: _ }) = runtime.as_deref() {
        template.set("spec.runtimeClassName", name.as_str());
    }
    if let Some(resources) = resources {
        container::add_resources(template.at_mut("spec"), resources);
    }
    if replica
        .all()
        .all(|native| matches!(native.spec.userns, UserNamespace::Auto { .. }))
    {
        template.set("spec.hostUsers", false);
    }
    add_identity(template, identity);
}

fn add_identity(template: &mut Value, identity: &Identity) {
    let Identity {
        hostname,
        subdomain,
        is_hostname_qualified,
        service_account,
        // The name of the pod.
        naming: _,
    } = identity;
    set_given(template, "spec.hostname", hostname.as_deref());
    set_given(template, "spec.subdomain", subdomain.as_deref());
    set_given(template, "spec.serviceAccountName", service_account.as_deref());
    template.set_or_omit("spec.setHostnameAsFQDN", *is_hostname_qualified);
}

fn add_pulls(template: &mut Value, pulls: &ImagePullSpec) {
    let ImagePullSpec {
        images,
        secrets,
        // The state of a pull.
        pending: _,
    } = pulls;
    for secret in secrets {
        push(template, "spec.imagePullSecrets", json!({"name": secret.as_str()}));
    }
    for list in ["spec.containers", "spec.initContainers"] {
        for shown in template.items_mut(list) {
            let options = images.get(shown.text("image"));
            let policy = options.map_or(PullPolicy::Missing, |PullOptions { policy, platform: _ }| *policy);
            let policy = match policy {
                PullPolicy::Always => "Always",
                PullPolicy::Missing | PullPolicy::Every(_) => "IfNotPresent",
                PullPolicy::Never | PullPolicy::Build => "Never",
            };
            shown.set("imagePullPolicy", policy);
        }
    }
}

fn add_placement(template: &mut Value, placement: &Placement) {
    let Placement {
        tolerations,
        scheduler,
        scheduling_gates,
        // In the view of the pod.
        priority: _,
        priority_class: _,
        never_preempts: _,
        // These only choose among the nodes whose taints the pod tolerates. Selectors cannot express most of them.
        constraints: _,
        alternatives: _,
        preferences: _,
        affinities: _,
        service_affinity: _,
        label_affinity: _,
        label_spread: _,
        names_other_namespaces: _,
        max_replicas_per_node: _,
        strategy: _,
        volumes: _,
        image_volumes: _,
        file_shares: _,
        // These belong to the workload and its budget.
        rebalance: _,
        slot_offset: _,
        ignores_cordon: _,
        max_unavailable: _,
        shared_budgets: _,
    } = placement;
    for toleration in tolerations {
        push(template, "spec.tolerations", show_toleration(toleration));
    }
    if !scheduler.is_empty() {
        template.set("spec.schedulerName", scheduler.as_str());
    }
    for gate in scheduling_gates {
        push(template, "spec.schedulingGates", json!({"name": gate}));
    }
}

fn show_toleration(toleration: &Toleration) -> Value {
    let Toleration {
        key,
        value,
        effect,
        duration,
    } = toleration;
    let mut shown = json!({"operator": if value.is_some() { "Equal" } else { "Exists" }});
    let effect = effect.map(|effect| match effect {
        TaintEffect::PreferNoSchedule => "PreferNoSchedule",
        TaintEffect::NoSchedule => "NoSchedule",
        TaintEffect::NoExecute => "NoExecute",
    });
    set_given(&mut shown, "key", key.as_deref());
    set_given(&mut shown, "value", value.as_deref());
    set_given(&mut shown, "effect", effect);
    set_given(&mut shown, "tolerationSeconds", duration.map(seconds));
    shown
}

/// Only the image knows the ids of other names.
fn numeric_id(name: &str) -> Option<u32> {
    if name == "root" { Some(0) } else { name.parse().ok() }
}

fn seconds(duration: DurationMs) -> u64 {
    duration.0.div_ceil(1000)
}

/// Sets a field if there is a value, even a zero, and otherwise keeps what the view has.
fn set_given(object: &mut Value, path: &str, value: Option<impl Into<Value>>) {
    if let Some(value) = value {
        object.set(path, value);
    }
}

/// Appends an item to a list, which need not exist.
fn push(object: &mut Value, path: &str, item: Value) {
    match object.at_mut(path) {
        Value::Array(items) => items.push(item),
        absent => *absent = Value::Array(vec![item]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the spec of the pod for a service with one container and these further fields.
    fn pod_of(container: &Value, mut spec: Value) -> Value {
        spec.set("mode.replicated.replicas", 1);
        spec.set("template.containers", vec![container.clone()]);
        let mut pod = json!({"spec": {"containers": [{"name": "main"}]}});
        complete(&mut pod, &serde_json::from_value(spec).expect("a spec"));
        pod["spec"].take()
    }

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
        let spec = pod_of(&container, json!({}));
        assert_eq!(spec["volumes"][0]["image"]["reference"], "tools:1");
        assert_eq!(spec["hostAliases"], json!([{"ip": "192.0.2.1", "hostnames": ["db"]}]));
        let dns = json!({"nameservers": ["192.0.2.53"], "options": [{"name": "ndots", "value": "2"}]});
        assert_eq!(spec["dnsConfig"], dns);
        assert_eq!(
            spec["containers"][0]["lifecycle"],
            json!({"postStart": {"exec": {"command": ["/tools/run"]}}})
        );
    }

    #[test]
    fn policies_see_devices_profiles_tolerations_and_the_privileges_of_hooks() {
        let container = json!({
            "name": "main",
            "spec": {
                "image": "app:1",
                "devices": [{"source": "/dev/fuse", "target": "/dev/fuse", "permissions": "rw"}],
                "group_add": ["0"],
                "apparmor_profile": "unconfined",
                "seccomp_profile": "{}",
            },
            "hooks": {"pre_stop": [{"exec": {"command": ["sync"], "privileged": true}}]},
        });
        let spec = pod_of(&container, json!({"placement": {"tolerations": [{"key": "gpu"}]}}));
        assert_eq!(spec["volumes"][0]["hostPath"]["path"], "/dev/fuse");
        assert_eq!(spec["securityContext"]["supplementalGroups"], json!([0]));
        assert_eq!(spec["tolerations"], json!([{"key": "gpu", "operator": "Exists"}]));
        let unconfined = json!({"type": "Unconfined"});
        assert_eq!(
            spec["containers"][0]["securityContext"],
            json!({"privileged": true, "appArmorProfile": unconfined, "seccompProfile": unconfined})
        );
    }
}
