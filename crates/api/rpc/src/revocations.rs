//! The revocation list of this process, shared by its listener and its outgoing connections.
//!
//! This is a deny list: an identity that is not on it is accepted, so a lagging server never rejects a new member.

use gantry_env::{Env, System};
use gantry_model::object::RevocationList;
use tokio::sync::watch;

/// A handle to the list. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Revocations {
    list: watch::Sender<RevocationList>,
    /// Changes with each step of a CA rotation, which ends by revoking a root.
    ca_generation: watch::Sender<u64>,
}

impl Revocations {
    /// Adds entries. Open connections of the added identities are closed.
    pub fn merge(&self, update: RevocationList) {
        /// A shorter list keeps its expired entries, which a clock that is ahead would drop while their certificates are valid.
        const KEPT_MAX: usize = 10_000;
        self.list.send_modify(|list| {
            let now = (list.entries.len() > KEPT_MAX).then(|| System.now());
            list.merge(update, now.unwrap_or_default());
        });
    }

    /// Returns whether the identity is revoked.
    #[must_use]
    pub fn contains(&self, id: &str) -> bool {
        self.list.borrow().contains(id)
    }

    /// Returns the state revision of the latest known revocation.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.list.borrow().revision
    }

    /// Returns a receiver that is notified of every update.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<RevocationList> {
        self.list.subscribe()
    }

    /// Publishes the cluster's CA generation to this process.
    pub fn announce_ca(&self, generation: u64) {
        self.ca_generation
            .send_if_modified(|known| std::mem::replace(known, generation) != generation);
    }

    /// Returns a receiver of the CA generation, which is 0 until a rotation is announced.
    #[must_use]
    pub fn ca_generation(&self) -> watch::Receiver<u64> {
        self.ca_generation.subscribe()
    }

    /// Completes when the identity is revoked.
    pub(crate) async fn revoked(&self, id: &str) {
        // Cannot fail: `self` holds a sender.
        let _ = self.subscribe().wait_for(|list| list.contains(id)).await;
    }
}
