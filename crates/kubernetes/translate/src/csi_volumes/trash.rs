//! Keeps the CSI volume of a deleted claim for [`COPY_RETENTION`].
//!
//! **Invariant:** a volume in the trash is never both released and of the policy `Delete`, on which its provisioner would act.
//!
//! # Example
//!
//! The transaction that removes the claim `shop/data` sets its PersistentVolume to `Retain`, and notes the claim in an annotation.
//! [`undelete`] binds the volume to a new claim. Otherwise [`expire`] restores the policy a day later.

use std::cmp::Reverse;

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_leader::volumes::deletion::users;
use gantry_model::claim_volumes::{released_key, volume_of};
use gantry_model::volume_copy::COPY_RETENTION;
use gantry_model::{ApiError, ByteSize, Timestamp};
use gantry_state::{State, Transaction};
use serde_json::Value;

use super::{CLAIM, CLASS, new_claim, read_claim, refusal, size_at};
use crate::storage::trash::{ANNOTATIONS, LABELS, NOTE, Note, POLICY, VOLUME};
use crate::{Handler, ObjectKey, Put, Write, document, storage};

/// A volume in the trash.
#[derive(Debug, Clone)]
pub struct Entry {
    /// The name that it had, such as `shop_PVC.data`.
    pub volume: String,
    /// The PersistentVolume.
    document: Value,
    note: Note,
}

impl Entry {
    /// An administrator takes a volume out of the trash by changing its `claimRef`, or by removing the annotation.
    fn of(document: Value) -> Option<Self> {
        let note: Note = serde_json::from_str(document.at(ANNOTATIONS)[NOTE].as_str()?).ok()?;
        let claim = document.at("spec.claimRef");
        let volume = volume_of(claim.text("namespace"), claim.text("name"));
        let is_current = note.uid == claim.text("uid");
        is_current.then_some(Self { volume, document, note })
    }

    /// Returns a name that distinguishes it from the other deleted volumes of its name.
    #[must_use]
    pub fn copy(&self) -> String {
        released_key(&self.volume, self.document.text("metadata.name"))
    }

    /// Returns when its retention period ends.
    #[must_use]
    pub fn expiry(&self) -> Timestamp {
        self.deleted_at().after(COPY_RETENTION)
    }

    /// Returns its capacity.
    fn size(&self) -> ByteSize {
        size_at(&self.document, "spec.capacity.storage")
    }

    /// Returns the request of its claim.
    pub(crate) fn requested_size(&self) -> ByteSize {
        ByteSize(self.note.requested_bytes)
    }

    pub(crate) fn class(&self) -> &str {
        self.document.text(CLASS)
    }

    /// Returns why it cannot be recovered.
    #[must_use]
    pub fn obstacle(&self, state: &State) -> Option<ApiError> {
        let object = format!("volume {}", self.volume);
        if self.is_orphaned() {
            let name = self.document.text("metadata.name");
            let hint = format!("to give it to a claim, change the claimRef of the PersistentVolume {name}");
            return Some(ApiError::conflict(object, "belonged to a namespace that was deleted").hint(hint));
        }
        read_claim(state, &self.volume)?;
        let hint = format!(
            "run `gantry volume rm {}`, and then `gantry volume undelete {}`",
            self.volume,
            self.copy()
        );
        Some(ApiError::conflict(object, "exists again").hint(hint))
    }

    pub(crate) fn namespace(&self) -> &str {
        self.document.text("spec.claimRef.namespace")
    }

    /// Returns whether its namespace was deleted.
    pub(crate) fn is_orphaned(&self) -> bool {
        self.note.is_orphaned
    }

    /// Returns whether its claim was deleted while a service declared it. No empty volume then takes its place.
    pub(crate) fn was_in_use(&self) -> bool {
        self.note.was_in_use && !self.is_orphaned()
    }

    pub(crate) fn explain_wait(&self) -> String {
        format!(
            "the claim was deleted while in use: recover it with `gantry volume undelete {0}`, or start on an empty volume with \
             `gantry volume rm --now {0}`",
            self.copy()
        )
    }

    /// Withholds it from a later namespace of the same name.
    pub(crate) fn orphan(mut self, write: &mut Write<'_>) -> Result<(), Status> {
        self.note.is_orphaned = true;
        self.note.store(write, self.document)
    }

    /// Leaves it to its reclaim policy.
    pub(super) fn purge(self, write: &mut Write<'_>) -> Result<(), Status> {
        document::put(write, ResourceType::named(VOLUME), &self.into_original())
    }

