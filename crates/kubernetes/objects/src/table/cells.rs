//! The rows of the built-in kinds other than workloads.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{NONE, Row, join, or, plain};
use crate::Json;
use crate::kind::KubeKind;
use crate::quantity::Quantity;

const UNSET: &str = "<unset>";

/// Returns the cells as a list, or `None` if the kind has the default columns.
pub(super) fn of(kind: KubeKind, row: &Row<'_>) -> Option<Value> {
    let name = row.name();
    let age = row.age();
    Some(match kind {
        KubeKind::ComponentStatus => json!([name, "Healthy", "ok", ""]),
        KubeKind::ConfigMap => json!([name, row.count("data") + row.count("binaryData"), age]),
        KubeKind::Secret => json!([name, row.text("type"), row.count("data"), age]),
        KubeKind::ServiceAccount => json!([name, row.count("secrets"), age]),
        KubeKind::Namespace => json!([name, row.text("status.phase"), age]),
        KubeKind::Lease => json!([name, row.text("spec.holderIdentity"), age]),
        KubeKind::RuntimeClass => json!([name, row.text("handler"), age]),
        KubeKind::APIService => api_service(row),
        KubeKind::NetworkPolicy => json!([name, row.selector("spec.podSelector"), age]),
        KubeKind::MutatingWebhookConfiguration | KubeKind::ValidatingWebhookConfiguration => {
            json!([name, row.count("webhooks"), age])
        }
        KubeKind::ValidatingAdmissionPolicy => {
            let kind = row.object.at("spec.paramKind");
            let shown = match kind {
                Value::Null => UNSET.to_string(),
                _ => format!("{}/{}", kind.text("apiVersion"), kind.text("kind")),
            };
            json!([name, row.count("spec.validations"), shown, age])
        }
        KubeKind::ValidatingAdmissionPolicyBinding => json!([name, row.text("spec.policyName"), parameters(row), age]),
        KubeKind::ControllerRevision => json!([name, controller(row), row.number("revision"), age]),
        KubeKind::Endpoints => json!([name, endpoints(row), age]),
        KubeKind::ResourceQuota => json!([name, quota(row, false), quota(row, true), age]),
        KubeKind::IngressClass => json!([name, row.text("spec.controller"), class_parameters(row), age]),
        KubeKind::ServiceCIDR => json!([name, row.object.strings("spec.cidrs").join(","), age]),
        KubeKind::IPAddress => {
            let parent = row.object.at("spec.parentRef");
            let resource = format!("{}.{}", parent.text("resource"), parent.text("group"));
            let mut parts = vec![
                resource.trim_end_matches('.'),
                parent.text("namespace"),
                parent.text("name"),
            ];
            parts.retain(|part| !part.is_empty());
            json!([name, parts.join("/")])
        }
        KubeKind::PriorityClass => {
            let is_default = row.object.is_true("globalDefault");
            json!([name, row.number("value"), is_default, age, row.text("preemptionPolicy")])
        }
        KubeKind::PodDisruptionBudget => {
            let [min, max] = ["spec.minAvailable", "spec.maxUnavailable"].map(|path| plain(row.object.at(path), "N/A"));
            json!([name, min, max, row.number("status.disruptionsAllowed"), age])
        }
        KubeKind::FlowSchema => {
            let mut conditions = row.object.items("status.conditions").iter();
            let dangling = conditions.find(|condition| condition["type"] == "Dangling");
            json!([
                name,
                row.text("spec.priorityLevelConfiguration.name"),
                row.number("spec.matchingPrecedence"),
                row.text_or("spec.distinguisherMethod.type", NONE),
                age,
                dangling.map_or("?", |condition| condition.text("status")),
            ])
        }
        KubeKind::PriorityLevelConfiguration => {
            let limited = row.object.at("spec.limited");
            let queuing = limited.at("limitResponse.queuing");
            let numbers = [
                &limited["nominalConcurrencyShares"],
                &queuing["queues"],
                &queuing["handSize"],
                &queuing["queueLengthLimit"],
            ];
            let [shares, queues, hand, length] =
                numbers.map(|number| number.as_i64().map_or(Value::from(NONE), Value::from));
            json!([name, row.text("spec.type"), shares, queues, hand, length, age])
        }
        KubeKind::CSIDriver => {
            let spec = row.object.at("spec");
            let [attaches, has_info, has_capacity, republishes] = [
                "attachRequired",
                "podInfoOnMount",
                "storageCapacity",
                "requiresRepublish",
            ]
            .map(|field| spec.is_true(field));
            let audiences = row.each("spec.tokenRequests", "audience");
            let audiences = if spec.has("tokenRequests") {
                audiences.as_str()
            } else {
                UNSET
            };
            let modes = spec.strings("volumeLifecycleModes").join(",");
            json!([
                name,
                attaches,
                has_info,
                has_capacity,
                audiences,
                republishes,
                modes,
                age
            ])
        }
        KubeKind::CSINode => json!([name, row.count("spec.drivers"), age]),
        KubeKind::VolumeAttachment => {
            let [attacher, volume, node] =
                ["spec.attacher", "spec.source.persistentVolumeName", "spec.nodeName"].map(|path| row.text(path));
            json!([name, attacher, volume, node, row.object.is_true("status.attached"), age])
        }
        KubeKind::VolumeAttributesClass => json!([name, row.text("driverName"), age]),
        KubeKind::NodeMetrics | KubeKind::PodMetrics => {
            json!([name, usage(row, "cpu"), usage(row, "memory"), row.text("window")])
        }
        KubeKind::CertificateSigningRequest => signing_request(row),
        KubeKind::EndpointSlice => endpoint_slice(row),
        KubeKind::Event => event(row),
        KubeKind::Node => node(row),
        KubeKind::Service => service(row),
        KubeKind::Ingress => ingress(row),
        KubeKind::PersistentVolumeClaim => claim(row),
        KubeKind::PersistentVolume => volume(row),
        KubeKind::StorageClass => storage_class(row),
        KubeKind::RoleBinding | KubeKind::ClusterRoleBinding => binding(row),
        _ => return None,
    })
}

