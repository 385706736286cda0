//! Uids, which clients expect to be UUIDs. They hold a 64-bit id and a tag, so that the views of one record have different uids.

use std::hash::Hasher;

use gantry_env::{Env, FreshIds};
use gantry_model::Uid;
use gantry_model::spec::object_uid;

/// The tag of a stored resource, service or node. Only these can own other objects.
const STORED: u16 = 0;

/// The characters of a generated name: no vowels, and no digits that resemble them.
const NAME_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// Returns a new uid, for an object that is about to be created.
#[must_use]
pub fn generate(env: &dyn Env) -> String {
    format(env.uid())
}

/// Returns the uid of a stored resource, service or node.
#[must_use]
pub fn format(uid: Uid) -> String {
    object_uid(uid.0, STORED)
}

/// Returns the uid of a view of the record `id`. `variant` distinguishes its views, such as `Pod`.
#[must_use]
pub fn of_view(id: u64, variant: &str) -> String {
    object_uid(derive(id, variant), STORED + 1)
}

/// Like [`of_view`], for a view that keeps its uid when it becomes a stored object.
#[must_use]
pub fn of_storable_view(id: u64, variant: &str) -> String {
    object_uid(derive(id, variant), STORED)
}

/// Returns the uid of an object that a namespace has without storing it. The object keeps it when it is stored.
#[must_use]
pub fn of_provided(namespace: &str, name: &str) -> String {
    of_storable_view(0, &format!("{namespace}/{name}"))
}

/// Returns the five characters that end a generated name, from a random number.
#[must_use]
pub fn name_suffix(number: u64) -> String {
    let base = NAME_ALPHABET.len() as u64;
    (0..5)
        .map(|position| char::from(NAME_ALPHABET[(number / base.pow(position) % base) as usize]))
        .collect()
}

/// Returns a number that looks random.
pub(crate) fn derive(id: u64, variant: &str) -> u64 {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(&id.to_le_bytes());
    hasher.write(variant.as_bytes());
    hasher.finish()
}

/// The inverse of [`format()`]; `None` for any other text.
#[must_use]
pub fn parse(text: &str) -> Option<Uid> {
    let digits = [text.get(..8)?, text.get(9..13)?, text.get(32..)?].concat();
    let uid = Uid(u64::from_str_radix(&digits, 16).ok()?);
    (format(uid) == text).then_some(uid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_uid_of_a_stored_object_parses() {
        let uid = Uid(0x0123_4567_89ab_cdef);
        assert_eq!(format(uid), "01234567-89ab-4000-8000-00000000cdef");
        assert_eq!(parse(&format(uid)), Some(uid));
        assert_eq!(parse(&of_view(uid.0, "Pod")), None);
        assert_eq!(parse("d9607e19-f88f-11e6-a518-42010a800195"), None);
    }
}
