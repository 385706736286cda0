//! Detects the key sequence with which a user leaves a terminal without ending its process.

use gantry_model::ApiError;

/// Docker's default detach sequence.
pub const DEFAULT_DETACH_KEYS: &str = "ctrl-p,ctrl-q";

/// Detects a key sequence in the input.
#[derive(Debug, Clone)]
pub struct DetachKeys {
    sequence: Vec<u8>,
    matched: usize,
}

/// Input with the detach sequence removed.
#[derive(Debug, PartialEq, Eq)]
pub struct FilteredInput {
    /// The bytes to forward to the container.
    pub bytes: Vec<u8>,
    /// Whether the sequence was completed.
    pub detach: bool,
}

impl DetachKeys {
    /// Returns a filter that passes all input through.
    #[must_use]
    pub const fn none() -> Self {
        Self {
            sequence: Vec::new(),
            matched: 0,
        }
    }

    /// Parses comma-separated keys. Each is a single character, or `ctrl-` followed by one of a–z, `@`, `[`, `\`, `]`,
    /// `^` or `_`.
    ///
    /// # Errors
    /// Fails if a key is invalid.
    pub fn parse(text: &str) -> Result<Self, ApiError> {
        let key = |word: &str| match word.as_bytes() {
            [byte] => Some(*byte),
            [b'c', b't', b'r', b'l', b'-', byte @ (b'a'..=b'z')] => Some(byte - b'a' + 1),
            [b'c', b't', b'r', b'l', b'-', byte @ (b'@' | b'['..=b'_')] => Some(byte - b'@'),
            _ => None,
        };
        let sequence: Option<Vec<u8>> = match text {
            "" => Some(Vec::new()),
            text => text.split(',').map(key).collect(),
        };
        let sequence = sequence.ok_or_else(|| {
            ApiError::invalid(format!("detach keys '{text}'"), "invalid key sequence")
                .hint("use comma-separated keys, such as ctrl-p,ctrl-q")
        })?;
        Ok(Self { sequence, matched: 0 })
    }

    pub(crate) fn sequence(&self) -> &[u8] {
        &self.sequence
    }

    /// Filters input. A prefix of the sequence is held back until the next key completes or breaks it.
    pub fn filter(&mut self, typed: &[u8]) -> FilteredInput {
        let mut bytes = Vec::with_capacity(typed.len());
        for byte in typed {
            if self.sequence.get(self.matched) == Some(byte) {
                self.matched += 1;
                if self.matched == self.sequence.len() {
                    self.matched = 0;
                    return FilteredInput { bytes, detach: true };
                }
                continue;
            }
            bytes.extend_from_slice(&self.sequence[..self.matched]);
            self.matched = usize::from(self.sequence.first() == Some(byte));
            if self.matched == 0 {
                bytes.push(*byte);
            }
        }
        FilteredInput { bytes, detach: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(bytes: &[u8], detach: bool) -> FilteredInput {
        FilteredInput {
            bytes: bytes.to_vec(),
            detach,
        }
    }

    #[test]
    fn sequence_detaches_and_other_input_passes_through() {
        let mut keys = DetachKeys::parse(DEFAULT_DETACH_KEYS).expect("the default");
        assert_eq!(keys.filter(b"ls\n"), typed(b"ls\n", false));
        assert_eq!(keys.filter(b"a\x10"), typed(b"a", false));
        assert_eq!(keys.filter(b"b"), typed(b"\x10b", false));
        assert_eq!(keys.filter(b"\x10\x10"), typed(b"\x10", false));
        assert_eq!(keys.filter(b"\x11after"), typed(b"", true));
        assert_eq!(DetachKeys::none().filter(b"\x10\x11"), typed(b"\x10\x11", false));
        assert!(DetachKeys::parse("ctrl-P").is_err() && DetachKeys::parse("a,b,ctrl-[").is_ok());
    }
}