/// Lists the first three items and the number of the others.
fn abbreviate(items: &[String], default: &str) -> String {
    match items.split_at_checked(3) {
        _ if items.is_empty() => default.into(),
        Some((shown, rest @ [_, ..])) => format!("{} + {} more...", shown.join(","), rest.len()),
        _ => items.join(","),
    }
}

/// Shows the `paramRef` of an admission policy's binding.
fn parameters(row: &Row<'_>) -> Value {
    let reference = row.object.at("spec.paramRef");
    match (reference.text("namespace"), reference.text("name")) {
        _ if reference.is_null() => UNSET.into(),
        (_, "") => json!(row.selector("spec.paramRef.selector")),
        ("", name) => format!("*/{name}").into(),
        (namespace, name) => format!("{namespace}/{name}").into(),
    }
}

fn api_service(row: &Row<'_>) -> Value {
    let service = match row.text("spec.service.name") {
        "" => "Local".to_string(),
        name => format!("{}/{name}", row.text("spec.service.namespace")),
    };
    let mut conditions = row.object.items("status.conditions").iter();
    let available = match conditions.find(|condition| condition["type"] == "Available") {
        None => "Unknown".to_string(),
        Some(condition) if condition["status"] == "True" => "True".to_string(),
        Some(condition) => format!("{} ({})", condition.text("status"), condition.text("reason")),
    };
    json!([row.name(), service, available, row.age()])
}

fn signing_request(row: &Row<'_>) -> Value {
    let conditions = row.object.items("status.conditions");
    let has = |kind: &&str| conditions.iter().any(|condition| condition.text("type") == *kind);
    let mut states = vec![["Denied", "Approved"].into_iter().find(has).unwrap_or("Pending")];
    states.extend(Some("Failed").filter(has));
    states.extend(row.object.has("status.certificate").then_some("Issued"));
    let duration = row.object.integer("spec.expirationSeconds").map_or_else(
        || NONE.to_string(),
        |seconds| super::duration(0, seconds.unsigned_abs() * 1000),
    );
    json!([
        row.name(),
        row.age(),
        row.text("spec.signerName"),
        row.text("spec.username"),
        duration,
        states.join(",")
    ])
}

fn controller(row: &Row<'_>) -> String {
    let owners = row.object.items("metadata.ownerReferences");
    let Some(owner) = owners.iter().find(|owner| owner.is_true("controller")) else {
        return NONE.into();
    };
    let (group, _) = crate::types::split_api_version(owner.text("apiVersion"));
    let kind = format!("{}.{group}", owner.text("kind").to_lowercase());
    format!("{}/{}", kind.trim_end_matches('.'), owner.text("name"))
}

fn endpoints(row: &Row<'_>) -> String {
    let mut shown = Vec::new();
    let mut total = 0;
    for subset in row.object.items("subsets") {
        let addresses = subset.items("addresses");
        let ports = subset["ports"].as_array().map_or(&[Value::Null][..], Vec::as_slice);
        total += ports.len() * addresses.len();
        let pairs = ports
            .iter()
            .flat_map(|port| addresses.iter().map(move |address| (address.text("ip"), port)));
        shown.extend(
            pairs
                .take(3 - shown.len())
                .map(|(ip, port)| match port.integer("port") {
                    None => ip.to_string(),
                    Some(port) if ip.contains(':') => format!("[{ip}]:{port}"),
                    Some(port) => format!("{ip}:{port}"),
                }),
        );
    }
    match total - shown.len() {
        _ if row.count("subsets") == 0 => NONE.into(),
        0 => join(shown),
        more => format!("{} + {more} more...", join(shown)),
    }
}

