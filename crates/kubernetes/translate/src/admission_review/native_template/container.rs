//! The settings of a native container. Those that a pod has once are collected from all containers.

use gantry_kube_objects::Json;
use gantry_kube_objects::quantity::Quantity;
use gantry_model::spec::{
    Container, ContainerPort, ContainerSpec, DnsPolicy, EnvFrom, EnvValue, EnvVar, GenericResource, Protocol,
    Resources, TerminationMessage, ValueSource,
};
use serde_json::{Value, json};

use super::volumes::{self, show_reference};
use super::{actions, numeric_id, push, seconds, set_given};
use crate::admission_review::annotations::{self, Settings, settings};

/// Completes `shown`, the view of a container, and adds its volumes and other settings to `pod`.
pub(super) fn add(pod: &mut Value, shown: &mut Value, native: &Container) {
    let Container {
        spec,
        resources,
        ports,
        probes,
        hooks,
        termination_message,
        shared_mounts,
        name,
        runs_once,
        pulls_at_start,
        keeps_unhealthy,
        start_after,
        starts_before_ready,
        restart_condition,
        restarts_on,
        joins,
        // In the view.
        sidecar: _,
    } = native;
    let path = ["containers", name.as_str()];
    let others = add_spec(pod, shown, spec);
    annotations::add(pod, &path, &others);
    let others = add_resources(shown, resources);
    annotations::add(pod, &["containers", name.as_str(), "resources"], &others);
    let others = settings! {
        hooks runs_once pulls_at_start keeps_unhealthy start_after starts_before_ready restart_condition restarts_on joins
    };
    annotations::add(pod, &path, &others);
    actions::add_probes(shown, probes);
    actions::add_hooks(shown, hooks);
    for mount in shared_mounts.iter() {
        volumes::add_shared_mount(shown, mount);
    }
    for ContainerPort { name, port, protocol } in ports.iter() {
        let protocol = match protocol {
            Protocol::Tcp => "TCP",
            Protocol::Udp => "UDP",
        };
        let mut declared = json!({"containerPort": port, "protocol": protocol});
        declared.set_or_omit("name", name.as_str());
        push(shown, "ports", declared);
    }
    if let Some(TerminationMessage {
        path,
        falls_back_to_log,
    }) = termination_message.as_deref()
    {
        shown.set("terminationMessagePath", path.as_str());
        let policy = falls_back_to_log.then_some("FallbackToLogsOnError");
        set_given(shown, "terminationMessagePolicy", policy);
    }
}

/// Returns the settings for the annotations.
fn add_spec(pod: &mut Value, shown: &mut Value, spec: &ContainerSpec) -> Settings {
    let ContainerSpec {
        entrypoint,
        command,
        environment,
        env_from,
        run_as_group,
        group_add,
        hostname,
        healthcheck,
        stop_signal,
        stop_grace_period,
        sysctls,
        writable_layer_limit,
        cdi_devices,
        // A pod expresses these only in part.
        mounts,
        user,
        userns,
        pid,
        ipc,
        // A pod cannot express these.
        ulimits,
        oom_score_adj,
        device_cgroup_rules,
        uts,
        cgroup,
        log,
        image_digest,
        service_links,
        expansion,
        init,
        labels,
        create_subpaths,
        non_recursive_read_only,
        shm_size,
        writable_layer,
        domainname,
        // `volumes::add` shows these.
        project_mounts: _,
        image_mounts: _,
        configs: _,
        secrets: _,
        devices: _,
        // `add_name_resolution` shows these.
        extra_hosts: _,
        dns_policy: _,
        dns: _,
        dns_search: _,
        dns_opt: _,
        // `add_profiles` shows these.
        seccomp_profile: _,
        apparmor_profile: _,
        // In the view.
        image: _,
        run_as_non_root: _,
        working_dir: _,
        read_only: _,
        tty: _,
        stdin_open: _,
        privileged: _,
        no_new_privileges: _,
        seccomp_unconfined: _,
        system_paths_unconfined: _,
        cap_add: _,
        cap_drop: _,
    } = spec;
    shown.set_or_omit("command", entrypoint.clone());
    shown.set_or_omit("args", command.clone());
    shown.set_or_omit("env", Vec::from_iter(environment.iter().filter_map(show_variable)));
    shown.set_or_omit("envFrom", Vec::from_iter(env_from.iter().map(show_source)));
    set_given(shown, "securityContext.runAsGroup", *run_as_group);
    set_given(shown, "lifecycle.stopSignal", stop_signal.as_deref());
    let storage = writable_layer_limit.map(|limit| Quantity::from_bytes(limit.0).to_string());
    set_given(shown, "resources.limits.ephemeral-storage", storage);
    set_given(pod, "spec.hostname", hostname.as_deref());
    let grace = stop_grace_period.map(seconds);
    set_given(pod, "spec.terminationGracePeriodSeconds", grace);
    for group in group_add.iter().filter_map(|name| numeric_id(name)) {
        push(pod, "spec.securityContext.supplementalGroups", json!(group));
    }
    for (name, value) in sysctls.iter() {
        push(
            pod,
            "spec.securityContext.sysctls",
            json!({"name": name, "value": value}),
        );
    }
    if let Some(check) = healthcheck {
        actions::add_health_check(shown, check);
    }
    add_profiles(shown, spec);
    add_name_resolution(pod, spec);
    add_device_claims(pod, shown, cdi_devices);
    volumes::add(pod, shown, spec);
    settings! {
        mounts user group_add userns pid ipc cdi_devices ulimits oom_score_adj device_cgroup_rules uts cgroup log
        image_digest service_links expansion init labels create_subpaths non_recursive_read_only shm_size writable_layer
        domainname
    }
}

