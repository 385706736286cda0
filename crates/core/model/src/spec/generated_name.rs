//! The generated names of pods: a base of at most 58 characters, and five that encode the highest bits of the replica's id.
//!
//! The name is thus stored nowhere, and leads back to a small range of ids. The reconciler chooses ids whose names are free.

use std::ops::RangeInclusive;

use crate::limits::truncate;
use crate::{NAME_LENGTH_MAX, ReplicaId};

/// The characters of a suffix, as in Kubernetes: they spell no words.
const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
const RADIX: u64 = ALPHABET.len() as u64;
const SUFFIX_LENGTH: usize = 5;

/// Number of distinct suffixes.
pub const SUFFIX_COUNT: u64 = RADIX * RADIX * RADIX * RADIX * RADIX;

/// Number of low bits of an id that its suffix does not depend on.
const FREE_BITS: u32 = 40;
const FREE_MASK: u64 = (1 << FREE_BITS) - 1;

const BASE_LENGTH_MAX: usize = NAME_LENGTH_MAX - SUFFIX_LENGTH;

/// Number of characters of a prefix that its names have at least. An index takes at most 12, with its hyphens.
const STEM_LENGTH_MAX: usize = BASE_LENGTH_MAX - 12;

const _: () = assert!(SUFFIX_COUNT <= u64::MAX >> FREE_BITS);

/// Returns `PREFIX-SUFFIX`, or `PREFIX-INDEX-SUFFIX`, with as much of the prefix as fits a DNS label.
pub(super) fn format(prefix: &str, index: Option<u64>, replica: ReplicaId) -> String {
    let mut name = match index.map(|index| format!("-{index}-")) {
        Some(infix) => format!("{}{infix}", truncate(prefix, BASE_LENGTH_MAX - infix.len())),
        None => truncate(&format!("{prefix}-"), BASE_LENGTH_MAX).to_string(),
    };
    let rests = std::iter::successors(Some(replica.0 >> FREE_BITS), |rest| Some(rest / RADIX));
    let digits = rests.take(SUFFIX_LENGTH).map(|rest| ALPHABET[(rest % RADIX) as usize]);
    name.extend(digits.map(char::from));
    name
}

/// Returns the id that has the same low bits and the next suffix. Only such an id can be found by [`parse`].
#[must_use]
pub const fn next_id(replica: ReplicaId) -> ReplicaId {
    let number = ((replica.0 >> FREE_BITS) + 1) % SUFFIX_COUNT;
    ReplicaId((number << FREE_BITS) | (replica.0 & FREE_MASK))
}

/// Returns the part of a prefix that all of its names have.
#[must_use]
pub fn stem(prefix: &str) -> &str {
    truncate(prefix, STEM_LENGTH_MAX)
}

/// Returns the [stems](stem) of the prefixes that a name may have been generated from, and the ids that have its suffix.
#[must_use]
pub fn parse(name: &str) -> Option<(Vec<&str>, RangeInclusive<ReplicaId>)> {
    let (base, suffix) = name.split_at_checked(name.len().checked_sub(SUFFIX_LENGTH)?)?;
    let number = suffix.bytes().rev().try_fold(0, |number: u64, byte| {
        let digit = ALPHABET.iter().position(|known| *known == byte)?;
        Some(number * RADIX + digit as u64)
    })?;
    let prefix = base.strip_suffix('-').unwrap_or(base);
    let indexed = prefix
        .rsplit_once('-')
        .filter(|(_, index)| index.parse::<u32>().is_ok());
    let mut stems = vec![stem(prefix)];
    stems.extend(indexed.map(|(prefix, _)| stem(prefix)));
    stems.dedup();
    let first = number << FREE_BITS;
    Some((stems, ReplicaId(first)..=ReplicaId(first | FREE_MASK)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_prefix_is_shortened_to_fit_a_dns_label() {
        let long = "a".repeat(60);
        assert_eq!(format("web", None, ReplicaId(1 << FREE_BITS)), "web-cbbbb");
        assert_eq!(format(&long, None, ReplicaId(0)), format!("{}bbbbb", "a".repeat(58)));
        assert_eq!(
            format(&long, Some(12), ReplicaId(0)),
            format!("{}-12-bbbbb", "a".repeat(54))
        );
    }

    #[test]
    fn a_name_leads_back_to_its_stem_and_id() {
        for (length, seed) in (1..=63).zip([0, 1 << 50, u64::MAX].into_iter().cycle()) {
            let prefix = "a".repeat(length);
            let id = next_id(ReplicaId(seed));
            for index in [None, Some(0), Some(u64::from(u32::MAX))] {
                let name = format(&prefix, index, id);
                let (stems, ids) = parse(&name).expect("it is generated");
                assert!(stems.contains(&stem(&prefix)) && ids.contains(&id), "{name}");
            }
        }
        assert_eq!(parse("web-0"), None);
    }
}
