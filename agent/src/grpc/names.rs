//! Synchronizes local image names with the cluster: on every new session, and shortly after the inventory changes while
//! there are unacknowledged names.
//!
//! **Invariant:** a name is removed only when the cluster reports that it no longer has it.

use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::RemoveImageRequest;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::NodeService;
use super::engine::images;
use crate::host::{blocking, faults};
use crate::limits::{NAME_SYNC_DELAY, NAME_SYNC_RETRY};

/// Synchronizes names until shutdown. `sessions` changes with each new session.
pub(crate) async fn sync(service: &NodeService, mut sessions: watch::Receiver<u64>, shutdown: &CancellationToken) {
    let mut inventory = service.images.inventory();
    let mut delay = NAME_SYNC_DELAY;
    let mut has_failed = false;
    loop {
        let clock = &service.shared.clock;
        let has_unsynced = service.images.has_unsynced_names();
        let at = (has_unsynced || has_failed).then(|| clock.now().after(delay));
        let next = tokio::select! {
            () = shutdown.cancelled() => return,
            opened = sessions.changed() => match opened {
                Ok(()) => NAME_SYNC_DELAY,
                Err(_) => return,
            },
            changed = inventory.changed() => match changed {
                // New names are usually reported by the operation that created them.
                Ok(()) => {
                    delay = NAME_SYNC_DELAY;
                    continue;
                }
                Err(_) => return,
            },
            () = clock.sleep_until(at) => NAME_SYNC_RETRY,
        };
        let synced = shutdown.run_until_cancelled(sync_once(service)).await;
        let Some(synced) = synced else { return };
        faults::record_call("synchronize image names", &synced);
        delay = match synced {
            Ok(()) => next,
            // Doubles with each failure, except that a new session starts over.
            Err(_) => next.min(delay.doubled(1)),
        };
        has_failed = synced.is_err();
    }
}

/// Records which local names are now cluster tags, and removes those that the cluster no longer has.
async fn sync_once(service: &NodeService) -> Result<(), ApiError> {
    let images = service.images.clone();
    let request = blocking(move || images.sync_request()).await;
    if request.known.is_empty() && request.created.is_empty() {
        return Ok(());
    }
    for image in service.images.sync_names(&request).await? {
        tracing::info!(image, "removing image name that was deleted from the cluster");
        let removal = RemoveImageRequest {
            image: image.clone(),
            force: false,
        };
        match images::remove_for_cluster(service, removal).await {
            Ok(_) => {}
            Err(error) if error.code == ErrorCode::NotFound => {}
            // The next session retries the removal.
            Err(error) => {
                tracing::warn!(%error, image, "failed to remove image name that was deleted from the cluster")
            }
        }
    }
    Ok(())
}
