//! Implements `COPY` and the plain-file part of `ADD`, following BuildKit's rules.
//!
//! - A destination that ends with `/` is a directory. It and any missing parents are created (mode 0755, the given
//!   owner).
//! - A directory's content is copied, not the directory itself. A file is copied into the destination if that is a
//!   directory, and otherwise to it.
//! - A symlink named as a source is followed; symlinks inside a directory are copied as links.
//! - An existing destination directory keeps its mode and owner; directories below it get those of the source.
//!
//! **Invariant:** no path is resolved outside the destination's root: the kernel resolves directories within it, and
//! their entries are accessed only by name.

mod destination;

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use gantry_archive::{EntryAt, Metadata, Resolve};
use gantry_dockerfile::{Chmod, InlineFile};
use gantry_shim::users;
use gantry_sys::path::open_in_root;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use serde::{Deserialize, Serialize};

use crate::error::{BuildError, Result};
use crate::overlay::View;
use crate::tree::{ExcludeRules, Node, NodeKind, SourceMatch, Tree, Visit, Walk};

use destination::apply_to_dir;
pub(crate) use destination::{Destination, ensure_dir};

/// Mode of here-document files.
const INLINE_MODE: u32 = 0o644;

/// A numeric user and group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl Owner {
    /// Resolves `user[:group]` using the tree's account files. As in Docker, the GID defaults to the numeric UID.
    pub(crate) fn look_up(accounts: &View, text: &str) -> Result<Self> {
        let (user, group) = match text.split_once(':') {
            Some((user, group)) => (user, Some(group).filter(|group| !group.is_empty())),
            None => (text, None),
        };
        let numbers = (user.parse::<u32>(), group.map_or(user, |group| group).parse::<u32>());
        if let (Ok(uid), Ok(gid)) = numbers {
            return Ok(Self { uid, gid });
        }
        let passwd = read_accounts(accounts, "etc/passwd")?;
        let groups = read_accounts(accounts, "etc/group")?;
        let user = if user.is_empty() { "0" } else { user };
        let found = users::resolve((user, group), &[], false, &passwd, &groups);
        let found = found.map_err(|unknown| BuildError::Account(unknown.to_string()))?;
        let gid = match (group, user.parse::<u32>()) {
            (None, Ok(number)) => number,
            _ => found.gid,
        };
        Ok(Self { uid: found.uid, gid })
    }
}

fn read_accounts(view: &View, path: &str) -> Result<String> {
    use std::io::Read;
    let file = match Resolve::InRoot.open_regular(view, Path::new(path)) {
        Ok(file) => File::from(file),
        Err(nix::Error::ENOENT | nix::Error::ENOTDIR) => return Ok(String::new()),
        Err(errno) => return Err(BuildError::errno("open", path)(errno)),
    };
    let mut bytes = Vec::new();
    file.take(users::FILE_LENGTH_MAX)
        .read_to_end(&mut bytes)
        .map_err(BuildError::io("read", path))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Mode of a newly created destination directory.
const DIR_MODE: u32 = 0o755;

/// Options that apply to copied files.
#[derive(Debug, Clone, Default)]
pub(crate) struct CopyOptions {
    /// Owner of all copied files; preserved if `None`.
    pub(crate) owner: Option<Owner>,
    /// Mode of all copied files; preserved if `None`.
    pub(crate) chmod: Option<Chmod>,
    /// Paths to skip.
    pub(crate) excluded: ExcludeRules,
}

impl CopyOptions {
    pub(crate) fn meta(&self, node: &Node, attributes: Vec<(std::ffi::OsString, Vec<u8>)>) -> Metadata {
        let owner = self.owner.unwrap_or(Owner {
            uid: node.uid,
            gid: node.gid,
        });
        let mode = match &self.chmod {
            Some(chmod) if !matches!(node.kind, NodeKind::Link(_)) => chmod.apply(node.mode, node.is_dir()),
            _ => node.mode,
        };
        Metadata {
            owner: Some((owner.uid, owner.gid)),
            mode,
            mtime: node.mtime,
            xattrs: attributes,
        }
    }
}

/// Copies files into one destination root.
pub(crate) struct Copier<'a> {
    root: &'a View,
    options: CopyOptions,
    /// Destination of the first copy of each hard-linked file, by device and inode.
    linked: HashMap<(u64, u64), PathBuf>,
}

/// The type of an existing destination.
enum DestinationType {
    Missing,
    Dir,
    Other,
}

impl<'a> Copier<'a> {
    pub(crate) fn new(root: &'a View, options: CopyOptions) -> Self {
        Self {
            root,
            options,
            linked: HashMap::new(),
        }
    }

