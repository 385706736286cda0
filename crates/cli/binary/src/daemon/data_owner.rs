//! Lets root work in a server's data directory as the user who owns it, such as `gantry-server` of the unit.
//!
//! Root would leave files that the unit cannot open, and follow any symbolic link that a compromised server has left there.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use gantry_model::ApiError;
use nix::unistd::{Gid, Uid, getegid, geteuid, setegid, seteuid, setgroups, setresgid, setresuid};

/// `CAP_NET_BIND_SERVICE` (linux/capability.h), as a set.
const CAP_NET_BIND_SERVICE: u64 = 1 << 10;

/// Makes this process the owner of the directory for good, if it is root. The calling thread can still bind low ports.
///
/// # Errors
/// Fails if the user cannot be changed.
pub fn become_owner(data_dir: &Path) -> Result<(), ApiError> {
    let Some((user, group)) = other_owner(data_dir) else {
        return Ok(());
    };
    let change = || {
        nix::sys::prctl::set_keepcaps(true)?;
        setgroups(&[])?;
        setresgid(group, group, group)?;
        setresuid(user, user, user)?;
        gantry_sys::capability::set(CAP_NET_BIND_SERVICE, CAP_NET_BIND_SERVICE, 0)
    };
    change().map_err(|error| failed(data_dir, error))
}

/// Makes root act as the owner of a directory until this is dropped.
#[must_use]
pub struct AsOwner {
    /// The group to return to, if the user was changed.
    own_group: Option<Gid>,
}

impl AsOwner {
    /// Changes the effective user of all threads.
    ///
    /// # Errors
    /// Fails if the user cannot be changed.
    pub fn of(data_dir: &Path) -> Result<Self, ApiError> {
        let Some((user, group)) = other_owner(data_dir) else {
            return Ok(Self { own_group: None });
        };
        let guard = Self {
            own_group: Some(getegid()),
        };
        let changed = setegid(group).and_then(|()| seteuid(user));
        changed.map_err(|error| failed(data_dir, error))?;
        Ok(guard)
    }
}

impl Drop for AsOwner {
    fn drop(&mut self) {
        if let Some(group) = self.own_group {
            let restored = seteuid(Uid::from_raw(0)).and_then(|()| setegid(group));
            restored.expect("the saved user is still root");
        }
    }
}

/// Returns the owner of the directory if this process is root and the owner is not.
fn other_owner(data_dir: &Path) -> Option<(Uid, Gid)> {
    let metadata = fs::metadata(data_dir).ok()?;
    let user = Uid::from_raw(metadata.uid());
    (geteuid().is_root() && !user.is_root()).then_some((user, Gid::from_raw(metadata.gid())))
}

fn failed(data_dir: &Path, error: nix::Error) -> ApiError {
    let object = format!("data directory {}", data_dir.display());
    ApiError::denied(object, format!("failed to become its owner: {error}")).hint("run this command as that user")
}
