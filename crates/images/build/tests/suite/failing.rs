//! Failed builds report their location and leave nothing behind.

use std::fs;

use gantry_build::Cancel;
use gantry_model::ErrorCode;
use gantry_model::build::BuildEvent;

use crate::support::{Lab, can_run};

#[test]
fn failing_command_reports_line_and_exit_code() {
    if !can_run() {
        return;
    }
    let lab = Lab::with_busybox();
    let (built, seen) = lab.try_build("FROM busybox\n\nRUN echo before; echo oh >&2; exit 3\nRUN echo never\n");
    let error = built.expect_err("it fails");
    assert_eq!(error.object, "Dockerfile:3");
    assert!(error.reason.contains("exit code: 3"), "{error}");
    let failed = seen.events.iter().find_map(|event| match event {
        BuildEvent::Failed { exit_code, .. } => *exit_code,
        _ => None,
    });
    assert_eq!(failed, Some(3));
    let streams: Vec<u8> = seen
        .events
        .iter()
        .filter_map(|event| match event {
            BuildEvent::Log { stream, .. } => Some(*stream),
            _ => None,
        })
        .collect();
    assert!(streams.contains(&1) && streams.contains(&2), "{streams:?}");
    assert!(!seen.log().contains("never"));
    let (built, _) = lab.try_build("FROM busybox\nRUN [\"/no/such/program\"]\n");
    assert!(built.expect_err("it fails").reason.contains("/no/such/program"));
    assert_eq!(
        fs::read_dir(lab.dir.path().join("build/mounts"))
            .expect("directory")
            .count(),
        0
    );
}

#[test]
fn a_build_for_a_namespace_gets_no_name_outside_it() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::new();
    let own = "gantry.local/staging/app";
    let dockerfile = "FROM scratch\nWORKDIR /app\n";
    for tags in [[own, "gantry.local/shop/app"], [own, "app"], ["app", own]] {
        lab.request.tags = tags.map(String::from).to_vec();
        let error = lab.try_build(dockerfile).0.expect_err("refused");
        assert!(
            error.reason.contains("namespace staging cannot also be named"),
            "{error}"
        );
    }
    lab.request.tags = vec![own.to_string(), format!("{own}:2")];
    lab.try_build(dockerfile).0.expect("builds");
}

#[test]
fn missing_inputs_are_reported() {
    if !can_run() {
        return;
    }
    let lab = Lab::with_busybox();
    for (dockerfile, object, word) in [
        ("FROM busybox\nCOPY none /\n", "Dockerfile:2", "\"/none\""),
        (
            "FROM busybox AS a\nFROM busybox\nCOPY --from=a /none /\n",
            "Dockerfile:3",
            "stage a",
        ),
        ("FROM nowhere:1\n", "image nowhere:1", "nowhere"),
        ("FROM busybox\nRUM true\n", "Dockerfile:2", "RUM"),
        (
            "FROM busybox\nRUN --mount=type=bind,source=none,target=/x true\n",
            "Dockerfile:2",
            "none",
        ),
    ] {
        let (built, _) = lab.try_build(dockerfile);
        let error = built.expect_err(dockerfile);
        assert!(
            error.object == object && error.to_string().contains(word),
            "{dockerfile}: {error}"
        );
    }
    let mut lab = lab;
    lab.request.spec.platforms = vec!["linux/s390x".to_string()];
    let (built, _) = lab.try_build("FROM scratch\nCOPY <<EOF /x\nx\nEOF\n");
    built.expect("no command runs");
    let (built, _) = lab.try_build("FROM busybox\nRUN true\n");
    assert!(built.expect_err("it cannot run").hint.contains("--node"));
}