fn endpoint_slice(row: &Row<'_>) -> Value {
    let port = |port: &Value| plain(&port["port"], or(port.text("name"), "*"));
    let ports: Vec<String> = row.object.items("ports").iter().map(port).collect();
    let endpoints = row.object.items("endpoints").iter();
    let addresses: Vec<String> = endpoints.flat_map(|endpoint| endpoint.strings("addresses")).collect();
    let ports = abbreviate(&ports, UNSET);
    let addresses = abbreviate(&addresses, UNSET);
    json!([row.name(), row.text("addressType"), ports, addresses, row.age()])
}

fn quota(row: &Row<'_>, is_limit: bool) -> String {
    let hard = row.object.string_map("status.hard");
    let used = row.object.at("status.used");
    let entries = hard.iter().filter(|(name, _)| name.starts_with("limits.") == is_limit);
    let entries = entries.map(|(name, hard)| format!("{name}: {}/{hard}", plain(&used[name], "0")));
    entries.collect::<Vec<_>>().join(", ")
}

fn class_parameters(row: &Row<'_>) -> String {
    let parameters = row.object.at("spec.parameters");
    let kind = parameters.text("kind");
    let name = parameters.text("name");
    match parameters["apiGroup"].as_str() {
        _ if parameters.is_null() => NONE.into(),
        Some(group) => format!("{kind}.{group}/{name}"),
        None => format!("{kind}/{name}"),
    }
}

fn usage(row: &Row<'_>, resource: &str) -> String {
    let users = row.object.items("containers").iter().chain([row.object]);
    let amounts = users.filter_map(|user| Quantity::from_json(&user["usage"][resource]));
    let sum = amounts.reduce(|sum, amount| sum + amount);
    sum.map_or_else(|| "0".into(), |sum| sum.to_string())
}

fn event(row: &Row<'_>) -> Value {
    let first = or(row.text("firstTimestamp"), row.text("eventTime"));
    let last = row.text_or("series.lastObservedTime", row.text_or("lastTimestamp", first));
    let count = row.object.integer("series.count").unwrap_or(row.number("count").max(1));
    let kind = row.text("involvedObject.kind").to_lowercase();
    let object = match row.text("involvedObject.name") {
        "" => kind,
        name => format!("{kind}/{name}"),
    };
    let component = or(row.text("source.component"), row.text("reportingComponent"));
    let source = match or(row.text("source.host"), row.text("reportingInstance")) {
        "" => component.to_string(),
        instance => format!("{component}, {instance}"),
    };
    json!([
        row.since(last),
        row.text("type"),
        row.text("reason"),
        object,
        row.text("involvedObject.fieldPath"),
        source,
        row.text("message").trim(),
        row.since(first),
        count,
        row.name(),
    ])
}

fn node(row: &Row<'_>) -> Value {
    let is_known = row
        .object
        .items("status.conditions")
        .iter()
        .any(|condition| condition["type"] == "Ready");
    let readiness = match (is_known, row.has_condition("Ready")) {
        (false, _) => "Unknown",
        (_, true) => "Ready",
        (_, false) => "NotReady",
    };
    let cordon = row.object.is_true("spec.unschedulable").then_some("SchedulingDisabled");
    let labels = row.object.string_map("metadata.labels");
    let roles = labels.iter().filter_map(|(key, value)| match key.as_str() {
        "kubernetes.io/role" => Some(value.as_str()),
        key => key.strip_prefix("node-role.kubernetes.io/"),
    });
    let roles: BTreeSet<&str> = roles.filter(|role| !role.is_empty()).collect();
    let address = |kind: &str| {
        let found = row
            .object
            .items("status.addresses")
            .iter()
            .find(|address| address["type"] == kind);
        found.map_or(NONE, |address| address.text("address"))
    };
    json!([
        row.name(),
        join([readiness].into_iter().chain(cordon)),
        or(&join(roles), NONE),
        row.age(),
        row.text("status.nodeInfo.kubeletVersion"),
        address("InternalIP"),
        address("ExternalIP"),
        row.text_or("status.nodeInfo.osImage", "<unknown>"),
        row.text_or("status.nodeInfo.kernelVersion", "<unknown>"),
        row.text_or("status.nodeInfo.containerRuntimeVersion", "<unknown>"),
    ])
}

fn balancer_addresses(row: &Row<'_>) -> Vec<String> {
    let entries = row.object.items("status.loadBalancer.ingress").iter();
    let addresses: BTreeSet<&str> = entries
        .map(|entry| or(entry.text("ip"), entry.text("hostname")))
        .collect();
    addresses
        .into_iter()
        .filter(|address| !address.is_empty())
        .map(String::from)
        .collect()
}

