//! The checks of configuration, storage, policy, RBAC, events and webhooks that involve several fields.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;

use super::field::Field;
use crate::Json;
use crate::json::is_empty;
use crate::kind::KubeKind;
use crate::quantity::Quantity;
use crate::syntax::is_qualified;

/// Maximum total size of the values of a ConfigMap or Secret, in bytes.
const DATA_MAX: usize = 1 << 20;
/// The greatest priority of a class that is not built in.
const PRIORITY_MAX: i64 = 1_000_000_000;
/// The resources of a quota that need no prefix, apart from huge pages.
const QUOTA_RESOURCES: &str = "cpu memory ephemeral-storage requests.cpu requests.memory requests.storage requests.ephemeral-storage \
    limits.cpu limits.memory limits.ephemeral-storage pods resourcequotas services replicationcontrollers secrets configmaps \
    persistentvolumeclaims services.nodeports services.loadbalancers";
const QUOTA_SCOPES: &str =
    "Terminating NotTerminating BestEffort NotBestEffort PriorityClass CrossNamespacePodAffinity VolumeAttributesClass";

/// Checks a whole object.
pub(super) fn check_kind(kind: KubeKind, field: &Field<'_>) {
    match kind {
        KubeKind::ConfigMap => config_map(field),
        KubeKind::Secret => secret(field),
        KubeKind::Node => taints(field),
        KubeKind::Namespace => {
            for name in field.strings("spec.finalizers") {
                ["qualified", "finalizer"]
                    .iter()
                    .for_each(|format| field.get("spec.finalizers").check_text(format, &name));
            }
        }
        KubeKind::PriorityClass => priority_class(field),
        KubeKind::APIService => api_service(field),
        KubeKind::RuntimeClass => {
            let list = field.get("scheduling.tolerations");
            // kube-apiserver repeats the name of the list in the path.
            for toleration in list.reported_at(&list.get("tolerations")).each("") {
                super::section("Toleration", &toleration);
            }
        }
        KubeKind::ResourceQuota => quota(&field.get("spec")),
        KubeKind::Role | KubeKind::ClusterRole => field
            .each("rules")
            .for_each(|rule| policy_rule(&rule, kind == KubeKind::Role)),
        KubeKind::RoleBinding | KubeKind::ClusterRoleBinding => binding(field, kind == KubeKind::RoleBinding),
        KubeKind::Event if !field.has("eventTime") => {
            let namespace = field.get("involvedObject.namespace");
            let differs = field.text("metadata.namespace") != namespace.as_str().unwrap_or("default");
            namespace.invalid_if(differs, "does not match event.namespace");
        }
        KubeKind::ValidatingAdmissionPolicy => {
            for annotation in field.each("spec.auditAnnotations") {
                let key = format!("{}/{}", field.text("metadata.name"), annotation.text("key"));
                annotation.get("key").check_text("qualified", &key);
            }
        }
        _ => {}
    }
}

/// Checks the part of an object that a section is about.
pub(super) fn check(name: &str, field: &Field<'_>) {
    match name {
        "Limit" => limit(field),
        "NewEvent" => event(field),
        "Webhook" => webhook(field),
        "AdmissionRule" => admission_rule(field),
        "AdmissionPolicy" => admission_policy(field),
        "PolicyBinding" => {
            let actions = field.get("validationActions");
            let has = |action: &str| actions.items("").iter().any(|listed| listed == action);
            actions.invalid_if(has("Deny") && has("Warn"), "must not contain both Deny and Warn");
        }
        _ => {}
    }
}

fn api_service(service: &Field<'_>) {
    let expected = format!("{}.{}", service.text("spec.version"), service.text("spec.group"));
    let name = service.get("metadata.name");
    name.invalid_if(
        name.text("") != expected,
        &format!("must be `spec.version+\".\"+spec.group`: {expected:?}"),
    );
    service
        .get("spec.group")
        .required_if(service.text("spec.version") != "v1", "only v1 may have no group");
    let skips = service.get("spec.insecureSkipTLSVerify");
    let has_bundle = service.has("spec.caBundle");
    if service.has("spec.service") {
        skips.invalid_if(
            skips.is_true("") && has_bundle,
            "may not be true if caBundle is present",
        );
    } else {
        skips.invalid_if(skips.is_true(""), "requires a service");
        service
            .get("spec.caBundle")
            .invalid_if(has_bundle, "requires a service");
    }
}

