//! Removes mount point stubs, which the runtime creates in the writable layer but which are not part of the command's
//! changes.
//!
//! As in BuildKit, a path that was missing before and is empty afterwards is removed, as is a directory that was copied
//! up only to hold it.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::{Component, Path, PathBuf};

use gantry_archive::{EntryAt, Resolve, XATTR_OPAQUE};
use gantry_helper::{Job, Session};
use gantry_model::ApiError;
use gantry_sys::path::open_in_root;
use gantry_sys::tree::file_type;
use nix::fcntl::OFlag;
use nix::sys::stat::{FileStat, Mode, SFlag, fstat};
use serde::{Deserialize, Serialize};

use crate::error::{BuildError, Result};
use crate::jobs::reply;
use crate::overlay::View;

/// Mounts below these paths never touch the layer.
const HIDDEN: &[&str] = &["/proc", "/sys", "/dev"];

/// Removes the stubs of these mount targets. The grants are the tree on which the command has run, and its writable layer.
#[derive(Serialize, Deserialize)]
pub(crate) struct RemoveStubs(pub(super) Vec<OsString>);

impl Job for RemoveStubs {
    const NAME: &'static str = "remove stubs";
    type Output = ();

    fn run(self, session: &mut Session) -> std::result::Result<(), ApiError> {
        let stubs = reply(Stubs::missing_from(&View::from(session.next_grant()?), &self.0))?;
        reply(stubs.remove_from(&View::from(session.next_grant()?)))
    }
}

/// The mount points that the runtime has had to create.
struct Stubs {
    /// Missing before, relative to the root.
    missing: BTreeSet<PathBuf>,
    /// Existing parents of missing paths, with their original status.
    parents: Vec<(PathBuf, FileStat)>,
}

impl Stubs {
    /// Records which targets and parent directories are missing from the tree.
    fn missing_from(tree: &View, targets: &[OsString]) -> Result<Self> {
        let mut stubs = Self {
            missing: BTreeSet::new(),
            parents: Vec::new(),
        };
        for target in targets.iter().map(Path::new) {
            let is_hidden = HIDDEN
                .iter()
                .any(|hidden| target.starts_with(hidden) && target != Path::new(hidden));
            if !is_hidden {
                stubs.record_missing(tree, target)?;
            }
        }
        Ok(stubs)
    }

    fn record_missing(&mut self, tree: &View, target: &Path) -> Result<()> {
        let mut here = PathBuf::new();
        for part in target.components() {
            let Component::Normal(name) = part else { continue };
            let parent = here.clone();
            here.push(name);
            match open_in_root(tree, &here, OFlag::O_PATH, Mode::empty()) {
                Ok(_) => {}
                Err(nix::Error::ENOENT) => {
                    if !self.missing.contains(&parent) && !parent.as_os_str().is_empty() {
                        let dir = open_in_root(tree, &parent, OFlag::O_PATH, Mode::empty());
                        let stat = dir.and_then(fstat).map_err(BuildError::errno("stat", &parent))?;
                        self.parents.push((parent, stat));
                    }
                    self.missing.insert(here.clone());
                }
                Err(errno) => return Err(BuildError::errno("look up", &here)(errno)),
            }
        }
        Ok(())
    }

    /// Removes the stubs from the writable layer.
    fn remove_from(&self, layer: &View) -> Result<()> {
        // Reverse path order visits children before their parents.
        for path in self.missing.iter().rev() {
            remove_if_empty(layer, path).map_err(BuildError::io("remove", path))?;
        }
        for (path, before) in self.parents.iter().rev() {
            restore(layer, path, before).map_err(BuildError::io("restore", path))?;
        }
        Ok(())
    }
}

/// Looks up a path in the layer. The command may have replaced a parent with a symlink, in which case the stub no
/// longer exists.
fn find(layer: &View, path: &Path) -> io::Result<Option<(EntryAt, FileStat)>> {
    use nix::libc::{ELOOP, ENOENT, ENOTDIR};
    match EntryAt::find(layer, path, Resolve::NoSymlinks) {
        Ok(place) => Ok(place.status()?.map(|status| (place, status))),
        Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ENOTDIR | ELOOP)) => Ok(None),
        Err(error) => Err(error),
    }
}

fn remove_if_empty(layer: &View, path: &Path) -> io::Result<()> {
    let Some((place, status)) = find(layer, path)? else {
        return Ok(());
    };
    match file_type(&status) {
        SFlag::S_IFREG if status.st_size == 0 => place.remove_file(),
        SFlag::S_IFDIR => remove_empty_dir(&place),
        _ => Ok(()),
    }
}

fn remove_empty_dir(place: &EntryAt) -> io::Result<()> {
    match place.remove_directory() {
        // The command created files in it.
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
        outcome => outcome,
    }
}

/// Removes a parent directory that was copied up only to hold a stub, provided it is empty and otherwise unchanged.
fn restore(layer: &View, path: &Path, before: &FileStat) -> io::Result<()> {
    let Some((place, status)) = find(layer, path)? else {
        return Ok(());
    };
    let is_same = file_type(&status) == SFlag::S_IFDIR
        && (status.st_mode, status.st_uid, status.st_gid) == (before.st_mode, before.st_uid, before.st_gid);
    if is_same && !place.xattrs()?.iter().any(|(name, _)| name == XATTR_OPAQUE) {
        remove_empty_dir(&place)
    } else {
        Ok(())
    }
}
