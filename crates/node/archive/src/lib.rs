//! Safe handling of untrusted tar archives and file trees: a bounded reader, a deterministic writer, an extractor and
//! tree copying.
//!
//! **Invariant:** nothing outside the root directory is created, changed or deleted, regardless of the archive's
//! contents and of concurrent changes to the tree. The kernel resolves every path relative to a descriptor of the root
//! ([`gantry_sys::path`]), and the last component is never followed ([`EntryAt`]).
//!
//! Only reading and writing archives is portable. The rest needs Linux.
//!
//! Out of scope: compressing, and choosing the root.

pub mod compression;
#[cfg(target_os = "linux")]
mod copy;
#[cfg(target_os = "linux")]
mod entry_at;
#[cfg(target_os = "linux")]
mod extract;
pub mod limits;
mod pack;
mod tarball;
#[cfg(target_os = "linux")]
pub mod unchanged;
pub mod xattr;

#[cfg(target_os = "linux")]
pub use copy::{CopyMode, FirstLinks, copy_tree};
#[cfg(target_os = "linux")]
pub use entry_at::{EntryAt, Metadata, ensure_directory};
#[cfg(target_os = "linux")]
pub use extract::attributes::{is_allowed_xattr, is_layer_xattr, layer_seconds};
#[cfg(target_os = "linux")]
pub use extract::implied::{has_inherited_attributes, has_pending_directories, inherit_directories, remove_inherited};
#[cfg(target_os = "linux")]
pub use extract::whiteout::{WHITEOUT_OPAQUE, WHITEOUT_PREFIX, XATTR_OPAQUE};
#[cfg(target_os = "linux")]
pub use extract::{ExtractError, ExtractOptions, ExtractStats, Extractor, Overwrite, clean};
#[cfg(target_os = "linux")]
pub use gantry_sys::path::Resolve;
pub use pack::Packing;
pub use tarball::{
    Entry, FormatError, Kind, Member, PathError, Segment, TarError, TarReader, TarWriter, is_tar_header,
};
