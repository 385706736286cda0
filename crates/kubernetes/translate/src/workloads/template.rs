//! The pod template of a revision, and the history that `kubectl rollout` reads.
//!
//! The revision number and annotations of the history are labels of the service's spec, which each revision retains. That number is
//! not the native one: an undo reuses the native revision, so that its replicas stay, and moves it to the end of the history.

use std::collections::BTreeMap;
use std::hash::Hasher;

use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::{Json, KubeKind};
use gantry_model::object::Service;
use gantry_model::spec::ServiceSpec;
use gantry_state::State;
use serde_json::Value;

use crate::pod_template::MUTATED;
pub(crate) use crate::pod_template::of_pods;

/// The annotation with the revision of a Deployment or ReplicaSet.
pub(super) const ANNOTATION_REVISION: &str = "deployment.kubernetes.io/revision";

const ANNOTATION_CHANGE_CAUSE: &str = "kubernetes.io/change-cause";
const ANNOTATION_LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
const LABEL_ANNOTATIONS: &str = "gantry.kubernetes.annotations";

/// The label of a spec with its position in the history.
pub(super) const LABEL_REVISION: &str = "gantry.kubernetes.revision";

/// The labels of a spec with the name and uid of its ReplicaSet or ControllerRevision, unless those are derived.
pub(super) const LABEL_NAME: &str = "gantry.kubernetes.revision-name";
pub(super) const LABEL_UID: &str = "gantry.kubernetes.revision-uid";

/// The label of a spec with the `currentRevision` of a StatefulSet that has the strategy `OnDelete`.
pub(super) const LABEL_CURRENT: &str = "gantry.kubernetes.current-revision";

/// The label of a spec that is no longer part of the history. Ended replicas may still refer to it.
pub(super) const LABEL_DELETED: &str = "gantry.kubernetes.revision-deleted";

/// Maximum size in bytes of the annotations that a revision retains. Of larger ones, it retains only the change cause.
const ANNOTATIONS_BYTES_MAX: usize = 16 << 10;

/// The characters of a hash, as in Kubernetes: they spell no words.
const HASH_ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
const HASH_LENGTH: usize = 10;

/// Returns the label that distinguishes the revisions of a kind, if it has a history.
pub(super) fn hash_label(kind: KubeKind) -> Option<&'static str> {
    match kind {
        KubeKind::Deployment => Some("pod-template-hash"),
        KubeKind::StatefulSet | KubeKind::DaemonSet => Some("controller-revision-hash"),
        _ => None,
    }
}

/// Returns the hash of a revision's template. The label of a StatefulSet has its name before the hash.
pub(super) fn hash_of(kind: KubeKind, spec: &ServiceSpec) -> Option<&str> {
    spec.template.labels.get(hash_label(kind)?)?.rsplit('-').next()
}

/// Returns the name of the revision of a StatefulSet's spec.
pub(super) fn revision_name(spec: &ServiceSpec) -> Option<&String> {
    spec.template.labels.get(hash_label(KubeKind::StatefulSet)?)
}

/// Returns the `currentRevision` of a StatefulSet. Only a rolling update advances it, when it completes.
pub(super) fn current_revision<'a>(state: &'a State, service: &'a Service) -> Option<&'a String> {
    let rollout = service.rollout.as_ref().filter(|rollout| rollout.is_open());
    let from = rollout.and_then(|rollout| state.revision_of(service.id, rollout.from));
    let spec = from.map_or(&service.spec, |revision| &revision.spec);
    service.spec.labels.get(LABEL_CURRENT).or_else(|| revision_name(spec))
}

/// Returns the submitted template that a spec was made from, with the hash label.
pub(super) fn of_spec(spec: &ServiceSpec) -> Option<Value> {
    let mut template: Value = serde_json::from_str(&spec.source).ok()?;
    template.remove_at(MUTATED);
    template.is_object().then_some(template)
}

/// Returns whether mutating webhooks have changed the template of a spec.
pub(crate) fn is_mutated(spec: &ServiceSpec) -> bool {
    let fields = spec.source.strip_prefix("{\"");
    fields.is_some_and(|fields| fields.starts_with(MUTATED))
}

/// Returns the source of a spec that was translated from `mutated`.
pub(super) fn mutated_source(submitted: &Value, mutated: &Value) -> String {
    let mut fields = serde_json::Map::new();
    fields.insert(MUTATED.to_string(), mutated.clone());
    fields.extend(submitted.as_object().cloned().unwrap_or_default());
    Value::Object(fields).to_string()
}

