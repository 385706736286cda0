//! Converts the whiteouts of an OCI layer into those of overlayfs.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;

use gantry_sys::tree::file_type;
use nix::sys::stat::{FileStat, SFlag};

use crate::entry_at::EntryAt;
use crate::extract::Failure;
use crate::tarball::PathError;

/// The prefix of a member that hides a file of a lower layer (OCI image specification, "Whiteouts").
pub const WHITEOUT_PREFIX: &[u8] = b".wh.";
/// The member that hides everything that lower layers have in its directory.
pub const WHITEOUT_OPAQUE: &[u8] = b".wh..wh..opq";
/// The attribute that does the same in overlayfs (`Documentation/filesystems/overlayfs.rst`).
pub const XATTR_OPAQUE: &str = "trusted.overlay.opaque";
/// The prefix of AUFS metadata, which old archives contain.
const WHITEOUT_META_PREFIX: &[u8] = b".wh..wh.";

pub(crate) fn is_whiteout(status: &FileStat) -> bool {
    file_type(status) == SFlag::S_IFCHR && status.st_rdev == 0
}

pub(crate) fn set_opaque(directory: &EntryAt) -> io::Result<()> {
    directory.set_xattr(XATTR_OPAQUE, b"y")
}

/// Applies the member at `place`, whose `name` begins with [`WHITEOUT_PREFIX`]. Returns whether it created a file.
pub(crate) fn apply(place: &EntryAt, name: &[u8]) -> Result<bool, Failure> {
    if name == WHITEOUT_OPAQUE {
        set_opaque(&place.sibling(OsStr::new(".")))?;
    }
    if name.starts_with(WHITEOUT_META_PREFIX) {
        return Ok(false);
    }
    let hidden = &name[WHITEOUT_PREFIX.len()..];
    if hidden.is_empty() || hidden == b"." || hidden == b".." {
        return Err(Failure::Unsafe(PathError::UnnamedWhiteout));
    }
    let place = place.sibling(OsStr::from_bytes(hidden));
    let existing = place.file_type()?;
    match existing {
        None => place.create_whiteout()?,
        // A whiteout applies only to lower layers: this layer's own directory is kept and hides theirs.
        Some(SFlag::S_IFDIR) => set_opaque(&place)?,
        Some(_) => {}
    }
    Ok(existing.is_none())
}
