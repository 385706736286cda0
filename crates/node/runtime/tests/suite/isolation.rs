//! Tests the isolation between a container and the host. The tests use marker files and do not modify the host.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use gantry_runtime::{CopyError, ExecSpec, ResolvedMount, ResolvedMountKind};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::stat::Mode;

use crate::exec;
use crate::support::{Lab, can_run};

/// Mounts the lab's directory `volume`, which is created, and returns its path.
fn add_volume(lab: &mut Lab, target: &str, subpath: Option<&str>) -> PathBuf {
    let source = lab.path("volume");
    fs::create_dir_all(source.join(subpath.unwrap_or_default())).expect("the volume is created");
    lab.mounts.push(ResolvedMount {
        target: target.into(),
        read_only: false,
        kind: ResolvedMountKind::Volume {
            source: source.clone(),
            subpath: subpath.map(Into::into),
            copy_up: subpath.is_none(),
        },
    });
    source
}

fn assert_refused(lab: &Lab, expected: &str) {
    let error = lab.try_start().map(drop).expect_err(expected).to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn paths_are_masked_only_with_the_null_device() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("true");
    symlink("/data/from-image", add_volume(&mut lab, "/dev", None).join("null")).expect("symlink");
    assert_refused(&lab, "not the null device");
}

#[test]
fn a_symlink_in_the_image_does_not_redirect_a_volume_to_a_reserved_directory() {
    if !can_run() {
        return;
    }
    for reserved in ["/dev", "/dev/shm", "../proc/fs", "/sys/kernel", "/"] {
        let mut lab = Lab::script("true");
        symlink(reserved, lab.path("layer/link")).expect("symlink");
        add_volume(&mut lab, "/link", None);
        assert_refused(&lab, "reserved for the runtime");
    }
    let mut lab = Lab::script("cat /link/from-image");
    symlink("/data", lab.path("layer/link")).expect("symlink");
    add_volume(&mut lab, "/link", None);
    assert_eq!(lab.run().1, "image data\n");
}

#[test]
fn system_directories_are_not_mounted_through_symlinks() {
    if !can_run() {
        return;
    }
    for name in ["layer/proc", "layer/sys", "layer/dev"] {
        let lab = Lab::script("true");
        fs::remove_dir(lab.path(name)).expect("the directory is empty");
        symlink("/data", lab.path(name)).expect("symlink");
        assert_refused(&lab, "symlink in the image");
    }
}

#[test]
fn a_subpath_that_became_a_symlink_is_neither_mounted_nor_copied() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("cat /mnt/marker");
    let part = add_volume(&mut lab, "/mnt", Some("part")).join("part");
    fs::write(part.join("marker"), "inside\n").expect("marker");
    assert_eq!(lab.run().1, "inside\n");
    let copy = || {
        lab.open()
            .copy_out(&gantry_helper::Helpers::default(), Path::new("/mnt/marker"), Vec::new())
    };
    copy().expect("the subpath is mounted for the copy");
    fs::rename(&part, lab.path("outside")).expect("rename");
    symlink("../outside", &part).expect("symlink");
    assert!(matches!(copy(), Err(CopyError::Subpath { .. })));
    assert_refused(&lab, "escapes its volume");
}

#[test]
fn standard_input_is_the_containers_own_null_device() {
    if !can_run() {
        return;
    }
    let probe = "[ /proc/self/fd/0 -ef /dev/null ] && echo own";
    assert_eq!(Lab::script(probe).run().1, "own\n");
    let (_lab, handle) = Lab::start_idle();
    assert_eq!(exec::run(&handle, &exec::spec(probe)).1, "own\n");
    exec::run(&handle, &exec::spec("rm /dev/null; mkfifo /dev/null"));
    let (_, output) = exec::run(&handle, &exec::spec("cat; readlink /proc/self/fd/0"));
    assert!(output.starts_with("pipe:"), "{output}");
}

