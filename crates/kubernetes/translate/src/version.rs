//! Resource versions. One transaction can change several objects of a kind, and a watch must be able to resume between their events.

/// Returns the version of a client that has seen all changes of a revision.
#[must_use]
pub fn encode(revision: u64) -> String {
    (revision * 2 + 1).to_string()
}

/// Returns the version of an event that is followed by others of the same revision.
#[must_use]
pub fn encode_partial(revision: u64) -> String {
    (revision * 2).to_string()
}

/// Returns the revision of a version, and whether all of its changes were seen; `None` if it is not a number.
#[must_use]
pub fn decode(version: &str) -> Option<(u64, bool)> {
    let number: u64 = version.parse().ok()?;
    Some((number / 2, number % 2 == 1))
}
