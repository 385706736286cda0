//! Small test images built from this machine's static BusyBox, nginx or any other program.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Size of the page that test web servers send slowly.
const SLOW_BYTES: usize = 64 * 1024;

/// Creates the database if there is none, in a way that survives a power cut, and runs a server that trusts every client. A power cut can
/// also leave an empty lock file, which PostgreSQL refuses.
const START_POSTGRES: &str = "#!/bin/sh -e
if [ ! -d /data/db ]; then
    rm -rf /data/new
    INSTALLATION/bin/initdb --auth trust --no-locale --no-sync --data-checksums --wal-segsize 1 /data/new
    echo 'host all all all trust' >>/data/new/pg_hba.conf
    sync -f /data
    mv /data/new /data/db
    sync /data
fi
[ -s /data/db/postmaster.pid ] || rm -f /data/db/postmaster.pid
exec INSTALLATION/bin/postgres -D /data/db -h '*' -k '' -c shared_buffers=16MB -c max_wal_size=16MB
";

/// Creates a root file system with BusyBox and its applets in `dir`, and returns its tar.
///
/// # Panics
/// Panics if BusyBox or tar is missing; `deploy/setup` installs them.
#[must_use]
pub fn busybox_rootfs(dir: &Path) -> PathBuf {
    let root = dir.join("root");
    for part in ["bin", "etc", "tmp", "www", "proc", "sys", "dev"] {
        std::fs::create_dir_all(root.join(part)).expect("create rootfs directory");
    }
    std::fs::copy("/bin/busybox", root.join("bin/busybox")).expect("BusyBox is installed");
    let applets = Command::new("/bin/busybox")
        .arg("--list")
        .output()
        .expect("BusyBox runs");
    for applet in String::from_utf8_lossy(&applets.stdout)
        .lines()
        .filter(|applet| *applet != "busybox")
    {
        let _ = std::os::unix::fs::symlink("busybox", root.join("bin").join(applet));
    }
    std::fs::write(
        root.join("etc/passwd"),
        "root:x:0:0:root:/:/bin/sh\nweb:x:1000:1000::/:/bin/sh\n",
    )
    .expect("passwd");
    std::fs::write(root.join("etc/group"), "root:x:0:\nweb:x:1000:\n").expect("group");
    for name in ["issue", "motd"] {
        std::fs::write(root.join("etc").join(name), name).expect("write file");
    }
    let tar = dir.join("busybox.tar");
    pack(&root, &tar);
    tar
}

/// Creates a root file system in `dir` with a local program as `/program`, plus its libraries.
///
/// # Panics
/// Panics if `ldd` fails.
#[must_use]
pub fn program_rootfs(dir: &Path, program: &Path) -> PathBuf {
    let root = dir.join("program-root");
    add_program(&root, program, "program");
    root
}

/// Creates a root file system in `dir` with nginx, BusyBox and the load generator as `/load`, and returns its tar.
///
/// # Panics
/// Panics if any of them is missing; `deploy/setup` installs them.
#[must_use]
pub fn web_rootfs(dir: &Path, load: &Path) -> PathBuf {
    let _ = busybox_rootfs(dir);
    let root = dir.join("root");
    add_program(&root, Path::new("/usr/sbin/nginx"), "usr/sbin/nginx");
    add_program(&root, load, "load");
    for part in ["var/log/nginx", "var/lib/nginx", "run"] {
        std::fs::create_dir_all(root.join(part)).expect("create rootfs directory");
    }
    std::fs::write(root.join("www/index.html"), "served\n").expect("a page");
    std::fs::write(root.join("www/slow"), vec![b'x'; SLOW_BYTES]).expect("a page");
    let tar = dir.join("web.tar");
    pack(&root, &tar);
    tar
}

/// Returns the installation directory of this machine's PostgreSQL server, if it has one.
#[must_use]
pub fn postgres_installation() -> Option<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
    versions
        .map(|entry| entry.path())
        .find(|dir| dir.join("bin/pg_amcheck").exists())
}

/// Creates a root file system in `dir` with BusyBox, the PostgreSQL server that is installed in `installation`, and `/data` for the
/// user `web`, who starts the server with `/start-postgres`. Returns its tar.
///
/// # Panics
/// Panics if the installation is incomplete.
#[must_use]
pub fn postgres_rootfs(dir: &Path, installation: &Path) -> PathBuf {
    let _ = busybox_rootfs(dir);
    let root = dir.join("root");
    for file in [
        "bin/postgres",
        "bin/initdb",
        "lib/plpgsql.so",
        "lib/dict_snowball.so",
        "lib/amcheck.so",
    ] {
        let path = installation.join(file);
        add_program(&root, &path, path.to_string_lossy().trim_start_matches('/'));
    }
    let share = Path::new("/usr/share/postgresql").join(installation.file_name().expect("a version"));
    let copied = Command::new("cp")
        .args(["-rL", "--parents"])
        .args([&share, &root])
        .status();
    assert!(copied.is_ok_and(|status| status.success()), "failed to copy {share:?}");
    for part in ["data", "usr/share/zoneinfo"] {
        std::fs::create_dir_all(root.join(part)).expect("create rootfs directory");
    }
    std::os::unix::fs::chown(root.join("data"), Some(1000), Some(1000)).expect("tests run as root");
    let start = root.join("start-postgres");
    let script = START_POSTGRES.replace("INSTALLATION", &installation.to_string_lossy());
    std::fs::write(&start, script).expect("write file");
    std::fs::set_permissions(&start, PermissionsExt::from_mode(0o755)).expect("make script executable");
    let tar = dir.join("postgres.tar");
    pack(&root, &tar);
    tar
}

/// Creates a root file system in `dir` with BusyBox, local programs in `/bin`, and `files` as pairs of a name in `/` and a content.
/// Returns its tar.
///
/// # Panics
/// Panics if a program is missing.
#[must_use]
pub fn programs_rootfs(dir: &Path, programs: &[&str], files: &[(&str, String)]) -> PathBuf {
    let _ = busybox_rootfs(dir);
    let root = dir.join("root");
    for program in programs.iter().map(Path::new) {
        let name = program.file_name().expect("a program has a name");
        add_program(&root, program, &format!("bin/{}", name.display()));
    }
    for (name, content) in files {
        std::fs::write(root.join(name), content).expect("write file");
    }
    let tar = dir.join("programs.tar");
    pack(&root, &tar);
    tar
}

fn add_program(root: &Path, program: &Path, name: &str) {
    let target = root.join(name);
    std::fs::create_dir_all(target.parent().expect("file has a parent")).expect("create program directory");
    std::fs::copy(program, target).expect("the program can be copied");
    let libraries = Command::new("ldd").arg(program).output().expect("ldd runs");
    let text = String::from_utf8_lossy(&libraries.stdout).into_owned();
    for library in text.split_whitespace().filter(|word| word.starts_with('/')) {
        let target = root.join(library.trim_start_matches('/'));
        std::fs::create_dir_all(target.parent().expect("an absolute path has a parent"))
            .expect("create library directory");
        std::fs::copy(library, target).expect("a library can be copied");
    }
}

fn pack(root: &Path, tar: &Path) {
    let tar_result = Command::new("tar")
        .arg("-C")
        .arg(root)
        .arg("-cf")
        .arg(tar)
        .arg(".")
        .status();
    assert!(
        tar_result.is_ok_and(|status| status.success()),
        "failed to archive the root file system"
    );
}
