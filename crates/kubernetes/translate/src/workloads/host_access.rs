//! Shows the privileges of a native service in its pod template, so that policies for pods apply to it.

use gantry_kube_objects::Json;
use gantry_model::spec::{ContainerSpec, MountKind, NamespaceMode, PortMode, Protocol, ServiceSpec};
use serde_json::{Value, json};

/// Adds security contexts, host namespaces, host paths and host ports to a template that has the containers of `spec` in order.
pub(super) fn show(template: &mut Value, spec: &ServiceSpec) {
    let mut volumes = Vec::new();
    for (list, natives) in [
        ("spec.containers", &spec.template.containers[..]),
        ("spec.initContainers", &spec.template.init_containers[..]),
    ] {
        for (container, native) in template.items_mut(list).iter_mut().zip(natives) {
            container.set_or_omit("securityContext", security_context(&native.spec));
            let mut mounts = Vec::new();
            for mount in &native.spec.mounts {
                if let MountKind::Bind { source, .. } = &mount.kind {
                    let name = format!("host-path-{}", volumes.len());
                    volumes.push(json!({"name": name, "hostPath": {"path": source}}));
                    mounts.push(json!({"name": name, "mountPath": mount.target, "readOnly": mount.read_only}));
                }
            }
            container.set_or_omit("volumeMounts", mounts);
        }
    }
    template.set_or_omit("spec.volumes", volumes);
    let has_host_pid = spec.containers().any(|native| *native.pid == NamespaceMode::Host);
    let has_host_ipc = spec.containers().any(|native| *native.ipc == NamespaceMode::Host);
    template.set_or_omit("spec.hostPID", has_host_pid);
    template.set_or_omit("spec.hostIPC", has_host_ipc);
    let mut ports = Vec::new();
    for port in spec.ports.iter().filter(|port| port.mode == PortMode::Host) {
        let protocol = if port.protocol == Protocol::Udp { "UDP" } else { "TCP" };
        let mut shown = json!({"containerPort": port.target, "protocol": protocol});
        shown.set_or_omit("hostPort", port.published);
        ports.push(shown);
    }
    if let Some(main) = template.items_mut("spec.containers").first_mut() {
        main.set_or_omit("ports", ports);
    }
}

fn security_context(spec: &ContainerSpec) -> Value {
    let mut context = json!({});
    let names = |capabilities: &[String]| -> Vec<String> {
        let upper = capabilities.iter().map(|name| name.to_uppercase());
        upper.map(|name| name.trim_start_matches("CAP_").to_string()).collect()
    };
    context.set_or_omit("capabilities.add", names(&spec.cap_add));
    context.set_or_omit("capabilities.drop", names(&spec.cap_drop));
    context.set_or_omit("privileged", spec.privileged);
    context.set_or_omit("readOnlyRootFilesystem", spec.read_only);
    context.set_or_omit("runAsNonRoot", spec.run_as_non_root);
    context.set_or_omit("procMount", spec.system_paths_unconfined.then_some("Unmasked"));
    context.set_or_omit("seccompProfile.type", spec.seccomp_unconfined.then_some("Unconfined"));
    if spec.no_new_privileges {
        context.set("allowPrivilegeEscalation", false);
    }
    let id = |name: &str| {
        if name == "root" {
            Some(0)
        } else {
            name.parse::<u32>().ok()
        }
    };
    let user = spec.user.as_deref();
    let group = user.and_then(|user| user.group.as_deref());
    for (field, name) in [
        ("runAsUser", user.map(|user| user.user.as_str())),
        ("runAsGroup", group),
    ] {
        if let Some(id) = name.and_then(id) {
            context.set(field, id);
        }
    }
    context
}
