//! Limits on images, so that a malicious or corrupt image fails with a clear error instead of exhausting disk or
//! memory.

pub use gantry_archive::limits::*;

/// Maximum size of a manifest, index or other document that is held in memory. Registries must accept 4 MiB (OCI
/// distribution specification).
pub const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
/// Maximum estimated memory for the parsed values of a document, which can be a hundred times their text. The history of a
/// Dockerfile with 20,000 instructions fits.
pub const DOCUMENT_STRUCTURE_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of `VOLUME` paths in an image. The agent creates and mounts a volume for each.
pub const CONFIG_VOLUMES_MAX: usize = 256;
/// Maximum number of layers in an image. Overlayfs supports 500 lower layers (`OVL_MAX_STACK`).
pub const IMAGE_LAYERS_MAX: usize = 500;
/// Maximum nesting depth of indexes. Legitimate images have one or two levels.
pub const INDEX_DEPTH_MAX: usize = 4;
