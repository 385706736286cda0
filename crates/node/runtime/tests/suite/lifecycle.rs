//! Tests the container lifecycle (start, exit, adoption and deletion), including when the agent dies.

use std::fs;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use crate::stress::is_gone;
use crate::support::{DEADLINE, Lab, can_run, eventually};
use gantry_runtime::logs::Stream;
use gantry_runtime::plan::LeasePlan;
use gantry_runtime::{HandleError, LaunchError, LeaseRecord, State, since_boot_ms};

#[test]
fn container_runs_and_reports_its_exit_status() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("echo out; echo err >&2; exit 7");
    let (launched, handle) = lab.start();
    assert!(launched.pid > 1 && launched.shim_pid > 1);
    let exit = handle.wait_timeout(DEADLINE).expect("waits").expect("ends");
    assert_eq!((exit.code, exit.oom_killed), (7, false));
    assert!(exit.at >= launched.started_at);
    assert_eq!(handle.state().expect("state"), State::Exited(exit));
    let mut records = lab.records();
    records.sort_by_key(|(stream, _)| *stream == Stream::Stderr);
    assert_eq!(
        records,
        [(Stream::Stdout, "out".to_string()), (Stream::Stderr, "err".to_string())]
    );
}

#[test]
fn signals_are_delivered_to_the_init_process() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("trap 'echo got it; exit 3' TERM; echo ready; while :; do sleep 0.01; done");
    let (_, handle) = lab.start();
    lab.wait_for_output("ready");
    assert!(matches!(handle.state().expect("state"), State::Running { .. }));
    assert_eq!(handle.wait_timeout(Duration::from_millis(1)).expect("waits"), None);
    handle.signal(nix::libc::SIGTERM).expect("signal");
    assert_eq!(
        handle.wait_timeout(DEADLINE).expect("waits").map(|exit| exit.code),
        Some(3)
    );
    assert!(lab.output().contains("got it"));

    let lab = Lab::script("echo ready; sleep 1000");
    let (_, handle) = lab.start();
    lab.wait_for_output("ready");
    handle.signal(nix::libc::SIGKILL).expect("signal");
    assert_eq!(
        handle.wait_timeout(DEADLINE).expect("waits").map(|exit| exit.code),
        Some(137)
    );
    assert!(
        handle.signal(nix::libc::SIGTERM).is_ok(),
        "signalling an exited container succeeds"
    );
}

#[test]
fn failures_name_the_step_and_leave_nothing_running() {
    if !can_run() {
        return;
    }
    for (command, message, code) in [
        ("/bin/nope", "exec /bin/nope: no such file or directory", 127),
        ("nope", "exec nope: not found in PATH", 127),
        (
            "/etc/not-executable",
            "exec /etc/not-executable: permission denied: the file is not executable (its mode is 0644)",
            126,
        ),
        ("/etc", "exec /etc: is a directory", 126),
        (
            "/etc/bad-script",
            "exec /etc/bad-script: the file exists, but /bin/nope does not",
            127,
        ),
        ("/etc/dangling", "exec /etc/dangling: dangling symbolic link", 127),
        (
            "/etc/no-program",
            "exec /etc/no-program: exec format error: not a binary for this CPU architecture or a script starting with #!",
            126,
        ),
    ] {
        let mut lab = Lab::new();
        lab.container.command = Some(vec![command.to_string()]);
        let error = lab.try_start().map(|(launched, _)| launched).expect_err(command);
        assert_eq!((error.to_string().as_str(), error.exit_code()), (message, code));
        let procs = lab.cgroup_file("pids/cgroup.procs", "cgroup.procs");
        assert_eq!(fs::read_to_string(procs).expect("group"), "");
        assert!(matches!(lab.open().state(), Err(HandleError::NotFound { .. })));
    }
    let mut lab = Lab::script("true");
    lab.container.user = Some(Box::new(gantry_model::spec::User {
        user: "stranger".into(),
        group: None,
    }));
    let error = lab.try_start().map(|(launched, _)| launched).expect_err("unknown user");
    assert!(
        matches!(&error, LaunchError::Step(failure) if failure.reason.contains("'stranger'")),
        "{error}"
    );
}

