//! Encodes pods with generated names for a list. What the pods of a revision have in common is encoded once, and only copied for each.
//!
//! **Invariant:** the result equals the rendered pod. Debug builds check that.

use std::collections::BTreeMap;

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::object::Replica;
use gantry_state::{Key, State};
use serde_json::Value;

use super::{Pods, is_visible, prototype_of, spec_without_changes, view};
use crate::handler::Encoder;
use crate::workloads::pod_status;
use crate::{Entry, Handler};

/// Room for the fields of a running pod with one container that are not shared.
const OWN_BYTES: usize = 1536;

/// The shared fields, as JSON objects that are not empty.
struct Shared {
    metadata: String,
    spec: String,
    /// The same spec, which the status repeats in part.
    decoded_spec: Value,
}

pub(super) fn encoder(state: &State) -> Encoder<'_> {
    let mut revisions = BTreeMap::new();
    Box::new(move |entry| {
        let Key::Replica(id) = entry.source else { return None };
        let replica = state.replica(id).filter(|replica| is_visible(state, replica))?;
        // Its own metadata would replace some of the shared fields.
        if !replica.extra.is_default() || !spec_without_changes(state, replica)?.placement.scheduler.is_empty() {
            return None;
        }
        let shared = revisions.entry((replica.service, replica.revision));
        let shared = shared.or_insert_with(|| Shared::of(state, replica)).as_ref()?;
        let mut own = view(state, replica, &entry.key.name, Value::Null)?.versioned();
        pod_status::show_mounts(own.at_mut("status"), &shared.decoded_spec);
        let json = shared.merge(&own)?;
        debug_assert_eq!(serde_json::from_slice(&json).ok(), rendered(state, entry));
        Some(json)
    })
}

impl Shared {
    /// Returns `None` if the template has a field that a pod would replace.
    fn of(state: &State, replica: &Replica) -> Option<Self> {
        let mut prototype = prototype_of(state.service(replica.service)?, spec_without_changes(state, replica)?);
        prototype.remove_at("metadata.name");
        (prototype.has("spec.containers") && !prototype.has("spec.nodeName")).then(|| Self {
            metadata: prototype.at("metadata").to_string(),
            spec: prototype.at("spec").to_string(),
            decoded_spec: prototype.at_mut("spec").take(),
        })
    }

    fn merge(&self, own: &Value) -> Option<Vec<u8>> {
        let mut json = Vec::with_capacity(self.metadata.len() + self.spec.len() + OWN_BYTES);
        json.push(b'{');
        for (field, shared) in [("metadata", &self.metadata), ("spec", &self.spec)] {
            for part in ["\"", field, "\":"] {
                json.extend_from_slice(part.as_bytes());
            }
            let mut shared = shared.as_bytes();
            if let Some(own) = own.get(field) {
                // `{a}` and `{b}` become `{a,b}`.
                serde_json::to_writer(&mut json, own).ok()?;
                *json.last_mut()? = b',';
                shared = shared.get(1..)?;
            }
            json.extend_from_slice(shared);
            json.push(b',');
        }
        json.extend_from_slice(b"\"status\":");
        serde_json::to_writer(&mut json, own.at("status")).ok()?;
        json.push(b'}');
        Some(json)
    }
}

fn rendered(state: &State, entry: &Entry) -> Option<Value> {
    let mut pod = Pods
        .render(state, ResourceType::named(KubeKind::Pod), entry)?
        .versioned();
    pod.remove_at("kind");
    pod.remove_at("apiVersion");
    Some(pod)
}
