//! The crate's limits, which make a hostile manifest fail with a clear error instead of exhausting memory.
//!
//! All are far above real usage. The largest Compose files in public repositories have about 2,000 lines.

pub use gantry_model::limits::{PORTS_MAX, PORTS_PER_SERVICE_MAX, SERVICES_MAX};

/// Maximum manifest size in bytes. Fits a dozen inline configs of the maximum size.
pub const DOCUMENT_BYTES_MAX: usize = 16 << 20;

/// Maximum number of values in all manifests after expanding aliases, merge keys and `extends`, which takes about 100
/// MB of memory. Every [`VALUE_BYTES`] of a string count as one more value, so that long strings cannot be multiplied
/// either.
pub const VALUES_MAX: usize = 1_000_000;

/// Replaces [`VALUES_MAX`] for [`load_text`](crate::load_text), which a server runs for any user.
pub const TEXT_VALUES_MAX: usize = 100_000;

/// The number of string bytes that count as one value.
pub const VALUE_BYTES: usize = 100;

/// Maximum number of items in a list. Items are compared pairwise, so this bounds the run time.
pub const LIST_ITEMS_MAX: usize = 10_000;

/// Maximum nesting depth, which bounds all recursion over a tree. Compose needs 9.
pub const DEPTH_MAX: usize = 64;

/// Maximum nesting depth of `${A:-${B:-…}}`.
pub const INTERPOLATION_DEPTH_MAX: usize = 16;

/// Maximum total size of the interpolated values of all manifests, in bytes.
pub const INTERPOLATED_BYTES_MAX: usize = 4 * DOCUMENT_BYTES_MAX;

/// Replaces [`INTERPOLATED_BYTES_MAX`] for a manifest that a server loads.
pub const TEXT_INTERPOLATED_BYTES_MAX: usize = 4 << 20;

/// Returns the limit for all interpolated values, which also applies to all variables that are copied by name.
pub(crate) const fn variable_bytes_max(is_text: bool) -> usize {
    if is_text {
        TEXT_INTERPOLATED_BYTES_MAX
    } else {
        INTERPOLATED_BYTES_MAX
    }
}

/// Maximum length of an `extends` chain.
pub const EXTENDS_DEPTH_MAX: usize = 16;

/// Maximum number of diagnostics kept. More than this usually have one cause, which the first ones reveal.
pub const DIAGNOSTICS_MAX: usize = 100;

/// Maximum seccomp profile size in bytes. Docker's default profile is about 15,000. The profile is copied into the spec
/// of each service that uses it.
pub const SECCOMP_BYTES_MAX: usize = gantry_model::limits::STRING_BYTES_MAX;

/// Maximum nesting depth of `include`.
pub const INCLUDE_DEPTH_MAX: usize = 16;

/// Maximum total number of files read by `include` and `extends`.
pub const FILES_MAX: usize = 1000;

/// Maximum env file size in bytes.
pub const ENV_FILE_BYTES_MAX: usize = 1 << 20;

/// Maximum total size of the interpolated values of a sequence of env files, in bytes.
pub const ENV_VALUES_BYTES_MAX: usize = 4 * ENV_FILE_BYTES_MAX;

/// Maximum number of YAML documents in a file. Each is merged with all earlier ones, so this bounds the run time.
pub const DOCUMENTS_MAX: usize = 100;

const _: () = assert!(
    gantry_model::spec::DataKind::BYTES_MAX * 4 < DOCUMENT_BYTES_MAX,
    "several configs of the maximum size must fit inline"
);
const _: () = assert!(
    DOCUMENT_BYTES_MAX / VALUE_BYTES < VALUES_MAX / 2,
    "the strings of a maximum-size document must not exceed the value limit"
);
