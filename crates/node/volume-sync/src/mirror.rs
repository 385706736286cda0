//! Gives the staging directory the names, types and hard links of the sender's walk, by merging it with a local walk.
//!
//! **Invariant:** a name from the peer is one path component, and greater than the previous name in its directory. An
//! entry that a pass has placed is therefore never replaced during that pass.

use std::ffi::{CStr, CString, OsStr};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use gantry_sys::tree::remove_at;
use rustix::fs::{AtFlags, FileType, Mode, linkat, mkdirat, mknodat};

use crate::error::Context;
use crate::links::Links;
use crate::listing::Listing;
use crate::metadata::Special;
use crate::tree::{FileId, ROOT, Status, Tree, join, required};
use crate::wire::UNEXPECTED;
use crate::{Control, Error, Result};

/// A directory on the path from the root to the current one.
struct Level {
    /// The local names that the sender's walk has not reached.
    listing: Listing,
    previous: CString,
}

pub struct Mirror<'a> {
    tree: &'a Tree,
    control: &'a Control,
    links: Links,
    /// Empty after the root was left.
    levels: Vec<Level>,
    path: PathBuf,
    directory: OwnedFd,
}

impl<'a> Mirror<'a> {
    pub fn new(tree: &'a Tree, links: Links, control: &'a Control) -> Result<Self> {
        let root = Path::new(ROOT);
        let level = Level {
            listing: Listing::below([]),
            previous: CString::default(),
        };
        Ok(Self {
            tree,
            control,
            links,
            levels: vec![level],
            path: root.into(),
            directory: required(tree.directory(root)?, root)?,
        })
    }

    pub fn is_complete(&self) -> bool {
        self.levels.is_empty()
    }

    /// Makes `name` a directory, and the current one.
    pub fn enter(&mut self, name: &CStr) -> Result<()> {
        let (path, existing) = self.advance(name)?;
        if existing.is_none_or(|status| status.kind != FileType::Directory) {
            self.replace(name, existing, |directory| mkdirat(directory, name, Mode::RWXU))?;
        }
        self.levels.push(Level {
            listing: Listing::below(self.levels.iter().map(|level| &level.listing)),
            previous: CString::default(),
        });
        self.directory = required(self.tree.directory(&path)?, &path)?;
        self.path = path;
        Ok(())
    }

    /// Removes the remaining names of the current directory, and returns it. Its parent becomes the current one.
    pub fn leave(&mut self) -> Result<(PathBuf, OwnedFd)> {
        self.remove_skipped(None)?;
        self.levels.pop();
        let path = self.path.clone();
        if !self.is_complete() {
            self.path.pop();
        }
        let parent = required(self.tree.directory(&self.path)?, &self.path)?;
        Ok((path, std::mem::replace(&mut self.directory, parent)))
    }

    /// Makes `name` a regular file, or the given special file. Returns `None` if it is a further name of the source
    /// file `id`, which needs neither content nor metadata.
    pub fn place(
        &mut self,
        name: &CStr,
        id: Option<FileId>,
        special: Option<&Special>,
    ) -> Result<Option<(PathBuf, Status)>> {
        let (path, existing) = self.advance(name)?;
        if let Some(id) = id
            && let Some(first) = self.links.earlier_path(id, &path)?
        {
            return self.link(name, existing, &first).map(|()| None);
        }
        if let Some(status) = existing
            && self.has_type(&path, &status, special)?
            && self.links.claim(&status)
        {
            return Ok(Some((path, status)));
        }
        self.replace(name, existing, |directory| match special {
            Some(special) => special.create(directory, name),
            None => mknodat(directory, name, FileType::RegularFile, Mode::RUSR | Mode::WUSR, 0),
        })?;
        let status = required(Status::at(&self.directory, name, &path)?, &path)?;
        Ok(Some((path, status)))
    }

    fn has_type(&self, path: &Path, status: &Status, special: Option<&Special>) -> Result<bool> {
        if special.is_none() {
            return Ok(status.kind == FileType::RegularFile);
        }
        Ok(Special::read(required(self.tree.entry(path)?, path)?, path)?.as_ref() == special)
    }

    fn link(&self, name: &CStr, existing: Option<Status>, first: &Path) -> Result<()> {
        let id = Status::of(required(self.tree.entry(first)?, first)?, first)?.id;
        if existing.is_some_and(|status| status.id == id) {
            return Ok(());
        }
        let (parent, first_name) = first.parent().zip(first.file_name()).expect("a leaf is below the root");
        let parent = required(self.tree.directory(parent)?, parent)?;
        self.replace(name, existing, |directory| {
            linkat(&parent, first_name, directory, name, AtFlags::empty())
        })
    }

    /// Validates the next name, and removes the local names before it. Returns its path and what is there now.
    fn advance(&mut self, name: &CStr) -> Result<(PathBuf, Option<Status>)> {
        let level = self.levels.last_mut().ok_or(UNEXPECTED)?;
        if name == c"." || name == c".." || name.to_bytes().contains(&b'/') || name <= level.previous.as_c_str() {
            return Err(Error::Protocol("a name is invalid or out of order"));
        }
        let path = join(&self.path, name)?;
        name.clone_into(&mut level.previous);
        self.remove_skipped(Some(name))?;
        self.control.update(|progress| progress.entries += 1);
        let existing = Status::at(&self.directory, name, &path)?;
        Ok((path, existing))
    }

    /// Removes the local names that are less than `next`, or all that remain.
    fn remove_skipped(&mut self, next: Option<&CStr>) -> Result<()> {
        loop {
            self.control.check()?;
            let level = self.levels.last_mut().ok_or(UNEXPECTED)?;
            match level.listing.next(&self.directory, &self.path, next)? {
                Some(name) if Some(name.as_c_str()) == next => {}
                Some(name) => self.remove(&name)?,
                None => return Ok(()),
            }
        }
    }

    fn replace(
        &self,
        name: &CStr,
        existing: Option<Status>,
        create: impl FnOnce(&OwnedFd) -> rustix::io::Result<()>,
    ) -> Result<()> {
        if existing.is_some() {
            self.remove(name)?;
        }
        create(&self.directory).context("create", &join(&self.path, name)?)
    }

    fn remove(&self, name: &CStr) -> Result<()> {
        let name = Path::new(OsStr::from_bytes(name.to_bytes()));
        remove_at(&self.directory, name).context("remove", &self.path.join(name))
    }
}
