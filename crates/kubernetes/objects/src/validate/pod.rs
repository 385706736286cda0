//! The checks of pods that involve several fields.

use std::collections::BTreeSet;

use serde_json::Value;

use super::field::Field;
use super::section;
use crate::Json;
use crate::kind::KubeKind;
use crate::quantity::Quantity;

const VARIABLE_FIELDS: &str = "metadata.name metadata.namespace metadata.uid spec.nodeName spec.serviceAccountName status.hostIP \
    status.hostIPs status.podIP status.podIPs";
const VOLUME_FIELDS: &str = "metadata.annotations metadata.labels metadata.name metadata.namespace metadata.uid";

/// The limit of the kernel.
const HOST_NAME_BYTES_MAX: usize = 64;

/// Restart rules per container, as in Kubernetes.
const RESTART_RULES_MAX: usize = 20;

/// Checks a whole object.
pub(super) fn check_kind(kind: KubeKind, field: &Field<'_>) {
    if kind == KubeKind::Pod {
        annotations(&field.get("metadata.annotations"), &field["spec"]);
        pod(&field.get("spec"));
    }
}

/// Checks the part of an object that a section is about.
pub(super) fn check(name: &str, field: &Field<'_>) {
    match name {
        "Template" => template(field, &[]),
        "Container" => container(field),
        "Variable" if field.has("valueFrom") => variable(field),
        "VariableField" => field_path(field, VARIABLE_FIELDS),
        "VolumeField" => field_path(field, VOLUME_FIELDS),
        "FieldFiles" => field
            .each("items")
            .for_each(|item| section("FieldFile", &item.reported_at(field))),
        "FileResource" if field.has("containerName") => section("ResourceField", field),
        "FileResource" => field.get("containerName").required(""),
        "Volume" => volume(field),
        "Resources" => resources(field),
        "Profile" => {
            let profile = field.get("localhostProfile");
            let is_local = field["type"] == "Localhost";
            profile.required_if(is_local, "must be set when the type is Localhost");
            profile.invalid_if(!is_local && !profile.is_null(), "needs the type Localhost");
        }
        "Privileges" if field["allowPrivilegeEscalation"] == false => {
            let is_admin = field
                .items("capabilities.add")
                .iter()
                .any(|capability| capability == "CAP_SYS_ADMIN");
            let detail = "allowPrivilegeEscalation cannot be false with privileged or CAP_SYS_ADMIN";
            field.invalid_if(field.is_true("privileged") || is_admin, detail);
        }
        _ => {}
    }
}

fn pod(spec: &Field<'_>) {
    self::spec(spec, &[]);
    for source in spec.each("volumes").flat_map(|volume| volume.each("projected.sources")) {
        let has_no_account =
            spec.old.is_some_and(|old| old.has("serviceAccountName")) && !spec.has("serviceAccountName");
        source
            .get("serviceAccountToken")
            .forbidden_if(has_no_account, "needs serviceAccountName");
    }
    let Some(old) = spec.old else {
        return spec
            .get("ephemeralContainers")
            .forbidden_if(true, "cannot be set on create");
    };
    for list in ["containers", "initContainers"] {
        if old.items(list).len() != spec.items(list).len() {
            return spec.get(list).forbidden("pod updates may not add or remove containers");
        }
    }
    let deadline = spec.get("activeDeadlineSeconds");
    if let Some(previous) = old.integer("activeDeadlineSeconds") {
        deadline.invalid_if(
            deadline.as_i64().is_none_or(|new| new > previous),
            "may only be lowered",
        );
    }
    let identities = |spec: &Value, list: &str| -> BTreeSet<String> {
        let identity = |item: &Value| {
            ["name", "key", "operator", "value", "effect"]
                .map(|key| item.text(key))
                .join("\n")
        };
        spec.items(list).iter().map(identity).collect()
    };
    if !identities(old, "tolerations").is_subset(&identities(spec, "tolerations")) {
        spec.get("tolerations")
            .forbidden("existing tolerations can not be modified except for tolerationSeconds");
    }
    if !identities(spec, "schedulingGates").is_subset(&identities(old, "schedulingGates")) {
        spec.get("schedulingGates")
            .forbidden("scheduling gates can only be removed");
    }
    if fixed_part(&with_narrowed_placement(old, spec)) != fixed_part(spec) {
        spec.forbidden(
            "pod updates may not change fields other than `spec.containers[*].image`, `spec.initContainers[*].image`, \
             `spec.activeDeadlineSeconds` and `spec.tolerations`",
        );
    }
}

