//! Splits files at boundaries that depend on the content, so that an insertion changes few chunks.
//!
//! The format allows any boundaries. A gear hash needs less work per byte than restic's Rabin fingerprint. Large files
//! that restic itself adds to the repository therefore share no chunks with these.

use std::io::Read;
use std::path::Path;

use gantry_env::{Env, System};

use crate::Result;
use crate::error::Context;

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

    /// Passes all of `input` to `emit`. `path` names the input in errors.
    pub fn split(
        &mut self,
        mut input: impl Read,
        path: &Path,
        mut emit: impl FnMut(&[u8]) -> Result<()>,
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
            let mut rest = &self.buffer[..];
            while rest.len() >= CHUNK_BYTES_MAX || (ended && !rest.is_empty()) {
                let (chunk, after) = rest.split_at(self.boundary(rest));
                emit(chunk)?;
                rest = after;
            }
            if ended {
                return Ok(());
            }
            self.buffer.drain(..self.buffer.len() - rest.len());
        }
    }

    fn boundary(&self, data: &[u8]) -> usize {
        let end = data.len().min(CHUNK_BYTES_MAX);
        let (mut position, mut hash) = (CHUNK_BYTES_MIN, 0_u64);
        while position < end {
            hash = (hash << 1).wrapping_add(self.table[data[position] as usize]);
            position += 1;
            if hash < BOUNDARY {
                return position;
            }
        }
        end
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
