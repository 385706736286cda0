//! The columns and cells of a `Table`, which is what `kubectl get` prints.

mod cells;
mod custom;
mod pod;
mod workloads;

use serde_json::{Value, json};

use crate::json::parse_time;
use crate::{Json, ResourceType, convert};

/// The columns of each kind. A column is `NAME[:TYPE]`, and a leading `+` means that only `-o wide` shows it. Source: kube-apiserver
/// 1.34. Other kinds have the columns `DEFAULT`.
const COLUMNS: &str = "
ComponentStatus Name|Status|Message|Error
ConfigMap Name|Data|Age
Endpoints Name|Endpoints|Age
Event Last Seen|Type|Reason|Object|+Subobject|+Source|Message|+First Seen|+Count|+Name
Namespace Name|Status|Age
Node Name|Status|Roles|Age|Version|+Internal-IP|+External-IP|+OS-Image|+Kernel-Version|+Container-Runtime
PersistentVolumeClaim Name|Status|Volume|Capacity|Access Modes|StorageClass|VolumeAttributesClass|Age|+VolumeMode
PersistentVolume Name|Capacity|Access Modes|Reclaim Policy|Status|Claim|StorageClass|VolumeAttributesClass|Reason|Age|+VolumeMode
Pod Name|Ready|Status|Restarts|Age|+IP|+Node|+Nominated Node|+Readiness Gates
PodTemplate Name|Containers|Images|Pod Labels
ReplicationController Name|Desired:integer|Current:integer|Ready:integer|Age|+Containers|+Images|+Selector
ResourceQuota Name|Request|Limit|Age
Secret Name|Type|Data|Age
ServiceAccount Name|Secrets|Age
Service Name|Type|Cluster-IP|External-IP|Port(s)|Age|+Selector
ControllerRevision Name|Controller|Revision|Age
DaemonSet Name|Desired:integer|Current:integer|Ready:integer|Up-to-date:integer|Available:integer|Node Selector|Age|+Containers|+Images|+Selector
Deployment Name|Ready|Up-to-date|Available|Age|+Containers|+Images|+Selector
ReplicaSet Name|Desired:integer|Current:integer|Ready:integer|Age|+Containers|+Images|+Selector
StatefulSet Name|Ready|Age|+Containers|+Images
HorizontalPodAutoscaler Name|Reference|Targets|MinPods|MaxPods|Replicas|Age
CronJob Name|Schedule|Timezone|Suspend:boolean|Active:integer|Last Schedule|Age|+Containers|+Images|+Selector
Job Name|Status|Completions|Duration|Age|+Containers|+Images|+Selector
CertificateSigningRequest Name|Age|SignerName|Requestor|RequestedDuration|Condition
IngressClass Name|Controller|Parameters|Age
IPAddress Name|ParentRef
ServiceCIDR Name|CIDRs|Age
Ingress Name|Class|Hosts|Address|Ports|Age
NetworkPolicy Name|Pod-Selector|Age
PodDisruptionBudget Name|Min Available|Max Unavailable|Allowed Disruptions:integer|Age
ClusterRoleBinding Name|Role|Age|+Users|+Groups|+ServiceAccounts
RoleBinding Name|Role|Age|+Users|+Groups|+ServiceAccounts
StorageClass Name|Provisioner|ReclaimPolicy|VolumeBindingMode|AllowVolumeExpansion|Age
CSIDriver Name|AttachRequired:boolean|PodInfoOnMount:boolean|StorageCapacity:boolean|TokenRequests|RequiresRepublish:boolean|Modes|Age
CSINode Name|Drivers:integer|Age
VolumeAttachment Name|Attacher|PV|Node|Attached:boolean|Age
VolumeAttributesClass Name|DriverName|Age
MutatingWebhookConfiguration Name|Webhooks:integer|Age
ValidatingWebhookConfiguration Name|Webhooks:integer|Age
ValidatingAdmissionPolicy Name|Validations:integer|ParamKind|Age
ValidatingAdmissionPolicyBinding Name|PolicyName|ParamRef|Age
PriorityClass Name|Value:integer|Global-Default:boolean|Age|PreemptionPolicy
Lease Name|Holder|Age
RuntimeClass Name|Handler|Age
APIService Name|Service|Available|Age
EndpointSlice Name|AddressType|Ports|Endpoints|Age
FlowSchema Name|PriorityLevel|MatchingPrecedence|DistinguisherMethod|Age|MissingPL
PriorityLevelConfiguration Name|Type|NominalConcurrencyShares|Queues|HandSize|QueueLengthLimit|Age
NodeMetrics Name|cpu|memory|Window
PodMetrics Name|cpu|memory|Window
";
const DEFAULT: &str = "Name|Created At:date";
const NONE: &str = "<none>";

/// Returns the `columnDefinitions` of a type.
#[must_use]
pub fn columns(resource: &ResourceType) -> Vec<Value> {
    if resource.definition.is_some() {
        return custom::columns(resource);
    }
    let mut kinds = COLUMNS.lines().filter_map(|line| line.split_once(' '));
    let found = kinds.find(|(kind, _)| *kind == resource.kind);
    let columns = found.map_or(DEFAULT, |(_, columns)| columns);
    columns.split('|').map(column).collect()
}