fn event(event: &Field<'_>) {
    event.get("eventTime").required_if(event.old.is_none(), "");
    let kind = event.get("type");
    let subject = event.get("regarding").reported_at(&event.get("involvedObject"));
    kind.invalid_if(
        !matches!(kind.text(""), "Normal" | "Warning"),
        "must be Normal or Warning",
    );
    subject.immutable();
    if event.has("series") {
        event.get("series.count").check("2..");
        event.get("series.lastObservedTime").required_if(true, "");
    }
    let own = event.text("metadata.namespace");
    let is_misplaced = match subject["namespace"].as_str() {
        None => !matches!(own, "default" | "kube-system"),
        Some(namespace) => namespace != own && !event.has("eventTime"),
    };
    subject
        .get("namespace")
        .invalid_if(is_misplaced, "does not match event.namespace");
}

/// Checks the keys of the maps of a ConfigMap or Secret, and that an immutable one is unchanged.
fn data(object: &Field<'_>) {
    for field in ["immutable", "data", "binaryData"].map(|path| object.get(path)) {
        field.entries().for_each(|(key, entry)| entry.check_text("key", key));
        if object.old.is_some_and(|old| old.is_true("immutable")) && field.is_changed() {
            field.forbidden("field is immutable when `immutable` is set");
        }
    }
}

/// Returns the total size of the values of a map, in bytes.
fn size(map: &Value, of: impl Fn(&str) -> usize) -> usize {
    map.as_object()
        .into_iter()
        .flatten()
        .map(|(_, value)| of(value.text("")))
        .sum()
}

fn decoded_size(base64: &str) -> usize {
    base64.trim_end_matches('=').len() * 3 / 4
}

fn config_map(object: &Field<'_>) {
    data(object);
    for (key, entry) in object.get("data").entries() {
        entry.invalid_if(
            object["binaryData"].get(key).is_some(),
            "duplicate of key present in binaryData",
        );
    }
    if size(&object["data"], str::len) + size(&object["binaryData"], decoded_size) > DATA_MAX {
        object.key("").too_long(DATA_MAX);
    }
}

fn secret(secret: &Field<'_>) {
    data(secret);
    let data = secret.get("data");
    if size(&data, decoded_size) > DATA_MAX {
        data.too_long(DATA_MAX);
    }
    let kind = secret.text("type").strip_prefix("kubernetes.io/").unwrap_or_default();
    let needed: &[&str] = match kind {
        "dockercfg" => &[".dockercfg"],
        "dockerconfigjson" => &[".dockerconfigjson"],
        "basic-auth" if !data.has("username") && !data.has("password") => &["username", "password"],
        "ssh-auth" => &["ssh-privatekey"],
        "tls" => &["tls.crt", "tls.key"],
        _ => &[],
    };
    for entry in needed.iter().map(|key| data.key(key)) {
        let is_json = |bytes: Vec<u8>| serde_json::from_slice::<Value>(&bytes).is_ok_and(|value| value.is_object());
        if entry.is_null() {
            entry.required("");
        } else if kind.starts_with("docker") && !BASE64_STANDARD.decode(entry.text("")).is_ok_and(is_json) {
            entry.invalid_redacted("must be a JSON object");
        }
    }
    let account = secret
        .get("metadata.annotations")
        .key("kubernetes.io/service-account.name");
    account.required_if(kind == "service-account-token", "");
}

