//! Completes the pod template of a native service for webhooks and policies. Views omit this, because variables may be confidential.
//!
//! **Invariant:** the types that describe a replica are destructured without `..`, so a new field or variant does not compile until it
//! is shown, or omitted for a stated reason. "In the view" means that `workloads::views` has shown it already. What a pod cannot express,
//! or only in part, is in [`annotations`].

mod actions;
mod container;
mod placement;
mod volumes;

use std::collections::BTreeMap;

use gantry_kube_objects::Json;
use gantry_model::DurationMs;
use gantry_model::spec::{
    Identity, ImagePullSpec, PullOptions, PullPolicy, ReplicaTemplate, RuntimeClass, ServiceSpec, UserNamespace,
};
use serde_json::{Value, json};

use super::annotations::{self, settings};

/// Adds what views omit to a pod or template that has the containers of `spec` in order.
pub(super) fn complete(template: &mut Value, spec: &ServiceSpec) {
    let ServiceSpec {
        template: replica,
        image_pull,
        placement,
        behavior,
        ports,
        restart,
        external_volumes,
        volume_policies,
        networks,
        policy,
        depends_on,
        // In the view.
        host_network: _,
        // In the views of the workload and its Service.
        mode: _,
        labels: _,
        job: _,
        cron: _,
        endpoint_mode: _,
        balance: _,
        // Submitted as an Ingress, and as dry runs with the bounds.
        ingress: _,
        autoscale: _,
        demand: _,
        // These decide only when replicas start and are replaced. Each revision passes admission.
        update: _,
        rollback: _,
        restart_generation: _,
        revisions_kept: _,
        stateful: _,
        // It only describes ports, and opens none.
        expose: _,
        // These only repeat other fields.
        source: _,
        confidential: _,
    } = spec;
    add_replica(template, replica);
    add_confidential_labels(template, spec, &replica.labels);
    add_pulls(template, image_pull);
    placement::add(template, placement);
    template.set_or_omit("spec.shareProcessNamespace", behavior.containers_share_processes);
    let settings = settings! { ports restart external_volumes volume_policies networks policy depends_on behavior };
    annotations::add(template, &[], &settings);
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
        drain_timeout,
        replication,
        // In the view, apart from the confidential ones.
        labels: _,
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
        let others = container::add_resources(template.at_mut("spec"), resources);
        annotations::add(template, &["resources"], &others);
    }
    if replica
        .all()
        .all(|native| matches!(native.spec.userns, UserNamespace::Auto { .. }))
    {
        template.set("spec.hostUsers", false);
    }
    add_identity(template, identity);
    annotations::add(template, &[], &settings! { drain_timeout replication });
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
        // A pod has no such setting.
        follow: _,
    } = pulls;
    for secret in secrets {
        push(template, "spec.imagePullSecrets", json!({"name": secret.as_str()}));
    }
    for list in ["spec.containers", "spec.initContainers"] {
        for shown in template.items_mut(list) {
            let options = images.get(shown.text("image"));
            // The platform only selects a variant of the same image.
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

    /// Returns the pod for a service with one container and these further fields.
    fn complete_pod(container: &Value, mut spec: Value) -> Value {
        spec.set("mode.replicated.replicas", 1);
        spec.set("template.containers", vec![container.clone()]);
        let mut pod = json!({"spec": {"containers": [{"name": "main"}]}});
        complete(&mut pod, &serde_json::from_value(spec).expect("a spec"));
        pod
    }

    fn pod_of(container: &Value, spec: Value) -> Value {
        complete_pod(container, spec)["spec"].take()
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
    fn policies_see_the_choice_of_nodes() {
        let container = json!({"name": "main", "spec": {"image": "app:1"}});
        let placement = json!({
            "constraints": ["node.labels.pool==GPU", "node.role!=manager"],
            "alternatives": [
                {"constraints": ["node.hostname in (a, b)", "node.kernel version >= 5.10"]},
                {"constraints": ["node.labels.kubernetes.io/hostname!=a", "node.labels.gantry.io/node.role missing"]},
            ],
            "service_affinity": [{"service": "db", "rule": {"weight": -5}}],
            "label_affinity": [{"selector": "app=db", "namespaces": ["other"], "rule": "affinity"}],
            "preferences": [{"spread": "node.labels.zone"}],
        });
        let spec = pod_of(&container, json!({"placement": placement}));
        let pool = json!({"key": "pool", "operator": "In", "values": ["gpu"]});
        let role = json!({"key": "gantry.io/node.role", "operator": "NotIn", "values": ["manager"]});
        let terms = json!([
            {"matchExpressions": [
                pool, role,
                {"key": "kubernetes.io/hostname", "operator": "In", "values": ["a", "b"]},
                {"key": "gantry.io/node.kernel", "operator": "Exists"},
            ]},
            // Labels cannot pose as the attributes above.
            {"matchExpressions": [
                pool, role,
                {"key": "gantry.io/node.labels.kubernetes.io/hostname", "operator": "NotIn", "values": ["a"]},
                {"key": "gantry.io/node.labels.gantry.io/node.role", "operator": "DoesNotExist"},
            ]},
        ]);
        let node = "kubernetes.io/hostname";
        let app = json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["db"]}]});
        let service = json!({"labelSelector": {"matchLabels": {"gantry.service": "db"}}, "topologyKey": node});
        let affinity = json!({
            "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}},
            "podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
                {"labelSelector": app, "namespaces": ["other"], "topologyKey": node},
            ]},
            "podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 5, "podAffinityTerm": service}]},
        });
        assert_eq!(spec["affinity"], affinity);
        assert_eq!(spec["topologySpreadConstraints"][0]["topologyKey"], "zone");
    }

    #[test]
    fn what_a_pod_cannot_express_is_annotated_unless_it_is_the_default() {
        let container = json!({
            "name": "main",
            "spec": {
                "image": "app:1",
                "ulimits": {"nofile": {"soft": 1, "hard": 2}},
                "uts": "host",
                "cdi_devices": ["example.com/gpu=all"],
                "labels": {"a.b": "c"},
            },
            "resources": {"pids_limit": 9},
        });
        let pod = complete_pod(&container, json!({"policy": []}));
        let expected = json!({
            "native.gantry.io/containers.main.ulimits.nofile.soft": "1",
            "native.gantry.io/containers.main.ulimits.nofile.hard": "2",
            "native.gantry.io/containers.main.uts": "host",
            "native.gantry.io/containers.main.cdi_devices.0": "example.com/gpu=all",
            "native.gantry.io/containers.main.labels.a%2Eb": "c",
            "native.gantry.io/containers.main.resources.pids_limit": "9",
            "native.gantry.io/policy": "[]",
        });
        assert_eq!(pod["metadata"]["annotations"], expected);
        let claim = json!({"name": "device-0", "resourceClaimName": "example.com/gpu=all"});
        assert_eq!(pod["spec"]["resourceClaims"], json!([claim]));
        let claims = pod["spec"]["containers"][0].at("resources.claims");
        assert_eq!(*claims, json!([{"name": "device-0"}]));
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