    fn deleted_at(&self) -> Timestamp {
        self.note.deleted_at
    }

    fn into_original(mut self) -> Value {
        self.document.set(POLICY, self.note.policy.as_str());
        if let Some(annotations) = self.document.at_mut(ANNOTATIONS).as_object_mut() {
            annotations.retain(|key, _| key != NOTE);
        }
        self.document
    }

    /// Creates its claim again, and binds that.
    fn recover(self, write: &mut Write<'_>) -> Result<(), Status> {
        let key = ObjectKey::new(self.namespace(), self.document.text("spec.claimRef.name"));
        let size = self.requested_size().min(self.size());
        let mut claim = new_claim(write, &key, self.document.text(CLASS), size);
        for path in [LABELS, ANNOTATIONS] {
            for (name, value) in self.note.claim.string_map(path) {
                claim.at_mut(path)[name.as_str()] = value.into();
            }
        }
        let mut volume = self.into_original();
        volume.remove_at("spec.claimRef.uid");
        document::put(write, ResourceType::named(VOLUME), &volume)?;
        claim.set("spec.volumeName", volume.text("metadata.name"));
        for path in ["spec.accessModes", "spec.volumeMode", "spec.volumeAttributesClassName"] {
            claim.set_or_omit(path, volume.at(path).clone());
        }
        // Unlike `verbs::put`, this accepts a project's namespace that has ended with its last object.
        let put = Put {
            resource: ResourceType::named(CLAIM),
            subresource: "",
            old: None,
            new: &claim,
        };
        storage::Claims.put(write, put)?;
        storage::sync_claim(write, &[volume], &key)
    }
}

/// Returns the volumes in the trash, the most recently deleted first.
#[must_use]
pub fn entries(state: &State) -> Vec<Entry> {
    let volumes = document::read_all(state, VOLUME, None).into_iter();
    let mut entries: Vec<Entry> = volumes.filter_map(Entry::of).collect();
    entries.sort_by_key(|entry| Reverse(entry.deleted_at()));
    entries
}

/// Returns the entry with this [`Entry::copy`], or the latest of this volume.
pub(super) fn find(state: &State, name: &str) -> Result<Entry, ApiError> {
    let found = entries(state)
        .into_iter()
        .find(|entry| entry.volume == name || entry.copy() == name);
    found.ok_or_else(|| {
        ApiError::not_found(format!("volume {name}"), "has no deleted copy")
            .hint("`gantry volume ls --deleted` lists the copies that can be recovered")
    })
}

/// Recovers a volume, given its name or its [`Entry::copy`]. After an error, the write must be discarded.
///
/// # Errors
/// Fails if it is not in the trash, or has an [obstacle](Entry::obstacle).
pub fn undelete(write: &mut Write<'_>, name: &str) -> Result<(), ApiError> {
    let entry = find(write.state(), name)?;
    if let Some(obstacle) = entry.obstacle(write.state()) {
        return Err(obstacle);
    }
    let volume = entry.volume.clone();
    entry.recover(write).map_err(|status| refusal(name, &status))?;
    if write.state().csi_volume(&volume).is_none() {
        let error = ApiError::conflict(format!("volume {name}"), "cannot be bound to a claim");
        return Err(error.hint("`kubectl get pv` shows whether its PersistentVolume is being deleted"));
    }
    Ok(())
}

/// Returns the write that removes one expired volume from the trash, if there is any. `now` must not include a recent step of the clock.
#[must_use]
pub fn expire(state: &State, env: &dyn Env, now: Timestamp) -> Transaction {
    let principal = Principal::task(storage::stateful_sets::CLAIM_CREATOR);
    let mut expired = entries(state)
        .into_iter()
        .filter(|entry| has_expired(state, entry, now));
    let step = expired.find_map(|entry| {
        let mut write = Write::new(state, env, &principal, &[]);
        entry.purge(&mut write).ok()?;
        Some(write.finish().0)
    });
    step.unwrap_or_else(|| Transaction::new(env.now(), Vec::new()))
}

fn has_expired(state: &State, entry: &Entry, now: Timestamp) -> bool {
    // The history that a recovery has lost may have undeleted it.
    let may_be_outdated = state
        .recovery()
        .is_some_and(|recovery| entry.deleted_at() <= recovery.at);
    let is_awaited = entry.was_in_use() && !users(state, &entry.volume).is_empty();
    entry.expiry() <= now && !may_be_outdated && !is_awaited
}
