//! Safe handling of untrusted tar archives and file trees: a bounded reader, a deterministic writer, an extractor and
//! tree copying.
//!
//! **Invariant:** nothing outside the root directory is created, changed or deleted, regardless of the archive's
//! contents and of concurrent changes to the tree. The kernel resolves every path relative to a descriptor of the root
//! ([`gantry_sys::path`]), and the last component is never followed ([`EntryAt`]).
//!
//! Out of scope: compression and choosing the root.

mod copy;
mod entry_at;
mod extract;
pub mod limits;
mod tarball;
pub mod xattr;

pub use copy::{CopyMode, copy_tree};
pub use entry_at::{EntryAt, Metadata, ensure_directory};
pub use extract::whiteout::{WHITEOUT_OPAQUE, WHITEOUT_PREFIX, XATTR_OPAQUE};
pub use extract::{ExtractError, ExtractOptions, ExtractStats, Extractor, Overwrite, clean, is_allowed_xattr};
pub use gantry_sys::path::Resolve;
pub use tarball::{Entry, Kind, Member, Segment, TarError, TarReader, TarWriter, is_tar_header};