/// Returns the old spec of a Pod with the changes of its placement that scheduling gates allow: those that only rule out further nodes.
fn with_narrowed_placement(old: &Value, new: &Value) -> Value {
    let mut allowed = old.clone();
    if old.items("schedulingGates").is_empty() {
        return allowed;
    }
    let selector = new.string_map("nodeSelector");
    if old
        .string_map("nodeSelector")
        .iter()
        .all(|(key, value)| selector.get(key) == Some(value))
        && new.has("nodeSelector")
    {
        allowed.set("nodeSelector", new.at("nodeSelector").clone());
    }
    let path = "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";
    let old_terms = old.items(path);
    let new_terms = new.items(path);
    let extends = |(old, new): (&Value, &Value)| {
        ["matchExpressions", "matchFields"]
            .iter()
            .all(|list| new.items(list).starts_with(old.items(list)))
    };
    let is_narrower =
        old_terms.is_empty() || (old_terms.len() == new_terms.len() && old_terms.iter().zip(new_terms).all(extends));
    if is_narrower && new.has("affinity.nodeAffinity") {
        allowed.set("affinity.nodeAffinity", new.at("affinity.nodeAffinity").clone());
    }
    allowed
}

/// Returns the part of a Pod's spec that an update must not change.
fn fixed_part(spec: &Value) -> Value {
    let mut spec = spec.clone();
    for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        spec.remove_at(field);
    }
    for list in ["containers", "initContainers"] {
        spec.items_mut(list)
            .iter_mut()
            .for_each(|container| drop(container.remove_at("image")));
    }
    spec
}

/// Checks a pod template, whose containers may also mount `claims`, the claim templates of a StatefulSet.
pub(super) fn template(template: &Field<'_>, claims: &[Value]) {
    let metadata = template.get("metadata").reported_at(template);
    section("TemplateMetadata", &metadata);
    annotations(&metadata.get("annotations"), &template["spec"]);
    template
        .get("spec.ephemeralContainers")
        .forbidden_if(true, "not allowed in a pod template");
    spec(&template.get("spec"), claims);
}

/// Checks the annotations that have a meaning in a pod.
fn annotations(annotations: &Field<'_>, spec: &Value) {
    let containers = spec.items("containers").iter().chain(spec.items("initContainers"));
    let names: BTreeSet<&str> = containers.map(|container| container.text("name")).collect();
    for (key, entry) in annotations.entries() {
        let text = entry.text("");
        if key == "controller.kubernetes.io/pod-deletion-cost" {
            entry.invalid_if(text.parse::<i32>().is_err(), "must be a 32-bit integer");
        } else if let Some(name) = key.strip_prefix("container.apparmor.security.beta.kubernetes.io/") {
            entry.invalid_if(!names.contains(name), "the key must end with the name of a container");
            let is_profile = matches!(text, "" | "runtime/default" | "unconfined") || text.starts_with("localhost/");
            entry.invalid_if(!is_profile, "must be runtime/default, unconfined or localhost/NAME");
        }
    }
}

fn spec(spec: &Field<'_>, claims: &[Value]) {
    section("PodSpec", spec);
    containers(spec, &volumes(spec, claims));
    host(spec);
    host_name_override(spec);
    env_files(spec);
    pod_resources(spec);
    if !spec.text("os.name").is_empty() {
        spec.get("os.name")
            .reported_at(&spec.get("os"))
            .one_of(&["linux", "windows"]);
    }
    dns(spec);
}

fn host_name_override(spec: &Field<'_>) {
    let name = spec.get("hostnameOverride");
    for other in ["hostNetwork", "setHostnameAsFQDN"] {
        name.forbidden_if(spec.is_true(other), &format!("cannot be combined with {other}"));
    }
    if name.text("").len() > HOST_NAME_BYTES_MAX {
        name.too_long(HOST_NAME_BYTES_MAX);
    }
}

/// Checks that the file of each `fileKeyRef` is in an `emptyDir`.
fn env_files(spec: &Field<'_>) {
    let containers = spec.each("containers").chain(spec.each("initContainers"));
    let variables = containers.flat_map(|container| container.each("env"));
    for variable in variables.filter(|variable| variable.has("valueFrom.fileKeyRef")) {
        let name = variable.get("valueFrom.fileKeyRef.volumeName");
        match spec.items("volumes").iter().find(|volume| volume["name"] == *name) {
            Some(volume) => name.invalid_if(!volume.has("emptyDir"), "must be an emptyDir volume"),
            None => name.not_found(),
        }
    }
}

