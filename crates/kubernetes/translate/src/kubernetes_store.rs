//! Limits what the replicas of a service with `x-gantry.kubernetes_store` write. Their role cannot: it names neither fields nor labels,
//! and the permission to create an object holds for every name.
//!
//! **Invariant:** such a write changes nothing that another workload mounts or runs, and no label but [`LABEL_ROLE`] of a pod.
//!
//! # Example
//!
//! A replica of `db` calls the API.
//!
//! - It creates the ConfigMap `db-leader`, with the label `gantry.service: db` and its lock in an annotation. That is allowed.
//! - It annotates the pod `db-0`, and sets that label. That is allowed too.
//! - It adds `data` to `db-leader`, which a pod could mount. That is denied, and so is any write of a ConfigMap without the label.
//! - It labels `db-0` with `app: web`, to receive the traffic of a Service. That is denied, and so is another image.

use gantry_auth::Principal;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::resource::LABEL_SERVICE;
use serde_json::Value;

/// The one label that the replicas may set on their pods. Patroni cannot do without one.
const LABEL_ROLE: &str = "gantry.io/role";

/// The fields that must stay as they are, which for a new object means absent.
const FIXED_FIELDS: [&str; 3] = ["spec", "metadata.finalizers", "metadata.ownerReferences"];

/// Checks a write that its caller's role allows. `old` is the object that it replaces.
///
/// # Errors
/// Fails with 403 if the caller is the store of a service, and the write goes beyond that store.
pub fn check_write(
    principal: &Principal,
    resource: &ResourceType,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), Status> {
    let Some((_, service)) = principal.kubernetes_store() else {
        return Ok(());
    };
    let before = old.unwrap_or(&Value::Null);
    let is_own = match resource.built_in_kind() {
        KubeKind::ConfigMap => old.into_iter().chain([new]).all(|map| is_state_of(service, map)),
        KubeKind::Pod => has_label_of(service, before) && has_same_labels(before, new),
        _ => false,
    };
    if is_own && FIXED_FIELDS.iter().all(|path| before.at(path) == new.at(path)) {
        return Ok(());
    }
    let why = format!(
        "the replicas of {service} may only annotate their pods, set their label {LABEL_ROLE}, and write ConfigMaps without data \
         that are named {service}-* and labeled {LABEL_SERVICE}={service}"
    );
    Err(Status::forbidden(resource, new.text("metadata.name"), why))
}

fn is_state_of(service: &str, map: &Value) -> bool {
    let suffix = map.text("metadata.name").strip_prefix(service);
    let is_empty = |path: &str| map.at(path).as_object().is_none_or(serde_json::Map::is_empty);
    suffix.is_some_and(|suffix| suffix.starts_with('-'))
        && has_label_of(service, map)
        && is_empty("data")
        && is_empty("binaryData")
}

fn has_label_of(service: &str, object: &Value) -> bool {
    object.at("metadata.labels")[LABEL_SERVICE] == service
}

/// Compares the labels of two pods, apart from [`LABEL_ROLE`].
fn has_same_labels(old: &Value, new: &Value) -> bool {
    let [old, new] = [old, new].map(|pod| {
        let mut labels = pod.string_map("metadata.labels");
        labels.remove(LABEL_ROLE);
        labels
    });
    old == new
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::accounts::{principal, store_principal};

    fn object(name: &str, service: &str) -> Value {
        json!({"metadata": {"name": name, "labels": {LABEL_SERVICE: service}}})
    }

    fn with(mut object: Value, path: &str, value: Value) -> Value {
        object.set(path, value);
        object
    }

    fn may_write(kind: KubeKind, old: Option<&Value>, new: &Value) -> bool {
        check_write(&store_principal("shop", "db"), ResourceType::named(kind), old, new).is_ok()
    }

    #[test]
    fn a_store_writes_only_its_own_config_maps_and_no_data() {
        let own = object("db-leader", "db");
        let annotated = with(own.clone(), "metadata.annotations", json!({"leader": "db-0"}));
        assert!(may_write(KubeKind::ConfigMap, None, &own) && may_write(KubeKind::ConfigMap, Some(&own), &annotated));
        for other in [
            object("db-leader", "web"),
            object("dbx", "db"),
            with(own.clone(), "data", json!({"key": "value"})),
            with(own.clone(), "binaryData", json!({"key": "AA=="})),
            with(own.clone(), "metadata.finalizers", json!(["example.com/keep"])),
        ] {
            assert!(!may_write(KubeKind::ConfigMap, None, &other), "{other}");
            assert!(!may_write(KubeKind::ConfigMap, Some(&other), &own), "{other}");
            let maps = ResourceType::named(KubeKind::ConfigMap);
            assert!(check_write(&principal("shop", "store.db"), maps, None, &other).is_ok());
        }
    }

    #[test]
    fn a_store_changes_only_the_annotations_and_the_role_of_its_pods() {
        let own = with(object("db-0", "db"), "spec", json!({"containers": [{"image": "db:1"}]}));
        let changed = |path: &str, value: Value| may_write(KubeKind::Pod, Some(&own), &with(own.clone(), path, value));
        assert!(changed("metadata.annotations", json!({"status": "running"})));
        assert!(changed(
            "metadata.labels",
            json!({LABEL_SERVICE: "db", LABEL_ROLE: "primary"})
        ));
        assert!(!changed("metadata.labels", json!({LABEL_SERVICE: "db", "app": "web"})));
        assert!(!changed("spec.containers", json!([{"image": "other:1"}])));
        assert!(!changed("metadata.ownerReferences", json!([{"uid": "1"}])));
        let other = object("db-1", "web");
        assert!(!may_write(KubeKind::Pod, Some(&other), &other) && !may_write(KubeKind::Pod, None, &own));
    }
}
