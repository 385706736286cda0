//! The claims of CSI volumes as the native API sees them: it declares, lists, deletes and recovers them by the names of their volumes.
//!
//! **Invariant:** nothing here deletes a claim that a remaining service mounts. Out of scope: creating claims, which the collector does.

mod admission;
pub(crate) mod quota;
pub mod recovery;
pub mod trash;

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::volumes::deletion::users;
use gantry_model::claim_volumes::{claim_of, original_name};
use gantry_model::resource::format_amount;
use gantry_model::{ApiError, ByteSize};
use gantry_state::State;
use serde_json::{Value, json};

use crate::input::amount;
use crate::storage::trash::{REQUESTED, is_requested};
use crate::{DeleteOptions, ObjectKey, Write, document, uid};

pub use admission::admit;

const CLAIM: KubeKind = KubeKind::PersistentVolumeClaim;
const CLASS: &str = "spec.storageClassName";
pub(crate) const REQUEST: &str = "spec.resources.requests.storage";

/// A claim that has a CSI volume, or that was created for one.
#[derive(Debug, Clone)]
pub struct Claim {
    /// The name of its volume, such as `shop_PVC.data`.
    pub volume: String,
    document: Value,
}

impl Claim {
    /// Looks a claim up by the name of its volume.
    #[must_use]
    pub fn find(state: &State, volume: &str) -> Option<Self> {
        let settings = state.static_claim(volume)?;
        let document = read_claim(state, volume)?;
        let is_pending = settings.volume.is_none() && is_requested(&document).is_some();
        (settings.csi.is_some() || is_pending).then(|| Self {
            volume: volume.to_string(),
            document,
        })
    }

    /// Returns the claims of the selected namespaces.
    pub fn list(state: &State, is_selected: impl Fn(&str) -> bool) -> Vec<Self> {
        let volumes = state.claims_with_settings();
        let selected = volumes.filter(|volume| claim_of(volume).is_some_and(|(namespace, _)| is_selected(namespace)));
        selected.filter_map(|volume| Self::find(state, volume)).collect()
    }

    /// Returns its namespace.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.document.text("metadata.namespace")
    }

    /// Returns its storage class.
    #[must_use]
    pub fn class(&self) -> &str {
        self.document.text(CLASS)
    }

    /// Returns its capacity, or its request while it has no volume.
    #[must_use]
    pub fn size(&self) -> ByteSize {
        let capacity = amount("storage", self.document.at("status.capacity.storage"));
        capacity.map_or_else(|| size_at(&self.document, REQUEST), ByteSize)
    }

    /// Returns whether it is being deleted.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.document.has("metadata.deletionTimestamp")
    }
}

/// What happens to the data of a deleted volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// It goes to the [`trash`].
    Recoverable,
    /// Its reclaim policy applies at once.
    Final,
}

/// Deletes the claim of a volume, which remains until its replicas have exited, or else removes the volume from the trash.
///
/// # Errors
/// Fails if there is no such CSI volume, or a service mounts it.
pub fn delete(write: &mut Write<'_>, name: &str, removal: Removal) -> Result<(), ApiError> {
    let object = format!("volume {name}");
    let Some(mut claim) = Claim::find(write.state(), name) else {
        // The name of a claim with another kind of volume must not select its predecessor.
        if original_name(name) == name && read_claim(write.state(), name).is_some() {
            return Err(ApiError::not_found(object, "is not a CSI volume"));
        }
        let entry = trash::find(write.state(), name)?;
        return match removal {
            Removal::Final => entry.purge(write).map_err(|status| refusal(name, &status)),
            Removal::Recoverable => {
                Err(ApiError::conflict(object, "is deleted already").hint("--now removes it for good"))
            }
        };
    };
    if let Some(user) = users(write.state(), name).first() {
        let reason = format!("is in use by {}", user.object());
        return Err(ApiError::conflict(object, reason).hint("delete the services that mount it first"));
    }
    let resource = ResourceType::named(CLAIM);
    let is_recoverable = removal == Removal::Recoverable;
    claim.document.at_mut("metadata.annotations")[REQUESTED] = is_recoverable.to_string().into();
    document::put(write, resource, &claim.document).map_err(|status| refusal(name, &status))?;
    if claim.is_deleted() {
        return Ok(());
    }
    document::delete(write, resource, &claim.document, &DeleteOptions::default())
        .map_err(|status| refusal(name, &status))
}

/// Returns a claim for a single-node file system that goes to the trash when it is deleted.
pub(crate) fn new_claim(write: &Write<'_>, key: &ObjectKey, class: &str, size: ByteSize) -> Value {
    let annotations = json!({(REQUESTED): "true"});
    json!({
        "kind": CLAIM, "apiVersion": "v1",
        "metadata": {"name": key.name, "namespace": key.namespace, "uid": uid::generate(write.env), "annotations": annotations},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "volumeMode": "Filesystem", "storageClassName": class,
            "resources": {"requests": {"storage": format_amount("storage", size.0)}},
        },
    })
}

pub(crate) fn size_at(object: &Value, path: &str) -> ByteSize {
    ByteSize(amount("storage", object.at(path)).unwrap_or(0))
}

fn read_claim(state: &State, volume: &str) -> Option<Value> {
    let (namespace, name) = claim_of(volume)?;
    document::read(state, CLAIM, namespace, &name)
}

fn refusal(volume: &str, status: &Status) -> ApiError {
    ApiError::conflict(format!("volume {volume}"), status.to_string())
}
