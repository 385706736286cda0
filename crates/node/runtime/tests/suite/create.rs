//! Tests separate create and start, hooks, and shimless containers.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use gantry_runtime::plan::{HookPlan, HooksPlan, LaunchPlan, ShimlessExecPlan};
use gantry_runtime::{
    HandleError, LaunchError, PassedFds, Shim, ShimlessContainer, ShimlessStatus, State, exec_shimless, launch,
};
use nix::sys::prctl;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, pipe};

use crate::support::{DEADLINE, Lab, can_run, eventually, run_in_subprocess, shim};

fn spawn_shim(plan: &LaunchPlan) -> Shim {
    Shim::for_bundle(shim(), &plan.id, &plan.bundle).expect("the shim spawns")
}

#[test]
fn shim_without_a_task_exits_silently() {
    let lab = Lab::script("true");
    let plan = shimless_plan(&lab, true);
    // Blocks until the shim has exited.
    drop(spawn_shim(&plan));
    let log = std::fs::read_to_string(plan.bundle.join("shim.log")).expect("read the shim log");
    assert_eq!(log, "");
}

#[test]
fn spare_shim_launches_the_next_container_and_shows_its_id() {
    if !can_run() {
        return;
    }
    let lab = Lab::script("sleep 1000");
    let spare = |program: &Path| {
        let mut spare = Shim::spare(program, &lab.layout, &lab.parent).expect("the shim spawns");
        spare.wait_detached().expect("the shim detaches");
        spare
    };
    let no_shim = spare(Path::new("/bin/true"));
    eventually("the exit to be detected", || (!no_shim.is_waiting()).then_some(()));
    let spare = spare(shim());
    assert!(spare.is_waiting());
    let launched = spare.launch(&lab.prepare().expect("a plan")).expect("launches");
    let cmdline = fs::read_to_string(format!("/proc/{}/cmdline", launched.shim_pid)).expect("the shim is running");
    let words: Vec<&str> = cmdline.trim_end_matches('\0').split('\0').collect();
    assert_eq!(words[1..], ["replica"]);
    lab.open().delete().expect("deletes");
}

#[test]
fn created_container_runs_only_when_started() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("echo ran; hostname");
    lab.options.hold = true;
    let (launched, handle) = lab.start();
    assert!(launched.is_held);
    assert_eq!(handle.state().expect("state"), State::Created { pid: launched.pid });
    // The root is already set up.
    assert!(fs::exists(format!("/proc/{}/root/etc/not-executable", launched.pid)).expect("proc"));
    assert_eq!(lab.output(), "");
    let refused = handle.exec(&gantry_runtime::ExecSpec {
        args: vec!["true".to_string()],
        ..Default::default()
    });
    assert!(
        matches!(refused, Err(HandleError::Failed(_))),
        "exec is rejected before the container is started"
    );
    let started = handle.start().expect("starts");
    assert!(started >= launched.started_at);
    assert_eq!(handle.wait_timeout(DEADLINE).expect("waits").expect("ends").code, 0);
    assert_eq!(lab.output(), "ran\nbox\n");
    assert!(matches!(handle.start(), Err(HandleError::Exited { .. })));
}

#[test]
fn a_created_container_can_be_killed_and_deleted() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("echo ran");
    lab.options.hold = true;
    let (_, handle) = lab.start();
    handle.signal(nix::libc::SIGKILL).expect("signal");
    assert_eq!(handle.wait_timeout(DEADLINE).expect("waits").expect("ends").code, 137);
    assert_eq!(lab.output(), "");
    let (launched, handle) = lab.start();
    handle.delete().expect("deletes");
    assert!(!lab.bundle().exists());
    assert!(!fs::exists(format!("/proc/{}/root/bin", launched.pid)).unwrap_or(false));
}

#[test]
fn created_container_exits_when_its_shim_dies() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("echo ran");
    lab.options.hold = true;
    let (launched, handle) = lab.start();
    let shim = Pid::from_raw(launched.shim_pid as i32);
    nix::sys::signal::kill(shim, nix::sys::signal::Signal::SIGKILL).expect("kill");
    assert_eq!(handle.wait_timeout(DEADLINE).expect("waits").expect("ends").code, 137);
    drop(handle);
    assert!(matches!(lab.open().state().expect("state"), State::Exited(_)));
    assert!(matches!(lab.open().start(), Err(HandleError::Exited { .. })));
    assert_eq!(lab.output(), "");
}

#[test]
fn exec_errors_are_reported_at_creation() {
    if !can_run() {
        return;
    }
    for (command, code) in [
        ("/bin/nope", 127),
        ("nope", 127),
        ("/etc/not-executable", 126),
        ("/etc", 126),
    ] {
        let mut lab = Lab::new();
        lab.options.hold = true;
        lab.container.command = Some(vec![command.to_string()]);
        let error = lab.try_start().map(|(launched, _)| launched).expect_err(command);
        assert_eq!(error.exit_code(), code, "{error}");
    }
}

