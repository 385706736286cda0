//! Converts between a file system entry and its [`Node`], except for content.
//!
//! Entries are addressed as `/proc/self/fd/N`. That works for `O_PATH` descriptors, and refers to a symlink itself
//! even in system calls that follow symlinks.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use data_encoding::BASE64;
use gantry_archive::xattr;
use gantry_sys::path::proc_path;
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use crate::error::Context;
use crate::node::{Attribute, Kind, Node, decode_time, encode_mode, encode_time, escape};
use crate::{Error, Result};

/// The most attribute data of one entry, in Base64.
const XATTR_BYTES_MAX: usize = 2 << 20;

pub fn read(entry: &File, status: &Metadata, path: &Path) -> Result<Node> {
    let kind = match FileType::from_raw_mode(status.mode()) {
        FileType::RegularFile => Kind::File,
        FileType::Directory => Kind::Dir,
        FileType::Symlink => Kind::Symlink,
        FileType::BlockDevice => Kind::Dev,
        FileType::CharacterDevice => Kind::Chardev,
        FileType::Fifo => Kind::Fifo,
        FileType::Socket => Kind::Socket,
        FileType::Unknown => return Err(Error::unsupported(path, "its type is unknown")),
    };
    let target = (kind == Kind::Symlink).then(|| fs::readlinkat(entry, c"", []));
    let target = target.transpose().context("read the symlink", path)?;
    let mtime = encode_time(status.mtime(), status.mtime_nsec());
    Ok(Node {
        name: escape(path.file_name().unwrap_or_default()),
        kind,
        mode: encode_mode(kind, status.mode()),
        // The real access time would change the trees of unchanged directories.
        atime: mtime.clone(),
        mtime,
        ctime: encode_time(status.ctime(), status.ctime_nsec()),
        uid: status.uid(),
        gid: status.gid(),
        inode: status.ino(),
        device_id: status.dev(),
        size: if kind == Kind::File { status.len() } else { 0 },
        links: if kind == Kind::Dir { 0 } else { status.nlink() },
        linktarget: target.as_ref().map(|target| target.to_string_lossy().into()),
        linktarget_raw: target
            .filter(|target| target.to_str().is_err())
            .map(|target| BASE64.encode(target.as_bytes())),
        extended_attributes: Some(read_xattrs(&proc_path(entry), path)?).filter(|xattrs| !xattrs.is_empty()),
        device: matches!(kind, Kind::Dev | Kind::Chardev).then(|| status.rdev()),
        content: None,
        subtree: None,
    })
}

/// Sets the owner, the extended attributes, the mode and the times.
pub fn apply(node: &Node, entry: &File, path: &Path) -> Result<()> {
    let handle = proc_path(entry);
    // An entry may have inherited ACLs from its directory.
    for name in xattr_names(&handle, path)? {
        fs::removexattr(&handle, name).context("remove an extended attribute of", path)?;
    }
    // A change of owner clears capabilities and set-ID bits, and an ACL changes the mode.
    std::os::unix::fs::chown(&handle, Some(node.uid), Some(node.gid)).context("set the owner of", path)?;
    for Attribute { name, value } in node
        .extended_attributes
        .iter()
        .flatten()
        .filter(|attribute| !xattr::is_node_specific(attribute.name.as_bytes()))
    {
        let value = decode(node, value.as_deref().unwrap_or_default())?;
        fs::setxattr(&handle, name, &value, XattrFlags::empty()).context("set an extended attribute of", path)?;
    }
    if node.kind != Kind::Symlink {
        fs::chmod(&handle, Mode::from_bits_truncate(node.permissions())).context("set the mode of", path)?;
    }
    let times = Timestamps {
        last_access: timespec(&node.atime, path)?,
        last_modification: timespec(&node.mtime, path)?,
    };
    fs::utimensat(CWD, &handle, &times, AtFlags::empty()).context("set the times of", path)
}

/// Decodes a Base64 field of `node`.
pub fn decode(node: &Node, field: &str) -> Result<Vec<u8>> {
    BASE64
        .decode(field.as_bytes())
        .map_err(|_| node.damaged("a field is not Base64"))
}

fn timespec(text: &str, path: &Path) -> Result<Timespec> {
    let Some((seconds, nanoseconds)) = decode_time(text) else {
        return Err(Error::damaged(format_args!("entry {path:?}"), "a time is invalid"));
    };
    Ok(Timespec {
        tv_sec: seconds,
        tv_nsec: nanoseconds.into(),
    })
}

fn xattr_names(handle: &Path, path: &Path) -> Result<Vec<String>> {
    let names = xattr::names(|buffer| fs::listxattr(handle, buffer));
    let mut names = names.context("list the extended attributes of", path)?;
    names.retain(|name| !xattr::is_node_specific(name.to_bytes()));
    let names: Option<Vec<String>> = names.into_iter().map(|name| name.into_string().ok()).collect();
    names.ok_or_else(|| Error::unsupported(path, "the name of an extended attribute is not UTF-8"))
}

fn read_xattrs(handle: &Path, path: &Path) -> Result<Vec<Attribute>> {
    let mut xattrs = Vec::new();
    let mut bytes = 0;
    for name in xattr_names(handle, path)? {
        let value = match xattr::value(|buffer| fs::getxattr(handle, &name, buffer)) {
            Err(Errno::NODATA) => continue,
            result => BASE64.encode(&result.context("read an extended attribute of", path)?),
        };
        bytes += value.len();
        if bytes > XATTR_BYTES_MAX {
            return Err(Error::unsupported(path, "its extended attributes exceed 1.5 MiB"));
        }
        xattrs.push(Attribute {
            name,
            value: Some(value),
        });
    }
    Ok(xattrs)
}