fn taints(node: &Field<'_>) {
    let mut seen = std::collections::BTreeSet::new();
    for taint in node
        .get("spec.taints")
        .reported_at(&node.get("metadata.taints"))
        .each("")
    {
        taint.get("key").check("qualified");
        taint.get("value").check("label-value");
        super::apply(
            &taint.get("effect"),
            &["required", "=NoSchedule,PreferNoSchedule,NoExecute"],
        );
        if !seen.insert((taint.value.text("key"), taint.value.text("effect"))) {
            taint.duplicate();
        }
    }
}

fn priority_class(class: &Field<'_>) {
    let name = class.get("metadata.name");
    let value = class.get("value");
    match (name.text(""), value.as_i64().unwrap_or(0)) {
        ("system-cluster-critical", 2_000_000_000) | ("system-node-critical", 2_000_001_000) => {}
        (text, _) if text.starts_with("system-") => name.forbidden("the prefix 'system-' is reserved"),
        (_, number) => value.forbidden_if(number > PRIORITY_MAX, "must be at most 1000000000"),
    }
    class.fixed(&["value"]);
    class.get("preemptionPolicy").immutable();
}

fn quota(spec: &Field<'_>) {
    for (name, amount) in spec.get("hard").entries() {
        let is_standard = QUOTA_RESOURCES.split(' ').any(|standard| standard == name) || name.contains("hugepages-");
        let is_known = is_standard || (name.contains('/') && is_qualified(name));
        amount.invalid_if(!is_known, "must be a standard resource for quota");
        amount.invalid_if(amount.text("").starts_with('-'), "must be greater than or equal to 0");
    }
    let field = spec.get("scopes");
    let scopes = spec.strings("scopes");
    let is_known = |scope: &String| QUOTA_SCOPES.split(' ').any(|known| known == scope);
    field.invalid_if(!scopes.iter().all(is_known), "unsupported scope");
    let conflicts = |scope| scopes.contains(&format!("Not{scope}")) && scopes.iter().any(|listed| listed == scope);
    field.invalid_if(
        conflicts("Terminating") || conflicts("BestEffort"),
        "conflicting scopes",
    );
    let expressions = spec.get("scopeSelector.matchExpressions");
    for expression in expressions
        .each("")
        .map(|expression| expression.reported_at(&expressions))
    {
        let scope = expression.get("scopeName");
        scope.invalid_if(!is_known(&scope.text("").into()), "unsupported scope");
        super::requirement(&expression);
    }
}

fn limit(limit: &Field<'_>) {
    let kind = limit.text("type");
    let is_known = kind == "Container"
        || matches!(
            KubeKind::from_name(kind),
            KubeKind::Pod | KubeKind::PersistentVolumeClaim
        )
        || (kind.contains('/') && is_qualified(kind));
    limit
        .get("type")
        .invalid_if(!is_known, "must be a standard limit type or fully qualified");
    for field in ["default", "defaultRequest"] {
        limit.get(field).forbidden_if(
            kind == KubeKind::Pod.as_str(),
            "may not be specified when `type` is 'Pod'",
        );
    }
    // The lower and the upper bound, and which of them is reported.
    let order = [
        ("min", "max", "min"),
        ("min", "defaultRequest", "defaultRequest"),
        ("defaultRequest", "max", "defaultRequest"),
        ("defaultRequest", "default", "defaultRequest"),
        ("min", "default", "default"),
        ("default", "max", "default"),
    ];
    for (lower, upper, reported) in order {
        for (name, entry) in limit.get(reported).entries() {
            let bounds = Quantity::from_json(&limit[lower][name]).zip(Quantity::from_json(&limit[upper][name]));
            entry.invalid_if(
                bounds.is_some_and(|(low, high)| low > high),
                &format!("{lower} is greater than {upper}"),
            );
        }
    }
    for (_, ratio) in limit.get("maxLimitRequestRatio").entries() {
        ratio.invalid_if(
            Quantity::from_json(&ratio).is_some_and(|ratio| ratio.milli() < 1000),
            "must be at least 1",
        );
    }
}