/// Removes the hash label from a template.
pub(super) fn without_hash(kind: KubeKind, mut template: Value) -> Value {
    let labels = template.existing_mut("metadata.labels").and_then(Value::as_object_mut);
    if let (Some(labels), Some(key)) = (labels, hash_label(kind)) {
        labels.shift_remove(key);
    }
    template
}

/// Returns a submitted template with the hash label. One that a retained revision has is returned exactly as it was then.
pub(super) fn with_hash(
    state: &State,
    service: Option<&Service>,
    (kind, name): (KubeKind, &str),
    submitted: &Value,
) -> Value {
    let mut template = without_hash(kind, submitted.clone());
    let retained = service.into_iter().flat_map(|service| {
        let earlier = state.revisions_of(service.id).map(|revision| &revision.spec);
        std::iter::once(&service.spec).chain(earlier)
    });
    let mut retained = retained.filter_map(|spec| of_spec(spec));
    if let Some(known) = retained.find(|known| without_hash(kind, known.clone()) == template) {
        return known;
    }
    if let Some(key) = hash_label(kind) {
        let hash = hash(&template);
        let value = if kind == KubeKind::StatefulSet {
            format!("{name}-{hash}")
        } else {
            hash
        };
        set_entry(&mut template, "metadata.labels", key, value);
    }
    template
}

/// Returns the latest spec of a service that was made from this template, which has its hash label.
pub(super) fn retained<'a>(state: &'a State, service: Option<&Service>, template: &Value) -> Option<&'a ServiceSpec> {
    let specs = state.revisions_of(service?.id).map(|revision| &*revision.spec);
    specs.filter(|spec| of_spec(spec).as_ref() == Some(template)).last()
}

/// Sets a key, which may contain dots, of the map at `path`.
pub(super) fn set_entry(object: &mut Value, path: &str, key: &str, value: impl Into<Value>) {
    let map = object.at_mut(path);
    if !map.is_object() {
        *map = Value::Null;
    }
    map[key] = value.into();
}

/// Records the revision number and annotations of `object` in the spec that it was translated to.
pub(super) fn record_history(state: &State, service: Option<&Service>, object: &Value, spec: &mut ServiceSpec) {
    let template = of_spec(spec).unwrap_or_default();
    let number = match service {
        Some(service) if of_spec(&service.spec).as_ref() == Some(&template) => revision_number(&service.spec).max(1),
        Some(service) => {
            let numbers = state
                .revisions_of(service.id)
                .map(|revision| revision_number(&revision.spec));
            numbers.max().unwrap_or(0).saturating_add(1)
        }
        None => 1,
    };
    if let Some(earlier) = retained(state, service, &template) {
        let identity = [LABEL_NAME, LABEL_UID].into_iter();
        spec.labels
            .extend(identity.filter_map(|key| Some((key.to_string(), earlier.labels.get(key)?.clone()))));
    }
    spec.labels.insert(LABEL_REVISION.to_string(), number.to_string());
    let mut annotations = object.string_map("metadata.annotations");
    annotations.retain(|key, _| key != ANNOTATION_LAST_APPLIED && !key.starts_with("deployment.kubernetes.io/"));
    let size = |all: &BTreeMap<String, String>| from_string_map(all).to_string().len();
    if size(&annotations) > ANNOTATIONS_BYTES_MAX {
        annotations.retain(|key, value| key == ANNOTATION_CHANGE_CAUSE && value.len() < ANNOTATIONS_BYTES_MAX);
    }
    if !annotations.is_empty() {
        let text = from_string_map(&annotations).to_string();
        spec.labels.insert(LABEL_ANNOTATIONS.to_string(), text);
    }
}

/// Returns the position of a spec in the history; 0 for an adopted ReplicaSet that had none.
pub(super) fn revision_number(spec: &ServiceSpec) -> u64 {
    let label = spec.labels.get(LABEL_REVISION);
    label.and_then(|number| number.parse().ok()).unwrap_or(1)
}

/// Returns the annotations that the object had while this spec was current.
pub(super) fn annotations(spec: &ServiceSpec) -> BTreeMap<String, String> {
    let label = spec.labels.get(LABEL_ANNOTATIONS);
    label
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

fn hash(template: &Value) -> String {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(template.to_string().as_bytes());
    let base = HASH_ALPHABET.len() as u64;
    let rests = std::iter::successors(Some(hasher.finish()), |rest| Some(rest / base));
    let digits = rests
        .take(HASH_LENGTH)
        .map(|rest| HASH_ALPHABET[(rest % base) as usize]);
    digits.map(char::from).collect()
}
