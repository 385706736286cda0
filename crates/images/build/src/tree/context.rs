//! A build context, represented by its entry list. File contents are stored in [`Contents`].

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use gantry_model::build::{ContextEntry, ContextEntryKind};
use gantry_model::{ApiError, Digest};
use gantry_sys::tree::PATH_BYTES_MAX;

use super::{Node, NodeKind, Tree};
use crate::contents::Contents;
use crate::error::Result;

/// The file tree of a build context.
pub(crate) struct ContextTree {
    index: Arc<ContextIndex>,
    /// `None` for a job that opens no file.
    contents: Option<Contents>,
}

impl ContextTree {
    pub(crate) const fn new(index: Arc<ContextIndex>, contents: Option<Contents>) -> Self {
        Self { index, contents }
    }

    fn contents(&self) -> Result<&Contents> {
        let missing = || ApiError::internal(self.description(), "its files are not available to this job").into();
        self.contents.as_ref().ok_or_else(missing)
    }
}

/// The entries of a build context.
pub(crate) struct ContextIndex {
    name: String,
    nodes: BTreeMap<PathBuf, Node>,
    names: BTreeMap<PathBuf, BTreeSet<OsString>>,
}

impl ContextIndex {
    /// Builds the tree from the client's untrusted list, rejecting paths that escape the root or whose parent is not a
    /// directory.
    pub(crate) fn new(name: &str, entries: Vec<ContextEntry>) -> Result<Self> {
        let mut tree = Self {
            name: name.to_string(),
            nodes: BTreeMap::from([(PathBuf::new(), root())]),
            names: BTreeMap::new(),
        };
        for entry in entries {
            tree.insert(entry)?;
        }
        Ok(tree)
    }

    fn insert(&mut self, entry: ContextEntry) -> Result<()> {
        let path = PathBuf::from(&entry.path);
        let invalid = |reason: &str| ApiError::invalid(format!("context entry {:?}", entry.path), reason);
        let target_bytes = match &entry.kind {
            ContextEntryKind::Link { target } => target.len(),
            ContextEntryKind::Dir | ContextEntryKind::File { .. } => 0,
        };
        if target_bytes > PATH_BYTES_MAX {
            return Err(invalid("is a symlink whose target is too long").into());
        }
        let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)));
        let (Some(name), Some(parent), true) = (path.file_name(), path.parent(), is_plain) else {
            return Err(invalid("is not a path inside the context").into());
        };
        if !self.nodes.get(parent).is_some_and(Node::is_dir) {
            return Err(invalid("is not preceded by its parent directory").into());
        }
        let kind = match &entry.kind {
            ContextEntryKind::Dir => NodeKind::Dir,
            ContextEntryKind::File { digest, size } => NodeKind::File {
                size: *size,
                digest: Some(digest.parse().map_err(|error| invalid(&format!("{error}")))?),
            },
            ContextEntryKind::Link { target } => NodeKind::Link(PathBuf::from(target)),
        };
        self.names
            .entry(parent.to_path_buf())
            .or_default()
            .insert(name.to_os_string());
        let node = Node {
            kind,
            mode: entry.mode & 0o7777,
            uid: entry.uid,
            gid: entry.gid,
            mtime: (
                entry.mtime_ns.div_euclid(1_000_000_000),
                entry.mtime_ns.rem_euclid(1_000_000_000),
            ),
            link: entry.inode.map(|inode| (0, inode)),
        };
        self.nodes.insert(path, node);
        Ok(())
    }
}

const fn root() -> Node {
    Node {
        kind: NodeKind::Dir,
        mode: 0o755,
        uid: 0,
        gid: 0,
        mtime: (0, 0),
        link: None,
    }
}

impl Tree for ContextTree {
    fn node(&self, path: &Path) -> Result<Option<Node>> {
        Ok(self.index.nodes.get(path).cloned())
    }

    fn names(&self, path: &Path) -> Result<Vec<OsString>> {
        Ok(self.index.names.get(path).into_iter().flatten().cloned().collect())
    }

    fn open(&self, path: &Path) -> Result<File> {
        match self.index.nodes.get(path).map(|node| &node.kind) {
            Some(NodeKind::File {
                digest: Some(digest), ..
            }) => self.contents()?.open_content(*digest),
            _ => Err(ApiError::internal(path.display().to_string(), "is not a file in the context").into()),
        }
    }

    fn attributes(&self, _path: &Path) -> Result<Vec<(OsString, Vec<u8>)>> {
        Ok(Vec::new())
    }

    fn collect_missing(&self, path: &Path, into: &mut BTreeSet<Digest>) -> Result<()> {
        // In path order, a directory's descendants directly follow it.
        let following = self.index.nodes.range(path.to_path_buf()..);
        for (_, node) in following.take_while(|(found, _)| found.starts_with(path)) {
            if let NodeKind::File {
                size,
                digest: Some(digest),
            } = node.kind
                && !into.contains(&digest)
                && !self.contents()?.has(digest, size)
            {
                into.insert(digest);
            }
        }
        Ok(())
    }

    fn description(&self) -> String {
        describe_context(&self.index.name)
    }
}

/// Describes a context for messages.
pub(crate) fn describe_context(name: &str) -> String {
    match name {
        "" => "the build context".to_string(),
        name => format!("the build context {name:?}"),
    }
}
