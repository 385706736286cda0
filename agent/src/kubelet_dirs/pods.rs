//! What the directories hold for each pod. For the pod `db-0` of the namespace `shop`, after one restart of its container `main`:
//!
//! ```text
//! /var/lib/kubelet/pods/UID/gantry-replica                             → DATA_DIR/replicas/ID
//! /var/lib/kubelet/pods/UID/volumes/kubernetes.io~local-volume/pvc-…   a bind mount of the volume of its claim
//! /var/log/pods/shop_db-0_UID/main/0.log, 1.log                        written and rotated by the shim
//! /var/log/containers/db-0_shop_main-CONTAINER_ID.log                  → one of these
//! ```
//!
//! The volumes are unmounted when the replica is released. The rest is garbage once `gantry-replica` dangles, also after a crash.
//! **Invariant:** beneath `/var/lib/kubelet`, only that link and empty directories are deleted, so nothing is deleted through a mount.
//! The volumes of CSI drivers are neither mounted nor unmounted here. All functions block.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use gantry_model::assignment::ReplicaAssignment;
use gantry_model::limits::truncate;
use gantry_model::spec::container_run_id;
use gantry_model::{ApiError, Name};
use gantry_sys::mount::{MountChange, Propagation, attach, change, clone_tree};
use gantry_sys::path::{Kind, Resolve, proc_path};
use gantry_sys::tree::open_directory;
use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::mount::{MntFlags, umount2};
use nix::sys::stat::{Mode, fchmod};

use super::{DIR_MODE, KubeletDirs, OWNER_LINK, create_dir, entries, mount_id};
use crate::data_dir::{delete, io_error};

const REPLICA_LINK: &str = "gantry-replica";

/// `NAME_MAX` without `.log`. The kubelet also truncates the name of a link to this length.
const LINK_STEM_BYTES_MAX: usize = 251;

/// The kubelet's volume plugins whose directories the agent fills.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VolumePlugin {
    EmptyDir,
    Local,
    Nfs,
}

impl VolumePlugin {
    const ALL: [Self; 3] = [Self::EmptyDir, Self::Local, Self::Nfs];

    fn dir_in(self, pod: &Path) -> PathBuf {
        pod.join(match self {
            Self::EmptyDir => "volumes/kubernetes.io~empty-dir",
            Self::Local => "volumes/kubernetes.io~local-volume",
            Self::Nfs => "volumes/kubernetes.io~nfs",
        })
    }
}

/// The directory of a pod beneath [`KubeletDirs::pods`].
#[derive(Debug)]
pub(crate) struct PodDir(PathBuf);

impl PodDir {
    /// Creates the directory for the replica whose own directory is `replica`. It takes over from an earlier replica of the same pod.
    pub(crate) fn create(&self, replica: &Path) -> Result<(), ApiError> {
        if fs::read_link(self.0.join(REPLICA_LINK)).is_ok_and(|target| target != replica) {
            self.unmount_volumes()?;
        }
        create_dir(&self.0).map_err(|error| io_error("create", &self.0, &error))?;
        set_link(&self.0.join(REPLICA_LINK), replica)
    }

    pub(crate) fn belongs_to(&self, replica: &Path) -> bool {
        fs::read_link(self.0.join(REPLICA_LINK)).is_ok_and(|target| target == replica)
    }

    /// An error, such as that of a failed disk, counts as in use.
    fn is_in_use(&self) -> bool {
        self.0.join(REPLICA_LINK).try_exists().unwrap_or(true)
    }

    /// Mounts a volume, unless another container of the pod has done so.
    pub(crate) fn mount_volume(&self, plugin: VolumePlugin, name: &str, source: &Path) -> Result<(), ApiError> {
        let point = plugin.dir_in(&self.0).join(name);
        let mounted = create_dir(&point).and_then(|()| {
            if mount_id(&point)? == mount_id(&self.0)? {
                bind_privately(source, &point)?;
            }
            Ok(())
        });
        mounted.map_err(|error| {
            // A backup of the empty mount point would succeed.
            drop(fs::remove_dir(&point));
            io_error("mount a volume at", &point, &error)
        })
    }

