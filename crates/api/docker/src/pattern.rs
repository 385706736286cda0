//! The regular expressions of a filter. Any container may send them, so their memory and their time per match are bounded.

use regex_lite::{Regex, RegexBuilder};

/// Values of one filter.
const COUNT_MAX: usize = 64;

/// The length of one value.
const TEXT_BYTES_MAX: usize = 512;

/// The size of a compiled expression: what each may have, and what all share.
const OWN_BYTES: usize = 4 << 10;
const SHARED_BYTES: usize = 16 << 10;

/// Groups of one expression. A match takes memory for each of them in each state, which the size does not include.
const GROUPS_MAX: usize = 8;

/// What [`compile`] accepts, for messages.
pub(crate) const EXPECTED: &str = "at most 64 short regular expressions with at most 8 groups each";

/// Compiles one of the `count` values of a filter. Returns `Ok(None)` if its syntax is invalid, and fails if it exceeds a limit.
pub(crate) fn compile(text: &str, count: usize) -> Result<Option<Regex>, TooComplex> {
    if count > COUNT_MAX || text.len() > TEXT_BYTES_MAX {
        return Err(TooComplex);
    }
    let size = OWN_BYTES + SHARED_BYTES / count.max(1);
    match RegexBuilder::new(text).size_limit(size).build() {
        Ok(pattern) if pattern.captures_len() > GROUPS_MAX + 1 => Err(TooComplex),
        Ok(pattern) => Ok(Some(pattern)),
        // Only a counted repetition, or a long text among many, can exceed the size.
        Err(_) if text.contains('{') || count > 1 => Err(TooComplex),
        Err(_) => Ok(None),
    }
}

/// A filter that exceeds a limit.
#[derive(Debug)]
pub(crate) struct TooComplex;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_expressions_compile_and_costly_ones_do_not() {
        for text in ["^/(web|db)-[0-9]{1,3}$", &"a".repeat(64)] {
            assert!(compile(text, COUNT_MAX).unwrap().is_some(), "{text}");
        }
        for text in ["a{200000}", "(?:(?:){1000}){1000}", &"()".repeat(9), &"a".repeat(513)] {
            assert!(compile(text, 1).is_err(), "{text}");
        }
        assert!(compile("a", COUNT_MAX + 1).is_err());
        assert!(compile("(", 1).unwrap().is_none());
    }
}
