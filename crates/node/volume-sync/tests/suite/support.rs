//! Test support: file systems, a pass over a socket pair, and a comparison that shares no code with the crate.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use gantry_volume_sync::{Control, Pass, Report, Result, SendOptions, receive, send};
use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{SeekFrom, lgetxattr, llistxattr, seek};
use tempfile::TempDir;

pub const MIB: u64 = 1 << 20;

/// Two ticks of the slowest kernel clock. The tests' file systems have nanosecond timestamps.
const SETTLE_TIME: Duration = Duration::from_millis(20);

/// A source directory and a staging directory on separate file systems.
pub struct Fixture {
    pub source: PathBuf,
    pub staging: PathBuf,
    pub state: PathBuf,
    pub top: TempDir,
}

impl Fixture {
    /// Takes `tmpfs`, `ext4`, `xfs` or `btrfs` for each side. Prints a skip message if one is unavailable.
    pub fn new(source: &str, target: &str) -> Option<Self> {
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNS) {
            eprintln!("SKIP: mounting file systems requires root: {error}");
            return None;
        }
        let top = tempfile::tempdir().unwrap();
        // The disk images are in memory, so that a sync does not wait for the writes of other tests.
        shell(
            top.path(),
            "mount --make-rprivate /; mount -t tmpfs tmpfs $PWD; mkdir $PWD/from $PWD/to",
        );
        let fixture = Self {
            source: top.path().join("from/data"),
            staging: top.path().join("to/data"),
            state: top.path().join("to/state"),
            top,
        };
        fixture.mount("from", source)?;
        fixture.mount("to", target)?;
        fs::create_dir(&fixture.source).unwrap();
        Some(fixture)
    }

    fn mount(&self, name: &str, kind: &str) -> Option<()> {
        if kind == "tmpfs" {
            shell(self.top.path(), &format!("mount -t tmpfs tmpfs {name}"));
            return Some(());
        }
        let probe =
            format!("command -v mkfs.{kind} && losetup -f && (modprobe {kind}; grep -w {kind} /proc/filesystems)");
        if !Command::new("sh")
            .args(["-c", &probe])
            .output()
            .unwrap()
            .status
            .success()
        {
            eprintln!("SKIP: this machine cannot create and mount {kind} images");
            return None;
        }
        let options = if kind == "ext4" { "-b 4096 -I 256 -J size=4" } else { "" };
        let script =
            format!("truncate -s 320M {name}.img; mkfs.{kind} -q {options} {name}.img; mount {name}.img {name}");
        shell(self.top.path(), &script);
        Some(())
    }

    /// Runs a script in the source directory.
    pub fn shell(&self, script: &str) {
        shell(&self.source, script);
    }

    /// Creates a source file in which no two blocks are equal.
    pub fn create(&self, name: &str, bytes: u64) -> File {
        self.shell(&format!("head -c {bytes} /dev/urandom >{name}"));
        File::options().write(true).open(self.source.join(name)).unwrap()
    }

    /// Runs a pass, and returns the results of the sender and the receiver. `tap` sees each write of the sender, after
    /// the number of bytes before it, and can fail it.
    pub fn run(&self, options: &SendOptions, controls: &[Control; 2], tap: impl Tap) -> [Result<Report>; 2] {
        let (stream, peer) = UnixStream::pair().unwrap();
        let tapped = Tapped { stream, tap, bytes: 0 };
        std::thread::scope(|scope| {
            let receiver = scope.spawn(|| receive(peer, &self.staging, &self.state, &controls[1]));
            [
                send(tapped, &self.source, options, &controls[0]),
                receiver.join().unwrap(),
            ]
        })
    }

    pub fn attempt(&self, pass: Pass, tap: impl Tap) -> [Result<Report>; 2] {
        self.run(&options(pass), &Default::default(), tap)
    }

    /// Runs a live pass after the settle time, and returns the sender's report.
    pub fn live(&self) -> Report {
        settle();
        self.succeed(Pass::Live)
    }

    /// Runs a final pass, compares the trees, and returns the sender's report.
    pub fn finish(&self) -> Report {
        let report = self.succeed(Pass::Final);
        self.assert_equal();
        report
    }

    pub fn succeed(&self, pass: Pass) -> Report {
        let [sent, received] = match self.attempt(pass, |_, _| Ok(())) {
            [Ok(sent), Ok(received)] => [sent, received],
            failed => panic!("{failed:?}"),
        };
        let shared = |Report {
                          pass,
                          progress,
                          vanished,
                      }| (pass, vanished, progress.entries, progress.transferred_bytes);
        assert_eq!(shared(sent), shared(received));
        sent
    }

    pub fn assert_equal(&self) {
        let source = snapshot(&self.source);
        let copy = snapshot(&self.staging);
        for path in source.keys().chain(copy.keys()) {
            assert_eq!(source.get(path), copy.get(path), "{path:?}");
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = umount2(self.top.path(), MntFlags::MNT_DETACH);
    }
}

