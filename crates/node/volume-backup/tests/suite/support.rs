//! Test support: file systems, restic, and a comparison that shares no code with the crate.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use gantry_dialer::Dialer;
use gantry_volume_backup::{BackupRequest, Credentials, Freeze, Location, Repository, Result, Snapshot};
use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;

pub const SERIES: &str = "shop/data";
pub const TAG: &str = "test";

/// Prints everything that a backup preserves, for each entry below the current directory.
const DESCRIBE: &str = "import hashlib, os, stat
first = {}
def describe(path):
    s = os.lstat(path)
    print(path, oct(s.st_mode), s.st_uid, s.st_gid, s.st_mtime_ns, s.st_rdev, first.setdefault(s.st_ino, path),
        sorted((n, os.getxattr(path, n, follow_symlinks=False)) for n in os.listxattr(path, follow_symlinks=False)),
        os.readlink(path) if stat.S_ISLNK(s.st_mode) else '',
        hashlib.sha1(open(path, 'rb').read()).hexdigest() if stat.S_ISREG(s.st_mode) else '')
    return [path + b'/' + name for name in sorted(os.listdir(path))] if stat.S_ISDIR(s.st_mode) else []
pending = [b'.']
while pending:
    pending += describe(pending.pop())";

/// A volume on its own file system, and a repository outside it.
pub struct Fixture {
    pub volume: PathBuf,
    pub scratch: PathBuf,
    pub location: Location,
    pub repository: Repository,
    pub cancel: AtomicBool,
    pub top: Top,
}

/// A temporary directory on tmpfs.
pub struct Top(TempDir);

impl Top {
    pub fn new() -> Option<Self> {
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNS) {
            eprintln!("SKIP: mounting file systems requires root: {error}");
            return None;
        }
        let top = tempfile::tempdir().unwrap();
        shell(top.path(), "mount --make-rprivate /; mount -t tmpfs tmpfs $PWD");
        Some(Self(top))
    }

    pub fn join(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    pub fn shell(&self, script: &str) -> String {
        shell(self.0.path(), script)
    }
}

impl Drop for Top {
    fn drop(&mut self) {
        let _ = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

impl Fixture {
    /// Takes `tmpfs`, `ext4` or `xfs`. Prints a skip message if it is unavailable.
    pub fn new(file_system: &str) -> Option<Self> {
        let top = Top::new()?;
        let location = Location::Directory(top.join("repository"));
        Self::at(top, file_system, location)
    }

    pub fn at(top: Top, kind: &str, location: Location) -> Option<Self> {
        if kind == "tmpfs" {
            top.shell("mkdir disk; mount -t tmpfs tmpfs disk");
        } else {
            available(&format!(
                "command -v mkfs.{kind} && losetup -f && (modprobe {kind}; grep -w {kind} /proc/filesystems)"
            ))?;
            top.shell(&format!(
                "mkdir disk; truncate -s 320M image; mkfs.{kind} -q image; mount image disk"
            ));
        }
        top.shell("mkdir disk/volume disk/scratch");
        let repository = Repository::open_or_create(&location, &credentials(), &Dialer::unrestricted()).unwrap();
        let volume = top.join("disk/volume");
        let scratch = top.join("disk/scratch");
        Some(Self {
            volume,
            scratch,
            location,
            repository,
            cancel: AtomicBool::new(false),
            top,
        })
    }

    /// Runs a script in the volume.
    pub fn shell(&self, script: &str) -> String {
        shell(&self.volume, script)
    }

    pub fn attempt(&self, series: &str, writers: &mut dyn Freeze) -> Result<Snapshot> {
        let root = File::open(&self.volume).unwrap();
        let request = BackupRequest {
            series,
            root: root.as_fd(),
            scratch: &self.scratch,
            tags: &[TAG.into()],
            lock_wait: Duration::from_mins(1),
            cancel: &self.cancel,
        };
        let result = self.repository.backup(&request, writers);
        assert_eq!(self.scratch.read_dir().unwrap().count(), 0);
        result
    }

    pub fn backup(&self) -> Snapshot {
        self.attempt(SERIES, &mut NoWriters).unwrap()
    }

    pub fn restore_into(&self, snapshot: &Snapshot, into: &Path) -> Result<()> {
        fs::create_dir_all(into).unwrap();
        self.repository
            .restore(snapshot, File::open(into).unwrap().as_fd(), &self.cancel)
    }

    pub fn restore(&self, snapshot: &Snapshot) -> PathBuf {
        let into = self.top.join(&snapshot.id);
        self.restore_into(snapshot, &into).unwrap();
        into
    }

    pub fn assert_restores_volume(&self, snapshot: &Snapshot) {
        assert_eq!(describe(&self.restore(snapshot)), describe(&self.volume));
    }

    pub fn restic_command(&self, arguments: &str) -> Command {
        let mut command = Command::new("restic");
        command
            .args(["--no-cache", "-r", &self.location.to_string()])
            .args(arguments.split(' '));
        command.envs([
            ("RESTIC_PASSWORD", "password"),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ]);
        command.current_dir(self.top.join("."));
        command
    }

    /// Runs restic, which must succeed. Prints a skip message if it is missing.
    pub fn restic(&self, arguments: &str) -> Option<String> {
        available("command -v restic")?;
        Some(run(&mut self.restic_command(arguments)))
    }
}

pub fn credentials() -> Credentials {
    Credentials {
        password: "password".into(),
        access_key_id: Some("id".into()),
        secret_access_key: Some("secret".into()),
        region: None,
    }
}

pub struct NoWriters;

impl Freeze for NoWriters {
    fn has_writers(&self) -> bool {
        false
    }

    fn freeze(&mut self) -> io::Result<()> {
        unreachable!("there is nothing to freeze")
    }

    fn thaw(&mut self) -> io::Result<()> {
        unreachable!("there is nothing to thaw")
    }
}

/// What a freeze and a thaw do.
pub struct Hooks<F, T>(pub F, pub T);

impl<F: FnMut() -> io::Result<()>, T: FnMut() -> io::Result<()>> Freeze for Hooks<F, T> {
    fn has_writers(&self) -> bool {
        true
    }

    fn freeze(&mut self) -> io::Result<()> {
        self.0()
    }

    fn thaw(&mut self) -> io::Result<()> {
        self.1()
    }
}

/// A child process that is killed when dropped.
pub struct Process(pub Child);

impl Process {
    /// Starts a script, and waits for its first line of output.
    pub fn python(directory: &Path, script: &str) -> Self {
        let mut command = Command::new("python3");
        command
            .args(["-uc", script])
            .current_dir(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = Self(command.spawn().unwrap());
        process.wait_for_line();
        process
    }

    pub fn wait_for_line(&mut self) {
        let stdout = self.0.stdout.as_mut().unwrap();
        assert_ne!(
            BufReader::with_capacity(1, stdout)
                .read_line(&mut String::new())
                .unwrap(),
            0
        );
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn available(probe: &str) -> Option<()> {
    let available = Command::new("sh")
        .args(["-c", probe])
        .output()
        .unwrap()
        .status
        .success();
    if !available {
        eprintln!("SKIP: '{probe}' fails on this machine; run deploy/setup test");
    }
    available.then_some(())
}

pub fn describe(directory: &Path) -> String {
    run(Command::new("python3").args(["-c", DESCRIBE]).current_dir(directory))
}

pub fn shell(directory: &Path, script: &str) -> String {
    run(Command::new("bash").args(["-ec", script]).current_dir(directory))
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().into()
}
