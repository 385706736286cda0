//! Recognizes the chunks that an earlier pass of the same backup has read, several times faster than splitting and hashing them again.
//!
//! A fingerprint is GMAC (NIST SP 800-38D) with a constant nonce, used as a universal hash function. Writers cannot construct a
//! collision, because the key is random and neither it nor a fingerprint leaves the process and its unnamed temporary files.

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

use crate::id::Id;

/// A chunk as a pass has read it, or as a snapshot has it.
#[derive(Serialize, Deserialize)]
pub struct KnownChunk {
    pub id: Id,
    pub bytes: u64,
    /// `None` until this backup has read the chunk.
    pub fingerprint: Option<Fingerprint>,
}

pub type Fingerprint = [u8; 16];

/// The key of one backup.
pub struct Fingerprinter(LessSafeKey);

impl Fingerprinter {
    pub fn new() -> Self {
        let key = UnboundKey::new(&AES_128_GCM, &crate::crypto::random::<16>());
        Self(LessSafeKey::new(key.expect("the key has 128 bits")))
    }

    pub fn of(&self, chunk: &[u8]) -> Fingerprint {
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let tag = self.0.seal_in_place_separate_tag(nonce, Aad::from(chunk), &mut []);
        let tag = tag.expect("a chunk is within the limits of GCM");
        tag.as_ref().try_into().expect("a GCM tag has 16 bytes")
    }
}
