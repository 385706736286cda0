//! Security contexts, and the namespaces that containers share with the host.

use gantry_kube_objects::Json;
use gantry_model::spec::{ContainerSpec, NamespaceMode, User, UserNamespace};
use serde_json::Value;

use super::{Translation, number, optional_text};

/// The prefix of the deprecated annotation that sets the AppArmor profile of a container.
const APPARMOR_ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

impl Translation<'_> {
    pub(super) fn security(&self, source: &Value, spec: &mut ContainerSpec) {
        let pod = self.pod;
        let own = source.at("securityContext");
        let shared = pod.at("securityContext");
        let effective = |key: &str| if own.has(key) { own.at(key) } else { shared.at(key) };
        let group = number::<u32>(effective("runAsGroup"), "");
        match number::<u32>(effective("runAsUser"), "") {
            Some(user) => {
                let user = user.to_string();
                let group = group.map(|group| group.to_string());
                spec.user = Some(Box::new(User { user, group }));
            }
            None => spec.run_as_group = group,
        }
        spec.run_as_non_root = effective("runAsNonRoot").is_true("");
        let groups = shared
            .get("fsGroup")
            .into_iter()
            .chain(shared.items("supplementalGroups"));
        let ids: Vec<String> = groups.filter_map(Value::as_u64).map(|id| id.to_string()).collect();
        spec.group_add = ids.into();
        spec.privileged = own.is_true("privileged");
        spec.read_only = own.is_true("readOnlyRootFilesystem");
        spec.no_new_privileges = own.at("allowPrivilegeEscalation").as_bool() == Some(false);
        spec.system_paths_unconfined = own.text("procMount") == "Unmasked";
        spec.cap_add = own.strings("capabilities.add");
        spec.cap_drop = own.strings("capabilities.drop");
        let annotation = format!("{APPARMOR_ANNOTATION}{}", source.text("name"));
        let annotated = self.input.template.at("metadata.annotations")[annotation].as_str();
        let annotated = annotated.filter(|_| !own.has("appArmorProfile"));
        spec.apparmor_profile = match effective("appArmorProfile").text("type") {
            _ if annotated.is_some() => annotated.and_then(annotated_profile),
            "Unconfined" => Some("unconfined".to_string()),
            _ => optional_text(effective("appArmorProfile"), "localhostProfile"),
        };
        let seccomp = effective("seccompProfile").at("type");
        spec.seccomp_unconfined = *seccomp == "Unconfined";
        let profile = optional_text(effective("seccompProfile"), "localhostProfile");
        spec.seccomp_profile = profile.map(|path| format!("localhost/{path}"));
        kernel(pod, spec);
    }
}

/// Returns the profile that an annotation names; `None` for the default.
fn annotated_profile(value: &str) -> Option<String> {
    let name = value
        .strip_prefix("localhost/")
        .or((value == "unconfined").then_some(value));
    name.map(str::to_string)
}

fn kernel(pod: &Value, spec: &mut ContainerSpec) {
    if pod.is_true("hostPID") {
        *spec.pid = NamespaceMode::Host;
    }
    if pod.is_true("hostIPC") {
        *spec.ipc = NamespaceMode::Host;
    }
    if pod.at("hostUsers").as_bool() == Some(false) {
        spec.userns = UserNamespace::Auto { size: None };
    }
    let sysctl = |sysctl: &Value| (sysctl.text("name").replace('/', "."), sysctl.text("value").to_string());
    spec.sysctls = pod.items("securityContext.sysctls").iter().map(sysctl).collect();
}