fn service(row: &Row<'_>) -> Value {
    let external = row.object.strings("spec.externalIPs");
    let external = match row.text("spec.type") {
        "ExternalName" => row.text("spec.externalName").to_string(),
        "LoadBalancer" => or(&join(balancer_addresses(row).into_iter().chain(external)), "<pending>").into(),
        _ => or(&join(external), NONE).into(),
    };
    let ports = row
        .object
        .items("spec.ports")
        .iter()
        .map(|port| match port.integer("nodePort") {
            Some(node_port @ 1..) => format!("{}:{node_port}/{}", port["port"], port.text("protocol")),
            _ => format!("{}/{}", port["port"], port.text("protocol")),
        });
    json!([
        row.name(),
        row.text("spec.type"),
        row.text_or("spec.clusterIP", NONE),
        external,
        or(&join(ports), NONE),
        row.age(),
        row.labels("spec.selector"),
    ])
}

fn ingress(row: &Row<'_>) -> Value {
    let hosts = row.object.items("spec.rules").iter().map(|rule| rule.text("host"));
    let hosts: Vec<String> = hosts.filter(|host| !host.is_empty()).map(String::from).collect();
    json!([
        row.name(),
        row.text_or("spec.ingressClassName", NONE),
        abbreviate(&hosts, "*"),
        join(balancer_addresses(row)),
        if row.count("spec.tls") == 0 { "80" } else { "80, 443" },
        row.age(),
    ])
}

fn access_modes(row: &Row<'_>, path: &str) -> String {
    let names = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    let modes = row.object.items(path);
    let present = names
        .into_iter()
        .filter(|(name, _)| modes.iter().any(|mode| mode == name));
    join(present.map(|(_, short)| short))
}

fn class_of<'a>(row: &'a Row<'_>) -> &'a str {
    let annotated = row.object.at("metadata.annotations")[crate::defaults::STORAGE_CLASS].as_str();
    annotated.unwrap_or(row.text("spec.storageClassName"))
}

fn storage_phase<'a>(row: &'a Row<'_>) -> &'a str {
    if row.is_deleted() {
        "Terminating"
    } else {
        row.text("status.phase")
    }
}

fn claim(row: &Row<'_>) -> Value {
    let (capacity, modes) = match row.text("spec.volumeName") {
        "" => ("", String::new()),
        _ => (
            row.text_or("status.capacity.storage", "0"),
            access_modes(row, "status.accessModes"),
        ),
    };
    json!([
        row.name(),
        storage_phase(row),
        row.text("spec.volumeName"),
        capacity,
        modes,
        class_of(row),
        row.text_or("spec.volumeAttributesClassName", UNSET),
        row.age(),
        row.text_or("spec.volumeMode", UNSET),
    ])
}

fn volume(row: &Row<'_>) -> Value {
    let claim = Some(row.object.at("spec.claimRef")).filter(|claim| !claim.is_null());
    let claim = claim.map(|claim| format!("{}/{}", claim.text("namespace"), claim.text("name")));
    json!([
        row.name(),
        row.text_or("spec.capacity.storage", "0"),
        access_modes(row, "spec.accessModes"),
        row.text("spec.persistentVolumeReclaimPolicy"),
        storage_phase(row),
        claim.unwrap_or_default(),
        class_of(row),
        row.text_or("spec.volumeAttributesClassName", UNSET),
        row.text("status.reason"),
        row.age(),
        row.text_or("spec.volumeMode", UNSET),
    ])
}

fn storage_class(row: &Row<'_>) -> Value {
    let keys = [
        "storageclass.kubernetes.io/is-default-class",
        "storageclass.beta.kubernetes.io/is-default-class",
    ];
    let is_default = keys
        .iter()
        .any(|key| row.object.at("metadata.annotations")[key] == "true");
    json!([
        format!("{}{}", row.name(), if is_default { " (default)" } else { "" }),
        row.text("provisioner"),
        row.text_or("reclaimPolicy", "Delete"),
        row.text_or("volumeBindingMode", "Immediate"),
        row.object.is_true("allowVolumeExpansion"),
        row.age(),
    ])
}

fn binding(row: &Row<'_>) -> Value {
    let [users, groups, accounts] = ["User", "Group", KubeKind::ServiceAccount.as_str()].map(|kind| {
        let subjects = row
            .object
            .items("subjects")
            .iter()
            .filter(|subject| subject["kind"] == kind);
        let names = subjects.map(|subject| match subject.kind() {
            KubeKind::ServiceAccount => format!("{}/{}", subject.text("namespace"), subject.text("name")),
            _ => subject.text("name").to_string(),
        });
        names.collect::<Vec<_>>().join(", ")
    });
    let role = format!("{}/{}", row.text("roleRef.kind"), row.text("roleRef.name"));
    json!([row.name(), role, row.age(), users, groups, accounts])
}
