//! Build cache hits and misses.

use std::fs::{self, File};
use std::time::{Duration, UNIX_EPOCH};

use gantry_model::DurationMs;

use crate::support::{Lab, can_run};

const DOCKERFILE: &str = "FROM busybox\nRUN echo one > /one\nCOPY early /early\nRUN echo two > /two\nCOPY late /late\nRUN echo three > /three\n";

fn lab() -> Lab {
    let lab = Lab::with_busybox();
    lab.write("early/a", "a");
    lab.write("late/b", "b");
    lab
}

#[test]
fn second_build_is_fully_cached() {
    if !can_run() {
        return;
    }
    let lab = lab();
    let first = lab.build(DOCKERFILE);
    assert_eq!(first.recording.executed().len(), 5, "{:?}", first.recording.steps());
    assert_eq!(first.recording.sent.len(), 2);
    let second = lab.build(DOCKERFILE);
    assert_eq!(second.recording.executed(), Vec::<String>::new());
    assert_eq!(second.recording.sent.len(), 0);
    assert_eq!(second.result, first.result);
}

#[test]
fn cache_depends_on_content_not_mtime() {
    if !can_run() {
        return;
    }
    let lab = lab();
    lab.build(DOCKERFILE);
    let late = lab.context().join("late/b");
    let file = File::options().write(true).open(&late).expect("opens");
    file.set_modified(UNIX_EPOCH + Duration::from_secs(1_000_000))
        .expect("touches");
    assert_eq!(lab.build(DOCKERFILE).recording.executed(), Vec::<String>::new());
    fs::write(&late, "changed").expect("writes");
    let built = lab.build(DOCKERFILE);
    assert_eq!(
        built.recording.executed(),
        ["COPY late /late", "RUN echo three > /three"]
    );
    assert_eq!(built.recording.sent.len(), 1);
    assert_eq!(built.read("late/b"), "changed");
    // A new file in a directory that is not copied does not affect the build.
    lab.write("elsewhere/c", "c");
    assert_eq!(lab.build(DOCKERFILE).recording.executed(), Vec::<String>::new());
}

#[test]
fn modes_invalidate_the_cache_but_unused_arguments_do_not() {
    if !can_run() {
        return;
    }
    use std::os::unix::fs::PermissionsExt;
    let mut lab = lab();
    let dockerfile = "FROM busybox\nCOPY late /late\nARG USED=1\nRUN echo $USED > /used\n";
    lab.build(dockerfile);
    fs::set_permissions(lab.context().join("late/b"), fs::Permissions::from_mode(0o755)).expect("mode");
    assert_eq!(lab.build(dockerfile).recording.executed().len(), 2);
    lab.request
        .spec
        .args
        .insert("UNUSED".to_string(), Some("x".to_string()));
    assert_eq!(lab.build(dockerfile).recording.executed(), Vec::<String>::new());
    lab.request.spec.args.insert("USED".to_string(), Some("2".to_string()));
    let built = lab.build(dockerfile);
    assert_eq!(built.recording.executed().len(), 1);
    assert_eq!(built.read("used"), "2\n");
}

#[test]
fn no_cache_filter_rebuilds_one_stage() {
    if !can_run() {
        return;
    }
    let mut lab = lab();
    let dockerfile =
        "FROM busybox AS Tools\nRUN echo 1 > /one\nFROM busybox\nRUN echo 2 > /two\nCOPY --from=tools /one /\n";
    assert_eq!(lab.build(dockerfile).recording.executed().len(), 3);
    lab.request.spec.no_cache_filter = vec!["tools".to_string()];
    assert_eq!(lab.build(dockerfile).recording.executed().len(), 1);
}

#[test]
fn uncached_builds_are_reproducible() {
    if !can_run() {
        return;
    }
    let mut lab = lab();
    lab.request.spec.no_cache = true;
    lab.request.source_date_epoch = Some(1_700_000_000);
    let dockerfile = format!(
        "{DOCKERFILE}RUN mkdir -p /d/e && date > /dev/null && ln -s e /d/f && touch /d/e/g\nWORKDIR /place/here\nCMD [\"/bin/sh\"]\n"
    );
    let first = lab.build(&dockerfile);
    // Wait longer than the timestamp granularity.
    let start = std::fs::metadata(lab.context())
        .expect("context")
        .modified()
        .expect("time");
    while start.elapsed().expect("forward") < Duration::from_millis(1100) {
        std::thread::yield_now();
    }
    let second = lab.build(&dockerfile);
    assert_eq!(second.recording.executed().len(), 7);
    assert_eq!(second.result, first.result);
    assert_eq!(first.document.created.as_deref(), Some("2023-11-14T22:13:20Z"));
}