    pub(crate) fn unmount_volumes(&self) -> Result<(), ApiError> {
        for plugin in VolumePlugin::ALL {
            for point in entries(&plugin.dir_in(&self.0)) {
                unmount(&point).map_err(|error| io_error("unmount", &point, &error))?;
                drop(fs::remove_dir(&point));
            }
        }
        Ok(())
    }

    /// Removes the directory if its replica is gone.
    pub(crate) fn collect(&self) -> Result<(), ApiError> {
        if self.is_in_use() || !self.0.join(REPLICA_LINK).is_symlink() {
            return Ok(());
        }
        self.remove()
    }

    /// While a CSI driver still has a volume here, the link stays for a later attempt.
    fn remove(&self) -> Result<(), ApiError> {
        self.unmount_volumes()?;
        for parent in ["volumes", "volumeDevices"].map(|name| self.0.join(name)) {
            for plugin in entries(&parent) {
                drop(fs::remove_dir(plugin));
            }
            drop(fs::remove_dir(parent));
        }
        if entries(&self.0).all(|entry| entry.ends_with(REPLICA_LINK)) {
            delete(&self.0.join(REPLICA_LINK))?;
            drop(fs::remove_dir(&self.0));
        }
        Ok(())
    }
}

impl KubeletDirs {
    /// Returns the directory of a replica's pod, unless these are not the machine's directories.
    pub(crate) fn pod_dir(&self, item: &ReplicaAssignment) -> Option<PodDir> {
        self.refusal.is_none().then(|| PodDir(self.pods().join(item.pod_uid())))
    }

    /// Creates the log file of a container's run and the link to it, and returns the path of the file.
    pub(crate) fn create_log(
        &self,
        item: &ReplicaAssignment,
        container: &Name,
        restarts: u32,
    ) -> Result<PathBuf, ApiError> {
        let id = container_run_id(item.spec.template.container_id(item.id, container), restarts);
        let namespace = name_part(item.namespace.as_str());
        let pod = name_part(&item.pod_name());
        let container = name_part(container.as_str());
        let dir = PathBuf::from(format!("{namespace}_{pod}_{}/{container}", item.pod_uid()));
        let name = format!("{restarts}.log");
        let path = self.pod_logs().join(&dir).join(&name);
        // A shipper may ignore a link that dangles at first.
        let created = create_log_file(&self.pod_logs(), &dir, &name);
        created.map_err(|error| io_error("create", &path, &error))?;
        let stem = format!("{pod}_{namespace}_{container}-{id}");
        let link = format!("{}.log", truncate(&stem, LINK_STEM_BYTES_MAX));
        // `/var/log` may have been emptied since the agent started.
        let links = self.container_logs();
        create_dir(&links).map_err(|error| io_error("create", &links, &error))?;
        set_link(&links.join(link), &path)?;
        Ok(path)
    }

    /// Deletes what removed replicas have left. `seen` holds the logs that were garbage at the previous call. Only those are deleted, so
    /// that shippers have time for the last lines, unless the disk is almost full.
    pub(crate) fn collect(&self, seen: &mut BTreeSet<PathBuf>, has_disk_pressure: bool) -> Result<(), ApiError> {
        if self.refusal.is_some() || self.kubelet_file().is_some() {
            return Ok(());
        }
        let mut outcome = Ok(());
        for dir in entries(&self.pods()) {
            outcome = outcome.and(PodDir(dir).collect());
        }
        let earlier = std::mem::take(seen);
        let logs = entries(&self.pod_logs()).filter(|dir| self.is_log_of_removed_pod(dir));
        // A link also dangles for a moment during a rotation.
        let links = entries(&self.container_logs()).filter(|link| !link.exists());
        for path in logs.chain(links) {
            if earlier.contains(&path) || (has_disk_pressure && path.is_dir()) {
                outcome = outcome.and(remove_logs(&path));
            } else {
                seen.insert(path);
            }
        }
        outcome
    }

