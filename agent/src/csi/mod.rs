//! The node's half of the Container Storage Interface. See `docs/design/csi.md`.
//!
//! A replica requests a [`Publication`] of each of its volumes. `volume` decides which calls that takes, and one task per volume makes
//! them (`csi_tasks`), to the registered drivers. When the replica has ended, the same task undoes them.
//!
//! **Invariant:** a stage or publish is in the `journal` before it is made, and undoing it needs neither a server nor the replica.
//! **Invariant:** the state is never locked during I/O, so a driver that hangs blocks only the volume of that call.

pub(crate) mod journal;
pub(crate) mod paths;
pub(crate) mod plugin;
mod publication;
pub(crate) mod recovery;
pub(crate) mod state;
pub(crate) mod stats;
#[cfg(test)]
mod tests;
pub(crate) mod volume;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use gantry_lifecycle::Failure;
use gantry_model::ReplicaId;
use gantry_model::csi::{CsiAssignment, CsiVolumeId};
use tokio::sync::watch;

use crate::host::blocking;
pub(crate) use publication::Publication;
use state::State;

/// How long a replica waits for its volumes before its status gives the reason, so that a usual start causes no warning.
const QUIET_WAIT: Duration = Duration::from_secs(3);

/// How long a backup or a restore waits for its volume before it learns the reason. A call in progress continues.
const OPEN_WAIT: Duration = Duration::from_secs(30);

/// The CSI drivers and volumes of the node.
#[derive(Clone, Default)]
pub struct CsiVolumes {
    pub(crate) state: watch::Sender<State>,
}

/// A volume that stays published until this is dropped.
pub(crate) struct OpenVolume {
    volumes: CsiVolumes,
    id: CsiVolumeId,
    path: PathBuf,
}

impl CsiVolumes {
    /// Takes the assignment that the leader has sent in the current session.
    pub(crate) fn follow(&self, assignment: Option<Arc<CsiAssignment>>) {
        let assignment = assignment.unwrap_or_default();
        self.state.send_if_modified(|state| {
            let is_changed = !state.is_current || state.assignment != assignment;
            state.is_current = true;
            state.assignment = assignment;
            is_changed
        });
    }

    /// Takes an assignment from the disk or an ended session, whose attachments allow no call.
    pub(crate) fn follow_outdated(&self, assignment: Option<Arc<CsiAssignment>>) {
        self.state.send_modify(|state| {
            state.is_current = false;
            state.assignment = assignment.unwrap_or_default();
        });
    }

    /// Requests the volumes of a replica until [`Self::release`], and checks that they are mounted.
    pub(crate) async fn publish(&self, publications: &[Publication]) -> Result<(), Failure> {
        for publication in publications {
            publication.check_names()?;
            publication.check_target(publications)?;
            self.verify(publication).await;
            self.state.send_modify(|state| state.request(publication));
        }
        self.wait_for(publications, QUIET_WAIT).await
    }

    /// Lets go of the volumes of a replica whose containers have stopped.
    pub(crate) fn release(&self, replica: ReplicaId) {
        self.state.send_if_modified(|state| state.release(replica));
    }

    /// Publishes the volume of a claim for the agent itself, or shares a replica's publication. Returns `None` if the node has no
    /// attachment for it.
    pub(crate) async fn open(&self, claim: &str) -> Result<Option<OpenVolume>, Failure> {
        let mut opened = Ok(None);
        self.state.send_if_modified(|state| {
            opened = state.open(claim);
            matches!(opened, Ok(Some(_)))
        });
        let Some(publication) = opened? else { return Ok(None) };
        let volume = OpenVolume {
            volumes: self.clone(),
            id: publication.volume.id.clone(),
            path: publication.target.clone(),
        };
        self.verify(&publication).await;
        self.wait_for(&[publication], OPEN_WAIT).await?;
        Ok(Some(volume))
    }

    /// Returns the group that the node has to give the files of a volume to.
    pub(crate) fn group_to_apply(&self, publication: &Publication) -> Option<u32> {
        self.state.borrow().group_to_apply(publication)
    }

    /// Returns whether a volume is requested, or may be mounted.
    pub(crate) fn has_volumes(&self) -> bool {
        !self.state.borrow().volumes.is_empty()
    }

    /// Resolves when all volumes are unstaged.
    pub(crate) async fn all_unstaged(&self) {
        self.until(|state| state.volumes.is_empty()).await;
    }

    /// Has a publication repeated if its mount has vanished. Its user would otherwise write to the node's own disk.
    async fn verify(&self, publication: &Publication) {
        let is_published = self.state.borrow().is_published(publication);
        let checked = publication.clone();
        if is_published && !blocking(move || checked.is_mounted()).await {
            self.update(&publication.volume.id, |volume| volume.lose_mount(&publication.target));
        }
    }

    async fn wait_for(&self, publications: &[Publication], limit: Duration) -> Result<(), Failure> {
        let published = self.until(|state| publications.iter().all(|publication| state.is_published(publication)));
        let _ = tokio::time::timeout(limit, published).await;
        let state = self.state.borrow();
        match publications.iter().find(|publication| !state.is_published(publication)) {
            Some(missing) => Err(missing.failure(&state.obstacle(missing))),
            None => Ok(()),
        }
    }

    pub(crate) async fn until(&self, condition: impl FnMut(&State) -> bool) {
        let mut changes = self.state.subscribe();
        drop(changes.wait_for(condition).await);
    }

    pub(crate) fn update(&self, id: &CsiVolumeId, change: impl FnOnce(&mut volume::Volume)) {
        self.state
            .send_if_modified(|state| state.volumes.get_mut(id).map(change).is_some());
    }
}

impl OpenVolume {
    /// Returns the root of its file system.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for OpenVolume {
    fn drop(&mut self) {
        self.volumes.update(&self.id, |volume| volume.close(&self.path));
    }
}
