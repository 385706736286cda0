//! The key `compress` of an ingress rule.

use gantry_model::spec::{Compression, ContentEncoding};

use super::super::keys;
use super::super::scalar::{boolean, parsed, size, texts};
use super::one_or_many;
use crate::yaml::cursor::Cursor;

/// Reads a boolean or a mapping.
pub(super) fn read(at: &Cursor<'_>) -> Option<Compression> {
    let defaults = Compression::default();
    if !at.is_map() {
        return boolean(at)?.then_some(defaults);
    }
    at.check_keys(keys::INGRESS_COMPRESS);
    Some(Compression {
        encodings: at.read("encodings", encodings).unwrap_or(defaults.encodings),
        default_encoding: None,
        size_min: at.read("size_min", size).unwrap_or(defaults.size_min),
        types: at.read("types", texts).unwrap_or_default(),
        excluded_types: at.read("excluded_types", texts).unwrap_or_default(),
    })
}

fn encodings(at: &Cursor<'_>) -> Option<Vec<ContentEncoding>> {
    one_or_many(at).iter().map(parsed).collect()
}
