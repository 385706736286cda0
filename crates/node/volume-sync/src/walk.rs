//! Traversal of a tree that may be changing, depth first and sorted by name.
//!
//! Unlike `gantry_sys::tree::walk`, it stops at mount points, and continues if a directory moves.

use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use rustix::fs::FileType;

use crate::Result;
use crate::listing::Listing;
use crate::tree::{ROOT, Status, Tree, join};

/// A name in the current directory.
pub struct Entry {
    pub name: CString,
    pub path: PathBuf,
    pub status: Status,
}

/// One step of a walk.
pub enum Step {
    /// A directory, which becomes the current one.
    Enter(Entry),
    /// Anything but a directory.
    Leaf(Entry),
    /// The end of the current directory, with its descriptor unless it has vanished. The last step leaves the root.
    Leave(PathBuf, Option<OwnedFd>),
    /// An entry that was listed but is gone.
    Vanished(PathBuf),
}

/// A walk in progress. Only the current directory is open.
pub struct Walker<'a> {
    tree: &'a Tree,
    /// From the root to the current directory.
    listings: Vec<Listing>,
    path: PathBuf,
    directory: Option<OwnedFd>,
}

impl<'a> Walker<'a> {
    pub fn new(tree: &'a Tree) -> Result<Self> {
        Ok(Self {
            tree,
            listings: vec![Listing::below([])],
            path: ROOT.into(),
            directory: tree.directory(ROOT.as_ref())?,
        })
    }

    pub fn step(&mut self) -> Result<Option<Step>> {
        let Some(listing) = self.listings.last_mut() else {
            return Ok(None);
        };
        let Some(directory) = &self.directory else {
            return self.leave().map(Some);
        };
        let Some(name) = listing.next(directory, &self.path, None)? else {
            return self.leave().map(Some);
        };
        let path = join(&self.path, &name)?;
        Ok(Some(match Status::at(directory, &name, &path)? {
            Some(status) if status.kind == FileType::Directory => self.enter(Entry { name, path, status })?,
            Some(status) => Step::Leaf(Entry { name, path, status }),
            None => Step::Vanished(path),
        }))
    }

    fn enter(&mut self, entry: Entry) -> Result<Step> {
        let Some(directory) = self.tree.directory(&entry.path)? else {
            return Ok(Step::Vanished(entry.path));
        };
        self.listings.push(Listing::below(&self.listings));
        self.path.clone_from(&entry.path);
        self.directory = Some(directory);
        Ok(Step::Enter(entry))
    }

    fn leave(&mut self) -> Result<Step> {
        let step = Step::Leave(self.path.clone(), self.directory.take());
        self.listings.pop();
        if !self.listings.is_empty() {
            self.path.pop();
            self.directory = self.tree.directory(&self.path)?;
        }
        Ok(step)
    }
}