    fn is_log_of_removed_pod(&self, dir: &Path) -> bool {
        uid_of_logs(dir).is_some_and(|uid| !PodDir(self.pods().join(uid)).is_in_use())
    }

    /// Returns the directories beneath `var`, if the agent with this data directory owns them. Changes nothing.
    pub(crate) fn owned_by(var: &Path, data_dir: &Path) -> Option<Self> {
        let dirs = Self::beneath(var);
        let owner = fs::read_link(dirs.root().join(OWNER_LINK)).ok()?;
        (owner == data_dir && dirs.kubelet_file().is_none()).then_some(dirs)
    }

    /// Removes all pods, whose containers must have stopped, and gives up the directories unless a pod remains.
    pub(crate) fn release(&self) -> Result<(), ApiError> {
        entries(&self.pods()).try_for_each(|dir| PodDir(dir).remove())?;
        entries(&self.pod_logs())
            .filter(|dir| uid_of_logs(dir).is_some())
            .try_for_each(|dir| remove_logs(&dir))?;
        let mut links = entries(&self.container_logs()).filter(|link| !link.exists());
        links.try_for_each(|link| delete(&link))?;
        match entries(&self.pods()).next() {
            Some(_) => Ok(()),
            None => delete(&self.root().join(OWNER_LINK)),
        }
    }
}

/// Follows no symlink beneath `root`, to which shippers can write.
fn create_log_file(root: &Path, dir: &Path, name: &str) -> io::Result<()> {
    create_dir(root)?;
    let mode = Mode::from_bits_truncate(DIR_MODE);
    let dir = Resolve::NoSymlinks.ensure(fs::File::open(root)?, dir, Kind::Directory, |new| fchmod(new, mode))?;
    let path = proc_path(&dir).join(name);
    match OpenOptions::new().create_new(true).append(true).mode(0o640).open(&path) {
        Err(_) if path.symlink_metadata().is_ok_and(|existing| existing.is_file()) => Ok(()),
        created => created.map(drop),
    }
}

/// Returns the UID in `NAMESPACE_POD_UID`. Nothing else is deleted, because `/var/log/pods` itself may be a symlink.
fn uid_of_logs(dir: &Path) -> Option<&str> {
    let uid = dir.file_name()?.to_str()?.splitn(3, '_').nth(2)?;
    uid.split('-').map(str::len).eq([8, 4, 4, 4, 12]).then_some(uid)
}

/// Shippers split file names at underscores. With one in its name, a service could pass its lines off as those of another namespace.
fn name_part(name: &str) -> String {
    name.replace(['_', '/'], ".")
}

fn set_link(link: &Path, target: &Path) -> Result<(), ApiError> {
    match fs::read_link(link) {
        Ok(current) if current == target => return Ok(()),
        Ok(_) => delete(link)?,
        Err(_) => {}
    }
    match symlink(target, link) {
        // The containers of a pod start concurrently.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.map_err(|error| io_error("create", link, &error)),
    }
}

/// A plain bind mount is a peer of its source. Its removal would also unmount what the host has mounted beneath the source since.
fn bind_privately(source: &Path, point: &Path) -> Result<(), Errno> {
    let tree = clone_tree(AT_FDCWD, source, false)?;
    let private = MountChange {
        propagation: Some(Propagation::Private),
        ..MountChange::default()
    };
    change(&tree, private)?;
    attach(&tree, open_directory(AT_FDCWD, point)?)
}

/// Containers that start concurrently may have mounted a volume more than once.
fn unmount(point: &Path) -> io::Result<()> {
    loop {
        match umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        }
    }
}

fn remove_logs(path: &Path) -> Result<(), ApiError> {
    gantry_sys::tree::remove_if_exists(path).map_err(|error| io_error("remove", path, &error))
}
