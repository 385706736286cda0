//! The lifecycle of real cgroups under a test-specific parent.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use crate::support::{Fixture, sleeper};
use gantry_cgroup::{CgroupError, Controller, CpuLimits, DevicePolicy, Limit, Limits, MemoryLimits};
use gantry_model::{ByteSize, MilliCpu};
use gantry_sys::path::proc_path;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

#[test]
fn cgroup_is_created_limited_adopted_and_removed() {
    let Some(fixture) = Fixture::new("life", &[]) else {
        return;
    };
    let limits = Limits {
        cpu: CpuLimits::at_most(MilliCpu(250)),
        memory: MemoryLimits {
            reservation: Some(Limit::Max(16 << 20)),
            ..MemoryLimits::at_most(ByteSize::mib(32))
        },
        pids: Some(Limit::Max(10)),
        devices: Some(DevicePolicy::everything()),
        ..Limits::default()
    };
    let group = fixture.create("one", &limits);
    assert_eq!(group, fixture.create("one", &limits));
    assert!(group.exists() && group.procs_files().iter().all(|file| file.exists()));
    assert_eq!(group.stats().expect("stats").pids.current, 0);
    assert_eq!(group.oom_kills().expect("count"), 0);
    group.kill_all().expect("nothing to kill");
    group.remove().expect("removes");
    assert!(!group.exists());
    assert!(
        group.remove().is_ok() && group.kill_all().is_ok(),
        "removing or killing a missing cgroup succeeds"
    );
    assert!(group.stats().is_err());
}

#[test]
fn kill_all_includes_descendants() {
    let Some(fixture) = Fixture::new("kill", &[]) else {
        return;
    };
    let group = fixture.create("one", &Limits::default());
    let mut forking = Command::new("sh")
        .args(["-c", "while :; do sleep 0.001 & done"])
        .spawn()
        .expect("spawns");
    let mut child = sleeper();
    group.add(forking.id()).expect("joins");
    group.add(child.id()).expect("joins");
    let subgroup = group.subgroup_dir().expect("a hierarchy").join("exec-1");
    fs::create_dir(&subgroup).expect("subgroup");
    fs::write(subgroup.join("cgroup.procs"), child.id().to_string()).expect("joins the child cgroup");
    group.kill_all().expect("kills");
    assert_eq!(forking.wait().expect("exits").signal(), Some(9));
    assert_eq!(child.wait().expect("exits").signal(), Some(9));
}

#[test]
fn frozen_cgroup_stops_resumes_and_can_be_killed() {
    let Some(fixture) = Fixture::new("pause", &[]) else {
        return;
    };
    let group = fixture.create("one", &Limits::default());
    // CPU time cannot show that a process has stopped: cgroup v2 reports the freeze before it charges the last time slice.
    let output = tempfile::tempfile().expect("a temporary file");
    let mut counting = Command::new("sh")
        .args(["-c", "while :; do echo; done"])
        .stdout(output.try_clone().expect("a second descriptor"))
        .spawn()
        .expect("spawns");
    group.add(counting.id()).expect("joins");
    let written = || output.metadata().expect("metadata").len();
    while written() == 0 {
        std::thread::yield_now();
    }
    group.freeze().expect("pauses");
    assert!(group.is_frozen().expect("state"));
    let before = written();
    for _ in 0..10_000 {
        std::thread::yield_now();
        assert_eq!(written(), before, "a frozen process makes no progress");
    }
    group.thaw().expect("thaws");
    assert!(!group.is_frozen().expect("state"));
    while written() == before {
        std::thread::yield_now();
    }
    group.freeze().expect("pauses");
    group.kill_all().expect("kills frozen processes");
    assert_eq!(counting.wait().expect("exits").signal(), Some(9));
}

#[test]
fn every_process_gets_a_signal() {
    let Some(fixture) = Fixture::new("signal", &[]) else {
        return;
    };
    let group = fixture.create("one", &Limits::default());
    let mut children = [sleeper(), sleeper()];
    for child in &children {
        group.add(child.id()).expect("joins");
    }
    let mut listed = group.processes().expect("lists");
    listed.sort_unstable();
    let mut expected = children.each_ref().map(|child| child.id() as i32);
    expected.sort_unstable();
    assert_eq!(listed, expected);
    group.signal_all(nix::libc::SIGTERM).expect("signals");
    for child in &mut children {
        assert_eq!(child.wait().expect("exits").signal(), Some(nix::libc::SIGTERM));
    }
}

/// Returns the statistics of a cgroup whose only process has written a file and used some CPU time.
fn stats_after_work(fixture: &Fixture) -> gantry_cgroup::Stats {
    let group = fixture.create("one", &Limits::default());
    let file = std::env::temp_dir().join(&fixture.parent);
    let script = "read go; dd if=/dev/zero of=\"$0\" bs=1M count=8 conv=fsync 2>/dev/null; i=0; \
                  while [ $i -lt 100000 ]; do i=$((i+1)); done; echo; read stop";
    let mut child = Command::new("sh")
        .args(["-c", script])
        .arg(&file)
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("spawns");
    group.add(child.id()).expect("joins");
    let mut input = child.stdin.take().expect("piped");
    std::io::Write::write_all(&mut input, b"go\n").expect("writes");
    std::io::Read::read_exact(&mut child.stdout.take().expect("piped"), &mut [0]).expect("the work is done");
    let stats = group.stats().expect("stats");
    drop(input);
    child.wait().expect("exits");
    fs::remove_file(file).expect("removes");
    stats
}

