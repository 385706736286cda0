//! Checks that the source of a bind mount can propagate mounts.
//!
//! The kernel accepts any mode for the copy of a private mount, and then propagates nothing (`mount_namespaces(7)`).

use std::fs;
use std::path::Path;

use gantry_model::ApiError;
use gantry_model::spec::Propagation;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use crate::LaunchError;

/// The format is described in `proc_pid_mountinfo(5)`.
const MOUNT_TABLE: &str = "/proc/thread-self/mountinfo";

/// As in Docker and containerd, `shared` needs a source on a shared mount, and `slave` one on a shared or slave mount.
pub(crate) fn check(source: &Path, propagation: Propagation) -> Result<(), LaunchError> {
    let accepts_slave = match propagation {
        Propagation::Rprivate | Propagation::Private => return Ok(()),
        Propagation::Rshared | Propagation::Shared => false,
        Propagation::Rslave | Propagation::Slave => true,
    };
    let status = statx(CWD, source, AtFlags::empty(), StatxFlags::MNT_ID)
        .map_err(std::io::Error::from)
        .map_err(LaunchError::io("find the mount of", source))?;
    let table = fs::read(MOUNT_TABLE).map_err(LaunchError::io("read", Path::new(MOUNT_TABLE)))?;
    let prefix = format!("{} ", status.stx_mnt_id);
    let mut lines = table.split(|byte| *byte == b'\n');
    // In a chroot, the table lacks the mount that contains the root.
    let Some(line) = lines.find(|line| line.starts_with(prefix.as_bytes())) else {
        return Ok(());
    };
    let mut fields = line.split(|byte| *byte == b' ');
    let mount_point = fields.nth(4).unwrap_or_default().escape_ascii();
    let mut tags = fields.take_while(|field| *field != b"-");
    if tags.any(|tag| tag.starts_with(b"shared:") || (accepts_slave && tag.starts_with(b"master:"))) {
        return Ok(());
    }
    let source = source.display();
    let reason =
        format!("mounts cannot propagate through {source}: it is on {mount_point}, which is not a shared mount");
    let hint = format!("run `mount --make-rshared {mount_point}` on the node, or remove the mount propagation");
    Err(LaunchError::Invalid(ApiError::invalid("", reason).hint(hint)))
}
