//! The blobs that this node is receiving from other nodes.
//!
//! **Invariant:** there is one transfer per blob, whichever replicas, images and pins need it. It is cancelled when the last of them
//! stops waiting, and a later one resumes it.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use gantry_image_store::{Descriptor, IncomingBlob, Store};
use gantry_model::{ApiError, Digest};
use gantry_rpc::task;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::download::{Download, check_disk_space};
use super::peers::{Origin, Peers};

/// A download that runs for as long as it is referenced.
pub(super) struct Transfer {
    pub(super) incoming: Arc<IncomingBlob>,
    /// The bytes that have arrived.
    pub(super) position: Arc<AtomicU64>,
    outcome: watch::Receiver<Option<Result<(), ApiError>>>,
    _task: AbortOnDropHandle<()>,
}

impl Transfer {
    /// Waits until the blob is stored.
    pub(super) async fn finished(&self) -> Result<(), ApiError> {
        let mut outcome = self.outcome.clone();
        let outcome = outcome
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|outcome| outcome.clone());
        outcome.unwrap_or_else(|| Err(ApiError::internal("image transfer", "ended without a result")))
    }

    fn is_running(&self) -> bool {
        self.outcome.borrow().is_none()
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        // The task may not have reached the store, which otherwise ends the readers.
        self.incoming.abandon();
    }
}

/// The transfers by blob. Clones share the same state.
#[derive(Clone)]
pub(super) struct Transfers {
    store: Arc<Store>,
    peers: Peers,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    by_blob: BTreeMap<Digest, Weak<Transfer>>,
    /// See [`Download::link`].
    link: Arc<()>,
}

impl State {
    fn running(&self, blob: Digest) -> Option<Arc<Transfer>> {
        self.by_blob
            .get(&blob)?
            .upgrade()
            .filter(|transfer| transfer.is_running())
    }
}

impl Transfers {
    pub(super) fn new(store: Arc<Store>, peers: Peers) -> Self {
        let state = Arc::default();
        Self { store, peers, state }
    }

    /// Joins the transfer of a blob, or starts it. Returns `None` if the blob is stored.
    ///
    /// # Errors
    /// Fails if the blob does not fit on the disk.
    pub(super) fn join(&self, blob: &Descriptor, origin: &Origin) -> Result<Option<Arc<Transfer>>, ApiError> {
        let mut state = self.state();
        let running = state.running(blob.digest);
        if running.is_some() || self.store.blob_size(blob.digest).is_some() {
            return Ok(running);
        }
        check_disk_space(&self.store, std::slice::from_ref(blob))?;
        let download = Download {
            store: Arc::clone(&self.store),
            peers: self.peers.clone(),
            blob: blob.clone(),
            origin: origin.clone(),
            position: Arc::default(),
            link: Arc::clone(&state.link),
            repairs: 0,
            reference: None,
        };
        let incoming = Arc::<IncomingBlob>::default();
        let (finished, outcome) = watch::channel(None);
        let transfer = Arc::new(Transfer {
            incoming: Arc::clone(&incoming),
            position: Arc::clone(&download.position),
            outcome,
            _task: AbortOnDropHandle::new(task::spawn(async move {
                finished.send_replace(Some(download.run(incoming).await));
            })),
        });
        state.by_blob.retain(|_, transfer| transfer.strong_count() > 0);
        state.by_blob.insert(blob.digest, Arc::downgrade(&transfer));
        Ok(Some(transfer))
    }

    /// Ensures that a blob is stored.
    pub(super) async fn fetch(&self, blob: &Descriptor, origin: &Origin) -> Result<(), ApiError> {
        match self.join(blob, origin)? {
            Some(transfer) => transfer.finished().await,
            None => Ok(()),
        }
    }

    /// Returns a blob that is arriving. Reading it does not keep its transfer alive.
    pub(super) fn incoming(&self, blob: Digest) -> Option<Arc<IncomingBlob>> {
        let transfer = self.state().running(blob)?;
        Some(Arc::clone(&transfer.incoming))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Poisoning is harmless: single insertions and removals keep the map consistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
