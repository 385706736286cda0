//! The conditions of a namespace that is being deleted, which report what it waits for. Their reasons and messages are those of Kubernetes.

use std::collections::BTreeMap;

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, KubeKind};
use gantry_model::object::Replica;
use gantry_model::resource::{Kind, Resource};
use gantry_reconcile::deletion_blocker;
use gantry_state::State;
use serde_json::{Value, json};

use super::CONTENTS;
use crate::appearance;

/// Each type, with its reason and message while it is false.
const TYPES: [(&str, &str, &str); 5] = [
    (
        "NamespaceDeletionDiscoveryFailure",
        "ResourcesDiscovered",
        "All resources successfully discovered",
    ),
    (
        "NamespaceDeletionGroupVersionParsingFailure",
        "ParsedGroupVersions",
        "All legacy kube types successfully parsed",
    ),
    (
        "NamespaceDeletionContentFailure",
        "ContentDeleted",
        "All content successfully deleted, may be waiting on finalization",
    ),
    (
        "NamespaceContentRemaining",
        "ContentRemoved",
        "All content successfully removed",
    ),
    (
        "NamespaceFinalizersRemaining",
        "ContentHasNoFinalizers",
        "All content-preserving finalizers finished",
    ),
];

/// The number of remaining objects by resource, and by finalizer.
#[derive(Default)]
struct Remaining<'a> {
    resources: BTreeMap<String, usize>,
    finalizers: BTreeMap<&'a str, usize>,
}

/// Whether a condition is one that [`of`] returns.
pub(super) fn is_computed(condition: &Value) -> bool {
    TYPES.iter().any(|(kind, ..)| *kind == condition.text("type"))
}

/// Returns the condition for a failure that does not follow from the state, and is therefore stored.
pub(super) fn failure(namespace: &Resource, why: &str) -> Value {
    json!({
        "type": "NamespaceDeletionContentFailure",
        "status": "True",
        "lastTransitionTime": format_time(namespace.metadata.deleted_at.unwrap_or_default().0),
        "reason": "ContentDeletionFailed",
        "message": format!("{why:.1024}"),
    })
}

/// Returns the conditions of a deleted namespace.
pub(super) fn of(state: &State, namespace: &Resource) -> Vec<Value> {
    let remaining = Remaining::of(state, namespace);
    let resources = remaining.resources.iter();
    let resources = Vec::from_iter(resources.map(|(name, count)| format!("{name} has {count} resource instances")));
    let finalizers = remaining.finalizers.iter();
    let finalizers = Vec::from_iter(finalizers.map(|(name, count)| format!("{name} in {count} resource instances")));
    let mut services = state.services_in(&namespace.metadata.name);
    let failure = services.find_map(|service| {
        let (reason, hint) = deletion_blocker(state, service)?;
        Some(format!("{}: {reason} ({})", service.object(), hint.text))
    });
    let listed = |title: &str, items: &[String]| (!items.is_empty()).then(|| format!("{title}: {}", items.join(", ")));
    let findings = [
        None,
        None,
        failure.map(|message| ("ContentDeletionFailed", message)),
        listed("Some resources are remaining", &resources).map(|message| ("SomeResourcesRemain", message)),
        listed("Some content in the namespace has finalizers remaining", &finalizers)
            .map(|message| ("SomeFinalizersRemain", message)),
    ];
    let at = format_time(namespace.metadata.deleted_at.unwrap_or_default().0);
    let conditions = TYPES
        .into_iter()
        .zip(findings)
        .map(|((kind, reason, message), finding)| {
            let status = if finding.is_some() { "True" } else { "False" };
            let (reason, message) = finding.unwrap_or_else(|| (reason, message.to_string()));
            json!({"type": kind, "status": status, "lastTransitionTime": at, "reason": reason, "message": message})
        });
    conditions.collect()
}

impl<'a> Remaining<'a> {
    fn of(state: &'a State, namespace: &'a Resource) -> Self {
        let name = &namespace.metadata.name;
        let mut remaining = Self::default();
        for stored in CONTENTS
            .into_iter()
            .flat_map(|kind| state.resources_in(kind, name.as_str()))
        {
            remaining.add(resource_name(stored), &stored.metadata.finalizers);
        }
        for service in state.services_in(name) {
            if !service.metadata.finalizers.is_empty() {
                remaining.add("services.gantry".to_string(), &service.metadata.finalizers);
            }
            // A submitted pod has been counted as a document.
            let is_submitted = appearance::identity(service).0 == KubeKind::Pod;
            let is_left = |replica: &&Replica| {
                !is_submitted && (replica.holds_resources() || !replica.metadata().finalizers.is_empty())
            };
            for replica in state.replicas_of(service.id).filter(is_left) {
                remaining.add("pods.".to_string(), &replica.metadata().finalizers);
            }
        }
        remaining
    }

    fn add(&mut self, resource: String, finalizers: &'a [String]) {
        *self.resources.entry(resource).or_default() += 1;
        for finalizer in finalizers {
            *self.finalizers.entry(finalizer).or_default() += 1;
        }
    }
}

/// Returns the plural and the API group of a resource, joined by a dot.
fn resource_name(stored: &Resource) -> String {
    match (stored.key().generic_type, stored.kind()) {
        (Some(generic), _) => format!("{}.{}", generic.kind, generic.group),
        (None, Kind::Config) => "configmaps.".to_string(),
        (None, Kind::Secret) => "secrets.".to_string(),
        (None, kind) => format!("{}.gantry", kind.plural()),
    }
}