#[test]
fn the_shim_runs_from_a_read_only_mount() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("sleep 1000");
    lab.container.init = true;
    let (launched, _handle) = lab.start();
    for pid in [launched.shim_pid, launched.pid] {
        // Setting the mode that it has already is harmless if the guard is missing.
        let program = File::open(format!("/proc/{pid}/exe")).expect("the program opens");
        let permissions = program.metadata().expect("status").permissions();
        let error = program.set_permissions(permissions).expect_err("read-only");
        assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    }
}

/// Opens a host directory as a descriptor that child processes inherit.
fn leak(lab: &Lab) -> File {
    let directory = File::open(lab.dir.path()).expect("the directory opens");
    fcntl(&directory, FcntlArg::F_SETFD(FdFlag::empty())).expect("close-on-exec is cleared");
    directory
}

#[test]
fn no_descriptor_of_the_node_reaches_a_container_or_an_exec() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::new();
    lab.container.command = Some(["/bin/sleep", "1000"].map(String::from).to_vec());
    let _leaked = leak(&lab);
    let (_, handle) = lab.start();
    let (_, output) = exec::run(&handle, &exec::spec("ls /proc/1/fd; ls /proc/$$/fd; true"));
    assert_eq!(output, "0\n1\n2\n".repeat(2));
}

#[test]
fn the_working_directory_cannot_be_a_descriptor_of_the_node() {
    if !can_run() {
        return;
    }
    let (idle, handle) = Lab::start_idle();
    let leaked = leak(&idle);
    let mut lab = Lab::script("true");
    for fd in (3..20).chain([leaked.as_raw_fd()]) {
        let cwd = format!("/proc/self/fd/{fd}");
        lab.container.working_dir = Some(cwd.clone());
        assert_refused(&lab, &cwd);
        let spec = ExecSpec {
            cwd: Some(cwd.into()),
            ..exec::spec("true")
        };
        assert!(handle.exec(&spec).is_err(), "descriptor {fd}");
    }
}

#[test]
fn the_console_is_not_mounted_through_a_symlink() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("true");
    lab.container.tty = true;
    let volume = add_volume(&mut lab, "/data", None);
    symlink("/data/marker", volume.join("console")).expect("symlink");
    let mut plan = lab.prepare().expect("plan");
    // The volume becomes /dev, below the default mounts; the plan still creates the default devices in it.
    let mut dev = plan.mounts.last().cloned().expect("the volume");
    dev.target = "/dev".into();
    *plan
        .mounts
        .iter_mut()
        .find(|mount| mount.target == dev.target)
        .expect("/dev") = dev.clone();
    let error = gantry_runtime::launch(crate::support::shim(), &plan).expect_err("refused");
    assert!(error.to_string().contains("/dev/console"), "{error}");
    assert!(!volume.join("marker").exists());
}

#[test]
fn a_terminal_comes_only_from_devpts() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("true");
    lab.container.tty = true;
    let ptmx = add_volume(&mut lab, "/dev/pts", None).join("ptmx");
    nix::unistd::mkfifo(&ptmx, Mode::S_IRWXU).expect("FIFO");
    assert_refused(&lab, "not a terminal multiplexer");
}

#[test]
fn volume_is_populated_with_deep_directories_hard_links_and_holes() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("true");
    let deep = "d/".repeat(300);
    let data = lab.path("layer/data");
    fs::create_dir_all(data.join(&deep)).expect("directories");
    fs::hard_link(data.join("from-image"), data.join(&deep).join("twin")).expect("hard link");
    let sparse = fs::File::create(data.join("sparse")).expect("file");
    std::os::unix::fs::FileExt::write_all_at(&sparse, b"data", 8 << 20).expect("written");
    sparse.set_len(16 << 20).expect("extended");
    let volume = add_volume(&mut lab, "/data", None);
    lab.run();
    assert!(fs::read(volume.join("sparse")).expect("copied") == fs::read(data.join("sparse")).expect("read"));
    assert!(fs::metadata(volume.join("sparse")).expect("copied").blocks() * 512 < 8 << 20);
    let inode = |path: PathBuf| fs::metadata(path).expect("it was copied").ino();
    assert_eq!(inode(volume.join("from-image")), inode(volume.join(deep).join("twin")));
}