/// Checks the volumes and returns the names that can be mounted.
fn volumes<'a>(spec: &Field<'a>, claims: &'a [Value]) -> BTreeSet<&'a str> {
    let is_valid = |volume: &Field<'a>| {
        let before = volume.error_count();
        section("Volume", volume);
        volume.error_count() == before
    };
    let valid = spec
        .each("volumes")
        .filter(is_valid)
        .map(|volume| volume.value.text("name"));
    valid
        .chain(claims.iter().map(|claim| claim.text("metadata.name")))
        .collect()
}

fn volume(volume: &Field<'_>) {
    let keys = volume.as_object().into_iter().flat_map(|fields| fields.keys());
    let mut sources: Vec<&String> = keys.filter(|key| *key != "name").collect();
    sources.sort_by_key(|key| {
        ["emptyDir", "hostPath", "secret"]
            .iter()
            .position(|first| first == key)
            .unwrap_or(3)
    });
    volume.exactly_one(&sources);
    let limit = volume.get("emptyDir.sizeLimit");
    limit.forbidden_if(limit.text("").starts_with('-'), "must not be negative");
    let mut paths = BTreeSet::new();
    for source in volume.each("projected.sources") {
        let mut files = ["secret.items", "configMap.items", "downwardAPI.items"]
            .iter()
            .flat_map(|list| source.value.items(list));
        volume.get("projected").invalid_if(
            files.any(|file| !paths.insert(file.text("path"))),
            "conflicting duplicate paths",
        );
        source.forbidden_if(
            source.as_object().is_some_and(|kinds| kinds.len() > 1),
            "must have only one type",
        );
        section("FieldFiles", &source.get("downwardAPI"));
        if source.has("serviceAccountToken") {
            source
                .get("serviceAccountToken.expirationSeconds")
                .check("600..4294967296");
            let path = source
                .get("serviceAccountToken.path")
                .reported_at(&volume.get("projected.path"));
            path.required_if(true, "");
            path.check("file");
        }
    }
}

fn containers(spec: &Field<'_>, volumes: &BTreeSet<&str>) {
    let mut names = BTreeSet::new();
    let grace = spec.integer("terminationGracePeriodSeconds").unwrap_or(i64::MAX);
    for container in spec.each("containers").chain(spec.each("initContainers")) {
        if !names.insert(container.value.text("name")) {
            container.get("name").duplicate();
        }
        for name in container.each("volumeMounts").map(|mount| mount.get("name")) {
            if !volumes.contains(name.text("")) {
                name.not_found();
            }
        }
        for hook in ["lifecycle.postStart.sleep", "lifecycle.preStop.sleep"] {
            let is_too_long = container
                .at(hook)
                .integer("seconds")
                .is_some_and(|seconds| !(0..=grace).contains(&seconds));
            container
                .get(hook)
                .invalid_if(is_too_long, "must be between 0 and terminationGracePeriodSeconds");
        }
    }
    for container in spec
        .each("initContainers")
        .filter(|container| container["restartPolicy"] != "Always")
    {
        for field in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
            container
                .get(field)
                .forbidden_if(true, "may not be set for init containers without restartPolicy=Always");
        }
    }
}

fn mounts(container: &Field<'_>) {
    let mounts = container.get("volumeMounts");
    let mut paths = BTreeSet::new();
    for mount in mounts.each("") {
        mount
            .get("mountPath")
            .invalid_if(!paths.insert(mount.value.text("mountPath")), "must be unique");
        let is_ambiguous = mount.has("subPath") && mount.has("subPathExpr");
        mount
            .get("subPathExpr")
            .invalid_if(is_ambiguous, "subPathExpr and subPath are mutually exclusive");
        let unindexed = mount.reported_at(&mounts);
        unindexed.get("subPath").check("relative");
        unindexed.get("subPathExpr").check("relative");
        let propagation = unindexed.get("mountPropagation");
        if !propagation.is_null() {
            propagation.one_of(&["Bidirectional", "HostToContainer", "None"]);
            let is_denied = *propagation == "Bidirectional" && !container.is_true("securityContext.privileged");
            propagation.forbidden_if(is_denied, "Bidirectional is available only to privileged containers");
        }
        let recursive = unindexed.get("recursiveReadOnly");
        if !recursive.is_null() && *recursive != "Disabled" {
            recursive.one_of(&["Disabled", "Enabled", "IfPossible"]);
            let is_private = propagation.is_null() || *propagation == "None";
            recursive.forbidden_if(
                !mount.is_true("readOnly") || !is_private,
                "needs readOnly and no mountPropagation",
            );
        }
    }
}