fn policy_rule(rule: &Field<'_>, is_namespaced: bool) {
    let urls = rule.get("nonResourceURLs");
    for field in ["apiGroups", "resources"] {
        rule.get(field)
            .required_if(urls.is_null(), "resource rules need at least one");
    }
    if !urls.is_null() {
        urls.invalid_if(is_namespaced, "namespaced rules cannot apply to non-resource URLs");
        let has_resources = ["apiGroups", "resources", "resourceNames"]
            .iter()
            .any(|field| rule.has(field));
        urls.invalid_if(
            has_resources,
            "rules cannot apply to both regular resources and non-resource URLs",
        );
    }
}

fn binding(binding: &Field<'_>, is_namespaced: bool) {
    let role = binding.get("roleRef");
    role.invalid_if(role.is_changed(), "cannot change roleRef");
    for subject in binding.each("subjects") {
        match subject.text("kind") {
            _ if subject.kind() == KubeKind::ServiceAccount => {
                subject.get("apiGroup").one_of(&[""]);
                subject.get("namespace").required_if(!is_namespaced, "");
                if !subject.text("name").is_empty() {
                    subject.get("name").check("subdomain");
                }
            }
            "User" | "Group" => subject.get("apiGroup").one_of(&["rbac.authorization.k8s.io"]),
            _ => {}
        }
    }
}

fn webhook(webhook: &Field<'_>) {
    let name = webhook.get("name");
    let versions = webhook.get("admissionReviewVersions");
    name.invalid_if(
        !is_empty(&name) && name.text("").split('.').count() < 3,
        "must be a domain with at least three segments",
    );
    let is_supported = versions
        .items("")
        .iter()
        .any(|version| version == "v1" || version == "v1beta1");
    versions.invalid_if(
        !is_supported && !is_empty(&versions),
        "must include at least one of v1, v1beta1",
    );
    let client = webhook.get("clientConfig");
    let url = webhook.get("clientConfig.url");
    // kube-apiserver reports each of these fields at the path of the other.
    for (missing, reported) in [
        ("service.name", "service.namespace"),
        ("service.namespace", "service.name"),
    ] {
        let field = client.get(missing).reported_at(&client.get(reported));
        field.required_if(client.has("service"), &format!("{missing} is empty"));
    }
    if client.has("url") == client.has("service") {
        client.required("exactly one of url or service is required");
    } else if let Some(text) = url.as_str() {
        let host = text.strip_prefix("https://").and_then(|rest| rest.split('/').next());
        let is_valid = host.is_some_and(|host| !host.is_empty() && !host.contains('@')) && !text.contains(['?', '#']);
        url.invalid_if(!is_valid, "must be an https URL without user, query or fragment");
    }
}

fn admission_rule(rule: &Field<'_>) {
    for list in ["operations", "apiGroups", "apiVersions"].map(|key| rule.get(key)) {
        let items = list.items("");
        list.invalid_if(
            items.len() > 1 && items.iter().any(|item| item == "*"),
            "'*' must be the only item",
        );
    }
}

fn admission_policy(spec: &Field<'_>) {
    if spec.items("validations").is_empty() && spec.items("auditAnnotations").is_empty() {
        for list in ["validations", "auditAnnotations"] {
            spec.get(list)
                .required("validations or auditAnnotations must contain at least one item");
        }
    }
    if spec.has("paramKind") {
        let api_version = spec.get("paramKind.apiVersion");
        let text = api_version.text("");
        let (group, version) = text.split_once('/').unwrap_or(("", text));
        if !group.is_empty() {
            api_version.check_text("subdomain", group);
        }
        api_version.check_text("service-name", version);
        let kind = spec.get("paramKind.kind");
        kind.check_text("service-name", &kind.text("").to_lowercase());
    }
    for validation in spec.each("validations") {
        let message = validation.get("message");
        message.invalid_if(message.text("").trim().contains('\n'), "must not contain line breaks");
    }
    for variable in spec.each("variables") {
        let name = variable.text("name");
        let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        let is_invalid = !is_word || name.starts_with(|first: char| first.is_ascii_digit());
        variable.get("name").invalid_if(is_invalid, "must be a CEL identifier");
    }
}
