//! Selects the extended attributes and the time that an extracted member gets.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use crate::tarball::{Kind, Member};

/// The ACL of a file (`acl(5)`).
const XATTR_ACCESS_ACL: &str = "system.posix_acl_access";
/// The ACL that a directory gives to new files.
pub(super) const XATTR_DEFAULT_ACL: &str = "system.posix_acl_default";
/// The last second whose nanoseconds since the epoch fit 64 signed bits, in the year 2262.
const LAYER_MTIME_SECONDS_MAX: i64 = i64::MAX / 1_000_000_000;

/// Returns whether an extended attribute is allowed in an image. Overlayfs attributes would let an image redirect
/// directories, and the build host's security labels are meaningless elsewhere.
#[must_use]
pub fn is_allowed_xattr(name: &[u8]) -> bool {
    name == b"security.capability" || name.starts_with(b"user.") && !name.starts_with(b"user.overlay.")
}

/// Returns whether an extended attribute belongs in a layer. Unlike other archives, a layer always keeps the user IDs that its
/// ACLs refer to.
#[must_use]
pub fn is_layer_xattr(name: &[u8]) -> bool {
    is_allowed_xattr(name) || name == XATTR_ACCESS_ACL.as_bytes() || name == XATTR_DEFAULT_ACL.as_bytes()
}

/// Returns the allowed extended attributes of a member. Linux permits `user.*` only on files and directories (`xattr(7)`).
pub(super) fn xattrs(member: &Member, is_allowed: fn(&[u8]) -> bool) -> Vec<(OsString, Vec<u8>)> {
    let takes_user_xattrs = matches!(member.kind, Kind::File | Kind::Directory | Kind::HardLink);
    member
        .xattrs
        .iter()
        .filter(|(name, _)| is_allowed(name) && (takes_user_xattrs || !name.starts_with(b"user.")))
        .map(|(name, value)| (OsString::from_vec(name.clone()), value.clone()))
        .collect()
}

/// Returns a time in seconds if the files of a layer can have it: from 1970 to 2262.
#[must_use]
pub fn layer_seconds(seconds: i64) -> Option<i64> {
    (0..=LAYER_MTIME_SECONDS_MAX).contains(&seconds).then_some(seconds)
}

/// Returns the modification time of a layer's member. As in containerd, a time that a layer cannot have becomes the epoch.
pub(super) fn layer_mtime(member: &Member) -> (i64, i64) {
    let (seconds, nanoseconds) = member.mtime;
    layer_seconds(seconds).map_or((0, 0), |seconds| (seconds, nanoseconds.into()))
}