/// A pod gets a named device through a resource claim. A limit would need a count, which `all` does not have.
fn add_device_claims(pod: &mut Value, shown: &mut Value, devices: &[String]) {
    for device in devices {
        let name = format!("device-{}", pod.items("spec.resourceClaims").len());
        push(shown, "resources.claims", json!({"name": name}));
        push(
            pod,
            "spec.resourceClaims",
            json!({"name": name, "resourceClaimName": device}),
        );
    }
}

fn show_variable(EnvVar { name, value }: &EnvVar) -> Option<Value> {
    let source = match value {
        EnvValue::Text(text) => return Some(json!({"name": name, "value": text})),
        EnvValue::Unset => return None,
        EnvValue::Source(source) => source,
    };
    let from = match &**source {
        ValueSource::Key { source, key } => {
            let (kind, mut reference) = show_reference(source);
            reference.set("key", key.as_str());
            json!({format!("{kind}KeyRef"): reference})
        }
        ValueSource::File(file) => json!({"fileKeyRef": {
            "volumeName": file.volume, "path": file.path, "key": file.key, "optional": file.is_optional,
        }}),
        // It describes the pod to its own container.
        ValueSource::Field(_) => return Some(json!({"name": name})),
    };
    Some(json!({"name": name, "valueFrom": from}))
}

fn show_source(EnvFrom { source, prefix }: &EnvFrom) -> Value {
    let (kind, reference) = show_reference(source);
    let mut shown = json!({format!("{kind}Ref"): reference});
    shown.set_or_omit("prefix", prefix.as_str());
    shown
}

/// A profile in the spec may allow every system call, so it appears as none.
fn add_profiles(shown: &mut Value, spec: &ContainerSpec) {
    let profile = |name: Option<&str>| match name {
        Some(name) => json!({"type": "Localhost", "localhostProfile": name}),
        None => json!({"type": "Unconfined"}),
    };
    if spec.seccomp_profile.is_some() {
        shown.set("securityContext.seccompProfile", profile(spec.node_seccomp_profile()));
    }
    if let Some(name) = spec.apparmor_profile.as_deref() {
        let confining = (name != "unconfined").then_some(name);
        shown.set("securityContext.appArmorProfile", profile(confining));
    }
}

fn add_name_resolution(pod: &mut Value, spec: &ContainerSpec) {
    match spec.dns_policy {
        DnsPolicy::Inherit | DnsPolicy::Cluster => {}
        DnsPolicy::Node => pod.set("spec.dnsPolicy", "Default"),
        DnsPolicy::None => pod.set("spec.dnsPolicy", "None"),
    }
    for (name, address) in &spec.extra_hosts {
        push(pod, "spec.hostAliases", json!({"ip": address, "hostnames": [name]}));
    }
    for server in &spec.dns {
        push(pod, "spec.dnsConfig.nameservers", json!(server));
    }
    for domain in spec.dns_search.iter() {
        push(pod, "spec.dnsConfig.searches", json!(domain));
    }
    for option in spec.dns_opt.iter() {
        let shown = match option.split_once(':') {
            Some((name, value)) => json!({"name": name, "value": value}),
            None => json!({"name": option}),
        };
        push(pod, "spec.dnsConfig.options", shown);
    }
}

/// Sets the `resources` of a container or of a pod's spec, and returns the settings for the annotations.
pub(super) fn add_resources(shown: &mut Value, resources: &Resources) -> Settings {
    let Resources {
        cpu_limit,
        memory_limit,
        cpu_reservation,
        memory_reservation,
        generic_reservations,
        device_permille,
        hugetlb_limits,
        pids_limit,
        cpu_shares,
        cpuset_cpus,
        cpuset_mems,
        cpu_period_us,
        cpu_rt_runtime_us,
        cpu_rt_period_us,
        memory_swap_limit,
        memory_swappiness,
        oom_kill_disable,
        block_io,
    } = resources;
    let cpu = |amount: u64| (amount > 0).then(|| Quantity::from_milli(amount).to_string());
    let memory = |amount: u64| (amount > 0).then(|| Quantity::from_bytes(amount).to_string());
    set_given(shown, "resources.limits.cpu", cpu_limit.and_then(|limit| cpu(limit.0)));
    let limit = memory_limit.and_then(|limit| memory(limit.0));
    set_given(shown, "resources.limits.memory", limit);
    set_given(shown, "resources.requests.cpu", cpu(cpu_reservation.0));
    set_given(shown, "resources.requests.memory", memory(memory_reservation.0));
    for GenericResource { kind, value } in generic_reservations {
        // Kubernetes requires both of an extended resource.
        for list in ["resources.requests", "resources.limits"] {
            shown.at_mut(list)[kind] = value.to_string().into();
        }
    }
    for (size, limit) in hugetlb_limits.iter() {
        shown.at_mut("resources.limits")[format!("hugepages-{size}")] = limit.0.to_string().into();
    }
    settings! {
        pids_limit cpu_shares cpuset_cpus cpuset_mems cpu_period_us cpu_rt_runtime_us cpu_rt_period_us memory_swap_limit
        memory_swappiness oom_kill_disable block_io device_permille
    }
}
