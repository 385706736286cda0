//! [`Feature::CompressedReplication`]: Zstandard for the transactions and snapshot chunks that the leader sends.

use std::cell::RefCell;

use bytes::Bytes;
use gantry_model::version::{Feature, VersionRange};
use gantry_proto::DecodeError;
use gantry_raft::PROPOSAL_BYTES_MAX;
use gantry_raft::wire::Proposal;
use zstd::bulk::{Compressor, Decompressor};

/// Smaller payloads fit into one packet anyway.
const COMPRESSED_BYTES_MIN: usize = 1024;

/// The fastest regular level, because every write waits for it.
const LEVEL: i32 = 1;

// Reused, because a context is much larger than a typical entry.
thread_local! {
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = RefCell::new(Compressor::new(LEVEL).ok());
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Whether compressed payloads may be sent to a server, or are accepted by this one.
#[derive(Debug, Clone, Copy)]
pub struct Compression {
    is_supported: bool,
}

impl Compression {
    /// Returns the compression of a server with these versions.
    pub const fn of(versions: VersionRange) -> Self {
        Self {
            is_supported: versions.supports(Feature::CompressedReplication),
        }
    }

    /// Returns the compression between this server and a peer, whose versions may be unknown.
    pub fn between(own: VersionRange, peer: Option<VersionRange>) -> Self {
        Self {
            is_supported: Self::of(own).is_supported && peer.is_some_and(|peer| Self::of(peer).is_supported),
        }
    }

    /// Returns the compressed payload, or `None` if it is to be sent as it is.
    pub fn compress(self, payload: &[u8]) -> Option<Bytes> {
        if !self.is_supported {
            return None;
        }
        compress(payload).map(Bytes::from)
    }

    /// Like [`Self::compress`], but compresses a proposal only once for all followers.
    pub fn compress_proposal(self, proposal: &Proposal) -> Option<Bytes> {
        if !self.is_supported {
            return None;
        }
        proposal.compressed(compress).map(Bytes::copy_from_slice)
    }

    /// Returns an upper bound on the size of what [`Self::decompress`] returns for a payload.
    pub fn original_size(compressed: &[u8]) -> u64 {
        zstd::zstd_safe::get_frame_content_size(compressed)
            .ok()
            .flatten()
            .unwrap_or(0)
    }

    /// Returns the original of a compressed payload.
    pub fn decompress(self, compressed: &[u8]) -> Result<Vec<u8>, DecodeError> {
        if !self.is_supported {
            return Err(DecodeError::new("this server does not support compressed replication"));
        }
        match zstd::zstd_safe::get_frame_content_size(compressed) {
            Ok(Some(bytes)) if bytes <= PROPOSAL_BYTES_MAX as u64 => {
                let original = DECOMPRESSOR.with_borrow_mut(|context| context.decompress(compressed, bytes as usize));
                original.map_err(DecodeError::new)
            }
            Ok(_) | Err(_) => Err(DecodeError::new("the compressed payload is malformed or too large")),
        }
    }
}

fn compress(payload: &[u8]) -> Option<Vec<u8>> {
    if payload.len() < COMPRESSED_BYTES_MIN {
        return None;
    }
    let compressed = COMPRESSOR.with_borrow_mut(|context| context.as_mut()?.compress(payload).ok())?;
    (compressed.len() < payload.len()).then_some(compressed)
}

#[cfg(test)]
mod tests {
    use gantry_model::version::ClusterVersion;

    use super::*;

    const OLD: VersionRange = VersionRange::up_to(ClusterVersion::BASE);
    const NEW: VersionRange = VersionRange::CURRENT;

    #[test]
    fn compression_needs_both_sides_and_an_older_server_refuses_it() {
        let payload = vec![7; 4096];
        for (own, peer) in [(NEW, None), (NEW, Some(OLD)), (OLD, Some(NEW))] {
            assert_eq!(Compression::between(own, peer).compress(&payload), None);
        }
        let compressed = Compression::between(NEW, Some(NEW)).compress(&payload).unwrap();
        assert_eq!(Compression::of(NEW).decompress(&compressed), Ok(payload));
        assert!(Compression::of(OLD).decompress(&compressed).is_err());
    }

    #[test]
    fn a_truncated_payload_does_not_affect_the_next_one() {
        let (compression, payload) = (Compression::of(NEW), vec![7; 4096]);
        let compressed = compression.compress(&payload).unwrap();
        assert!(compression.decompress(&compressed[..compressed.len() - 1]).is_err());
        assert_eq!(compression.decompress(&compressed), Ok(payload));
    }

    #[test]
    fn a_payload_that_expands_beyond_the_limit_is_rejected() {
        let compressed = Compression::of(NEW).compress(&vec![0; PROPOSAL_BYTES_MAX + 1]).unwrap();
        assert!(Compression::of(NEW).decompress(&compressed).is_err());
    }
}