pub fn options(pass: Pass) -> SendOptions {
    SendOptions {
        settle_time: SETTLE_TIME,
        ..SendOptions::new(pass)
    }
}

/// Lets the files become older than the settle time.
pub fn settle() {
    std::thread::sleep(2 * SETTLE_TIME);
}

pub fn shell(directory: &Path, script: &str) {
    let output = Command::new("bash")
        .args(["-ec", script])
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

pub trait Tap: FnMut(u64, &mut [u8]) -> io::Result<()> {}

impl<T: FnMut(u64, &mut [u8]) -> io::Result<()>> Tap for T {}

struct Tapped<T> {
    stream: UnixStream,
    tap: T,
    bytes: u64,
}

impl<T> Read for Tapped<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer)
    }
}

impl<T: Tap> Write for Tapped<T> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let mut buffer = buffer.to_vec();
        (self.tap)(self.bytes, &mut buffer).inspect_err(|_| drop(self.stream.shutdown(std::net::Shutdown::Both)))?;
        self.bytes += buffer.len() as u64;
        self.stream.write_all(&buffer).map(|()| buffer.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Describes every entry: type, mode, owner, time, attributes, content, and the first name of its inode.
pub fn snapshot(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut paths = vec![root.to_path_buf()];
    let mut next = 0;
    while let Some(path) = paths.get(next).cloned() {
        if path.symlink_metadata().unwrap().is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        }
        next += 1;
    }
    paths.sort();
    let mut first_names = BTreeMap::new();
    let describe = |path: &PathBuf| {
        let status = path.symlink_metadata().unwrap();
        let name = path.strip_prefix(root).unwrap();
        let first = first_names.entry(status.ino()).or_insert(name.to_path_buf());
        let identity = (status.mode(), status.uid(), status.gid(), status.rdev());
        let time = (status.mtime(), status.mtime_nsec());
        let content = status
            .is_file()
            .then(|| (status.len(), status.nlink(), hash_content(path)));
        let all = (identity, time, content, fs::read_link(path).ok(), first, xattrs(path));
        (name.to_path_buf(), format!("{all:?}"))
    };
    paths.iter().map(describe).collect()
}

/// Hashes the pages that are not zero, with their offsets.
fn hash_content(path: &Path) -> u64 {
    let file = File::open(path).unwrap();
    let mut hasher = DefaultHasher::new();
    let mut offset = 0;
    while let Ok(found) = seek(&file, SeekFrom::Data(offset)) {
        let mut page = [0; 4096];
        offset = found + file.read_at(&mut page, found).unwrap() as u64;
        if page != [0; 4096] {
            hasher.write_u64(found);
            hasher.write(&page);
        }
    }
    hasher.finish()
}

fn xattrs(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut buffer = vec![0; 8192];
    let length = llistxattr(path, &mut buffer[..]).unwrap();
    let names = String::from_utf8(buffer[..length].to_vec()).unwrap();
    let is_portable = |name: &&str| !name.starts_with("trusted.SGI_") && *name != "security.selinux";
    let read = |name: &str| {
        let length = lgetxattr(path, name, &mut buffer[..]).unwrap();
        (name.to_string(), buffer[..length].to_vec())
    };
    names.split_terminator('\0').filter(is_portable).map(read).collect()
}