    fn existing(&self, path: &Path) -> Result<DestinationType> {
        match open_in_root(self.root, path, OFlag::O_PATH, Mode::empty()) {
            Ok(found) => {
                let stat = nix::sys::stat::fstat(&found).map_err(BuildError::errno("stat", path))?;
                let is_dir = stat.st_mode & nix::libc::S_IFMT == nix::libc::S_IFDIR;
                Ok(if is_dir {
                    DestinationType::Dir
                } else {
                    DestinationType::Other
                })
            }
            Err(nix::Error::ENOENT) => Ok(DestinationType::Missing),
            Err(nix::Error::ENOTDIR) => Err(BuildError::Destination {
                path: path.display().to_string(),
                reason: "a parent is not a directory",
            }),
            Err(errno) => Err(BuildError::errno("look up", path)(errno)),
        }
    }

    /// Returns the destination for a file with this name, creating parent directories.
    pub(crate) fn file_destination(&self, destination: &str, name: &OsStr) -> Result<Destination> {
        let path = Path::new(destination);
        if destination.ends_with('/') || matches!(self.existing(path)?, DestinationType::Dir) {
            return self.destination_in(path, name);
        }
        let parent = path.parent().unwrap_or(Path::new("/"));
        let name = path.file_name().unwrap_or(name);
        self.destination_in(parent, name)
    }

    fn destination_in(&self, dir: &Path, name: &OsStr) -> Result<Destination> {
        Ok(Destination::new(self.dir(dir)?, dir, name))
    }

    /// Opens a destination directory, creating it if needed.
    pub(crate) fn dir(&self, path: &Path) -> Result<Rc<OwnedFd>> {
        ensure_dir(self.root, path, self.options.owner).map(Rc::new)
    }

    /// Copies one matched source.
    pub(crate) fn copy(&mut self, tree: &dyn Tree, picked: &SourceMatch, destination: &str) -> Result<()> {
        let Some(node) = tree.node(&picked.path)? else {
            return Ok(());
        };
        let name = picked.name.file_name().unwrap_or(OsStr::new(""));
        if !node.is_dir() {
            if self.options.excluded.excludes(Path::new(name)) {
                return Ok(());
            }
            let dest = self.file_destination(destination, name)?;
            let dest = self.follow_symlink(dest)?;
            return self.copy_file(tree, &picked.path, &node, dest);
        }
        self.copy_dir(tree, picked, &node, Path::new(destination), false)
    }

    /// Follows the destination if it is a symlink.
    fn follow_symlink(&self, dest: Destination) -> Result<Destination> {
        let Ok(target) = dest.place.read_link() else {
            return Ok(dest);
        };
        let parent = dest.path.parent().unwrap_or(Path::new("/"));
        let path = parent.join(target);
        match EntryAt::find(self.root, &path, Resolve::InRoot) {
            Ok(place) => Ok(Destination { place, path }),
            Err(_) => Ok(dest),
        }
    }

    /// Copies a directory's content. As in BuildKit, a newly created destination gets the source's mode and owner only
    /// if `keeps_meta` is set.
    fn copy_dir(
        &mut self,
        tree: &dyn Tree,
        picked: &SourceMatch,
        node: &Node,
        destination: &Path,
        keeps_meta: bool,
    ) -> Result<()> {
        let is_new = match self.existing(destination)? {
            DestinationType::Missing => true,
            DestinationType::Dir => false,
            DestinationType::Other => {
                return Err(BuildError::Destination {
                    path: destination.display().to_string(),
                    reason: "the source is a directory but the destination is a file",
                });
            }
        };
        let dir = self.dir(destination)?;
        self.copy_content(tree, &picked.path, &dir, destination)?;
        if is_new {
            let mut meta = self.options.meta(node, tree.attributes(&picked.path)?);
            if !keeps_meta {
                let owner = self.options.owner.unwrap_or(Owner { uid: 0, gid: 0 });
                meta.owner = Some((owner.uid, owner.gid));
                meta.xattrs.clear();
                if self.options.chmod.is_none() {
                    meta.mode = DIR_MODE;
                }
            }
            apply_to_dir(&meta, &dir, destination)?;
        }
        Ok(())
    }

