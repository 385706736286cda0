//! The stored form of objects and transactions: MessagePack with named fields.
//!
//! The functions are not generic, so that the model's serializers are compiled once, here, and not in each crate that calls them.

use std::io;

use gantry_model::object::{ReplicaMetadata, TemplateChanges};

use crate::{Object, Op, Transaction};

/// A value that the Raft log contains.
pub trait StoredForm {
    /// Appends the stored form to `bytes`.
    ///
    /// # Errors
    /// Fails if the value cannot be encoded, which leaves a part of it in `bytes`.
    fn append_to(&self, bytes: &mut Vec<u8>) -> io::Result<()>;

    /// Returns the size of the stored form in bytes; `None` if the value cannot be encoded.
    fn stored_size(&self) -> Option<usize> {
        let mut bytes = Vec::new();
        self.append_to(&mut bytes).ok()?;
        Some(bytes.len())
    }
}

macro_rules! impl_stored_form {
    ($($type:ty),*) => {$(
        impl StoredForm for $type {
            fn append_to(&self, bytes: &mut Vec<u8>) -> io::Result<()> {
                rmp_serde::encode::write_named(bytes, self).map_err(io::Error::other)
            }
        }
    )*};
}

impl_stored_form!(Object, Op, Transaction, ReplicaMetadata, TemplateChanges);
