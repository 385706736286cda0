//! A two-kilobyte digest of a node's assignment set, which lets a new leader send only what differs.
//!
//! Assignments are hashed by key into 256 buckets, each with a checksum. After a failover the leader resends only the
//! buckets whose checksums differ.
//!
//! **Invariant:** a bucket's checksum does not depend on the order in which assignments were added and removed.

use crate::assignment::AssignmentKey;
use crate::id_map::mix;

/// Number of buckets.
const BUCKETS: usize = 256;

/// The per-bucket checksums of an assignment set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssignmentDigest(Box<[u64; BUCKETS]>);

impl Default for AssignmentDigest {
    fn default() -> Self {
        Self(Box::new([0; BUCKETS]))
    }
}

/// A set of buckets; empty by default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BucketMask([u64; BUCKETS / 64]);

impl AssignmentDigest {
    /// Adds an assignment. The hash distinguishes it from other values under the same key.
    pub fn add(&mut self, key: &AssignmentKey, hash: u64) {
        let (bucket, term) = bucket_and_term(key, hash);
        self.0[bucket] = self.0[bucket].wrapping_add(term);
    }

    /// Removes a previously added assignment.
    pub fn remove(&mut self, key: &AssignmentKey, hash: u64) {
        let (bucket, term) = bucket_and_term(key, hash);
        self.0[bucket] = self.0[bucket].wrapping_sub(term);
    }

    /// Returns the buckets whose checksums are equal in both digests.
    #[must_use]
    pub fn matching_buckets(&self, other: &Self) -> BucketMask {
        let mut matching_buckets = BucketMask::default();
        let pairs = self.0.iter().zip(other.0.iter()).enumerate();
        for (bucket, _) in pairs.filter(|(_, (own, theirs))| own == theirs) {
            matching_buckets.0[bucket / 64] |= 1 << (bucket % 64);
        }
        matching_buckets
    }

    /// Returns the checksum of each bucket.
    #[must_use]
    pub fn to_words(&self) -> Vec<u64> {
        self.0.to_vec()
    }

    /// Returns the digest with these checksums, or `None` if the number of buckets is wrong.
    #[must_use]
    pub fn from_words(words: &[u64]) -> Option<Self> {
        words.try_into().ok().map(|sums| Self(Box::new(sums)))
    }
}

impl BucketMask {
    /// Returns whether the key's bucket is in the set.
    #[must_use]
    pub fn contains(&self, key: &AssignmentKey) -> bool {
        let (bucket, _) = bucket_and_term(key, 0);
        self.0[bucket / 64] >> (bucket % 64) & 1 == 1
    }

    /// Returns whether the set contains every bucket.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.0.iter().all(|word| *word == u64::MAX)
    }

    /// Returns whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    /// Returns a bit for each bucket, or no words for an empty set.
    #[must_use]
    pub fn to_words(&self) -> Vec<u64> {
        if self.is_empty() { Vec::new() } else { self.0.to_vec() }
    }

    /// Returns the set with these bits, or `None` if the number of buckets is wrong.
    #[must_use]
    pub fn from_words(words: &[u64]) -> Option<Self> {
        if words.is_empty() {
            return Some(Self::default());
        }
        words.try_into().ok().map(Self)
    }
}

/// Returns an assignment's bucket and its term in the checksum. If a server and an agent of different versions disagree
/// on these, more is resent than necessary.
fn bucket_and_term(key: &AssignmentKey, hash: u64) -> (usize, u64) {
    let (kind, id) = match key {
        AssignmentKey::Node => (1, 0),
        AssignmentKey::Replica(id) => (2, id.0),
        AssignmentKey::Frontend(id) => (3, id.0),
        AssignmentKey::Peer(id) => (4, id.0),
        AssignmentKey::Data(id) => (5, id.0),
        AssignmentKey::Route(id) => (6, id.0),
        AssignmentKey::Gateway(id) => (7, id.0),
    };
    // Peers are numerous and rarely change. They get their own buckets so that a service change does not resend them.
    let half = usize::from(matches!(key, AssignmentKey::Peer(_))) * BUCKETS / 2;
    let key = mix(mix(kind) ^ id);
    (half + key as usize % (BUCKETS / 2), mix(key ^ mix(hash)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeId, ReplicaId};
    use proptest::prelude::*;

    #[test]
    fn only_buckets_with_changed_assignments_differ() {
        let keys: Vec<AssignmentKey> = (0..1000).map(|id| AssignmentKey::Peer(NodeId(id))).collect();
        let mut actual = AssignmentDigest::default();
        keys.iter().rev().for_each(|key| actual.add(key, 7));
        let mut desired = AssignmentDigest::default();
        keys.iter().for_each(|key| desired.add(key, 7));
        assert!(keys.iter().all(|key| actual.matching_buckets(&desired).contains(key)));
        desired.remove(&keys[3], 7);
        desired.add(&keys[3], 8);
        let matching_buckets = actual.matching_buckets(&desired);
        let sent = keys.iter().filter(|key| !matching_buckets.contains(key)).count();
        assert!(!matching_buckets.contains(&keys[3]) && sent < 20, "{sent}");
        assert!(BucketMask::default().is_empty() && !BucketMask::default().contains(&keys[3]));
    }

    #[test]
    fn encodings_round_trip_and_truncated_input_is_rejected() {
        let mut digest = AssignmentDigest::default();
        digest.add(&AssignmentKey::Replica(ReplicaId(u64::MAX)), 1);
        let words = digest.to_words();
        assert_eq!(AssignmentDigest::from_words(&words).as_ref(), Some(&digest));
        assert!(
            [&words[1..], &[]]
                .map(AssignmentDigest::from_words)
                .iter()
                .all(Option::is_none)
        );
        let matching_buckets = digest.matching_buckets(&AssignmentDigest::default());
        assert_eq!(
            BucketMask::from_words(&matching_buckets.to_words()),
            Some(matching_buckets)
        );
        assert_eq!(BucketMask::from_words(&[]), Some(BucketMask::default()));
        assert_eq!(BucketMask::from_words(&[1; 31]), None);
    }

    proptest! {
        #[test]
        fn removal_cancels_addition(items in proptest::collection::vec((0u64..50, any::<u64>()), 0..60)) {
            let mut digest = AssignmentDigest::default();
            items.iter().for_each(|(id, hash)| digest.add(&AssignmentKey::Replica(ReplicaId(*id)), *hash));
            items.iter().rev().for_each(|(id, hash)| digest.remove(&AssignmentKey::Replica(ReplicaId(*id)), *hash));
            prop_assert_eq!(digest, AssignmentDigest::default());
        }
    }
}