fn container(container: &Field<'_>) {
    mounts(container);
    resize_policy(&container.get("resizePolicy"));
    restart_rules(container);
    for source in container.items("envFrom") {
        let is_ambiguous = source.has("configMapRef") == source.has("secretRef");
        container
            .get("envFrom")
            .invalid_if(is_ambiguous, "must specify either configMapRef or secretRef");
    }
    for probe in [
        "livenessProbe",
        "readinessProbe",
        "startupProbe",
        "lifecycle.postStart",
        "lifecycle.preStop",
    ] {
        for header in container.at(probe).items("httpGet.httpHeaders") {
            container
                .get(probe)
                .get("httpGet.httpHeaders")
                .check_text("header", header.text("name"));
        }
    }
    let grace = container.get("readinessProbe.terminationGracePeriodSeconds");
    grace.invalid_if(!grace.is_null(), "must not be set for readiness probes");
}

fn restart_rules(container: &Field<'_>) {
    if !container.has("restartPolicyRules") {
        return;
    }
    let rules = container.get("restartPolicyRules");
    // Release 0.1.0 removed the policy and kept the rules.
    let is_new = rules.old.is_none() || rules.is_changed();
    if is_new && !rules.items("").is_empty() && !container.has("restartPolicy") {
        container
            .get("restartPolicy")
            .required("must be set together with restartPolicyRules");
    }
    let detail = format!("must have at most {RESTART_RULES_MAX} items");
    rules.invalid_if(rules.items("").len() > RESTART_RULES_MAX, &detail);
}

fn resize_policy(policies: &Field<'_>) {
    let mut resources = BTreeSet::new();
    for policy in policies.each("") {
        if !resources.insert(policy.value.text("resourceName")) {
            policy.get("resourceName").reported_at(&policy).duplicate();
        }
        for (key, values) in [
            ("resourceName", "=cpu,memory"),
            ("restartPolicy", "=NotRequired,RestartContainer"),
        ] {
            super::apply(&policy.get(key).reported_at(policies), &["required", values]);
        }
    }
}

fn variable(variable: &Field<'_>) {
    let source = variable.get("valueFrom");
    let count = source.as_object().map_or(0, |kinds| kinds.len()) + usize::from(variable.has("value"));
    if count != 1 || crate::json::is_empty(&source) {
        source.invalid(
            "must have exactly one of fieldRef, resourceFieldRef, configMapKeyRef, secretKeyRef and fileKeyRef, and no value",
        );
    }
}

fn field_path(selector: &Field<'_>, supported: &str) {
    let path = selector.get("fieldPath");
    let subscripted = path.text("").strip_suffix("']").and_then(|text| text.split_once("['"));
    let is_known = [VARIABLE_FIELDS, VOLUME_FIELDS]
        .iter()
        .any(|all| all.split(' ').any(|known| *path == known));
    match subscripted {
        _ if path.text("").is_empty() => path.required(""),
        _ if selector["apiVersion"] != "v1" => path.invalid("the apiVersion must be v1"),
        Some(("metadata.labels", key)) => selector.check_text("qualified", key),
        Some(("metadata.annotations", key)) => selector.check_text("qualified", &key.to_lowercase()),
        _ if is_known => path.one_of(&supported.split(' ').collect::<Vec<_>>()),
        _ => path.invalid(&format!("must be a label, an annotation or one of: {supported}")),
    }
}

