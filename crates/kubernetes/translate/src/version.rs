//! Resource versions. One transaction can change several objects of a kind, and a watch must be able to resume between their events.
//! A version is therefore a revision, followed by six digits for the position within it.

/// The number of positions within a revision. The last one is its end.
const POSITIONS: u64 = 1_000_000;

/// Returns the version of a client that has seen all changes of a revision.
#[must_use]
pub fn encode(revision: u64) -> String {
    (revision * POSITIONS + POSITIONS - 1).to_string()
}

/// Returns the version of an event that is followed by others of the same revision.
#[must_use]
pub fn encode_partial(revision: u64, index: usize) -> String {
    (revision * POSITIONS + (index as u64).min(POSITIONS - 2)).to_string()
}

/// Returns the revision of a version and, unless all of its changes were seen, the index of the last that was. `None` if it is not a number.
#[must_use]
pub fn decode(version: &str) -> Option<(u64, Option<usize>)> {
    let number: u64 = version.parse().ok()?;
    let index = number % POSITIONS;
    Some((number / POSITIONS, (index < POSITIONS - 1).then_some(index as usize)))
}