#[test]
fn cache_survives_a_restart_and_can_be_pruned() {
    if !can_run() {
        return;
    }
    let lab = lab();
    let first = lab.build(DOCKERFILE);
    assert!(first.path("three").is_some());
    let result = first.result.clone();
    drop(first);
    let lab = lab.restart();
    let second = lab.build(DOCKERFILE);
    assert_eq!(second.recording.executed(), Vec::<String>::new());
    assert_eq!(second.result, result);
    let usage = lab.builder.usage().expect("usage");
    assert_eq!((usage.records.len(), usage.contents > 0), (6, true));
    assert_eq!(
        lab.builder
            .prune(DurationMs::secs(3600), false)
            .expect("prunes")
            .removed
            .len(),
        0
    );
    let layers = usage.records.iter().map(|record| record.chain).collect();
    let pruned = lab.builder.prune_except(&layers, DurationMs(0), true);
    assert_eq!(pruned.expect("prunes").removed.len(), 0);
    assert_eq!(lab.builder.prune(DurationMs(0), true).expect("prunes").removed.len(), 6);
    assert_eq!(lab.build(DOCKERFILE).recording.executed(), Vec::<String>::new());
    assert_eq!(
        lab.builder.prune(DurationMs(0), false).expect("prunes").removed.len(),
        6
    );
    assert_eq!(lab.build(DOCKERFILE).recording.executed().len(), 5);
    assert_eq!(lab.build(DOCKERFILE).recording.executed(), Vec::<String>::new());
    assert!(second.path("three").is_some());
}

#[test]
fn linked_layer_is_reused_when_its_base_changes() {
    if !can_run() {
        return;
    }
    let lab = lab();
    let dockerfile = |base: &str, copy: &str| format!("FROM busybox\nRUN echo {base} > /base\n{copy} late /srv/late\n");
    let linked = "COPY --link --chown=5:6";
    let first = lab.build(&dockerfile("one", linked));
    let second = lab.build(&dockerfile("two", linked));
    assert_eq!(
        second.recording.executed(),
        ["RUN echo two > /base"],
        "{:?}",
        second.recording.steps()
    );
    assert_eq!(
        (second.read("base"), second.read("srv/late/b")),
        ("two\n".to_string(), "b".to_string())
    );
    assert_eq!(second.owner("srv/late/b"), "644 5 6");
    let layers = |document: &gantry_image_store::ConfigDocument| document.rootfs.diff_ids.clone();
    assert_eq!(layers(&first.document).last(), layers(&second.document).last());
    assert_ne!(first.result.digest, second.result.digest);
    // Changed content, a non-linked copy and a named owner all cause a rebuild.
    lab.write("late/b", "changed");
    assert_eq!(lab.build(&dockerfile("three", linked)).recording.executed().len(), 2);
    for copy in ["COPY", "COPY --link --chown=app"] {
        lab.build(&dockerfile("three", copy));
        assert_eq!(
            lab.build(&dockerfile("four", copy)).recording.executed().len(),
            2,
            "{copy}"
        );
        lab.builder.prune(DurationMs(0), false).expect("prunes");
    }
}

#[test]
fn unneeded_stages_are_skipped() {
    if !can_run() {
        return;
    }
    let mut lab = lab();
    let dockerfile = "FROM busybox AS one\nRUN echo 1 > /one\nFROM busybox AS never\nRUN false\nFROM busybox AS last\nCOPY --from=one /one /copied\n";
    let built = lab.build(dockerfile);
    assert_eq!(built.read("copied"), "1\n");
    assert_eq!(built.recording.executed().len(), 2);
    lab.request.spec.target = Some("one".to_string());
    let built = lab.build(dockerfile);
    assert_eq!(built.recording.executed(), Vec::<String>::new());
    assert!(built.path("copied").is_none());
}

#[test]
fn independent_stages_run_concurrently() {
    if !can_run() {
        return;
    }
    let mut lab = lab();
    lab.request.spec.no_cache = true;
    // Each stage waits for the other to start, so sequential execution would deadlock.
    let stage = |name: &str, other: &str| {
        format!(
            "FROM busybox AS {name}\nRUN --mount=type=cache,target=/shared touch /shared/{name}; n=0; while [ ! -e /shared/{other} ]; do \
             sleep 0.01; n=$((n+1)); if [ $n -gt 2000 ]; then exit 1; fi; done; echo {name} > /{name}\n"
        )
    };
    let dockerfile = format!(
        "{}{}FROM busybox\nCOPY --from=a /a /\nCOPY --from=b /b /\n",
        stage("a", "b"),
        stage("b", "a")
    );
    let built = lab.build(&dockerfile);
    assert_eq!(
        (built.read("a"), built.read("b")),
        ("a\n".to_string(), "b\n".to_string())
    );
}
