//! Unpacks the same images here and in containerd with its overlayfs snapshotter, and compares the mounted files.
//!
//! `docs/reference/images.md` lists the deliberate differences, which these images avoid.

mod images;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::rc::Rc;

use gantry_archive::EntryAt;
use gantry_sys::tree::{Visit, file_type, walk};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::SFlag;
use serde_json::{Value, json};
use tar::EntryType;

use crate::fixtures::{TarBuilder, TestStore, sha256};
use images::Layer;

#[test]
fn layers_give_the_same_files_as_in_containerd() {
    // This thread and its children get no network, and their mounts end with them.
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET).expect("new namespaces");
    run(Command::new("mount").args(["--make-rprivate", "/"]));
    let world = TestStore::new();
    let dir = world.temp_dir.path();
    let started = fs::metadata(dir).expect("the directory").mtime();
    let containerd = Containerd::start(dir);
    let mut differences = Vec::new();
    for (name, layers) in [
        ("formats", images::formats(dir)),
        ("cases", images::cases()),
        ("generated", images::generated()),
        ("real", images::real()),
        ("exported", images::exported()),
    ] {
        let reference = format!("example.test/{name}:1");
        let archive = oci_archive(&reference, &layers);
        let target = dir.join(name);
        fs::create_dir(&target).expect("a mount point");
        containerd.mount(&reference, &archive, &target);
        let expected = describe_and_unmount(&target, started);
        assert!(expected.len() >= layers.len(), "{name}: {expected:?}");
        mount(&world, &archive, &target);
        let found = describe_and_unmount(&target, started);
        differences.extend(
            expected
                .difference(&found)
                .map(|line| format!("{name}/{line} (containerd)")),
        );
        differences.extend(
            found
                .difference(&expected)
                .map(|line| format!("{name}/{line} (Gantry)")),
        );
    }
    differences.sort();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    assert_eq!(world.store.verify(&BTreeSet::new(), false).expect("read"), []);
}

/// A containerd that keeps all its files in one directory.
struct Containerd {
    process: Child,
    dir: PathBuf,
}

impl Containerd {
    fn start(dir: &Path) -> Self {
        let config = r#"version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]"#;
        fs::write(dir.join("config"), config).expect("a file");
        let mut command = Command::new("containerd");
        for option in ["config", "root", "state", "address"] {
            command.arg(format!("--{option}")).arg(dir.join(option));
        }
        let mut containerd = Self {
            process: command.stderr(Stdio::piped()).spawn().expect("containerd is installed"),
            dir: dir.to_path_buf(),
        };
        let mut stderr = BufReader::new(containerd.process.stderr.take().expect("a pipe"));
        let mut log = String::new();
        while !log.contains("successfully booted") {
            assert_ne!(stderr.read_line(&mut log).expect("text"), 0, "{log}");
        }
        std::thread::spawn(move || io::copy(&mut stderr, &mut io::sink()));
        containerd
    }

    fn mount(&self, reference: &str, archive: &[u8], target: &Path) {
        let file = self.dir.join("image.tar");
        fs::write(&file, archive).expect("a file");
        run(self.images().arg("import").arg(file));
        run(self.images().args(["mount", reference]).arg(target));
    }

    fn images(&self) -> Command {
        let mut command = Command::new("ctr");
        command.arg("--address").arg(self.dir.join("address"));
        command.args(["--timeout", "60s", "images"]);
        command
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Runs a command that must succeed, and returns its output.
fn run(command: &mut Command) -> Vec<u8> {
    let output = command.output().expect("the program is installed");
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    output.stdout
}

fn mount(world: &TestStore, archive: &[u8], target: &Path) {
    let images = world.store.load(archive).expect("a valid archive");
    let layers = world.store.unpack(images[0].digest).expect("valid layers");
    let lower: Vec<_> = layers.iter().map(|path| path.display().to_string()).collect();
    let options = format!("lowerdir={}", lower.join(":"));
    let flags = nix::mount::MsFlags::MS_RDONLY;
    nix::mount::mount(Some("overlay"), target, Some("overlay"), flags, Some(options.as_str())).expect("mounted");
}

/// Returns a line for each file. Times from the second `started` on are those of the extraction, and are left out.
fn describe_and_unmount(root: &Path, started: i64) -> BTreeSet<String> {
    let status = fs::metadata(root).expect("the root");
    let mut lines = BTreeSet::from([format!(". {:o} {}:{}", status.mode(), status.uid(), status.gid())]);
    let mut first_links = BTreeMap::new();
    let walked = walk(File::open(root).expect("the root"), |entry| -> io::Result<()> {
        if entry.visit == Visit::Leave {
            return Ok(());
        }
        let status = entry.status;
        let place = EntryAt::new(Rc::new(entry.parent.try_clone_to_owned()?), entry.name);
        let content = match file_type(status) {
            SFlag::S_IFREG => {
                let first = first_links
                    .entry(status.st_ino)
                    .or_insert_with(|| entry.path.to_path_buf());
                format!(
                    "{} inode of {}",
                    sha256(&fs::read(root.join(entry.path))?),
                    first.display()
                )
            }
            SFlag::S_IFLNK => place.read_link()?.display().to_string(),
            _ => status.st_rdev.to_string(),
        };
        let mtime = (status.st_mtime < started).then_some((status.st_mtime, status.st_mtime_nsec));
        lines.insert(format!(
            "{} {:o} {}:{} {mtime:?} {:?} {content}",
            entry.path.display(),
            status.st_mode,
            status.st_uid,
            status.st_gid,
            place.xattrs()?
        ));
        Ok(())
    });
    nix::mount::umount2(root, nix::mount::MntFlags::MNT_DETACH).expect("unmounted");
    walked.expect("readable files");
    lines
}

fn oci_archive(reference: &str, layers: &[Layer]) -> Vec<u8> {
    let diff_ids: Vec<_> = layers.iter().map(|layer| layer.diff_id.to_string()).collect();
    let descriptors: Vec<_> = layers
        .iter()
        .map(|layer| descriptor(layer.media_type, &layer.blob))
        .collect();
    let architecture = if cfg!(target_arch = "aarch64") {
        "arm64"
    } else {
        "amd64"
    };
    let config =
        json!({"os": "linux", "architecture": architecture, "rootfs": {"type": "layers", "diff_ids": diff_ids}});
    let config = config.to_string().into_bytes();
    let config_descriptor = descriptor("application/vnd.oci.image.config.v1+json", &config);
    let media_type = "application/vnd.oci.image.manifest.v1+json";
    let manifest =
        json!({"schemaVersion": 2, "mediaType": media_type, "config": config_descriptor, "layers": descriptors});
    let manifest = manifest.to_string().into_bytes();
    let mut named = descriptor(media_type, &manifest);
    named["annotations"] = json!({"io.containerd.image.name": reference});
    let mut tar = TarBuilder::default()
        .file("oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#)
        .file(
            "index.json",
            &json!({"schemaVersion": 2, "manifests": [named]}).to_string(),
        );
    for blob in layers.iter().map(|layer| &layer.blob).chain([&config, &manifest]) {
        tar = tar.member(
            EntryType::Regular,
            &format!("blobs/sha256/{}", sha256(blob).hex()),
            "",
            blob,
        );
    }
    tar.end()
}

fn descriptor(media_type: &str, blob: &[u8]) -> Value {
    json!({"mediaType": media_type, "digest": sha256(blob).to_string(), "size": blob.len()})
}