#[test]
fn stats_reflect_process_usage() {
    let Some(fixture) = Fixture::new("stats", &[]) else {
        return;
    };
    let stats = stats_after_work(&fixture);
    assert!(stats.cpu.total_us > 0 && stats.cpu.user_us > 0, "{stats:?}");
    assert!(
        stats.memory.usage > ByteSize::ZERO && !stats.memory.details.is_empty(),
        "{stats:?}"
    );
    assert!(stats.memory.peak.is_none_or(|peak| peak >= ByteSize(1)));
    assert_eq!(stats.pids.current, 1);
    if fixture.layout.is_v2() {
        assert!(stats.cpu_pressure.is_some() || !std::path::Path::new("/proc/pressure/cpu").exists());
    }
}

#[test]
fn stats_count_written_bytes() {
    let Some(fixture) = Fixture::new("stats-io", &[]) else {
        return;
    };
    let stats = stats_after_work(&fixture);
    if stats.io.is_empty() {
        eprintln!("SKIP: the temporary directory's file system has no I/O accounting");
        return;
    }
    let written: u64 = stats.io.values().map(|device| device.write_bytes).sum();
    assert!(written > 0, "{stats:?}");
}

#[test]
fn oom_kill_is_notified_and_counted() {
    let Some(fixture) = Fixture::new("oom", &[Controller::Memory]) else {
        return;
    };
    let limits = Limits {
        memory: MemoryLimits::at_most(ByteSize::mib(16)),
        ..Limits::default()
    };
    let group = fixture.create("one", &limits);
    let mut watch = group.watch_oom().expect("watches");
    let mut greedy = Command::new("sh")
        .args(["-c", "read go; tr '\\0' x < /dev/zero | tail -c 200000000 > /dev/null"])
        .stdin(std::process::Stdio::piped())
        .spawn()
        .expect("spawns");
    group.add(greedy.id()).expect("joins");
    std::io::Write::write_all(&mut greedy.stdin.take().expect("piped"), b"go\n").expect("writes");
    let mut kills = 0;
    while kills == 0 {
        let mut polled = [PollFd::new(watch.fd(), PollFlags::POLLIN)];
        let ready = poll(&mut polled, PollTimeout::from(20_000u16)).expect("polls");
        assert!(ready > 0, "no OOM notification arrived");
        kills += watch.take().expect("counts");
        if kills == 0 {
            // The notification can precede the count, which is updated by the time the process exits.
            greedy.wait().expect("exits");
            kills += watch.take().expect("counts");
        }
    }
    greedy.wait().expect("exits");
    assert!(group.oom_kills().expect("count") >= 1);
    assert!(group.stats().expect("stats").memory.oom_kills >= 1);
}

#[test]
fn oom_group_kills_every_process() {
    let Some(fixture) = Fixture::new("oom-group", &[Controller::Memory]) else {
        return;
    };
    if fixture.is_v1(Controller::Memory) {
        eprintln!("SKIP: only cgroup v2 supports group OOM kills");
        return;
    }
    let limits = Limits {
        memory: MemoryLimits {
            oom_group: Some(true),
            ..MemoryLimits::at_most(ByteSize::mib(16))
        },
        ..Limits::default()
    };
    let group = fixture.create("one", &limits);
    let mut bystander = sleeper();
    group.add(bystander.id()).expect("joins");
    let mut greedy = Command::new("sh")
        .args(["-c", "read go; tail /dev/zero"])
        .stdin(std::process::Stdio::piped())
        .spawn()
        .expect("spawns");
    group.add(greedy.id()).expect("joins");
    std::io::Write::write_all(&mut greedy.stdin.take().expect("piped"), b"go\n").expect("writes");
    assert_eq!(greedy.wait().expect("exits").signal(), Some(9));
    assert_eq!(bystander.wait().expect("exits").signal(), Some(9));
}

#[test]
fn write_error_names_the_file() {
    let Some(fixture) = Fixture::new("refuse", &[]) else {
        return;
    };
    let group = fixture.create("one", &Limits::default());
    let gone = group.add(u32::MAX >> 1).expect_err("no such process");
    assert!(
        matches!(&gone, CgroupError::Write { path, .. } if path.ends_with("cgroup.procs")),
        "{gone}"
    );
    assert!(gone.to_string().contains("the process has exited"), "{gone}");
}

#[test]
fn subgroups_nested_beyond_path_max_are_listed_killed_and_removed() {
    let Some(fixture) = Fixture::new("deep", &[]) else {
        return;
    };
    let group = fixture.create("one", &Limits::default());
    let mut innermost = fs::File::open(group.subgroup_dir().expect("a hierarchy")).expect("opens");
    for _ in 0..40 {
        let next = proc_path(&innermost).join("g".repeat(200));
        fs::create_dir(&next).expect("a subgroup");
        innermost = fs::File::open(next).expect("opens");
    }
    let mut process = sleeper();
    fs::write(proc_path(&innermost).join("cgroup.procs"), process.id().to_string()).expect("joins");
    drop(innermost);
    assert_eq!(group.processes().expect("lists"), [process.id() as i32]);
    group.kill_all().expect("kills");
    assert_eq!(process.wait().expect("exits").signal(), Some(9));
    group.remove().expect("removes");
    assert!(!group.exists());
}