#[test]
fn exit_is_recorded_without_a_connected_client() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("read line < /tmp/go; exit 5");
    fs::create_dir_all(lab.path("layer/tmp")).expect("directory");
    nix::unistd::mkfifo(&lab.path("layer/tmp/go"), nix::sys::stat::Mode::S_IRWXU).expect("fifo");
    let (launched, handle) = lab.start();
    drop(handle);
    let inside = format!("/proc/{}/root/tmp/go", launched.pid);
    fs::write(inside, "go\n").expect("writes into the container");
    eventually("the exit record", || {
        lab.bundle().join("exit.json").exists().then_some(())
    });
    eventually("the shim to exit", || is_gone(launched.shim_pid).then_some(()));
    let handle = lab.open();
    assert!(handle.exit_fd().is_none());
    assert_eq!(handle.wait().expect("record").code, 5);
}

#[test]
fn a_container_outlives_the_process_that_launched_it() {
    if !can_run() {
        return;
    }
    // The launcher is this test binary, running only the helper below. It is then killed.
    let lab = Lab::script("trap 'exit 9' TERM; echo ready; while :; do sleep 0.01; done");
    let plan = serde_json::to_string(&lab.prepare().expect("plan")).expect("plan encodes");
    let plan_file = lab.path("plan.json");
    fs::write(&plan_file, plan).expect("plan");
    let mut agent = std::process::Command::new(std::env::current_exe().expect("test program"))
        .args([
            "--ignored",
            "--exact",
            "lifecycle::helper_launches_and_hangs",
            "--nocapture",
        ])
        .env("GANTRY_TEST_PLAN", &plan_file)
        .spawn()
        .expect("spawns");
    lab.wait_for_output("ready");
    agent.kill().expect("kill -9 of the agent");
    agent.wait().expect("agent is gone");
    let handle = lab.open();
    assert!(matches!(handle.state().expect("state"), State::Running { .. }));
    handle.signal(nix::libc::SIGTERM).expect("signal");
    assert_eq!(
        handle.wait_timeout(DEADLINE).expect("waits").map(|exit| exit.code),
        Some(9)
    );
}

#[test]
#[ignore = "not a test: another test runs it as a child process"]
fn helper_launches_and_hangs() {
    let Some(plan) = std::env::var_os("GANTRY_TEST_PLAN") else {
        return;
    };
    let text = fs::read_to_string(plan).expect("plan");
    let plan: gantry_runtime::LaunchPlan = serde_json::from_str(&text).expect("plan decodes");
    let dir = std::env::temp_dir().join("gantry-runtime-test-shim");
    let shim = gantry_runtime::install_shim(&dir).expect("shim");
    gantry_runtime::launch(&shim, &plan).expect("launches");
    std::thread::sleep(DEADLINE);
}

#[test]
fn container_is_killed_with_its_shim() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("echo ready; sleep 1000");
    let (launched, handle) = lab.start();
    lab.wait_for_output("ready");
    let shim = nix::unistd::Pid::from_raw(launched.shim_pid as i32);
    nix::sys::signal::kill(shim, nix::sys::signal::Signal::SIGKILL).expect("kill");
    let exit = handle.wait_timeout(DEADLINE).expect("waits").expect("ends");
    assert_eq!(exit.code, 137);
    let procs = lab.cgroup_file("pids/cgroup.procs", "cgroup.procs");
    assert_eq!(fs::read_to_string(procs).expect("group"), "");
}

#[test]
fn a_restart_keeps_the_writable_layer_and_deletion_leaves_nothing() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("cat /kept 2>/dev/null; echo again >> /kept");
    assert_eq!(lab.run().1, "");
    assert_eq!(lab.run().1, "again\n");
    let group = lab.cgroup_file("pids/pids.max", "pids.max");
    assert!(group.exists());
    let bundle = lab.bundle();
    lab.open().delete().expect("deletes");
    assert!(!group.exists() && !bundle.exists());
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("mount table");
    assert!(!mounts.contains(&*bundle.to_string_lossy()));
    assert!(matches!(
        gantry_runtime::Handle::open(&bundle, &lab.layout),
        Err(HandleError::NotFound { .. })
    ));
}

