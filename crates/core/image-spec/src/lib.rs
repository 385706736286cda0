//! Types of the OCI image specification, with Docker's extensions.
//!
//! **Invariant:** field order and omitted defaults do not change, because the digest of a built image depends on them.
//!
//! Out of scope: validation and size limits of manifests (`images/store`).

mod config;
mod descriptor;
mod hashing;
mod platform;
pub mod summary;

use serde::{Deserialize, Deserializer};

pub use config::{ConfigDocument, HealthcheckConfig, HistoryEntry, RootFs, RuntimeConfig};
pub use descriptor::{CONFIG_DOCKER, CONFIG_OCI, Descriptor, INDEX_DOCKER, INDEX_OCI, MANIFEST_DOCKER, MANIFEST_OCI};
pub use hashing::{Hasher, HashingReader, HashingWriter, digest_of};
pub use platform::{Platform, PlatformError, host_architecture};

/// Deserializes null as the default value, because builders write null for empty values.
///
/// # Errors
/// Fails if the value is neither null nor a `T`.
pub fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}
