//! The directories in which storage drivers, log shippers and backup tools expect a kubelet's files.
//!
//! | path | contents |
//! |---|---|
//! | `/var/lib/kubelet/gantry-owner` | a symbolic link to the data directory of the agent that owns all of these |
//! | `/var/lib/kubelet/plugins`, `plugins_registry` | the sockets and staged volumes of CSI drivers |
//! | `/var/lib/kubelet/pods/UID` | the volumes of a pod |
//! | `/var/log/pods`, `/var/log/containers` | the logs of replicas |
//!
//! **Invariant:** an agent changes nothing in them if a kubelet or another agent owns them. All paths are then beneath `var/` in its data
//! directory, where no stock manifest looks.

pub(crate) mod pods;
#[cfg(test)]
mod tests;

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use gantry_model::ApiError;
use nix::mount::{MsFlags, mount};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use crate::config::AgentConfig;
use crate::data_dir::{delete, io_error};

const OWNER_LINK: &str = "gantry-owner";

/// Files that a kubelet creates in its root directory when it starts.
const KUBELET_FILES: [&str; 2] = ["cpu_manager_state", "pod-resources/kubelet.sock"];

/// The kubelet's mode for its directories.
const DIR_MODE: u32 = 0o750;

/// The paths of the directories.
#[derive(Debug, Clone)]
pub struct KubeletDirs {
    var: PathBuf,
    refusal: Option<String>,
}

impl KubeletDirs {
    /// Takes the machine's directories if they are free, and otherwise logs why not. Blocks.
    pub(crate) fn open(config: &AgentConfig) -> Self {
        let mut private = Self::private(&config.data_dir);
        if let Some(var) = &config.var_dir {
            let dirs = Self::beneath(var);
            let Err(error) = dirs.claim(&config.data_dir) else {
                return dirs;
            };
            tracing::warn!(%error, "CSI drivers, log shippers and backup tools will not find this node's pods");
            private.refusal = Some(error.reason);
        }
        if let Err(error) = private.create() {
            tracing::warn!(%error, "failed to create the directories for CSI drivers");
        }
        private
    }

    /// Returns the paths of an agent that does not use the machine's directories. Creates nothing.
    pub(crate) fn private(data_dir: &Path) -> Self {
        Self {
            var: data_dir.join("var"),
            refusal: Some("the agent is configured not to use the kubelet's directories".to_string()),
        }
    }

    fn beneath(var: &Path) -> Self {
        Self {
            var: var.to_path_buf(),
            refusal: None,
        }
    }

    /// Returns why these are not the machine's directories, if they are not.
    pub(crate) fn refusal(&self) -> Option<&str> {
        self.refusal.as_deref()
    }

    /// Returns `/var/lib/kubelet`, which is on a shared mount unless there is a [`Self::refusal`].
    pub(crate) fn root(&self) -> PathBuf {
        self.var.join("lib/kubelet")
    }

    /// Returns the directory for the sockets and staged volumes of drivers.
    pub(crate) fn plugins(&self) -> PathBuf {
        self.root().join("plugins")
    }

    /// Returns the directory for registration sockets.
    pub(crate) fn plugins_registry(&self) -> PathBuf {
        self.root().join("plugins_registry")
    }

    /// Returns the directory that has an entry for each pod's UID.
    pub(crate) fn pods(&self) -> PathBuf {
        self.root().join("pods")
    }

    fn pod_logs(&self) -> PathBuf {
        self.var.join("log/pods")
    }

    fn container_logs(&self) -> PathBuf {
        self.var.join("log/containers")
    }

    fn claim(&self, data_dir: &Path) -> Result<(), ApiError> {
        let root = self.root();
        let link = root.join(OWNER_LINK);
        let owner = fs::read_link(&link).ok();
        self.check_free(owner.as_deref(), data_dir)?;
        self.create()?;
        if owner.as_deref() != Some(data_dir) {
            if owner.is_some() {
                delete(&link)?;
            }
            symlink(data_dir, &link).map_err(|error| io_error("create", &link, &error))?;
            // After a power cut, pods without the link would look like those of a kubelet.
            let synced = fs::File::open(&root).and_then(|dir| dir.sync_all());
            synced.map_err(|error| io_error("sync", &root, &error))?;
        }
        make_shared(&root).map_err(|error| io_error("create a shared mount at", &root, &error))
    }

    /// An agent whose data directory is gone owns nothing. A kubelet with another root directory is recognized by its logs.
    fn check_free(&self, owner: Option<&Path>, data_dir: &Path) -> Result<(), ApiError> {
        let root = self.root();
        if let Some(other) = owner.filter(|owner| *owner != data_dir && owner.exists()) {
            let reason = format!("{} belongs to the agent in {}", root.display(), other.display());
            return Err(ApiError::conflict("agent", reason).hint("run one agent per machine"));
        }
        let mut foreign = self.kubelet_file();
        if owner.is_none() {
            foreign = foreign.or_else(|| entries(&self.pods()).chain(entries(&self.pod_logs())).next());
        }
        let Some(path) = foreign else { return Ok(()) };
        let reason = format!("{} belongs to a kubelet", path.display());
        Err(ApiError::conflict("agent", reason).hint("if the kubelet is gone, remove its files and restart the agent"))
    }

    fn kubelet_file(&self) -> Option<PathBuf> {
        let mut files = KUBELET_FILES.iter().map(|name| self.root().join(name));
        files.find(|path| path.exists())
    }

    fn create(&self) -> Result<(), ApiError> {
        let dirs = [
            self.plugins(),
            self.plugins_registry(),
            self.pods(),
            self.pod_logs(),
            self.container_logs(),
        ];
        for dir in dirs {
            create_dir(&dir).map_err(|error| io_error("create", &dir, &error))?;
        }
        Ok(())
    }
}

/// Creates a directory and its parents with the kubelet's mode.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir)
}

/// Returns the paths in a directory; none if it cannot be read.
fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

fn mount_id(path: &Path) -> io::Result<u64> {
    Ok(statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID)?.stx_mnt_id)
}

/// Lets the mounts that a driver makes in its container reach the host. Under systemd, every mount is shared already.
fn make_shared(dir: &Path) -> io::Result<()> {
    let prefix = format!("{} ", mount_id(dir)?);
    let table = fs::read("/proc/self/mountinfo")?;
    let mut lines = table.split(|byte| *byte == b'\n');
    let line = lines
        .find(|line| line.starts_with(prefix.as_bytes()))
        .unwrap_or_default();
    if !line
        .split(|byte| *byte == b' ')
        .any(|field| field.starts_with(b"shared:"))
    {
        let none = None::<&str>;
        mount(Some(dir), dir, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
        mount(none, dir, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none)?;
    }
    Ok(())
}
