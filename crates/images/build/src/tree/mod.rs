//! Source trees for `COPY`, `ADD` and mounts: a build context or a layered root file system.
//!
//! Paths are relative to the tree's root, `""` is the root itself, and all but the last component are directories,
//! never symlinks. [`resolve`] produces such paths.

mod context;
mod digest;
mod exclude;
mod glob;
mod root;
mod walk;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::path::{Component, Path, PathBuf};

use gantry_model::Digest;

use crate::error::{BuildError, Result};

pub(crate) use context::{ContextIndex, ContextTree, describe_context};
pub(crate) use digest::{digest_matches, digest_subtree};
pub(crate) use exclude::ExcludeRules;
pub(crate) use glob::{SourceMatch, pick};
pub(crate) use root::RootTree;
pub(crate) use walk::{Visit, Walk};

/// Maximum number of symlinks followed in one lookup, as in the kernel (`path_resolution(7)`).
const LINKS_MAX: u32 = 40;

/// Metadata of a tree entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) kind: NodeKind,
    /// Permission bits, without the file type.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Seconds and nanoseconds since the epoch.
    pub(crate) mtime: (i64, i64),
    /// Identifies a hard-linked file within its tree.
    pub(crate) link: Option<(u64, u64)>,
}

/// The file type of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeKind {
    Dir,
    File {
        size: u64,
        /// The digest, if known without reading the file.
        digest: Option<Digest>,
    },
    Link(PathBuf),
    /// A device or a pipe, as `mknod(2)` takes it.
    Special {
        format: u32,
        device: u64,
    },
    /// Never copied.
    Socket,
}

impl Node {
    pub(crate) const fn is_dir(&self) -> bool {
        matches!(self.kind, NodeKind::Dir)
    }
}

/// A readable file tree.
pub(crate) trait Tree: Send + Sync {
    /// Returns the entry at `path`, without following symlinks.
    fn node(&self, path: &Path) -> Result<Option<Node>>;

    /// Returns the sorted names in a directory.
    fn names(&self, path: &Path) -> Result<Vec<OsString>>;

    /// Opens a file.
    fn open(&self, path: &Path) -> Result<File>;

    /// Returns the extended attributes that images preserve, sorted.
    fn attributes(&self, path: &Path) -> Result<Vec<(OsString, Vec<u8>)>>;

    /// Collects the digests that must be fetched before the files under `path` can be opened.
    fn collect_missing(&self, path: &Path, into: &mut BTreeSet<Digest>) -> Result<()>;

    /// Describes the tree for messages.
    fn description(&self) -> String;
}

/// Resolves symlinks in a path, including the last component if `follow_last` is set. Returns `None` if the path does
/// not exist.
pub(crate) fn resolve(tree: &dyn Tree, path: &Path, follow_last: bool) -> Result<Option<PathBuf>> {
    let mut found = PathBuf::new();
    let mut pending: Vec<OsString> = reversed(path);
    let mut links = 0;
    while let Some(part) = pending.pop() {
        if part == ".." {
            found.pop();
            continue;
        }
        let current = found.join(&part);
        let Some(node) = tree.node(&current)? else {
            return Ok(None);
        };
        let is_last = pending.is_empty();
        match node.kind {
            NodeKind::Link(target) if !is_last || follow_last => {
                links += 1;
                if links > LINKS_MAX {
                    return Ok(None);
                }
                if target.is_absolute() {
                    found = PathBuf::new();
                }
                pending.extend(reversed(&target));
            }
            NodeKind::Dir => found = current,
            _ if is_last => found = current,
            _ => return Ok(None),
        }
    }
    Ok(Some(found))
}

/// Resolves all symlinks in a path that must exist.
pub(crate) fn resolve_existing(tree: &dyn Tree, path: &str) -> Result<PathBuf> {
    resolve(tree, Path::new(path), true)?.ok_or_else(|| BuildError::NotFound {
        path: path.to_string(),
        location: tree.description(),
    })
}

fn reversed(path: &Path) -> Vec<OsString> {
    let parts = path.components().filter_map(|part| match part {
        Component::Normal(name) => Some(name.to_os_string()),
        Component::ParentDir => Some(OsString::from("..")),
        Component::RootDir | Component::CurDir | Component::Prefix(_) => None,
    });
    let mut parts: Vec<_> = parts.collect();
    parts.reverse();
    parts
}
