//! Volumes with unusual contents move intact: a million files, a large sparse file, and symbolic links that point out of them.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use gantry_tests::{Cluster, Lab, until, within};

use super::{SHAPE, Shop, mount_volumes, volumes_dir};

const FILES_PER_DIRECTORY: usize = 1000;

const MANY_FILES_TIME_MAX: Duration = Duration::from_secs(1500);

/// The limit on an agent's additional memory during a move.
const MEMORY_KIB_MAX: u64 = 100 << 10;

fn data_dir(cluster: &Cluster, host: &str) -> PathBuf {
    volumes_dir(cluster, host).join("shop_data/_data")
}

/// Returns the peak resident size of the agent.
fn peak_kib(cluster: &Cluster, host: &str) -> u64 {
    let path = format!("/proc/{}/status", cluster.process("agent", host).0);
    let status = fs::read_to_string(path).expect("the agent runs");
    let value = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = value.and_then(|value| value.trim_end_matches("kB").trim().parse().ok());
    kib.expect("the status has a peak size")
}

#[test]
#[ignore = "takes several minutes and 8 GiB in /var/tmp; GANTRY_MOVE_FILES sets the number of files"]
fn a_million_small_files_move_in_bounded_memory() {
    let count = std::env::var("GANTRY_MOVE_FILES").map_or(1_000_000, |text| text.parse().unwrap());
    // The lab's own directory may be on a tmpfs.
    let disks = ["h2", "h3"].map(|host| (host, tempfile::tempdir_in("/var/tmp").unwrap()));
    let lab = Lab::up(3);
    for (host, disk) in &disks {
        mount_volumes(&lab, host, &format!("--bind {}", disk.path().display()));
    }
    let shop = Shop::start(Cluster::start_on(lab, SHAPE));
    let cluster = &shop.cluster;
    let source = data_dir(cluster, "h2");
    let target = data_dir(cluster, "h3");
    let file = |root: &Path, number: usize| root.join(format!("{}/{number}", number / FILES_PER_DIRECTORY));
    for number in 0..count {
        if number % FILES_PER_DIRECTORY == 0 {
            fs::create_dir(file(&source, number).parent().unwrap()).unwrap();
        }
        fs::write(file(&source, number), number.to_string()).unwrap();
    }
    let before = ["h2", "h3"].map(|host| (host, peak_kib(cluster, host)));
    let _ = cluster.gantry(&["volume", "move", "shop_data", "h3", "--detach"]).ok();
    within(MANY_FILES_TIME_MAX, "the target has the volume", || {
        target.exists().then_some(()).ok_or(String::new())
    });
    shop.until_on("h3");
    for number in 0..count {
        assert_eq!(fs::read_to_string(file(&target, number)).unwrap(), number.to_string());
    }
    for (host, before) in before {
        let added = peak_kib(cluster, host) - before;
        println!("FIGURE {count} files: the agent on {host} took {added} KiB more");
        assert!(added < MEMORY_KIB_MAX);
    }
}

#[test]
#[ignore = "the transfer's own tests cover this in CI"]
fn a_large_sparse_file_keeps_its_holes() {
    const SIZE: u64 = 1 << 40;
    const OFFSETS: [u64; 3] = [0, (1 << 32) - 4, SIZE / 2];
    let shop = Shop::start(Cluster::start(SHAPE));
    let cluster = &shop.cluster;
    let file = File::create(data_dir(cluster, "h2").join("sparse")).unwrap();
    file.set_len(SIZE).unwrap();
    for offset in OFFSETS {
        file.write_all_at(&(!offset).to_le_bytes(), offset).unwrap();
    }
    let _ = cluster.gantry(&["volume", "move", "shop_data", "h3"]).ok();
    shop.until_on("h3");
    let copy = File::open(data_dir(cluster, "h3").join("sparse")).unwrap();
    let status = copy.metadata().unwrap();
    assert_eq!(status.len(), SIZE);
    assert!(status.blocks() * 512 <= 16 << 20, "{} blocks", status.blocks());
    for offset in OFFSETS {
        let mut found = [0; 8];
        copy.read_exact_at(&mut found, offset).unwrap();
        assert_eq!(u64::from_le_bytes(found), !offset);
    }
}

/// Replaces a directory with a link to the host's `/srv/outside` and back, for as long as the container runs.
const EXCHANGE: &str = "cd /data; while :; do mkdir swap; echo inside > swap/file; sleep 0.01; rm -r swap; \
                        ln -s /srv/outside swap; sleep 0.01; rm swap; done >/dev/null 2>&1 &";

#[test]
#[ignore = "the transfer's own tests cover this in CI"]
fn hostile_symlinks_are_copied_and_never_followed() {
    let shop = Shop::start(Cluster::start(SHAPE));
    let cluster = &shop.cluster;
    for host in ["h2", "h3"] {
        fs::create_dir(cluster.lab.srv(host, "outside")).unwrap();
        fs::write(cluster.lab.srv(host, "outside/file"), format!("outside of {host}")).unwrap();
    }
    let links = [
        ("absolute", "/srv/outside"),
        ("file", "/srv/outside/file"),
        ("relative", "../../../../../../../srv/outside"),
        ("dangling", "/srv/outside/new"),
        ("parent", ".."),
        ("root", "/"),
        ("loop", "loop"),
        ("process", "/proc/self/root/srv/outside"),
        ("endless", "/dev/zero"),
    ];
    for (name, target) in links {
        symlink(target, data_dir(cluster, "h2").join(name)).unwrap();
    }
    let _ = cluster.gantry(&["exec", "db.1", "--", "sh", "-c", EXCHANGE]).ok();
    shop.start_move("h3");
    shop.until_on("h3");
    for (name, target) in links {
        let found = fs::read_link(data_dir(cluster, "h3").join(name));
        assert_eq!(found.unwrap(), Path::new(target));
    }
    let leaked = "find /var/lib/gantry/agent/volumes -type f -exec grep -l 'outside of' {} + || true";
    assert_eq!(cluster.lab.exec("h3", &["sh", "-c", leaked]).ok(), "");
    let old = shop.old_copy("h2");
    until("the old copy is removed", || {
        let removed = cluster.gantry_on("h2", &["volume", "rm", "--now", &old]);
        (removed.code == 0).then_some(()).ok_or(removed.err)
    });
    for host in ["h2", "h3"] {
        assert_eq!(fs::read_dir(cluster.lab.srv(host, "outside")).unwrap().count(), 1);
        let content = fs::read_to_string(cluster.lab.srv(host, "outside/file"));
        assert_eq!(content.unwrap(), format!("outside of {host}"));
    }
}
