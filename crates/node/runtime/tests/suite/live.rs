//! Tests operations on an existing container: pause, update, statistics, diff, copy and attach.

use std::fs::{self, File};
use std::io::{Cursor, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use gantry_helper::Helpers;
use gantry_model::ErrorCode;
use gantry_model::spec::{Resources, UserNamespace};
use gantry_model::{ByteSize, MilliCpu};
use gantry_runtime::{AttachedStreams, ChangeKind, CopyInOptions, Handle, ResolvedMount, ResolvedMountKind, UserIds};

use crate::support::{DEADLINE, Lab, can_run, eventually};

#[test]
fn pause_freezes_and_resume_continues() {
    if !can_run() {
        return;
    }
    let counter = || Lab::script("i=0; while :; do i=$((i+1)); echo $i > /count; echo; sleep 0.001; done");
    let lab = counter();
    let other = counter();
    let (launched, handle) = lab.start();
    let count = || fs::read_to_string(format!("/proc/{}/root/count", launched.pid)).unwrap_or_default();
    eventually("the first count", || (!count().trim().is_empty()).then_some(()));
    assert!(!handle.is_paused().expect("state"));
    handle.pause().expect("pauses");
    assert!(handle.is_paused().expect("state"));
    // The cgroup reports frozen only once every process is. The shim is not frozen and may still log a line.
    let counted = count();
    let stopped = lab.records().len();
    let (_, running) = other.start();
    eventually("the other container to make progress", || {
        (other.records().len() > 5).then_some(())
    });
    running.delete().expect("deletes");
    assert_eq!(count(), counted);
    handle.resume().expect("resumes");
    eventually("more output", || (lab.records().len() > stopped + 5).then_some(()));
    handle.pause().expect("pauses");
    handle.delete().expect("a paused container can be deleted");
}

#[test]
fn pause_does_not_carry_over_to_the_next_run() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("echo again");
    let (_, handle) = lab.start();
    handle.wait_timeout(DEADLINE).expect("waits").expect("ends");
    // Simulate a client that does not know about the exit yet.
    handle.pause().expect("pauses an empty cgroup");
    assert_eq!(lab.run().0.code, 0);
    let mut lab = Lab::script("echo started");
    lab.options.hold = true;
    let (_, handle) = lab.start();
    handle.pause().expect("pauses");
    handle.start().expect("starts");
    handle.wait_timeout(DEADLINE).expect("waits").expect("ends");
}

#[test]
fn processes_and_stats_cover_the_container() {
    if !can_run() {
        return;
    }
    let lab = Lab::script(
        "sleep 1000 & dd if=/dev/zero of=/file bs=1M count=16 2>/dev/null; cat /file > /dev/null; echo ready; wait",
    );
    let (launched, handle) = lab.start();
    lab.wait_for_output("ready");
    let processes = eventually("two processes", || {
        let processes = handle.processes().expect("processes");
        (processes.len() == 2).then_some(processes)
    });
    assert!(processes.contains(&(launched.pid as i32)));
    let stats = handle.stats().expect("stats");
    assert_eq!(stats.pids.current, 2);
    // The kernel adds up memory statistics in batches, so they may lack a part of the file.
    assert!(
        stats.memory.usage >= ByteSize::mib(4) && stats.memory.cache >= ByteSize::mib(4),
        "{:?}",
        stats.memory
    );
    assert!(stats.cpu.total_us > 0 && stats.memory.limit.is_none());
}

#[test]
fn limits_can_be_updated_while_running() {
    if !can_run() {
        return;
    }
    let (lab, handle) = Lab::start_idle();
    let resources = Resources {
        memory_limit: Some(ByteSize::mib(64)),
        cpu_limit: Some(MilliCpu(250)),
        pids_limit: Some(9),
        ..Resources::default()
    };
    handle.update(&resources).expect("updates");
    let read = |v1: &str, v2: &str| {
        fs::read_to_string(lab.cgroup_file(v1, v2))
            .expect(v1)
            .trim()
            .to_string()
    };
    assert_eq!(
        read("memory/memory.limit_in_bytes", "memory.max"),
        (64 << 20).to_string()
    );
    assert_eq!(read("pids/pids.max", "pids.max"), "9");
    assert!(["25000", "25000 100000"].contains(&read("cpu/cpu.cfs_quota_us", "cpu.max").as_str()));
}

fn read_all(fd: OwnedFd) -> String {
    let mut text = String::new();
    File::from(fd).read_to_string(&mut text).expect("reads");
    text
}

fn pipes(attached: AttachedStreams) -> (OwnedFd, OwnedFd) {
    match attached {
        AttachedStreams::Pipes { stdout, stderr } => (stdout, stderr),
        other @ AttachedStreams::Terminal(_) => panic!("expected pipes, got {other:?}"),
    }
}

