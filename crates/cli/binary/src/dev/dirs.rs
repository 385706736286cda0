//! The files of a development cluster, and the lock that its commands share.
//!
//! Its server and agent have the default directories of a cluster member, so nothing moves when it becomes a cluster. Only
//! [`DEV_CONTEXT`] beside them distinguishes the two.

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use clap::Args;
use gantry_agent::AgentConfig;
use gantry_cli_library::file_error;
use gantry_client::{AGENT_RUN_DIR, Config, Context, SHARED_CONTEXT};
use gantry_model::ApiError;
use gantry_pki::Identity;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::daemon::DEV_CONTEXT;

/// In [`DEV_CONTEXT`]: the process ID of the `gantry dev` that holds the lock.
const PID_FILE: &str = "pid";

// The directories of `gantry dev`.
#[derive(Debug, Args)]
pub struct Dirs {
    /// Parent of the data directories of the server and the agent
    #[arg(long, value_name = "DIR", default_value = "/var/lib/gantry", value_parser = absolute)]
    pub data_dir: PathBuf,
    /// Directory for runtime state that does not need to survive a reboot
    #[arg(long, value_name = "DIR", default_value = AGENT_RUN_DIR, value_parser = absolute)]
    pub run_dir: PathBuf,
}

fn absolute(text: &str) -> io::Result<PathBuf> {
    std::path::absolute(text)
}

/// Returns the configuration of a client that uses the context in a directory.
pub fn context_in(dir: PathBuf) -> Config {
    Config {
        context: Some(dir),
        servers: Vec::new(),
    }
}

impl Dirs {
    pub fn server(&self) -> PathBuf {
        self.data_dir.join("server")
    }

    pub fn agent(&self) -> PathBuf {
        self.data_dir.join("agent")
    }

    /// Returns the directory of the admin's context, which exists only for a development cluster.
    pub fn context(&self) -> PathBuf {
        self.data_dir.join(DEV_CONTEXT)
    }

    /// Returns the directory of the copy that commands use while the cluster runs.
    pub fn shared_context(&self) -> PathBuf {
        self.run_dir.join(SHARED_CONTEXT)
    }

    /// Returns `config` with these directories.
    pub fn agent_config(&self, config: AgentConfig) -> Result<AgentConfig, ApiError> {
        Ok(AgentConfig {
            data_dir: self.agent(),
            run_dir: self.run_dir.clone(),
            versions: gantry_rpc::supported_versions()?,
            ..config
        })
    }

    /// Fails if the directories hold the data of a cluster member, which `gantry dev` must neither run nor delete.
    pub fn check_not_member(&self) -> Result<(), ApiError> {
        let has_files = |dir: &PathBuf| fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
        match [self.server(), self.agent()].into_iter().find(has_files) {
            Some(dir) if !self.context().exists() => Err(member_error(&dir)),
            Some(_) | None => Ok(()),
        }
    }

    /// Marks the directories as those of a development cluster, and locks them for this process.
    pub fn claim(&self) -> Result<File, ApiError> {
        self.check_not_member()?;
        let owner = gantry_agent::run_dir_owner(&self.run_dir);
        if let Some(owner) = owner.filter(|owner| *owner != self.agent() && owner.exists()) {
            return Err(member_error(&owner));
        }
        gantry_pki::ensure_private_dir(&self.context())?;
        let lock = self.lock()?;
        let path = self.context().join(PID_FILE);
        fs::write(&path, std::process::id().to_string()).map_err(|error| file_error("be written", &path, &error))?;
        Ok(lock)
    }

    /// Locks the directories until the file is closed. Fails if `gantry dev` is running.
    pub fn lock(&self) -> Result<File, ApiError> {
        let dir = self.context();
        let file = File::open(&dir).map_err(|error| file_error("be opened", &dir, &error))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::Error(error)) => return Err(file_error("be locked", &dir, &error)),
            Err(TryLockError::WouldBlock) => {
                let error = ApiError::conflict("gantry dev", "is running");
                return Err(error.hint("stop it with `gantry dev stop`"));
            }
        }
        self.forget_process();
        Ok(file)
    }

    /// Like [`Self::lock`], but ends a running `gantry dev` and waits for it. Returns `None` if there is no development cluster.
    pub fn take_over(&self) -> Result<Option<File>, ApiError> {
        let dir = self.context();
        let file = match File::open(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|error| file_error("be opened", &dir, &error))?,
        };
        if file.try_lock().is_err() {
            let text = fs::read_to_string(dir.join(PID_FILE)).unwrap_or_default();
            // Only one of several commands sends the signal, because a second one ends the process at once.
            if let Ok(pid @ 1..) = text.parse::<i32>()
                && self.forget_process()
            {
                // Fails only if the process has just exited.
                let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
            }
            file.lock().map_err(|error| file_error("be locked", &dir, &error))?;
        }
        self.forget_process();
        Ok(dir.exists().then_some(file))
    }

    /// Removes the process ID. Returns false if there is none, as after another command has begun to take over.
    pub fn forget_process(&self) -> bool {
        fs::remove_file(self.context().join(PID_FILE)).is_ok()
    }

    /// Copies the admin's context to the run directory, where root and the members of a group can read it.
    pub fn share_context(&self, group: Option<u32>) -> Result<(), ApiError> {
        let shared = self.shared_context();
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&shared);
        created.map_err(|error| file_error("be created", &shared, &error))?;
        let (identity, _) = Context::load(&context_in(self.context()))?;
        Context::read(&self.context())?.save(&context_in(shared.clone()), &identity)?;
        let grant = |path: &Path, mode: u32| {
            chown(path, None, Some(group.unwrap_or(0)))?;
            // Without a group, the mode of the run directory still shows other users that `gantry dev` is running.
            let is_shared = group.is_some() || path == self.run_dir;
            fs::set_permissions(
                path,
                Permissions::from_mode(if is_shared { mode } else { mode & 0o700 }),
            )
        };
        let grant_all = || {
            for entry in fs::read_dir(&shared)? {
                grant(&entry?.path(), 0o640)?;
            }
            grant(&shared, 0o750)?;
            grant(&self.run_dir, 0o710)
        };
        grant_all().map_err(|error| file_error("be shared", &shared, &error))
    }

    /// Undoes [`Self::share_context`]. A command of root may have renewed the copy, which therefore replaces the original.
    pub fn unshare_context(&self) -> Result<(), ApiError> {
        let shared = self.shared_context();
        match (Identity::load(&shared), Identity::load(&self.context())) {
            (Ok(copy), Ok(original)) if copy.id == original.id => copy.save(&self.context())?,
            _ => return Ok(()),
        }
        fs::remove_dir_all(&shared)
            .and_then(|()| chown(&self.run_dir, None, Some(0)))
            .and_then(|()| fs::set_permissions(&self.run_dir, Permissions::from_mode(0o700)))
            .map_err(|error| file_error("be removed", &shared, &error))
    }
}

fn member_error(dir: &Path) -> ApiError {
    let reason = format!("is a member of a cluster, with its data in {}", dir.display());
    ApiError::conflict("this machine", reason)
        .hint("`gantry dev` neither runs nor removes that; start it with `systemctl start gantry-server gantry-agent`")
}
