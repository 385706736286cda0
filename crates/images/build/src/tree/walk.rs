//! Iterative depth-first traversal of a [`Tree`], whose depth a Dockerfile or a client controls.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::{Node, Tree};
use crate::error::{BuildError, Result};

/// An entry visited by a walk.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    /// The path in the tree.
    pub(crate) path: PathBuf,
    /// The path relative to the start of the walk.
    pub(crate) inside: PathBuf,
    pub(crate) node: Node,
}

/// One step of a walk.
#[derive(Debug)]
pub(crate) enum Visit {
    /// The next entry. The content of a directory follows only after [`Walk::enter`].
    Entry(Entry),
    /// The end of a directory that was entered.
    Leave(Entry),
}

/// A walk in order of names. Symlinks are not followed.
pub(crate) struct Walk<'a> {
    tree: &'a dyn Tree,
    start: &'a Path,
    /// The remaining names of each directory being visited; the start has no entry.
    levels: Vec<(Option<Entry>, std::vec::IntoIter<OsString>)>,
}

impl<'a> Walk<'a> {
    /// Starts with the content of the directory `start`.
    pub(crate) fn new(tree: &'a dyn Tree, start: &'a Path) -> Result<Self> {
        let levels = vec![(None, tree.names(start)?.into_iter())];
        Ok(Self { tree, start, levels })
    }

    /// Returns the next step, or `None` at the end.
    pub(crate) fn step(&mut self) -> Result<Option<Visit>> {
        while let Some((directory, names)) = self.levels.last_mut() {
            let Some(name) = names.next() else {
                return Ok(self.levels.pop().and_then(|(directory, _)| directory).map(Visit::Leave));
            };
            let inside = directory
                .as_ref()
                .map_or(Path::new(""), |directory| &directory.inside)
                .join(name);
            let path = self.start.join(&inside);
            gantry_sys::tree::check_path_length(&path).map_err(BuildError::io("read", self.tree.description()))?;
            if let Some(node) = self.tree.node(&path)? {
                return Ok(Some(Visit::Entry(Entry { path, inside, node })));
            }
        }
        Ok(None)
    }

    /// Descends into the directory that [`Walk::step`] has just returned.
    pub(crate) fn enter(&mut self, directory: &Entry) -> Result<()> {
        let names = self.tree.names(&directory.path)?;
        self.levels.push((Some(directory.clone()), names.into_iter()));
        Ok(())
    }
}