#[test]
fn all_attached_clients_and_the_log_get_all_output() {
    if !can_run() {
        return;
    }
    // More output than fits into a pipe, so that the container has to wait for its readers.
    let mut lab = Lab::script(
        "i=0; while [ $i -lt 20000 ]; do echo line $i; i=$((i+1)); done; echo problem >&2; printf 'no end'",
    );
    lab.options.hold = true;
    let (_, handle) = lab.start();
    let (first_out, first_error) = pipes(handle.attach().expect("attaches"));
    let (second_out, _second_error) = pipes(handle.attach().expect("attaches"));
    let detaching = handle.attach().expect("attaches");
    handle.start().expect("starts");
    drop(detaching);
    let second = std::thread::spawn(|| read_all(second_out));
    let text = read_all(first_out);
    assert_eq!(text.lines().count(), 20_001);
    assert!(text.starts_with("line 0\nline 1\n") && text.ends_with("line 19999\nno end"));
    assert_eq!(read_all(first_error), "problem\n");
    assert_eq!(second.join().expect("thread"), text);
    handle.wait_timeout(DEADLINE).expect("waits").expect("ends");
    assert_eq!(lab.records().len(), 20_002);
}

#[test]
fn detaching_from_a_terminal_leaves_the_container_running() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("stty size; while read line; do echo got $line; done");
    lab.container.tty = true;
    lab.options.hold = true;
    lab.options.console_size = Some((31, 97));
    let (_, handle) = lab.start();
    let AttachedStreams::Terminal(output) = handle.attach().expect("attaches") else {
        panic!("expected a terminal")
    };
    handle.start().expect("starts");
    let mut input = File::from(handle.stdin().expect("input"));
    std::io::Write::write_all(&mut input, b"one\n").expect("types");
    let mut output = File::from(output);
    let mut seen = String::new();
    while !seen.contains("got one") {
        let mut chunk = [0; 256];
        let length = output.read(&mut chunk).expect("reads");
        assert_ne!(length, 0, "{seen}");
        seen.push_str(&String::from_utf8_lossy(&chunk[..length]));
    }
    assert!(seen.contains("31 97"), "{seen}");
    drop(output);
    std::io::Write::write_all(&mut input, b"two\n").expect("types");
    lab.wait_for_output("got two");
}

#[test]
fn changes_are_reported_as_added_changed_or_deleted() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script(
        "echo x > /new; echo y >> /etc/group; rm /etc/not-executable; mkdir /made; touch /made/in; rm -r /data; mkdir /data; \
         touch /data/fresh; chmod 700 /home; echo ready; sleep 1000",
    );
    fs::create_dir(lab.path("layer/data/sub")).expect("directory");
    lab.mounts = vec![ResolvedMount {
        target: PathBuf::from("/mnt/memory"),
        read_only: false,
        kind: ResolvedMountKind::Tmpfs { options: Vec::new() },
    }];
    lab.host_files = vec![gantry_runtime::HostFile::hosts("box", &[], &[])];
    let (_, handle) = lab.start();
    lab.wait_for_output("ready");
    let expected = [
        ("/data", ChangeKind::Changed),
        ("/data/fresh", ChangeKind::Added),
        ("/data/from-image", ChangeKind::Deleted),
        ("/data/sub", ChangeKind::Deleted),
        ("/etc", ChangeKind::Changed),
        ("/etc/group", ChangeKind::Changed),
        ("/etc/not-executable", ChangeKind::Deleted),
        ("/home", ChangeKind::Changed),
        ("/made", ChangeKind::Added),
        ("/made/in", ChangeKind::Added),
        ("/new", ChangeKind::Added),
    ];
    let list_changes = |handle: &Handle| -> Vec<(String, ChangeKind)> {
        let changes = handle.changes(&Helpers::default()).expect("changes");
        changes.into_iter().map(|change| (change.path, change.kind)).collect()
    };
    let expected: Vec<(String, ChangeKind)> = expected
        .iter()
        .map(|(path, kind)| ((*path).to_string(), *kind))
        .collect();
    assert_eq!(list_changes(&handle), expected);
    handle.kill_all().expect("kills");
    assert_eq!(list_changes(&lab.open()), expected, "after the container has exited");
}

/// Builds a tar stream with a directory, a file, a symlink and a hard link, with owners and modes.
fn stream() -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    let mut add = |name: &str, kind: tar::EntryType, content: &[u8], link: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(content.len() as u64);
        header.set_mode(if kind == tar::EntryType::Directory {
            0o750
        } else {
            0o4711
        });
        header.set_uid(33);
        header.set_gid(44);
        header.set_mtime(1_000_000_000);
        if link.is_empty() {
            builder.append_data(&mut header, name, content).expect("entry");
        } else {
            builder.append_link(&mut header, name, link).expect("entry");
        }
    };
    add("in", tar::EntryType::Directory, b"", "");
    add("in/file", tar::EntryType::Regular, b"content", "");
    add("in/link", tar::EntryType::Symlink, b"", "file");
    add("in/twin", tar::EntryType::Link, b"", "in/file");
    builder.into_inner().expect("stream")
}

