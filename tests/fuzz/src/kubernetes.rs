//! The decoders, patches and validation of the Kubernetes API.

use gantry_kube_objects::managed::{self, Manager};
use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::{Json, KubeKind, ResourceType, custom, decode, defaults, patch, strategy, validate};
use serde_json::Value;

/// A request body: protobuf if it starts with that encoding's prefix, and otherwise JSON or YAML.
///
/// An object of a built-in kind reads back from JSON, and is prepared and validated without a panic.
pub(crate) fn body(input: &[u8]) -> bool {
    let decoded = if input.starts_with(b"k8s\0") {
        decode::body("application/vnd.kubernetes.protobuf", input)
    } else {
        decode::json(input).or_else(|_| decode::yaml(input))
    };
    let Ok(mut object) = decoded.map(|decoded| decoded.value) else {
        return false;
    };
    let Some(resource) = ResourceType::of_kind(object.text("apiVersion"), object.text("kind")) else {
        return false;
    };
    if normalize(Schemas::of(resource).root(), &mut object).is_err() {
        return false;
    }
    assert!(decode::json(object.to_string().as_bytes()).is_ok());
    defaults::apply(resource, &mut object);
    strategy::prepare(resource, "", None, &mut object);
    validate::validate(resource, "", None, &object).is_empty()
        && (resource.built_in_kind() != KubeKind::CustomResourceDefinition
            || custom::prepare_definition(None, &mut object, 0).is_empty())
}

/// A list of patches of one Deployment. Each is tried as every type of patch, and the last result that fits the schema is kept.
///
/// A forced apply never conflicts.
pub(crate) fn patches(input: &[u8]) -> bool {
    let Ok(decoded) = decode::json(input) else { return false };
    let resource = ResourceType::named(KubeKind::Deployment);
    let schemas = Schemas::of(resource);
    let mut live = None::<Value>;
    for (body, name) in decoded.value.items("").iter().zip(["a", "b", "c"].into_iter().cycle()) {
        let schema = schemas.root();
        let manager = Manager::new(resource, name, "", 0);
        let applied = managed::apply(schema, live.as_ref(), body, &manager, true);
        assert!(!applied.as_ref().is_err_and(|status| status.code == 409));
        let mut results = Vec::new();
        if let Some(live) = &live {
            results.extend([
                patch::json(live, body),
                patch::merge(live, body),
                patch::strategic(schema, live, body),
            ]);
        }
        let old = live.clone();
        for mut new in results.into_iter().chain([applied]).flatten() {
            if new.is_object() && normalize(schema, &mut new).is_ok() {
                managed::update(schema, old.as_ref(), &mut new, &manager);
                live = Some(new);
            }
        }
    }
    live.is_some()
}
