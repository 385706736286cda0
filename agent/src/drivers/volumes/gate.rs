//! Keeps containers and users away from volumes that are sealed, still arriving, or retired. Cancels the backup of a
//! volume that is sealed or removed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use gantry_lifecycle::Failure;
use gantry_model::MoveId;
use gantry_model::volume_copy::RetiredName;
use gantry_model::volume_move::Transfer;
use tokio::sync::watch;

/// The volume names that moves have reserved on this node. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct MoveGate {
    reserved: watch::Sender<BTreeMap<MoveId, Transfer>>,
    activities: Arc<Mutex<Vec<Weak<Activity>>>>,
}

/// The backup or the removal of a volume, which lasts until it is dropped.
#[derive(Debug)]
pub(crate) struct Activity {
    volume: String,
    /// Set if the volume is reserved or has another activity. Only a backup stops because of it.
    pub(crate) is_cancelled: AtomicBool,
}

impl MoveGate {
    /// Reserves or releases the names of a transfer.
    pub(crate) fn set_reserved(&self, transfer: &Transfer, is_reserved: bool) {
        self.reserved.send_if_modified(|reserved| match is_reserved {
            true => reserved.insert(transfer.id, transfer.clone()).is_none(),
            false => reserved.remove(&transfer.id).is_some(),
        });
        let activities = self.activities.lock().unwrap_or_else(PoisonError::into_inner);
        cancel(&activities, |volume| is_reserved && transfer.includes(volume));
    }

    /// Registers a backup or a removal. It and any other activity of the volume cancel each other.
    pub(crate) fn begin(&self, volume: &str) -> Arc<Activity> {
        let mut activities = self.activities.lock().unwrap_or_else(PoisonError::into_inner);
        activities.retain(|activity| activity.strong_count() > 0);
        let activity = Arc::new(Activity {
            volume: volume.to_string(),
            is_cancelled: cancel(&activities, |other| other == volume).into(),
        });
        activities.push(Arc::downgrade(&activity));
        activity
    }

    /// Fails if the volume must not be created, mounted or changed.
    pub(crate) fn check(&self, name: &str) -> Result<(), Failure> {
        if let Some(RetiredName { kind, volume, .. }) = RetiredName::parse(name) {
            return Err(Failure {
                reason: format!("{name} is the {kind} of volume {volume}: recover it with `gantry volume undelete`"),
                retryable: false,
            });
        }
        self.check_unreserved(name)
    }

    /// Fails if a move has reserved the name.
    pub(crate) fn check_unreserved(&self, name: &str) -> Result<(), Failure> {
        let reserves = |transfer: &Transfer| transfer.includes(name) || transfer.adopts(name);
        match self.reserved.borrow().values().any(reserves) {
            true => Err(Failure {
                reason: format!("volume {name} is moving between nodes: wait for the move, or cancel it"),
                retryable: true,
            }),
            false => Ok(()),
        }
    }

    /// Waits until none of the names is reserved. The prefix of a slot stands for its anonymous volumes.
    pub(crate) async fn wait_for(&self, names: &[String]) {
        let is_needed = |transfer: &Transfer| names.iter().any(|name| transfer.includes(name));
        let mut reserved = self.reserved.subscribe();
        // The sender is `self`, so the channel stays open.
        drop(reserved.wait_for(|reserved| !reserved.values().any(is_needed)).await);
    }
}

/// Cancels the activities of the selected volumes, and returns whether there were any.
fn cancel(activities: &[Weak<Activity>], is_selected: impl Fn(&str) -> bool) -> bool {
    let mut has_any = false;
    for activity in activities
        .iter()
        .filter_map(Weak::upgrade)
        .filter(|activity| is_selected(&activity.volume))
    {
        activity.is_cancelled.store(true, Ordering::SeqCst);
        has_any = true;
    }
    has_any
}
