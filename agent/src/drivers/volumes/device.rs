//! Volumes backed by their own file system. They are mounted on the host only while a container is being started; the
//! container then holds its own mount, which is released when it exits.
//!
//! **Invariant:** nothing is mounted under `volumes/`, where removing a volume would delete files on the remote server.
//! Mount points live in a sibling directory, from which only empty directories are ever removed.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use gantry_lifecycle::Failure;
use gantry_model::spec::VolumeDevice;
use gantry_runtime::MountOptions;
use gantry_sys::mount::{FsContext, attach};
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};

use super::{ensure_dir, io_failure, permanent_failure};

/// Separates the volume name, which cannot contain it, from a sequence number.
const SEPARATOR: char = '@';

/// The versions that the option `vers=auto` stands for, in the order of `mount.nfs`, which the kubelet runs. The kernel assumes 3.
const NFS_VERSIONS: [&str; 4] = ["4.2", "4.1", "4.0", "3"];

/// Keeps a file system mounted until dropped.
#[derive(Debug, PartialEq, Eq)]
pub struct MountGuard(PathBuf);

impl Drop for MountGuard {
    fn drop(&mut self) {
        unmount(&self.0);
    }
}

fn unmount(dir: &Path) {
    match umount2(dir, MntFlags::MNT_DETACH) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
        Err(error) => return tracing::warn!(%error, dir = %dir.display(), "failed to unmount volume"),
    }
    // Fails harmlessly if the directory is not empty.
    drop(fs::remove_dir(dir));
}

/// The mount points of device-backed volumes.
#[derive(Debug)]
pub struct Mounts {
    dir: PathBuf,
    /// Held while mounting a tmpfs, so that concurrent requests get the same instance.
    tmpfs_lock: Mutex<()>,
}

impl Mounts {
    /// Uses a directory that need not exist yet. Unmounts anything left by a killed agent, except tmpfs volumes.
    pub fn new(dir: PathBuf) -> Self {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().contains(SEPARATOR) {
                unmount(&entry.path());
            }
        }
        Self {
            dir,
            tmpfs_lock: Mutex::default(),
        }
    }

    /// Returns the directory with a volume's files, and a guard that keeps it mounted.
    pub fn ready(&self, name: &str, device: &VolumeDevice) -> Result<(PathBuf, Option<Arc<MountGuard>>), Failure> {
        if device.is_bind() {
            return dir(name, device).map(|path| (path, None));
        }
        if device.kind == "tmpfs" {
            // All containers share one tmpfs for the lifetime of the volume.
            let path = ensure_dir(self.dir.join(name))?;
            let _guard = self.tmpfs_lock.lock().unwrap_or_else(PoisonError::into_inner);
            if !is_mounted(&path) {
                mount(name, device, &path)?;
            }
            return Ok((path, None));
        }
        let (path, mounted) = self.point(name)?;
        mount(name, device, &path)?;
        Ok((path, Some(Arc::new(mounted))))
    }

    /// Creates an empty mount point, which is unmounted and removed with the guard.
    pub(super) fn point(&self, name: &str) -> Result<(PathBuf, MountGuard), Failure> {
        let path = self.free_dir(name)?;
        Ok((path.clone(), MountGuard(path)))
    }

    fn free_dir(&self, name: &str) -> Result<PathBuf, Failure> {
        ensure_dir(self.dir.clone())?;
        for number in 0u64.. {
            let path = self.dir.join(format!("{name}{SEPARATOR}{number}"));
            match fs::create_dir(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                result => {
                    return result
                        .map(|()| path.clone())
                        .map_err(|error| io_failure("create", &path, &error));
                }
            }
        }
        Err(permanent_failure(format!("volume {name} has too many mounts")))
    }

    /// Unmounts the tmpfs, if any, of a volume that is being removed.
    pub fn remove(&self, name: &str) {
        unmount(&self.dir.join(name));
    }
}

fn is_mounted(path: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    path.parent().is_some_and(|parent| device(parent) != device(path))
}

fn dir(name: &str, device: &VolumeDevice) -> Result<PathBuf, Failure> {
    let path = PathBuf::from(&device.device);
    if path.is_absolute() && path.is_dir() {
        return Ok(path);
    }
    Err(permanent_failure(format!(
        "directory {} of volume {name} does not exist on this node: create it there",
        device.device
    )))
}

fn mount(name: &str, device: &VolumeDevice, target: &Path) -> Result<(), Failure> {
    let mount_failure = |error: Errno| {
        let reason = match error {
            Errno::ENODEV => "file system type not supported by this node's kernel".to_string(),
            error => io::Error::from(error).to_string(),
        };
        Failure {
            reason: format!(
                "failed to mount volume {name} ({} on {}): {reason}",
                device.kind, device.device
            ),
            retryable: !matches!(error, Errno::ENODEV | Errno::EINVAL),
        }
    };
    let options = MountOptions::parse(device.options.split(','));
    let mut data = options.data;
    if let Some(server) = server(device, &data) {
        let address = resolve_host(server).map_err(|error| Failure {
            reason: format!("failed to mount volume {name}: failed to resolve server '{server}': {error}"),
            retryable: true,
        })?;
        data.retain(|(key, _)| key != "addr");
        data.push(("addr".to_string(), Some(address.to_string())));
    }
    let versions = take_nfs_versions(&mut data);
    let attempt = |version: Option<&str>| {
        let context = FsContext::open(&device.kind)?;
        context.set("source", &device.device)?;
        if let Some(version) = version {
            context.set("vers", version)?;
        }
        for (key, value) in &data {
            match value {
                Some(value) => context.set(key, value)?,
                None => context.set_flag(key)?,
            }
        }
        context.mount(options.attributes.set)
    };
    let mounted = negotiate(versions, attempt).map_err(mount_failure)?;
    let target = File::open(target).map_err(|error| io_failure("open", target, &error))?;
    attach(mounted, target).map_err(mount_failure)
}

