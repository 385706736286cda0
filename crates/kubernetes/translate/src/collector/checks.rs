//! What a deletion waits for outside the state. The server finds that out in the background, and the collector asks again.

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::Uid;
use gantry_model::object::Replica;
use gantry_model::resource::{Kind, OwnerKind};
use gantry_state::{Key, State};
use serde_json::Value;

use crate::appearance::identity;
use crate::workloads::pods;
use crate::{ObjectKey, document, verbs};

/// The service account in `kube-system` that deletes the dependents of an object in Kubernetes.
pub const GARBAGE_COLLECTOR: &str = "generic-garbage-collector";

/// The one that deletes the contents of a namespace.
pub const NAMESPACE_CONTROLLER: &str = "namespace-controller";

/// A question of a collector. Equal questions have the same answer for a while.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// Whether webhooks and policies admit the deletion of a record.
    Deletion {
        /// The record.
        key: Key,
        /// The revision of its last change.
        version: u64,
        /// The service account that they see.
        account: &'static str,
    },
    /// Whether the objects that aggregated API servers have in this namespace have been deleted.
    AggregatedContents(String, Uid),
    /// Whether those that this owner has in a namespace, or in all if that is empty, have been deleted.
    AggregatedDependents(String, Uid),
}

/// The answer to a [`Check`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The deletion may proceed.
    Passed,
    /// It is not known yet.
    Pending,
    /// The deletion must wait, for this reason.
    Failed(String),
}

impl Check {
    /// Returns the question whether a service account may delete a record.
    #[must_use]
    pub fn deletion(state: &State, key: &Key, account: &'static str) -> Self {
        Self::Deletion {
            key: key.clone(),
            version: state.modified(key),
            account,
        }
    }
}

/// Returns the objects that the deletion of a record removes, or stops carrying out, each with its type.
pub fn deleted_objects<'a>(
    state: &'a State,
    key: &Key,
) -> impl Iterator<Item = (ResourceType, Value)> + Send + use<'a> {
    let objects = names(state, key)
        .unwrap_or_default()
        .into_iter()
        .filter_map(move |(resource, name)| {
            let object = verbs::get(state, &resource, &name)?.versioned();
            Some((resource, object))
        });
    objects.filter(|(_, object)| !object.has("metadata.deletionTimestamp"))
}

fn names(state: &State, key: &Key) -> Option<Vec<(ResourceType, ObjectKey)>> {
    let named = |kind: KubeKind, namespace: &str, name: &str| {
        (ResourceType::named(kind).clone(), ObjectKey::new(namespace, name))
    };
    let pod = |replica: &Replica| {
        named(
            KubeKind::Pod,
            replica.namespace.as_str(),
            &pods::name_of(state, replica),
        )
    };
    Some(match key {
        Key::Replica(id) => vec![pod(state.replica(*id)?)],
        Key::Service(id) => {
            let service = state.service(*id)?;
            let (kind, name, _) = identity(service);
            let mut all = vec![named(kind, service.namespace.as_str(), name.as_str())];
            all.extend(
                state
                    .replicas_of(*id)
                    .filter(|replica| pods::is_visible(state, replica))
                    .map(pod),
            );
            all.dedup_by(|left, right| left.0.kind == right.0.kind && left.1 == right.1);
            all
        }
        Key::Resource(part) if part.kind == Kind::Gateway || state.resource(part)?.is_derived() => return None,
        Key::Resource(part) if matches!(part.kind, Kind::Frontend | Kind::Route) => {
            let metadata = &state.resource(part)?.metadata;
            let owner = metadata
                .owners
                .iter()
                .find(|owner| matches!(owner.kind, OwnerKind::Generic(_)));
            let name = owner.map_or(&metadata.name, |owner| &owner.name);
            let kind = if part.kind == Kind::Route {
                KubeKind::Ingress
            } else {
                KubeKind::Service
            };
            vec![named(kind, part.namespace.as_str(), name.as_str())]
        }
        Key::Resource(stored) => {
            let resource = document::type_of(state, stored)?;
            let name = document::entry_of(&resource, key)?.key;
            vec![(resource, name)]
        }
        _ => return None,
    })
}
