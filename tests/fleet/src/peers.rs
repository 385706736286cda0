//! Compact storage of the peers known to each agent. Every agent receives every peer, which is quadratic within one
//! process, so each assignment is decoded once and agents store only its hash.

use gantry_model::assignment::AssignmentKey;
use gantry_model::id_map::IdMap;

/// The peers received by any agent in the process.
#[derive(Debug, Default)]
pub struct Directory {
    keys: Vec<AssignmentKey>,
    indices: IdMap<AssignmentKey, usize>,
    by_hash: IdMap<u64, usize>,
}

impl Directory {
    /// Returns the index and key of the peer whose assignment has this hash.
    pub fn find(&self, hash: u64) -> Option<(usize, AssignmentKey)> {
        self.by_hash.get(&hash).map(|index| (*index, self.keys[*index]))
    }

    /// Registers a peer and its hash, if any, and returns its index.
    pub fn register(&mut self, key: AssignmentKey, hash: Option<u64>) -> usize {
        let index = *self.indices.entry(key).or_insert(self.keys.len());
        if index == self.keys.len() {
            self.keys.push(key);
        }
        self.by_hash.extend(hash.map(|hash| (hash, index)));
        index
    }

    /// Returns the peers' keys, by index.
    pub fn keys(&self) -> &[AssignmentKey] {
        &self.keys
    }
}

/// One agent's peer hashes, by index; 0 means none.
#[derive(Debug, Default)]
pub struct Peers(Vec<u64>);

impl Peers {
    /// Sets a peer's hash and returns the previous one.
    pub fn replace(&mut self, index: usize, hash: Option<u64>) -> Option<u64> {
        self.0.resize(self.0.len().max(index + 1), 0);
        Some(std::mem::replace(&mut self.0[index], hash.unwrap_or(0))).filter(|previous| *previous != 0)
    }
}
