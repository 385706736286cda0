//! Reads extended attributes (`xattr(7)`). The caller passes the system call, and so decides whether a symlink is followed.

use std::ffi::{CStr, CString};

use rustix::io::{Errno, Result};

/// The largest list of names and the largest value that the kernel returns.
const RESULT_BYTES_MAX: usize = 64 << 10;

/// Labels and signatures of the node's security modules, XFS's second name for ACLs, and Btrfs's storage options.
const NODE_SPECIFIC_PREFIXES: [&[u8]; 4] = [b"security.selinux", b"security.evm", b"trusted.SGI_ACL_", b"btrfs."];

/// Returns whether an attribute belongs to the node, so that a copy of a volume neither carries nor removes it.
#[must_use]
pub fn is_node_specific(name: &[u8]) -> bool {
    NODE_SPECIFIC_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the sorted names that `list` reads: none if the file system has no extended attributes.
pub fn names(list: impl Fn(&mut [u8]) -> Result<usize>) -> Result<Vec<CString>> {
    let list = match value(list) {
        Err(Errno::NOTSUP) => Vec::new(),
        result => result?,
    };
    let names = list
        .split_inclusive(|byte| *byte == 0)
        .flat_map(CStr::from_bytes_with_nul);
    let mut names: Vec<CString> = names.map(CStr::to_owned).collect();
    names.sort();
    Ok(names)
}

/// Calls `read` with a small buffer and, if that is too small, with one that always suffices.
pub fn value(read: impl Fn(&mut [u8]) -> Result<usize>) -> Result<Vec<u8>> {
    let attempt = |buffer: &mut [u8]| read(buffer).map(|length| buffer[..length].to_vec());
    match attempt(&mut [0; 256]) {
        Err(Errno::RANGE) => attempt(&mut vec![0; RESULT_BYTES_MAX]),
        result => result,
    }
}