    /// Copies one matched source together with its parent directories (`--parents`).
    pub(crate) fn copy_with_parents(&mut self, tree: &dyn Tree, picked: &SourceMatch, destination: &str) -> Result<()> {
        let kept = picked.kept();
        let mut here = PathBuf::from(destination);
        let mut created = Vec::new();
        let above: PathBuf = picked.name.components().take(picked.kept_from).collect();
        let mut source = above;
        if let Some(parents) = kept.parent() {
            for part in parents {
                here.push(part);
                source.push(part);
                let is_new = matches!(self.existing(&here)?, DestinationType::Missing);
                self.dir(&here)?;
                if is_new && let Some(found) = crate::tree::resolve(tree, &source, true)? {
                    created.push((here.clone(), found));
                }
            }
        }
        let Some(node) = tree.node(&picked.path)? else {
            return Ok(());
        };
        if node.is_dir() {
            let target = kept.file_name().map_or(here.clone(), |name| here.join(name));
            self.copy_dir(tree, picked, &node, &target, true)?;
        } else if let Some(name) = kept.file_name() {
            let dest = self.destination_in(&here, name)?;
            self.copy_file(tree, &picked.path, &node, dest)?;
        }
        for (path, found) in created.into_iter().rev() {
            if let Some(node) = tree.node(&found)? {
                let meta = self.options.meta(&node, tree.attributes(&found)?);
                apply_to_dir(&meta, &*self.dir(&path)?, &path)?;
            }
        }
        Ok(())
    }

    /// Copies the content of `from` into `top`. An excluded directory is created only if an exception re-includes
    /// something in it.
    fn copy_content(&mut self, tree: &dyn Tree, from: &Path, top: &Rc<OwnedFd>, shown: &Path) -> Result<()> {
        let mut walk = Walk::new(tree, from)?;
        // Only the current directory is open; its parent is opened again on the way up.
        let mut dir = Rc::clone(top);
        while let Some(visit) = walk.step()? {
            let (Visit::Entry(entry) | Visit::Leave(entry)) = &visit;
            let parent = entry.inside.parent().unwrap_or(Path::new(""));
            if matches!(visit, Visit::Leave(_)) {
                let meta = self.options.meta(&entry.node, tree.attributes(&entry.path)?);
                apply_to_dir(&meta, &dir, &shown.join(&entry.inside))?;
                let opened = Resolve::NoSymlinks.open(top, parent, OFlag::O_PATH | OFlag::O_DIRECTORY);
                dir = Rc::new(opened.map_err(BuildError::errno("open", shown.join(parent)))?);
                continue;
            }
            let excluded = &self.options.excluded;
            if excluded.excludes(&entry.inside)
                && !(entry.node.is_dir()
                    && excluded.has_exceptions()
                    && self.has_included_entries(tree, &entry.path, &entry.inside)?)
            {
                continue;
            }
            let name = entry.inside.file_name().unwrap_or_default();
            let dest = Destination::new(Rc::clone(&dir), &shown.join(parent), name);
            if entry.node.is_dir() {
                dir = Rc::new(dest.create_dir()?);
                walk.enter(entry)?;
            } else {
                self.copy_file(tree, &entry.path, &entry.node, dest)?;
            }
        }
        Ok(())
    }

    /// Copies anything but a directory.
    fn copy_file(&mut self, tree: &dyn Tree, from: &Path, node: &Node, dest: Destination) -> Result<()> {
        match &node.kind {
            NodeKind::Socket | NodeKind::Dir => return Ok(()),
            NodeKind::File { .. } => {
                if let Some(first) = node.link.and_then(|link| self.linked.get(&link)) {
                    return dest.link_to(self.root, first);
                }
                dest.write_file(tree.open(from)?, &self.options.meta(node, tree.attributes(from)?))?;
            }
            NodeKind::Link(target) => dest.create_symlink(target, &self.options.meta(node, Vec::new()))?,
            NodeKind::Special { format, device } => {
                dest.create_special(*format, *device, &self.options.meta(node, tree.attributes(from)?))?;
            }
        }
        if let Some(link) = node.link {
            self.linked.insert(link, dest.path);
        }
        Ok(())
    }

    fn has_included_entries(&self, tree: &dyn Tree, dir: &Path, inside: &Path) -> Result<bool> {
        let mut walk = Walk::new(tree, dir)?;
        while let Some(visit) = walk.step()? {
            let Visit::Entry(entry) = visit else { continue };
            if !self.options.excluded.excludes(&inside.join(&entry.inside)) {
                return Ok(true);
            }
            if entry.node.is_dir() {
                walk.enter(&entry)?;
            }
        }
        Ok(false)
    }

    /// Writes a here-document file.
    pub(crate) fn inline(&mut self, file: &InlineFile, destination: &str, now: (i64, i64)) -> Result<()> {
        let dest = self.follow_symlink(self.file_destination(destination, OsStr::new(&file.name))?)?;
        let node = Node {
            kind: NodeKind::File { size: 0, digest: None },
            mode: INLINE_MODE,
            uid: 0,
            gid: 0,
            mtime: now,
            link: None,
        };
        dest.write_file(file.content.as_bytes(), &self.options.meta(&node, Vec::new()))
    }
}
