//! Splits files at boundaries that depend on the content, so that an insertion changes few chunks.
//!
//! The format allows any boundaries. A gear hash needs less work per byte than restic's Rabin fingerprint. Large files
//! that restic itself adds to the repository therefore share no chunks with these.

use std::io::Read;
use std::path::Path;
use std::sync::mpsc;

use gantry_env::{Env, System};

use crate::Result;
use crate::error::Context;
use crate::id::Id;

const CHUNK_BYTES_MIN: usize = 256 << 10;
pub const CHUNK_BYTES_MAX: usize = 4 << 20;

/// One hash in 2¹⁹ is below this, so the average chunk has 768 KiB.
const BOUNDARY: u64 = 1 << (64 - 19);

pub struct Chunker {
    table: [u64; 256],
    buffer: Vec<u8>,
}

impl Chunker {
    pub fn new(table: [u64; 256]) -> Self {
        Self {
            table,
            buffer: Vec::with_capacity(2 * CHUNK_BYTES_MAX),
        }
    }

    /// Passes all of `input` to `emit`, with the ID of each chunk. `path` names the input in errors.
    pub fn split(
        &mut self,
        mut input: impl Read,
        path: &Path,
        mut emit: impl FnMut(&[u8], Id) -> Result<()>,
    ) -> Result<()> {
        self.buffer.clear();
        loop {
            let room = 2 * CHUNK_BYTES_MAX - self.buffer.len();
            let ended = input
                .by_ref()
                .take(room as u64)
                .read_to_end(&mut self.buffer)
                .context("read", path)?
                < room;
            let mut used = 0;
            for (chunk, id) in self.identify(ended) {
                emit(chunk, id)?;
                used += chunk.len();
            }
            if ended {
                return Ok(());
            }
            self.buffer.drain(..used);
        }
    }

    /// Returns the complete chunks of the buffer. A second thread hashes them while the next boundaries are found.
    fn identify(&self, ended: bool) -> Vec<(&[u8], Id)> {
        let mut rest = &self.buffer[..];
        let chunks = std::iter::from_fn(|| {
            let is_complete = rest.len() >= CHUNK_BYTES_MAX || (ended && !rest.is_empty());
            is_complete.then(|| rest.split_off(..self.boundary(rest)))?
        });
        let with_id = |chunk| (chunk, Id::of(chunk));
        if self.buffer.len() < CHUNK_BYTES_MAX {
            return chunks.map(with_id).collect();
        }
        std::thread::scope(|scope| {
            let (sender, receiver) = mpsc::sync_channel(2 * CHUNK_BYTES_MAX / CHUNK_BYTES_MIN);
            let hashing = scope.spawn(move || receiver.into_iter().map(with_id).collect());
            chunks.for_each(|chunk| sender.send(chunk).unwrap_or_default());
            drop(sender);
            hashing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn boundary(&self, data: &[u8]) -> usize {
        let end = data.len().min(CHUNK_BYTES_MAX);
        let mut hash = 0_u64;
        let found = data
            .get(CHUNK_BYTES_MIN..end)
            .unwrap_or_default()
            .iter()
            .position(|byte| {
                hash = (hash << 1).wrapping_add(self.table[*byte as usize]);
                hash < BOUNDARY
            });
        found.map_or(end, |position| CHUNK_BYTES_MIN + position + 1)
    }
}

/// Returns a random irreducible polynomial of degree 53 over GF(2), which restic requires in `config`.
pub fn random_polynomial() -> u64 {
    const DEGREE: u32 = 53;
    const X: u64 = 0b10;
    loop {
        let candidate = System.random_below(1 << DEGREE) | 1 << DEGREE | 1;
        let square = |value: u64| {
            (0..DEGREE).rev().fold(0, |product: u64, bit| {
                let product = product << 1 ^ (value * (value >> bit & 1));
                product ^ (candidate * (product >> DEGREE))
            })
        };
        // x^(2^53) - x is the product of the irreducible polynomials of degree 1 and 53, because 53 is prime.
        if (0..DEGREE).fold(X, |power, _| square(power)) == X {
            return candidate;
        }
    }
}