fn listing(bytes: &[u8]) -> Vec<String> {
    let mut archive = tar::Archive::new(Cursor::new(bytes));
    let entries = archive.entries().expect("stream");
    entries
        .map(|entry| {
            let mut entry = entry.expect("entry");
            let header = entry.header().clone();
            let mut content = String::new();
            entry.read_to_string(&mut content).expect("content");
            format!(
                "{} {:?} {:o} {}:{} {} {:?} {content}",
                entry.path().expect("path").display(),
                header.entry_type(),
                header.mode().expect("mode"),
                header.uid().expect("uid"),
                header.gid().expect("gid"),
                header.mtime().expect("time"),
                entry.link_name().expect("link").unwrap_or_default(),
            )
        })
        .collect()
}

fn listing_of_names(bytes: &[u8]) -> Vec<String> {
    let mut archive = tar::Archive::new(Cursor::new(bytes));
    let entries = archive.entries().expect("stream");
    let path =
        |entry: std::io::Result<tar::Entry<'_, _>>| entry.expect("entry").path().expect("path").display().to_string();
    entries.map(path).collect()
}

const LISTED: [&str; 4] = [
    "in Directory 750 33:44 1000000000 \"\" ",
    "in/file Regular 4711 33:44 1000000000 \"\" content",
    "in/link Symlink 777 33:44 1000000000 \"file\" ",
    "in/twin Link 4711 33:44 1000000000 \"in/file\" ",
];

fn assert_copy_round_trip(handle: &Handle) {
    handle
        .copy_in(
            &Helpers::default(),
            Path::new("/tmp"),
            Cursor::new(stream()),
            CopyInOptions::default(),
        )
        .expect("copies in");
    let mut out = Vec::new();
    handle
        .copy_out(&Helpers::default(), Path::new("/tmp/in"), &mut out)
        .expect("copies out");
    assert_eq!(listing(&out), LISTED);
    let found = handle.stat_path(Path::new("/tmp/in/link")).expect("stat");
    assert_eq!((found.name.as_str(), found.link), ("link", Some(PathBuf::from("file"))));
    assert_eq!(handle.stat_path(Path::new("/tmp/in/file")).expect("stat").size, 7);
    // Copy again, over the existing files.
    let owned = CopyInOptions {
        owner: Some((0, 0)),
        ..CopyInOptions::default()
    };
    handle
        .copy_in(&Helpers::default(), Path::new("/tmp"), Cursor::new(stream()), owned)
        .expect("copies in again");
    let mut out = Vec::new();
    handle
        .copy_out(&Helpers::default(), Path::new("/tmp/in/file"), &mut out)
        .expect("copies out");
    assert_eq!(listing(&out), ["file Regular 4711 0:0 1000000000 \"\" content"]);
    let mut exported = Vec::new();
    handle.export(&Helpers::default(), &mut exported).expect("exports");
    let exported = listing_of_names(&exported);
    let has = |path: &str| exported.iter().any(|entry| entry.trim_start_matches("./") == path);
    assert!(has("tmp/in/file") && has("proc") && has("dev"), "{exported:?}");
    assert!(!has("proc/self") && !has("dev/null"), "mounts are not exported");
    for path in ["/nope", "/proc/1", "/sys/kernel"] {
        let missing = handle.copy_out(&Helpers::default(), Path::new(path), Vec::new());
        assert_eq!(missing.expect_err(path).code(), ErrorCode::NotFound);
    }
    let not_a_directory = handle.copy_in(
        &Helpers::default(),
        Path::new("/etc/passwd"),
        Cursor::new(stream()),
        CopyInOptions::default(),
    );
    let error = not_a_directory.expect_err("it is a file").to_string();
    assert_eq!(error, "/etc/passwd is not a directory in the container");
}

#[test]
fn copy_works_before_the_first_start() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("cat /tmp/in/file /data/from-image");
    lab.prepare_root().expect("prepares the root");
    lab.prepare_root().expect("prepares the root again");
    assert_eq!(lab.open().changes(&Helpers::default()).expect("compares"), []);
    assert_copy_round_trip(&lab.open());
    let changed: Vec<String> = lab
        .open()
        .changes(&Helpers::default())
        .expect("compares")
        .into_iter()
        .map(|change| change.path)
        .collect();
    assert!(changed.iter().any(|path| path == "/tmp/in/file"), "{changed:?}");
    let groups = lab.cgroup_file("pids/pids.max", "pids.max");
    assert!(!groups.exists(), "no cgroup exists before the first start");
    assert_eq!(
        lab.run().1,
        "contentimage data\n",
        "the container sees the copied files"
    );
    lab.prepare_root().expect("prepares the root of an exited container");
    let (_, handle) = lab.start();
    handle.wait_timeout(DEADLINE).expect("waits").expect("ends");
    lab.open().delete().expect("deletes");
    lab.prepare_root().expect("prepares the root");
    lab.open().delete().expect("deletes a container that was never started");
    assert!(!lab.bundle().exists());
}

