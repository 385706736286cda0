//! The addresses that servers have announced. They take precedence over the Raft membership, because recording a new address there
//! may need the server that has moved, and because openraft keeps a follower's first address for the whole term.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use gantry_env::{Env, System};
use gantry_model::ServerId;

/// The announced addresses, including this server's own.
#[derive(Debug)]
pub struct PeerAddresses {
    /// Distinguishes this process from another with the same identity.
    pub instance: u64,
    announced: Mutex<BTreeMap<ServerId, String>>,
}

impl Default for PeerAddresses {
    fn default() -> Self {
        Self {
            instance: System.random_u64(),
            announced: Mutex::default(),
        }
    }
}

impl PeerAddresses {
    /// Returns the announced address of a server, or else the `stored` one.
    pub fn resolve(&self, server: ServerId, stored: &str) -> String {
        let announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        announced.get(&server).map_or(stored, String::as_str).to_string()
    }

    /// Records the address of a server.
    pub fn set(&self, server: ServerId, address: &str) {
        let mut announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        announced.insert(server, address.to_string());
    }
}
