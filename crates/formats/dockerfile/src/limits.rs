//! Input limits that bound time and memory. All are far above the needs of real Dockerfiles.

/// Longest Dockerfile in bytes; BuildKit's own limit for a frontend input is 2 MiB.
pub const TEXT_BYTES_MAX: usize = 2 << 20;

/// Maximum number of stages; resolving needs one configuration per stage.
pub const STAGES_MAX: usize = 1000;

/// Maximum instructions of a Dockerfile, and triggers of a base. A short one takes a hundred times its length once parsed.
pub const INSTRUCTIONS_MAX: usize = 20_000;

/// Maximum here-documents of one instruction; its line is searched for each.
pub const HEREDOCS_MAX: usize = 256;

/// Maximum length of an expanded value. Each self-reference (`ENV A=$A$A`) can double a value.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// Maximum nesting depth of substitutions (`${a:-${b:-…}}`); each level uses a stack frame.
pub const NESTING_MAX: usize = 64;

/// Maximum number of diagnostics; a file with more is probably not a Dockerfile.
pub const DIAGNOSTICS_MAX: usize = 200;

/// Longest ignore file in bytes.
pub const IGNORE_BYTES_MAX: usize = 1 << 20;

/// Maximum bytes that one build expands and copies, over all stages and platforms.
pub const BUILD_BYTES_MAX: usize = 128 << 20;

/// Maximum character comparisons of one build in patterns and variable names: a few seconds.
pub const BUILD_COMPARISONS_MAX: usize = 1 << 31;

/// Maximum mounts of one `RUN`; each can hold a thread and descriptors.
pub const MOUNTS_MAX: usize = 256;

const _: () = assert!(VALUE_BYTES_MAX <= TEXT_BYTES_MAX);
