//! A store passes verification after its process is killed at any point. The test re-executes itself as the victim
//! process.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_image_store::{GcPolicy, ImageDraft, Store, UpperLayer};
use gantry_model::{Digest, DurationMs};

use crate::fixtures::{TarBuilder, docker_archive, gzip, names, reference};

const VICTIM: &str = "GANTRY_IMAGE_TEST_VICTIM";
const NONE: BTreeSet<Digest> = BTreeSet::new();
/// The number of kills. `PROPTEST_CASES` overrides it.
const ROUNDS: u64 = 40;
/// The victim's maximum lifetime, which is long enough to exercise the store.
const LIFETIME_MS_MAX: u64 = 120;

/// Runs every kind of store mutation in an endless loop.
fn work(dir: &Path) {
    let store = Store::open(dir).expect("opens after every crash");
    for number in 0..u64::MAX {
        let choice = System.random_below(1000);
        let layer = |seed: u64| {
            TarBuilder::default()
                .file(&format!("f{}", seed % 7), &"x".repeat(3000 + seed as usize))
                .end()
        };
        let name = reference(&format!("image:{}", choice % 5));
        match choice % 8 {
            0 | 1 => {
                let layers = [gzip(&layer(choice % 7)), layer(choice)];
                let plain = [layer(choice % 7), layer(choice)];
                let archive = docker_archive(
                    &name.to_string(),
                    if choice.is_multiple_of(2) { &layers[1..] } else { &plain },
                );
                store.load(archive.as_slice()).expect("loaded");
            }
            2 => drop(
                store
                    .resolve(&name)
                    .map(|digest| store.unpack(digest).expect("unpacked")),
            ),
            3 => drop(store.remove(&name.into(), &NONE)),
            4 => drop(store.prune(&NONE).expect("pruned")),
            5 => {
                let usage = store.disk_usage().expect("exists");
                let policy = GcPolicy {
                    high_percent: 0,
                    low_percent: 0,
                    min_age: DurationMs(0),
                    tagged: choice.is_multiple_of(3),
                };
                store.collect(&policy, usage, &NONE).expect("collected");
            }
            6 => {
                let bytes = layer(choice);
                let blob = gantry_image_store::Descriptor::new("", crate::fixtures::sha256(&bytes), bytes.len() as u64);
                store.put_blob(&blob, bytes.as_slice()).expect("received");
            }
            _ => {
                let lease = store.lease(DurationMs::secs(60)).expect("a lease");
                let workspace = store.workspace();
                let upper = workspace.create_subdir("upper").expect("create directory");
                std::fs::write(upper.join("file"), format!("{number}")).expect("a file");
                let committed = store.commit_layer(
                    &lease,
                    &UpperLayer {
                        upper: &upper,
                        parent: None,
                        epoch: None,
                    },
                );
                let draft = ImageDraft {
                    top: Some(committed.expect("committed").chain),
                    references: vec![name],
                    ..ImageDraft::default()
                };
                store.write_image(&lease, &draft).expect("written");
            }
        }
    }
}

/// The process that [`a_killed_store_verifies`] kills.
#[test]
#[ignore = "not a test: another test runs it as a child process"]
fn victim() {
    if let Some(dir) = std::env::var_os(VICTIM) {
        work(Path::new(&dir));
    }
}

#[test]
fn a_killed_store_verifies() {
    let temp_dir = tempfile::tempdir().expect("create temp dir");
    let rounds = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|cases| cases.parse().ok())
        .unwrap_or(ROUNDS);
    for round in 0..rounds {
        let mut victim = Command::new(std::env::current_exe().expect("current executable"))
            .args(["--ignored", "--exact", "killed::victim", "--nocapture"])
            .env(VICTIM, temp_dir.path())
            .stdout(Stdio::null())
            .spawn()
            .expect("process starts");
        // This sleep does not wait for anything; it randomizes the time of the kill.
        std::thread::sleep(Duration::from_millis(5 + System.random_below(LIFETIME_MS_MAX)));
        assert!(
            victim.try_wait().expect("a child").is_none(),
            "the victim exited on its own in round {round}"
        );
        victim.kill().expect("killed");
        victim.wait().expect("a child");
        let store = Store::open(temp_dir.path()).expect("opens");
        let findings = store.verify(&NONE, false).expect("read");
        assert_eq!(findings, [], "round {round}");
        assert_eq!(names(&temp_dir.path().join("tmp")), [""; 0]);
    }
}
