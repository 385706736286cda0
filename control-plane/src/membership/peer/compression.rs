//! Zstandard for the transactions and snapshot chunks that the leader sends.

use std::cell::RefCell;

use bytes::Bytes;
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

/// Returns the compressed chunk, or `None` if it is to be sent as it is.
pub fn compress_chunk(chunk: &[u8]) -> Option<Bytes> {
    compress(chunk).map(Bytes::from)
}

/// Like [`compress_chunk`], but compresses a proposal only once for all followers.
pub fn compress_proposal(proposal: &Proposal) -> Option<Bytes> {
    proposal.compressed(compress).map(Bytes::copy_from_slice)
}

/// Returns an upper bound on the size of what [`decompress`] returns for a payload.
pub fn original_size(compressed: &[u8]) -> u64 {
    zstd::zstd_safe::get_frame_content_size(compressed)
        .ok()
        .flatten()
        .unwrap_or(0)
}

/// Returns the original of a compressed payload.
pub fn decompress(compressed: &[u8]) -> Result<Vec<u8>, DecodeError> {
    match zstd::zstd_safe::get_frame_content_size(compressed) {
        Ok(Some(bytes)) if bytes <= PROPOSAL_BYTES_MAX as u64 => {
            let original = DECOMPRESSOR.with_borrow_mut(|context| context.decompress(compressed, bytes as usize));
            original.map_err(DecodeError::new)
        }
        Ok(_) | Err(_) => Err(DecodeError::new("the compressed payload is malformed or too large")),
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

    use super::*;

    #[test]
    fn a_truncated_payload_does_not_affect_the_next_one() {
        let payload = vec![7; 4096];
        let compressed = compress(&payload).unwrap();
        assert!(decompress(&compressed[..compressed.len() - 1]).is_err());
        assert_eq!(decompress(&compressed), Ok(payload));
    }

    #[test]
    fn a_payload_that_expands_beyond_the_limit_is_rejected() {
        let compressed = compress(&vec![0; PROPOSAL_BYTES_MAX + 1]).unwrap();
        assert!(decompress(&compressed).is_err());
    }
}
