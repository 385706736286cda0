//! Copies files of an image for a replica, in a [helper](gantry_helper) of its namespace.

use std::fs::File;
use std::io;
use std::path::Path;

use gantry_archive::{CopyMode, copy_tree};
use gantry_helper::{Call, Grant, Helpers, Job, Session};
use gantry_model::ApiError;
use gantry_sys::path::proc_path;
use gantry_sys::tree::walk;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use serde::{Deserialize, Serialize};

/// Copies a directory into an empty one. Those are the grants.
#[derive(Serialize, Deserialize)]
pub(crate) enum CopyTree {
    /// The copy keeps all times.
    Exact,
    /// Shipped files, which have no modification time, get the current one: web servers derive ETags from it.
    WithMissingTimes,
}

impl CopyTree {
    /// Blocks until `to` has the content and metadata of `from`.
    pub(crate) fn copy(&self, helpers: &Helpers, from: &Path, to: &Path) -> io::Result<()> {
        let grants = [Grant::read_only_directory(from)?, Grant::directory(to)?];
        let copied = helpers.run(self, Call::with(grants)).map_err(ApiError::from);
        copied.map_err(|error| match error.object.is_empty() {
            true => io::Error::other(error.reason),
            false => io::Error::other(error),
        })
    }
}

impl Job for CopyTree {
    const NAME: &'static str = "copy tree";
    type Output = ();

    fn run(self, session: &mut Session) -> Result<(), ApiError> {
        let source = session.next_grant()?;
        let target = session.next_grant()?;
        // Both paths would end in a symlink, which `copy_tree` does not follow.
        let to = proc_path(&target).join(".");
        let copied = copy_tree(&proc_path(&source).join("."), &to, CopyMode::Copy).and_then(|()| match self {
            Self::Exact => Ok(()),
            Self::WithMissingTimes => set_missing_times(&to),
        });
        copied.map_err(|error| ApiError::internal("", error.to_string()))
    }
}

fn set_missing_times(directory: &Path) -> io::Result<()> {
    let now = TimeSpec::UTIME_NOW;
    walk(File::open(directory)?, |entry| {
        if entry.status.st_mtime == 0 {
            utimensat(entry.parent, entry.name, &now, &now, UtimensatFlags::NoFollowSymlink)?;
        }
        Ok(())
    })
}
