//! Content digests of subtrees, used in the cache keys of `COPY` and mounts.
//!
//! Modes, owners, link targets and contents are hashed. Timestamps are not, so touching a file does not change its
//! digest.

use std::path::Path;

use gantry_model::Digest;
use sha2::{Digest as _, Sha256};

use super::{ExcludeRules, Node, NodeKind, SourceMatch, Tree, Visit, Walk};
use crate::contents::digest_of;
use crate::error::{BuildError, Result};

/// Digests the non-excluded files matched by a source.
pub(crate) fn digest_matches(
    tree: &dyn Tree,
    picked: &[SourceMatch],
    excluded: &ExcludeRules,
    parents: bool,
) -> Result<Digest> {
    let mut hasher = TreeHasher::default();
    for source in picked {
        let name = if parents {
            source.kept()
        } else {
            super::glob::base_name(&source.name).map(Into::into).unwrap_or_default()
        };
        let Some(node) = tree.node(&source.path)? else { continue };
        let is_dir = node.is_dir();
        if !is_dir
            && excluded.excludes(
                super::glob::base_name(&source.name)
                    .map(Path::new)
                    .unwrap_or(Path::new("")),
            )
        {
            continue;
        }
        // Only a directory's content is copied, so its name is irrelevant.
        let shown = if is_dir && !parents { Path::new("") } else { &name };
        hasher.add(tree, &source.path, shown, &node, excluded)?;
    }
    Ok(hasher.finish())
}

/// Digests the subtree at `path`, which may be of any type or missing.
pub(crate) fn digest_subtree(tree: &dyn Tree, path: &Path) -> Result<Digest> {
    let mut hasher = TreeHasher::default();
    if let Some(node) = tree.node(path)? {
        hasher.add(tree, path, Path::new(""), &node, &ExcludeRules::default())?;
    }
    Ok(hasher.finish())
}

#[derive(Default)]
struct TreeHasher(Sha256);

impl TreeHasher {
    fn part(&mut self, bytes: &[u8]) {
        self.0.update((bytes.len() as u64).to_le_bytes());
        self.0.update(bytes);
    }

    /// Hashes an entry and its descendants under the name `shown`.
    fn add(&mut self, tree: &dyn Tree, path: &Path, shown: &Path, node: &Node, excluded: &ExcludeRules) -> Result<()> {
        self.add_node(tree, path, shown, node)?;
        if !node.is_dir() {
            return Ok(());
        }
        let mut walk = Walk::new(tree, path)?;
        while let Some(visit) = walk.step()? {
            let Visit::Entry(entry) = visit else {
                self.part(b"end");
                continue;
            };
            if !excluded.excludes(&entry.inside) || (entry.node.is_dir() && excluded.has_exceptions()) {
                self.add_node(tree, &entry.path, &shown.join(&entry.inside), &entry.node)?;
                if entry.node.is_dir() {
                    walk.enter(&entry)?;
                }
            }
        }
        self.part(b"end");
        Ok(())
    }

    fn add_node(&mut self, tree: &dyn Tree, path: &Path, shown: &Path, node: &Node) -> Result<()> {
        if matches!(node.kind, NodeKind::Socket) {
            return Ok(());
        }
        self.part(shown.as_os_str().as_encoded_bytes());
        self.part(format!("{:o} {} {}", node.mode, node.uid, node.gid).as_bytes());
        match &node.kind {
            NodeKind::Dir => {
                self.part(b"dir");
                for (name, value) in tree.attributes(path)? {
                    self.part(name.as_encoded_bytes());
                    self.part(&value);
                }
            }
            NodeKind::File { digest, .. } => {
                let digest = match digest {
                    Some(digest) => *digest,
                    None => digest_of(tree.open(path)?).map_err(BuildError::io("read", path))?,
                };
                self.part(digest.to_string().as_bytes());
                for (name, value) in tree.attributes(path)? {
                    self.part(name.as_encoded_bytes());
                    self.part(&value);
                }
            }
            NodeKind::Link(target) => {
                self.part(b"link");
                self.part(target.as_os_str().as_encoded_bytes());
            }
            NodeKind::Special { format, device } => self.part(format!("special {format} {device}").as_bytes()),
            NodeKind::Socket => {}
        }
        Ok(())
    }

    fn finish(self) -> Digest {
        Digest::from_bytes(self.0.finalize().into())
    }
}