#[test]
fn cancelled_build_kills_its_command() {
    if !can_run() {
        return;
    }
    let lab = Lab::with_busybox();
    let cancel = Cancel::new().expect("event");
    let mut client = lab.client();
    let on_log = cancel.clone();
    client.on_event = Box::new(move |event| {
        if matches!(event, BuildEvent::Log { .. }) {
            on_log.set();
        }
    });
    let (built, _) = lab.build_as("FROM busybox\nRUN echo ready; sleep 987654\n", client, &cancel);
    assert_eq!(built.expect_err("cancelled").code, ErrorCode::Unavailable);
    let running = fs::read_dir("/proc").expect("proc").flatten().any(|entry| {
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        line.windows(6).any(|part| part == b"987654")
    });
    assert!(!running);
    // Earlier steps remain cached, and no locks are held.
    lab.build("FROM busybox\nRUN echo fine\n");
}

#[test]
fn full_disk_is_reported_and_leaves_the_store_usable() {
    if !can_run() {
        return;
    }
    let dir = tempfile::tempdir().expect("temporary directory");
    let point = dir.path().join("small");
    fs::create_dir(&point).expect("directory");
    let options = Some("size=24m");
    nix::mount::mount(
        Some("tmpfs"),
        &point,
        Some("tmpfs"),
        nix::mount::MsFlags::empty(),
        options,
    )
    .expect("mounts");
    {
        let inner = tempfile::tempdir_in(&point).expect("directory");
        let lab = Lab::in_dir(inner, format!("gantry-build-test-{}-full", std::process::id()));
        lab.write("a", "a");
        let busybox = fs::read("/bin/busybox").expect("busybox");
        fs::write(lab.context().join("busybox"), busybox).expect("file");
        let (built, _) = lab.try_build(
            "FROM scratch\nCOPY busybox /bin/busybox\nRUN [\"/bin/busybox\", \"dd\", \"if=/dev/zero\", \"of=/big\", \"bs=1M\", \"count=64\"]\n",
        );
        let error = built.expect_err("the disk is full");
        assert_eq!(error.object, "Dockerfile:3", "{error}");
        // The space has been freed.
        let built = lab.build("FROM scratch\nCOPY a /a\n");
        assert_eq!(built.read("a"), "a");
    }
    nix::mount::umount2(&point, nix::mount::MntFlags::MNT_DETACH).expect("unmounts");
}

#[test]
fn mounts_and_platforms_are_limited() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::with_busybox();
    let mounts = "--mount=type=ssh ".repeat(257);
    let (built, _) = lab.try_build(&format!("FROM busybox\nRUN {mounts}true\n"));
    assert!(built.expect_err("it fails").reason.contains("more than 256 mounts"));
    lab.request.spec.platforms = (0..17).map(|number| format!("linux/arm/v{number}")).collect();
    let (built, _) = lab.try_build("FROM scratch\n");
    assert!(built.expect_err("it fails").reason.contains("at most 16 platforms"));
}

#[test]
fn copies_of_secrets_are_limited() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::with_busybox();
    lab.secrets.insert("key".to_string(), vec![b'a'; 1 << 20]);
    let mounts = "--mount=type=secret,id=key ".repeat(9);
    let (built, _) = lab.try_build(&format!("FROM busybox\nRUN {mounts}true\n"));
    assert!(built.expect_err("it fails").reason.contains("secret mounts exceed"));
}

#[test]
fn a_trigger_can_need_the_longest_chain_of_stages() {
    if !can_run() {
        return;
    }
    let lab = Lab::new();
    lab.write("a", "a");
    lab.build("FROM scratch\nCOPY a /\nONBUILD COPY --from=s998 a /b\n");
    let chain: Vec<String> = (0..998)
        .map(|base| format!("FROM s{base} AS s{}\n", base + 1))
        .collect();
    let built = lab.build(&format!("FROM scratch AS s0\nCOPY a /\n{}FROM test\n", chain.concat()));
    assert_eq!(built.read("b"), "a");
}

#[test]
fn the_cache_keeps_only_the_start_of_an_instruction() {
    if !can_run() {
        return;
    }
    let lab = Lab::new();
    lab.build(&format!("FROM scratch\nWORKDIR {}\n", "/directory".repeat(60)));
    assert_eq!(lab.builder.usage().expect("usage").records[0].description.len(), 512);
}