#[test]
fn copy_works_on_running_and_exited_containers() {
    if !can_run() {
        return;
    }
    let (_lab, handle) = Lab::start_idle();
    assert_copy_round_trip(&handle);
    let mut lab = Lab::script("cat /tmp/in/file 2>/dev/null; ls /volume; true");
    let volume = lab.path("volume");
    fs::create_dir(&volume).expect("directory");
    lab.mounts = vec![ResolvedMount {
        target: PathBuf::from("/volume"),
        read_only: false,
        kind: ResolvedMountKind::Volume {
            source: volume.clone(),
            subpath: None,
            copy_up: false,
        },
    }];
    lab.run();
    assert_copy_round_trip(&lab.open());
    lab.open()
        .copy_in(
            &Helpers::default(),
            Path::new("/volume"),
            Cursor::new(stream()),
            CopyInOptions::default(),
        )
        .expect("copies into a volume");
    assert_eq!(fs::metadata(volume.join("in/file")).expect("in the volume").uid(), 33);
    let refused = lab.open().copy_in(
        &Helpers::default(),
        Path::new("/dev/shm"),
        Cursor::new(stream()),
        CopyInOptions::default(),
    );
    assert!(refused.is_err(), "the tmpfs of an exited container is gone");
    assert_eq!(lab.run().1, "contentin\n", "the next run sees the copied files");
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("mounts");
    assert!(!mounts.contains(&*lab.dir.path().to_string_lossy()));
}

#[test]
fn copy_uses_container_ids_in_a_user_namespace() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("echo ready; sleep 1000");
    lab.container.userns = UserNamespace::Auto { size: None };
    lab.options.user_ids = Some(UserIds {
        first: 500_000,
        count: 65_536,
    });
    let (_, handle) = lab.start();
    lab.wait_for_output("ready");
    assert_copy_round_trip(&handle);
    assert_eq!(
        fs::metadata(lab.bundle().join("upper/tmp/in")).expect("on disk").uid(),
        0
    );
    handle.kill_all().expect("kills");
    handle.wait_timeout(DEADLINE).expect("waits").expect("ends");
    assert_copy_round_trip(&lab.open());
}

#[test]
fn copy_cannot_escape_the_root() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("echo ready; sleep 1000");
    let victim = lab.path("victim");
    fs::create_dir(&victim).expect("directory");
    fs::write(victim.join("secret"), "s3cret").expect("file");
    symlink(&victim, lab.path("layer/evil")).expect("link");
    symlink("../../../../../../../../../../../..", lab.path("layer/tmp/up")).expect("link");
    let (_, handle) = lab.start();
    lab.wait_for_output("ready");
    let out = |path: &str| handle.copy_out(&Helpers::default(), Path::new(path), Vec::new());
    assert!(out("/evil/secret").is_err() && out("/tmp/up/evil/secret").is_err());
    let entry = |name: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_size(1);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        // Write the raw header as an attacker would, because the safe API rejects such names.
        let name_field = &mut header.as_old_mut().name;
        name_field[..name.len()].copy_from_slice(name.as_bytes());
        header.set_cksum();
        let mut builder = tar::Builder::new(Vec::new());
        builder.append(&header, &b"x"[..]).expect("entry");
        builder.into_inner().expect("stream")
    };
    let into = |dir: &str, name: &str| {
        handle.copy_in(
            &Helpers::default(),
            Path::new(dir),
            Cursor::new(entry(name)),
            CopyInOptions::default(),
        )
    };
    let error = into("/tmp", "../escaped").expect_err("it escapes").to_string();
    assert!(
        error.starts_with("invalid archive: member '../escaped' is unsafe"),
        "{error}"
    );
    into("/tmp", "/absolute").expect("extracted below the directory, as tar does");
    assert!(handle.stat_path(Path::new("/tmp/absolute")).is_ok());
    // The symlink's target is missing in the container. It is created there, not on the host.
    into("/tmp", "up/evil/through").expect("inside the root");
    let names: Vec<_> = fs::read_dir(&victim)
        .expect("directory")
        .flatten()
        .map(|entry| entry.file_name())
        .collect();
    assert_eq!(names, ["secret"]);
}
