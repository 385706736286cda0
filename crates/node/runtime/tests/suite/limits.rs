//! Tests memory, process and CPU limits, and usage accounting.

use std::fs;

use gantry_model::{ByteSize, MilliCpu};

use crate::support::{Lab, can_run, eventually};

#[test]
fn oom_kill_is_reported() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("echo ready; exec tail /dev/zero");
    lab.resources.memory_limit = Some(ByteSize::mib(16));
    let (exit, _) = lab.run();
    assert_eq!((exit.code, exit.oom_killed), (137, true));
    assert_eq!(exit.oom_cause, Some(gantry_model::phase::OomCause::ContainerLimit));
    // The same container, but without an OOM kill in this run.
    lab.container.command = Some(vec!["true".to_string()]);
    let (exit, _) = lab.run();
    assert_eq!((exit.code, exit.oom_killed), (0, false));
}

#[test]
fn oom_kill_of_a_child_is_reported() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("tail /dev/zero; echo survived");
    lab.resources.memory_limit = Some(ByteSize::mib(16));
    let (exit, output) = lab.run();
    assert_eq!((exit.code, exit.oom_killed), (0, true));
    assert!(output.contains("survived"));
}

#[test]
fn processes_are_limited() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("for i in 1 2 3 4 5 6 7 8; do sleep 1000 & done; echo all started");
    lab.resources.pids_limit = Some(5);
    let (exit, output) = lab.run();
    assert_ne!(exit.code, 0);
    assert!(
        output.contains("can't fork") && !output.contains("all started"),
        "{output}"
    );
}

#[test]
fn limits_are_applied_to_the_cgroup_and_usage_is_counted() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("echo ready; sleep 1000");
    lab.resources.cpu_limit = Some(MilliCpu(500));
    lab.resources.memory_limit = Some(ByteSize::mib(64));
    lab.resources.memory_reservation = ByteSize::mib(32);
    let (_, handle) = lab.start();
    lab.wait_for_output("ready");
    let read = |v1: &str, v2: &str| {
        fs::read_to_string(lab.cgroup_file(v1, v2))
            .expect(v1)
            .trim()
            .to_string()
    };
    assert!(["50000", "50000 100000"].contains(&read("cpu/cpu.cfs_quota_us", "cpu.max").as_str()));
    assert_eq!(
        read("memory/memory.limit_in_bytes", "memory.max"),
        (64 << 20).to_string()
    );
    let stats = handle.stats().expect("stats");
    assert!((1..=2).contains(&stats.pids.current), "{stats:?}");
    assert!(
        stats.cpu.total_us > 0 && stats.memory.working_set > ByteSize::ZERO,
        "{stats:?}"
    );
}

#[test]
fn memory_reservation_is_applied_to_the_cgroup() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("echo ready; sleep 1000");
    lab.resources.memory_limit = Some(ByteSize::mib(64));
    lab.resources.memory_reservation = ByteSize::mib(32);
    let (_, _handle) = lab.start();
    lab.wait_for_output("ready");
    let file = lab.cgroup_file("memory/memory.soft_limit_in_bytes", "memory.low");
    let read = || fs::read_to_string(&file).expect("reads").trim().to_string();
    let found = read();
    let reserved = (32 << 20).to_string();
    // Linux 7.3 accepts a cgroup v1 soft limit but ignores it.
    fs::write(&file, &reserved).expect("writes");
    if read() != reserved {
        eprintln!("SKIP: this kernel ignores memory soft limits");
        return;
    }
    assert_eq!(found, reserved);
}

#[test]
fn kill_all_kills_descendants() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("trap '' TERM; sleep 1000 & sleep 1000 & echo ready; wait");
    let (_, handle) = lab.start();
    lab.wait_for_output("ready");
    handle.kill_all().expect("kills");
    assert_eq!(handle.wait().expect("ends").code, 137);
    let procs = lab.cgroup_file("pids/cgroup.procs", "cgroup.procs");
    eventually("an empty cgroup", || {
        fs::read_to_string(&procs).expect("group").is_empty().then_some(())
    });
}
