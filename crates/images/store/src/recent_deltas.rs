//! The deltas that this node has recently made for others.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use gantry_image_spec::Descriptor;
use gantry_model::Digest;

use crate::keyed_lock::KeyedLock;

/// The answers to recent requests by the digest of the request, oldest first.
type Answers = VecDeque<(Digest, Option<Descriptor>)>;

/// Lets all nodes of a rollout share one pass over the layer.
#[derive(Debug, Default)]
pub(crate) struct RecentDeltas {
    answers: Mutex<Answers>,
    /// The requests that are being answered.
    pub(crate) requests: KeyedLock,
}

impl RecentDeltas {
    pub(crate) fn answers(&self) -> MutexGuard<'_, Answers> {
        // Poisoning is harmless: any entry may be missing.
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
