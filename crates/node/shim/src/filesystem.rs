//! Sets up the container's root: the overlay, data files, masked and read-only paths, and `pivot_root`.

use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use gantry_sys::Errno;
use gantry_sys::mount::{FsContext, MountChange, attach, attribute, change, clone_tree, mount_overlay};
use gantry_sys::path::{Kind, kind_of, open_in_root};
use nix::fcntl::{AT_FDCWD, OFlag, open, openat};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, fchmod};
use nix::unistd::{Gid, Uid, chdir, fchdir, fchown, pivot_root};

use crate::failure::FailureContext;
use crate::namespaces::UserNamespace;
use crate::plan::{FilePlan, IdmapPlan, LaunchPlan, PropagationPlan, RootPlan, RootSource};
use crate::{Failure, devices, mount_point, mounts};

const NO_ARG: Option<&str> = None;

/// Stops mounts in this namespace from propagating to the host. Host unmounts still propagate in (slave mode), so that
/// the host can release its devices. Bind mounts that need propagation were cloned earlier.
pub(crate) fn stop_propagation() -> Result<(), Failure> {
    mount(NO_ARG, "/", NO_ARG, MsFlags::MS_REC | MsFlags::MS_SLAVE, NO_ARG).context("stop propagation of", "/")
}

/// Mounts the root from its layers or as a bind mount of its directory.
pub(crate) fn mount_root(plan: &RootPlan, userns: Option<&UserNamespace>) -> Result<OwnedFd, Failure> {
    let userns = userns.filter(|_| plan.idmap);
    match &plan.source {
        RootSource::Layers { lower, writable } => mount_layers(lower, writable, &plan.mount_point, userns)?,
        RootSource::Directory(dir) => mount_dir(dir, &plan.mount_point, userns)?,
    }
    // Open the path after mounting, so that it refers to the new mount.
    open_dir(&plan.mount_point)
}

fn open_dir(dir: &Path) -> Result<OwnedFd, Failure> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    open(dir, flags, Mode::empty()).context("open directory", dir.display())
}

/// Mounts the overlay. Layers are named by descriptor, so that the options fit into one page and no character in a path
/// is mistaken for a separator.
fn mount_layers(
    lower: &[PathBuf],
    writable: &Path,
    point: &Path,
    userns: Option<&UserNamespace>,
) -> Result<(), Failure> {
    let open_layer = |dir: &PathBuf| match userns {
        Some(userns) => open_mapped(dir, point, userns),
        None => open_dir(dir),
    };
    let lower = lower.iter().map(open_layer).collect::<Result<Vec<_>, _>>()?;
    let (upper, work) = match userns {
        // Overlayfs requires both on the same mount.
        Some(userns) => {
            let mapped = open_mapped(writable, point, userns)?;
            (
                open_below(&mapped, writable, "upper")?,
                open_below(&mapped, writable, "work")?,
            )
        }
        None => (open_dir(&writable.join("upper"))?, open_dir(&writable.join("work"))?),
    };
    mount_overlay(point, &lower, Some([&upper, &work]), MsFlags::empty()).context(
        "mount root",
        format!("of {} layers on {}", lower.len(), point.display()),
    )
}

fn open_below(dir: &OwnedFd, object: &Path, name: &str) -> Result<OwnedFd, Failure> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    openat(dir, name, flags, Mode::empty()).context("open directory", object.join(name).display())
}

/// Opens the directory as an ID-mapped mount. It is attached at the root's future mount point, because kernels before
/// 6.15 only accept attached mounts as layers. It is detached together with the host's root.
fn open_mapped(dir: &Path, point: &Path, userns: &UserNamespace) -> Result<OwnedFd, Failure> {
    let object = dir.display();
    let copy = clone_tree(AT_FDCWD, dir, false).context("clone", &object)?;
    mounts::apply_idmap(&copy, &IdmapPlan::CONTAINER, Some(userns), &object.to_string())?;
    attach(&copy, open_dir(point)?).context("mount", object)?;
    Ok(copy)
}

/// Bind-mounts the directory with its submounts, because pivot_root needs a mount point.
fn mount_dir(dir: &Path, point: &Path, userns: Option<&UserNamespace>) -> Result<(), Failure> {
    let object = dir.display();
    let copy = clone_tree(AT_FDCWD, dir, true).context("clone", &object)?;
    if userns.is_some() {
        mounts::apply_idmap(&copy, &IdmapPlan::CONTAINER, userns, &object.to_string())?;
    }
    attach(&copy, open_dir(point)?).context("mount root", object)
}

/// Writes the files to a dedicated tmpfs and returns a detached mount for each. The tmpfs is briefly attached at the
/// root's future mount point, because kernels before 6.15 only clone attached mounts.
pub(crate) fn stage_files(
    files: &[FilePlan],
    point: &Path,
    userns: Option<&UserNamespace>,
) -> Result<Vec<OwnedFd>, Failure> {
    if files.is_empty() {
        return Ok(Vec::new());
    }
    let context = FsContext::open("tmpfs").context("prepare", "a tmpfs for files")?;
    context.set("source", "tmpfs").context("prepare", "a tmpfs for files")?;
    context.set("mode", "0700").context("prepare", "a tmpfs for files")?;
    let attributes = attribute::NO_SUID | attribute::NO_DEV | attribute::NO_EXEC;
    let staging = context.mount(attributes).context("mount", "a tmpfs for files")?;
    let target = open(point, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty()).context("open", point.display())?;
    attach(&staging, &target).context("mount", "a tmpfs for files")?;
    let mounts = files
        .iter()
        .enumerate()
        .map(|(index, file)| stage_file(&staging, &index.to_string(), file, userns))
        .collect::<Result<Vec<_>, _>>()?;
    umount2(point, MntFlags::MNT_DETACH).context("detach", "the tmpfs for files")?;
    Ok(mounts)
}