fn resources(resources: &Field<'_>) {
    let limits = resources.get("limits");
    let requests = resources.get("requests");
    for (name, amount) in limits.entries().chain(requests.entries()) {
        amount.check_text("container-resource", name);
        amount.invalid_if(amount.text("").starts_with('-'), "must be greater than or equal to 0");
        let is_fraction = Quantity::from_json(&amount).is_some_and(|amount| amount.milli() % 1000 != 0);
        amount.invalid_if(is_fraction && name.contains('/'), "must be an integer");
    }
    for (name, request) in requests.entries() {
        let is_exact = name.starts_with("hugepages-") || (name.contains('/') && !name.contains("kubernetes.io/"));
        let request = request.reported_at(&requests);
        let limit = &limits[name];
        match Quantity::from_json(&request)
            .zip(Quantity::from_json(limit))
            .map(|(request, limit)| request.cmp(&limit))
        {
            None if is_exact => limits.required("the limit must be set for resources that cannot be overcommitted"),
            Some(order) if is_exact => request.invalid_if(
                order.is_ne(),
                &format!("must be equal to {name} limit of {}", limit.text("")),
            ),
            Some(order) => request.invalid_if(
                order.is_gt(),
                &format!("must be less than or equal to {name} limit of {}", limit.text("")),
            ),
            None => {}
        }
    }
}

/// Checks that the resources of a whole pod cover those of its containers.
fn pod_resources(spec: &Field<'_>) {
    let limits = spec.get("resources.limits");
    let requests = spec.get("resources.requests");
    for (name, amount) in limits.entries().chain(requests.entries()) {
        let is_supported = matches!(name, "cpu" | "memory") || name.starts_with("hugepages-");
        amount.invalid_if(
            !is_supported,
            "only cpu, memory and hugepages can be set for a whole pod",
        );
    }
    for (name, request) in requests.entries() {
        let total = crate::defaults::total_request(spec.value, name);
        if let Some(total) = total.filter(|total| Quantity::from_json(&request).is_some_and(|own| own < *total)) {
            request.invalid(&format!(
                "must be greater than or equal to aggregate container requests of {total}"
            ));
        }
    }
    for container in spec.each("containers") {
        let own = container.get("resources.limits");
        for (name, limit) in own.entries() {
            let total = Quantity::from_json(&limits[name]);
            if let Some(total) = total.filter(|total| Quantity::from_json(&limit) > Some(*total)) {
                limit.invalid(&format!("must be less than or equal to pod limits of {total}"));
            }
        }
    }
}

/// Checks what a pod shares with its node.
fn host(spec: &Field<'_>) {
    host_ports(
        spec,
        spec.each("containers").flat_map(|container| container.each("ports")),
    );
    for container in spec.each("initContainers") {
        host_ports(spec, container.each("ports"));
    }
    // The capital letters are in the paths that Kubernetes reports.
    for (key, path) in [
        ("hostNetwork", "hostNetwork"),
        ("hostPID", "HostPID"),
        ("hostIPC", "HostIPC"),
    ] {
        let shared = spec.get(key).reported_at(&spec.get(path));
        shared.forbidden_if(spec["hostUsers"] == false, "must not be set when hostUsers is false");
    }
    let is_ambiguous = spec.is_true("hostPID") && spec.is_true("shareProcessNamespace");
    spec.get("shareProcessNamespace")
        .invalid_if(is_ambiguous, "cannot be enabled together with hostPID");
}

fn host_ports<'a>(spec: &Field<'_>, ports: impl Iterator<Item = Field<'a>>) {
    let mut used = BTreeSet::new();
    for port in ports {
        let Some(number) = port.integer("hostPort") else {
            continue;
        };
        if !used.insert((number, port.value.text("protocol"), port.value.text("hostIP"))) {
            port.get("hostPort").duplicate();
        }
        let differs = spec.is_true("hostNetwork") && port["containerPort"] != number;
        port.get("hostPort")
            .invalid_if(differs, "must match containerPort when hostNetwork is true");
    }
}

fn dns(spec: &Field<'_>) {
    let config = spec.get("dnsConfig");
    let servers = config.get("nameservers");
    let searches = config.get("searches");
    let needing = if config.is_null() { &config } else { &servers };
    needing.required_if(
        spec["dnsPolicy"] == "None",
        "a nameserver is needed when dnsPolicy is None",
    );
    servers.invalid_if(servers.items("").len() > 3, "must not have more than 3 nameservers");
    searches.invalid_if(searches.items("").len() > 32, "must not have more than 32 search paths");
    for search in searches.each("").filter(|search| **search != ".") {
        search.check_text("subdomain", &search.text("").trim_end_matches('.').replace('_', "a"));
    }
    for option in config.each("options").filter(|option| option.text("name").is_empty()) {
        option.required("the name must not be empty");
    }
}