#[test]
fn a_restart_can_discard_the_writable_layer() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("ls /run.pid 2>/dev/null; echo $$ > /run.pid && echo started");
    lab.container.writable_layer = gantry_model::spec::WritableLayer::Discard;
    assert_eq!(lab.run().1, "started\n");
    assert!(lab.bundle().join("upper/run.pid").exists());
    assert_eq!(
        lab.run().1,
        "started\nstarted\n",
        "the log has both runs, and neither finds the file"
    );
}

#[test]
fn a_bundle_never_runs_two_containers() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("echo ready; sleep 1000");
    let plan = lab.prepare().expect("plan");
    let dir = std::env::temp_dir().join("gantry-runtime-test-shim");
    let shim = gantry_runtime::install_shim(&dir).expect("shim");
    gantry_runtime::launch(&shim, &plan).expect("launches");
    lab.wait_for_output("ready");
    let refused = lab.prepare().expect_err("the container is running");
    assert!(refused.to_string().contains("still running"), "{refused}");
    let refused = gantry_runtime::launch(&shim, &plan).expect_err("a plan prepared earlier");
    assert!(refused.to_string().contains("another shim"), "{refused}");
    assert!(matches!(lab.open().state().expect("state"), State::Running { .. }));
}

#[test]
fn deletion_kills_running_processes() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("sleep 1000 & sleep 1000 & echo ready; wait");
    let (launched, handle) = lab.start();
    lab.wait_for_output("ready");
    handle.delete().expect("deletes");
    assert!(!fs::exists(format!("/proc/{}/root/bin", launched.pid)).unwrap_or(false));
    assert!(!lab.bundle().exists());
}

/// Simulates a node without an agent to renew the lease or stop the container.
#[test]
fn a_container_does_not_outlive_its_lease() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("trap '' TERM; echo ready; while :; do sleep 0.01; done");
    let renew = |left_ms: u64| {
        let record = LeaseRecord {
            boot: "this".to_string(),
            until_ms: since_boot_ms() + left_ms,
        };
        record.write(lab.dir.path(), "lease").expect("write the lease");
        record.until_ms
    };
    renew(0);
    let plan = LeasePlan {
        file: lab.path("lease"),
        grace_ms: 100,
    };
    let refused = {
        lab.options.lease = Some(plan);
        lab.try_start()
    };
    let Err(refused) = refused else {
        panic!("a container must not start without a lease")
    };
    assert!(refused.to_string().contains("the node has lost its lease"), "{refused}");

    renew(1_500);
    let handle = std::thread::scope(|scope| {
        // Keep renewing for as long as the start takes.
        let (_starting, started) = std::sync::mpsc::channel::<()>();
        let is_starting = move || started.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout);
        scope.spawn(move || {
            while is_starting() {
                renew(1_500);
            }
        });
        let (_, handle) = lab.start();
        lab.wait_for_output("ready");
        handle
    });
    let until_ms = renew(2_500);
    let exit = handle
        .wait_timeout(DEADLINE)
        .expect("waits")
        .expect("the container is killed");
    assert_eq!(exit.code, 137);
    assert!(
        since_boot_ms() >= until_ms + 100,
        "the container runs until the renewed lease and its grace period have expired"
    );
}

#[test]
fn an_oom_kill_ends_the_whole_container_only_on_request() {
    if !can_run() {
        return;
    }
    for (is_requested, expected) in [(false, "0\n"), (true, "1\n")] {
        let mut lab = Lab::script("exec sleep 600");
        lab.options.oom_kills_container = is_requested;
        let _running = lab.start();
        let setting = fs::read_to_string(lab.cgroup_file("memory/memory.oom.group", "memory.oom.group"));
        assert_eq!(setting.ok().as_deref(), lab.layout.is_v2().then_some(expected));
    }
}
