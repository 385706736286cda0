//! A server that is killed at any time retains everything it acknowledged.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_raft::{Options, Replicated};
use tempfile::TempDir;

use crate::harness::{eventually, id, put, tag};
use crate::restart::NullTransport;

const DIR: &str = "GANTRY_TEST_KILL_DIR";
const FIRST: &str = "GANTRY_TEST_KILL_FIRST";
const KILLS: u64 = 10;

/// Spacing of the number ranges of successive child processes, so that they do not overlap.
const STRIDE: u64 = 1_000_000;

async fn open(dir: &Path) -> Replicated {
    let mut options = Options::new(id(1), "server-1", dir);
    // Snapshot often, so that some kills hit a snapshot or a purge.
    options.snapshot_every = 100;
    options.keep_entries = 10;
    let server = Replicated::open(options, Arc::new(NullTransport)).await.unwrap();
    server.bootstrap().await.unwrap();
    server
}

/// The child process that is killed. Writes as fast as it can and prints the acknowledged writes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "not a test: another test runs it as a child process"]
async fn child() {
    let Ok(dir) = std::env::var(DIR) else { return };
    let first: u64 = std::env::var(FIRST).unwrap().parse().unwrap();
    let server = open(Path::new(&dir)).await;
    let writers = (0..8u64).map(|writer| {
        let server = server.clone();
        tokio::spawn(async move {
            for number in (first + writer..).step_by(8) {
                server.propose(put(number)).await.unwrap();
                let mut output = std::io::stdout().lock();
                writeln!(output, "acknowledged {number}").unwrap();
                output.flush().unwrap();
            }
        })
    });
    futures::future::join_all(writers).await;
}

/// Runs the child for about `lifetime` after its first acknowledgement and returns what it acknowledged.
fn run_and_kill(dir: &Path, first: u64, lifetime: Duration) -> Vec<u64> {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["kill::child", "--ignored", "--exact", "--nocapture"])
        .env(DIR, dir)
        .env(FIRST, first.to_string())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let output = BufReader::new(child.stdout.take().unwrap());
    let numbers = output
        .lines()
        .map_while(Result::ok)
        .filter_map(|line| line.strip_prefix("acknowledged ")?.parse().ok());
    let mut acknowledged = Vec::new();
    let mut killer = None;
    for number in numbers {
        acknowledged.push(number);
        killer.get_or_insert_with(|| {
            let pid = child.id().to_string();
            std::thread::spawn(move || {
                std::thread::sleep(lifetime);
                assert!(Command::new("kill").args(["-9", &pid]).status().unwrap().success());
            })
        });
    }
    let status = child.wait().unwrap();
    killer.expect("the child acknowledged a write").join().unwrap();
    assert!(!status.success());
    acknowledged
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_random_sigkills() {
    let dir = TempDir::new().unwrap();
    let mut acknowledged = Vec::new();
    for round in 0..KILLS {
        let lifetime = Duration::from_millis(System.random_below(250));
        let path = dir.path().to_path_buf();
        let died = tokio::task::spawn_blocking(move || run_and_kill(&path, round * STRIDE, lifetime));
        acknowledged.extend(died.await.unwrap());
    }
    let server = open(dir.path()).await;
    eventually("leadership", || async {
        server.leadership().borrow().is_leader.then_some(())
    })
    .await;
    let state = server.state();
    let missing: Vec<_> = acknowledged
        .iter()
        .filter(|number| state.tag(&tag(**number)).is_none())
        .collect();
    println!("{} acknowledged over {KILLS} kills", acknowledged.len());
    assert!(missing.is_empty(), "{missing:?} of {} are missing", acknowledged.len());
    server.shutdown().await;
}