/// Removes the option `vers=auto`, and returns the versions to try unless another option names one.
fn take_nfs_versions(data: &mut Vec<(String, Option<String>)>) -> &'static [&'static str] {
    let count = data.len();
    data.retain(|(key, value)| key != "vers" || value.as_deref() != Some("auto"));
    let names_version = |key: &str| matches!(key, "vers" | "nfsvers" | "v2" | "v3") || key.starts_with("v4");
    match data.len() == count || data.iter().any(|(key, _)| names_version(key)) {
        true => &[],
        false => &NFS_VERSIONS,
    }
}

/// Mounts with the first version that works, or without one if there are none. The error is that of a version that the server has.
fn negotiate<T>(versions: &[&str], attempt: impl Fn(Option<&str>) -> Result<T, Errno>) -> Result<T, Errno> {
    let mut reported = None;
    for version in versions.iter().copied() {
        match attempt(Some(version)) {
            Err(Errno::EPROTONOSUPPORT | Errno::EINVAL) => {}
            // Version 3 can have other exports, and another port.
            Err(error @ (Errno::ENOENT | Errno::EPERM | Errno::EACCES | Errno::ECONNREFUSED)) => {
                reported = reported.or(Some(error));
            }
            result => return result,
        }
    }
    reported.map_or_else(|| attempt(None), Err)
}

/// Returns the file server, for file systems whose address the kernel needs. As in `mount.nfs` and `mount.cifs`, it is
/// taken from the `addr` option, or else from the device.
fn server<'a>(device: &'a VolumeDevice, data: &'a [(String, Option<String>)]) -> Option<&'a str> {
    let of_device = match device.kind.as_str() {
        "nfs" | "nfs4" => device.device.rsplit_once(":/").map(|(host, _)| host),
        "cifs" | "smb3" => device.device.trim_start_matches('/').split('/').next(),
        _ => return None,
    };
    let given = data.iter().find(|(key, _)| key == "addr");
    let given = given.and_then(|(_, value)| value.as_deref());
    given.or(of_device).filter(|server| !server.is_empty())
}

fn resolve_host(server: &str) -> io::Result<IpAddr> {
    if let Ok(address) = server.trim_matches(['[', ']']).parse() {
        return Ok(address);
    }
    let mut found = (server, 0).to_socket_addrs()?;
    let found = found.next().map(|address| address.ip());
    found.ok_or_else(|| io::Error::other("no addresses found"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(kind: &str, device: &str, options: &str) -> VolumeDevice {
        VolumeDevice {
            kind: kind.into(),
            device: device.into(),
            options: options.into(),
        }
    }

    #[test]
    fn the_server_is_named_by_option_or_device() {
        for (given, expected) in [
            (device("nfs", ":/data", "addr=192.0.2.1,rw"), Some("192.0.2.1")),
            (device("nfs", "files.example:/data", "rw"), Some("files.example")),
            (device("nfs", ":/data", "rw"), None),
            (device("cifs", "//files/share", "username=a"), Some("files")),
            (device("ext4", "/dev/sdb1", ""), None),
        ] {
            let data = MountOptions::parse(given.options.split(',')).data;
            assert_eq!(server(&given, &data), expected, "{given:?}");
        }
        assert_eq!(resolve_host("[::1]").ok(), Some(IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1])));
    }

    #[test]
    fn the_newest_version_of_the_server_is_used_only_on_request() {
        let chosen = |options: &str, offered: &[&str]| {
            let mut data = MountOptions::parse(options.split(',')).data;
            negotiate(take_nfs_versions(&mut data), |version| match version {
                None => Ok("default".to_string()),
                Some(version) if offered.contains(&version) => Ok(version.to_string()),
                Some("4.1") => Err(Errno::ENOENT),
                Some("3") => Err(Errno::ECONNREFUSED),
                Some(_) => Err(Errno::EPROTONOSUPPORT),
            })
        };
        assert_eq!(chosen("vers=auto", &["3", "4.1"]), Ok("4.1".to_string()));
        assert_eq!(chosen("vers=auto", &["3"]), Ok("3".to_string()));
        assert_eq!(chosen("vers=auto", &[]), Err(Errno::ENOENT));
        for options in ["hard", "vers=auto,nfsvers=3"] {
            assert_eq!(chosen(options, &["4.2"]), Ok("default".to_string()));
        }
    }

    #[test]
    fn failed_mount_leaves_nothing_behind() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let mounts = Mounts::new(dir.path().join("mounts"));
        let failure = mounts.ready("data", &device("nosuchfs", "x", "")).expect_err("unknown");
        assert!(
            !failure.retryable && failure.reason.contains("volume data"),
            "{failure:?}"
        );
        let missing = mounts.ready("data", &device("none", "/nowhere", "bind"));
        assert!(missing.expect_err("missing").reason.contains("/nowhere"));
        let left = fs::read_dir(dir.path().join("mounts")).expect("exists").count();
        assert_eq!(left, 0);
    }
}
