//! Ends the containers of builds that a crashed agent has left running.
//!
//! A container outlives the process that started it, and its bundle is among the store's temporary files, which the next agent deletes.
//! So each running container is recorded as a symlink to the name of its cgroup, which is created atomically, in a directory that lasts
//! until the node reboots.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use gantry_cgroup::{Group, Layout};
use gantry_runtime::LaunchInput;

use crate::error::{BuildError, Result};

/// The subdirectory of the run directory that has the records.
const DIRECTORY: &str = "build-containers";

/// Records a container until this is dropped.
pub(crate) struct RunningRecord(PathBuf);

impl RunningRecord {
    /// Records a container before its cgroup is created.
    pub(crate) fn create(run_dir: &Path, input: &LaunchInput<'_>) -> Result<Self> {
        let dir = run_dir.join(DIRECTORY);
        fs::create_dir_all(&dir).map_err(BuildError::io("create directory", &dir))?;
        let path = dir.join(&input.id);
        // Only builds use the shared cgroup, so it is removed as a whole.
        let cgroup = input.options.shared_cgroup.as_ref().unwrap_or(&input.id);
        symlink(cgroup, &path).map_err(BuildError::io("create", &path))?;
        Ok(Self(path))
    }
}

impl Drop for RunningRecord {
    fn drop(&mut self) {
        // The next agent ignores a record whose cgroup is gone.
        let _ = fs::remove_file(&self.0);
    }
}

/// Kills the build containers of an earlier agent with this run directory and parent cgroup, and removes their cgroups. Call it before
/// opening the image store, into which they write. A failure is logged, and retried by the next call.
pub fn remove_orphans(run_dir: &Path, layout: &Layout, cgroup_parent: &str) {
    for entry in fs::read_dir(run_dir.join(DIRECTORY)).into_iter().flatten().flatten() {
        let path = entry.path();
        let Ok(target) = fs::read_link(&path) else { continue };
        let Some(cgroup) = target.to_str() else { continue };
        let group = Group::at(layout, cgroup_parent, cgroup);
        match group.kill_all().and_then(|()| group.remove()) {
            Ok(()) => drop(RunningRecord(path)),
            Err(error) => tracing::warn!(%error, cgroup, "failed to remove a build container of an earlier agent"),
        }
    }
}