/// Builds a hook that appends its name, its mount namespace and the state from its stdin to a file.
fn hook(lab: &Lab, name: &str, file: &str) -> HookPlan {
    let script =
        format!("printf '%s %s ' {name} $(readlink /proc/self/ns/mnt) >> {file}; cat >> {file}; echo >> {file}");
    HookPlan {
        path: lab.path("layer/bin/busybox"),
        args: ["sh", "-c", &script].map(str::to_string).to_vec(),
        env: vec!["PATH=/bin:/usr/bin".to_string()],
        timeout_s: Some(10),
    }
}

#[test]
fn hooks_run_in_order_in_the_right_namespaces() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("cat /hook-output");
    let on_node = lab.path("hooks");
    let file = on_node.display().to_string();
    lab.options.hold = true;
    lab.options.hooks = HooksPlan {
        prestart: vec![hook(&lab, "prestart", &file)],
        create_runtime: vec![hook(&lab, "createRuntime", &file)],
        create_container: vec![hook(&lab, "createContainer", &file)],
        start_container: vec![HookPlan {
            path: PathBuf::from("/bin/busybox"),
            ..hook(&lab, "startContainer", "/hook-output")
        }],
        poststart: vec![hook(&lab, "poststart", &file)],
        poststop: Vec::new(),
        bundle: Some(PathBuf::from("/some/bundle")),
        annotations: [("a".to_string(), "b".to_string())].into(),
    };
    let (_, handle) = lab.start();
    let lines = || -> Vec<String> {
        let text = fs::read_to_string(&on_node).unwrap_or_default();
        text.lines().map(str::to_string).collect()
    };
    let created = lines();
    assert_eq!(created.len(), 3, "{created:?}");
    let own = fs::read_link("/proc/self/ns/mnt")
        .expect("namespace")
        .display()
        .to_string();
    for (line, (name, is_on_node)) in
        created
            .iter()
            .zip([("prestart", true), ("createRuntime", true), ("createContainer", false)])
    {
        assert!(line.starts_with(&format!("{name} ")), "{line}");
        assert_eq!(line.contains(&own), is_on_node, "{line}");
        for part in [
            r#""status":"creating""#,
            r#""bundle":"/some/bundle""#,
            r#""annotations":{"a":"b"}"#,
            r#""id":"replica""#,
        ] {
            assert!(line.contains(part), "{part} is not in {line}");
        }
    }
    handle.start().expect("starts");
    assert_eq!(handle.wait_timeout(DEADLINE).expect("waits").expect("ends").code, 0);
    assert!(lab.output().starts_with("startContainer "), "{}", lab.output());
    assert!(lines()[3].starts_with("poststart ") && lines()[3].contains(r#""status":"running""#));
}

#[test]
fn poststop_hooks_run_before_the_exit_is_reported() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::script("exit 4");
    let on_node = lab.path("hooks");
    lab.options.hooks.poststop = vec![hook(&lab, "poststop", &on_node.display().to_string())];
    let (exit, _) = lab.run();
    let recorded = fs::read_to_string(&on_node).expect("the hook has run");
    assert!(
        exit.code == 4 && recorded.starts_with("poststop ") && recorded.contains(r#""status":"stopped""#),
        "{recorded}"
    );
}

#[test]
fn failing_or_hanging_hook_aborts_creation() {
    if !can_run() {
        return;
    }
    for (script, fragment, timeout_s) in [
        ("echo out of luck >&2; exit 3", "out of luck", None),
        ("sleep 1000", "timed out after 1 s", Some(1)),
    ] {
        let mut lab = Lab::script("echo ran");
        lab.options.hooks.create_runtime = vec![HookPlan {
            path: lab.path("layer/bin/busybox"),
            args: ["sh", "-c", script].map(str::to_string).to_vec(),
            env: Vec::new(),
            timeout_s,
        }];
        let error = lab.try_start().map(|(launched, _)| launched).expect_err(script);
        assert!(
            matches!(&error, LaunchError::Step(step) if step.reason.contains(fragment)),
            "{error}"
        );
        let procs = lab.cgroup_file("pids/cgroup.procs", "cgroup.procs");
        assert_eq!(fs::read_to_string(procs).expect("group"), "");
    }
}

/// Makes this process the parent of shimless containers. It would also adopt the orphans of every other test and leave
/// them as zombies, so such tests run in a separate process.
fn adopt_orphans() {
    prctl::set_child_subreaper(true).expect("subreaper");
}

/// Set in the subprocess of a test that adopts orphans.
const REAPER_VARIABLE: &str = "GANTRY_TEST_REAPER";

fn is_reaper() -> bool {
    std::env::var_os(REAPER_VARIABLE).is_some()
}

fn exit_code(pid: u32) -> i32 {
    match waitpid(Pid::from_raw(pid as i32), None).expect("a child") {
        WaitStatus::Exited(_, code) => code,
        WaitStatus::Signaled(_, signal, _) => 128 + signal as i32,
        other => panic!("{other:?}"),
    }
}

fn shimless_plan(lab: &Lab, hold: bool) -> LaunchPlan {
    let mut plan = lab.prepare().expect("plan");
    plan.supervisor = None;
    plan.hold = hold;
    plan
}

/// Returns standard streams for a container, and the read end of its output.
fn streams() -> (PassedFds, OwnedFd) {
    let (read, write) = pipe().expect("pipe");
    let null: OwnedFd = File::open("/dev/null").expect("null").into();
    let error = write.try_clone().expect("duplicate");
    let fds = PassedFds {
        stdio: Some([null, write, error]),
        extra: Vec::new(),
    };
    (fds, read)
}

fn text_of(fd: OwnedFd) -> String {
    let mut text = String::new();
    File::from(fd).read_to_string(&mut text).expect("reads");
    text
}

#[test]
fn shimless_container_is_adopted_by_the_subreaper_and_inherits_streams() {
    if can_run() {
        run_in_subprocess("create::helper_subreaper_with_streams", REAPER_VARIABLE);
    }
}

#[test]
#[ignore = "not a test: another test runs it as a child process"]
fn helper_subreaper_with_streams() {
    if !is_reaper() {
        return;
    }
    adopt_orphans();
    let lab = Lab::script("echo to the pipe; exit 5");
    let plan = shimless_plan(&lab, true);
    let (fds, output) = streams();
    let launched = spawn_shim(&plan).launch_with(&plan, fds).expect("launches");
    assert_eq!((launched.shim_pid, launched.is_held), (0, true));
    let container = ShimlessContainer::open(&lab.bundle()).expect("opens");
    assert_eq!(
        (container.pid(), container.status()),
        (launched.pid, ShimlessStatus::Created)
    );
    container.start().expect("starts");
    assert_eq!(text_of(output), "to the pipe\n");
    assert_eq!(exit_code(launched.pid), 5);
    assert_eq!(container.status(), ShimlessStatus::Stopped);
    assert!(matches!(container.start(), Err(HandleError::Exited { .. })));
    assert!(matches!(container.signal(15), Err(HandleError::Exited { .. })));
}

#[test]
fn shimless_container_supports_signals_and_exec() {
    if can_run() {
        run_in_subprocess("create::helper_subreaper_with_signals", REAPER_VARIABLE);
    }
}

#[test]
#[ignore = "not a test: another test runs it as a child process"]
fn helper_subreaper_with_signals() {
    if !is_reaper() {
        return;
    }
    adopt_orphans();
    let lab = Lab::script("trap 'exit 4' TERM; echo ready; while :; do sleep 0.01; done");
    let (fds, output) = streams();
    let plan = shimless_plan(&lab, false);
    let launched = spawn_shim(&plan).launch_with(&plan, fds).expect("launches");
    let container = ShimlessContainer::open(&lab.bundle()).expect("opens");
    assert_eq!(container.status(), ShimlessStatus::Running);
    let mut process = lab.prepare_process();
    process.args = [
        "sh",
        "-c",
        "hostname; readlink /proc/self/ns/pid; echo given <&3; read line <&3; echo $line; exit 6",
    ]
    .map(str::to_string)
    .to_vec();
    process.passed_fds = 1;
    let (mut fds, exec_output) = streams();
    let file = lab.path("given");
    fs::write(&file, "from three\n").expect("file");
    fds.extra.push(File::open(&file).expect("file").into());
    let plan = ShimlessExecPlan {
        container_pid: launched.pid as i32,
        procs: Vec::new(),
        process,
    };
    let exec = exec_shimless(shim(), "replica", plan, fds).expect("execs");
    let text = text_of(exec_output);
    let own = fs::read_link("/proc/self/ns/pid")
        .expect("namespace")
        .display()
        .to_string();
    assert!(
        text.starts_with("box\npid:[") && !text.contains(&own) && text.ends_with("given\nfrom three\n"),
        "{text}"
    );
    assert_eq!(exit_code(exec.pid), 6);
    let mut ready = [0; 6];
    let mut output = File::from(output);
    output.read_exact(&mut ready).expect("reads");
    container.signal(nix::libc::SIGTERM).expect("signal");
    assert_eq!(exit_code(launched.pid), 4);

    let held = launch(shim(), &shimless_plan(&lab, true)).expect("launches again");
    let container = ShimlessContainer::open(&lab.bundle()).expect("opens");
    container.signal(nix::libc::SIGTERM).expect("signal");
    assert_eq!(exit_code(held.pid), 137, "a created container cannot handle signals");
    eventually("the container to exit", || {
        (container.status() == ShimlessStatus::Stopped).then_some(())
    });
}