fn stage_file(
    staging: &OwnedFd,
    name: &str,
    plan: &FilePlan,
    userns: Option<&UserNamespace>,
) -> Result<OwnedFd, Failure> {
    let object = plan.target.display();
    let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
    let mut file = File::from(openat(staging, name, flags, Mode::empty()).context("create", &object)?);
    let content = decode_hex(&plan.content_hex)
        .ok_or_else(|| Failure::with_reason("read", &object, "content is not hexadecimal"))?;
    file.write_all(&content).context("write", &object)?;
    let (uid, gid) = match userns {
        Some(userns) => (userns.uid(plan.uid)?, userns.gid(plan.gid)?),
        None => (plan.uid, plan.gid),
    };
    fchown(&file, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid))).context("change owner of", &object)?;
    fchmod(&file, Mode::from_bits_truncate(plan.mode)).context("change mode of", &object)?;
    let mount = clone_tree(staging, name, false).context("clone", &object)?;
    let read_only = MountChange {
        set: attribute::READ_ONLY,
        ..MountChange::default()
    };
    change(&mount, read_only).context("make read-only", object)?;
    Ok(mount)
}

fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    text.as_bytes()
        .chunks(2)
        .map(|pair| match pair {
            [high, low] => Some((digit(*high)? << 4 | digit(*low)?) as u8),
            _ => None,
        })
        .collect()
}

pub(crate) fn attach_files(root: &OwnedFd, files: &[FilePlan], mounts: Vec<OwnedFd>) -> Result<(), Failure> {
    for (plan, mount) in files.iter().zip(mounts) {
        let target = mount_point::for_file(root, &plan.target)?;
        attach(&mount, &target).context("mount", plan.target.display())?;
    }
    Ok(())
}

/// Masks the masked paths and remounts the read-only paths. Paths that do not exist are skipped.
pub(crate) fn restrict_paths(root: &OwnedFd, plan: &LaunchPlan) -> Result<(), Failure> {
    for path in &plan.masked_paths {
        if let Some(target) = find(root, path)? {
            mask(root, path, &target)?;
        }
    }
    let read_only = MountChange {
        set: attribute::READ_ONLY,
        recursive: true,
        ..MountChange::default()
    };
    for path in &plan.read_only_paths {
        if let Some(target) = find(root, path)? {
            if change(&target, read_only).is_ok() {
                // The path is already a mount point.
                continue;
            }
            let copy = clone_tree(&target, "", true).context("clone", path.display())?;
            change(&copy, read_only).context("make read-only", path.display())?;
            attach(&copy, &target).context("mount", path.display())?;
        }
    }
    Ok(())
}

fn find(root: &OwnedFd, path: &Path) -> Result<Option<OwnedFd>, Failure> {
    match open_in_root(root, path, OFlag::O_PATH | OFlag::O_NOFOLLOW, Mode::empty()) {
        Err(Errno::ENOENT | Errno::ENOTDIR) => Ok(None),
        result => result.map(Some).context("open", path.display()),
    }
}

fn mask(root: &OwnedFd, path: &Path, target: &OwnedFd) -> Result<(), Failure> {
    let object = path.display();
    let cover = match kind_of(target).context("stat", &object)? {
        Kind::Directory => {
            let context = FsContext::open("tmpfs").context("mask", &object)?;
            context.set("source", "tmpfs").context("mask", &object)?;
            context.set("nr_inodes", "1").context("mask", &object)?;
            context.mount(attribute::READ_ONLY).context("mask", &object)?
        }
        Kind::File => clone_tree(devices::null(root)?, "", false).context("clone", "/dev/null")?,
    };
    attach(&cover, target).context("mask", object)
}

/// Makes the container's root `/` and detaches the host's root.
pub(crate) fn enter_root(root: &OwnedFd, plan: &RootPlan) -> Result<(), Failure> {
    if plan.read_only {
        let read_only = MountChange {
            set: attribute::READ_ONLY,
            ..MountChange::default()
        };
        change(root.as_fd(), read_only).context("make read-only", "/")?;
    }
    fchdir(root).context("enter", "the root")?;
    // The old root is stacked on top of the new one, so it needs no directory of its own (`pivot_root(2)`).
    pivot_root(".", ".").context("pivot to", "the root")?;
    umount2(".", MntFlags::MNT_DETACH).context("detach", "the host's root")?;
    chdir("/").context("enter", "the root")?;
    if let Some(PropagationPlan { mode, recursive }) = plan.propagation {
        let propagation = MountChange {
            propagation: Some(mounts::propagation_of(mode)),
            recursive,
            ..MountChange::default()
        };
        // Reopen the root, because the earlier descriptor may no longer refer to the topmost mount.
        change(open_dir(Path::new("/"))?, propagation).context("set propagation of", "/")?;
    }
    Ok(())
}