fn column(text: &str) -> Value {
    let (name, data_type) = text.split_once(':').unwrap_or((text, "string"));
    let priority = u8::from(name.starts_with('+'));
    let name = name.trim_start_matches('+');
    let format = if matches!(name, "Name" | "Attacher") {
        "name"
    } else {
        ""
    };
    json!({"name": name, "type": data_type, "format": format, "description": "", "priority": priority})
}

/// Returns the cells of an object's row, in the order of [`columns`]. `now_ms` is in milliseconds since the Unix epoch.
#[must_use]
pub fn cells(resource: &ResourceType, object: &Value, now_ms: u64) -> Vec<Value> {
    let converted;
    let object = match (resource.group.as_str(), resource.version.as_str()) {
        _ if resource.definition.is_some() => return custom::cells(resource, &Row { object, now_ms }),
        ("events.k8s.io", _) | ("autoscaling", "v1") => {
            converted = convert::to_storage(resource, object.clone());
            &converted
        }
        _ => object,
    };
    let row = Row { object, now_ms };
    let kind = resource.built_in_kind();
    let cells = workloads::of(kind, &row).or_else(|| cells::of(kind, &row));
    match cells {
        Some(Value::Array(cells)) => cells,
        _ => vec![row.name().into(), object.text("metadata.creationTimestamp").into()],
    }
}

/// An object and the time at which it is printed.
struct Row<'a> {
    object: &'a Value,
    now_ms: u64,
}

impl Row<'_> {
    fn text(&self, path: &str) -> &str {
        self.object.text(path)
    }

    fn text_or<'a>(&'a self, path: &str, default: &'a str) -> &'a str {
        or(self.text(path), default)
    }

    fn number(&self, path: &str) -> i64 {
        self.object.integer(path).unwrap_or_default()
    }

    /// Returns the number of items or entries.
    fn count(&self, path: &str) -> usize {
        let entries = self.object.at(path).as_object();
        entries.map_or(self.object.items(path).len(), serde_json::Map::len)
    }

    fn name(&self) -> &str {
        self.text("metadata.name")
    }

    fn is_deleted(&self) -> bool {
        self.object.has("metadata.deletionTimestamp")
    }

    fn has_condition(&self, name: &str) -> bool {
        let is_match = |condition: &Value| condition["type"] == name && condition["status"] == "True";
        self.object.items("status.conditions").iter().any(is_match)
    }

    fn age(&self) -> String {
        self.since(self.text("metadata.creationTimestamp"))
    }

    fn since(&self, time: &str) -> String {
        parse_time(time).map_or_else(|| "<unknown>".into(), |start_ms| duration(start_ms, self.now_ms))
    }

    /// Returns a map as `KEY=VALUE,…`.
    fn labels(&self, path: &str) -> String {
        let labels = self.object.string_map(path);
        or(&join(labels.iter().map(|(key, value)| format!("{key}={value}"))), NONE).into()
    }

    fn selector(&self, path: &str) -> String {
        match crate::selector::LabelSelector::from_json(self.object.at(path)) {
            Ok(selector) if self.object.has(path) => or(&selector.to_string(), NONE).into(),
            Ok(_) => NONE.into(),
            Err(_) => "<error>".into(),
        }
    }

    /// Returns one field of all items of a list.
    fn each(&self, list: &str, field: &str) -> String {
        join(self.object.items(list).iter().map(|item| item.text(field)))
    }
}

fn or<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

fn join(items: impl IntoIterator<Item = impl Into<String>>) -> String {
    items.into_iter().map(Into::into).collect::<Vec<String>>().join(",")
}

/// Returns a string without quotes, a number as it is, and `default` for null.
fn plain(value: &Value, default: &str) -> String {
    match value {
        Value::Null => default.into(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Formats the time between two instants with two or three significant digits.
fn duration(start_ms: u64, end_ms: u64) -> String {
    if start_ms.saturating_sub(end_ms) >= 2000 {
        return "<invalid>".into();
    }
    let seconds = end_ms.saturating_sub(start_ms) / 1000;
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    let pair = |major: u64, unit: char, minor: u64, minor_unit: char| match minor {
        0 => format!("{major}{unit}"),
        _ => format!("{major}{unit}{minor}{minor_unit}"),
    };
    match (minutes, hours, days) {
        (..2, ..) => format!("{seconds}s"),
        (..10, ..) => pair(minutes, 'm', seconds % 60, 's'),
        (..180, ..) => format!("{minutes}m"),
        (_, ..8, _) => pair(hours, 'h', minutes % 60, 'm'),
        (_, ..48, _) => format!("{hours}h"),
        (.., ..8) => pair(days, 'd', hours % 24, 'h'),
        (.., ..730) => format!("{days}d"),
        (.., ..2920) => pair(days / 365, 'y', days % 365, 'd'),
        _ => format!("{}y", days / 365),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_type_has_one_cell_for_each_column() {
        for resource in ResourceType::built_in() {
            let cells = cells(resource, &json!({}), 0);
            assert_eq!(cells.len(), columns(resource).len(), "{}", resource.kind);
        }
    }

    #[test]
    fn durations_lose_precision_as_they_grow() {
        let seconds = [119, 120, 190, 601, 12_480, 30_000, 180_000, 700_000, 63_200_000];
        let expected = ["119s", "2m", "3m10s", "10m", "3h28m", "8h", "2d2h", "8d", "2y1d"];
        assert_eq!(seconds.map(|seconds| duration(0, seconds * 1000)), expected);
    }
}
