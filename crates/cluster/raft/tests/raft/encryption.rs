//! With a data key, no file holds plaintext, and a rotation leaves no file that needs the earlier key.

use std::fs;
use std::path::Path;

use gantry_model::object::KeyPolicy;
use gantry_raft::{Keyring, Options, Replicated};

use crate::harness::{Cluster, eventually, id, put_all, tag};

fn small(options: &mut Options) {
    options.snapshot_every = 30;
    options.keep_entries = 5;
    options.keys = Keyring::open(&options.dir, &[]).unwrap();
}

fn encrypted(options: &mut Options) {
    small(options);
    options.keys.rotate(&policy(0)).unwrap();
}

fn policy(generation: u64) -> KeyPolicy {
    KeyPolicy {
        generation,
        unlock_key: None,
    }
}

async fn rotate(server: &Replicated, generation: u64) {
    server.keys().rotate(&policy(generation)).unwrap();
    server.reencrypt().await.unwrap();
    server.keys().finish_rotation().unwrap();
}

/// Returns whether any file below the directory contains the bytes. A file may be deleted at any time.
fn contains(dir: &Path, needle: &[u8]) -> bool {
    fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .any(|path| {
            if path.is_dir() {
                return contains(&path, needle);
            }
            let content = fs::read(&path).unwrap_or_default();
            content.windows(needle.len()).any(|window| window == needle)
        })
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_key_and_a_rotation_leave_no_earlier_form_in_any_file() {
    let mut cluster = Cluster::new(1, small).await;
    put_all(&cluster.server(id(1)), 1..=100).await;
    // A restart moves the entries from the write-ahead log to a table file.
    cluster.stop(id(1)).await;
    let server = cluster.start(id(1)).await;
    put_all(&server, 101..=105).await;
    // The name of a field, because a table file may compress a value that resembles its neighbors.
    let dir = cluster.dir(id(1)).to_path_buf();
    let plain = b"leader_id";
    assert!(contains(&dir.join("snapshots"), plain));
    let secret = tag(105);
    assert!(contains(&dir.join("log"), secret.as_bytes()));
    rotate(&server, 0).await;
    eventually("no plaintext", || async {
        (!contains(&dir.join("snapshots"), plain) && !contains(&dir, secret.as_bytes())).then_some(())
    })
    .await;

    // The key id and the marker, with which every record starts.
    let record = server.keys().encrypt(b"", Vec::new()).unwrap();
    assert!(contains(&dir, &record[..5]));
    tokio::join!(rotate(&server, 1), put_all(&server, 106..=200));
    eventually("no record of the first key", || async {
        (!contains(&dir, &record[..5])).then_some(())
    })
    .await;
    cluster.stop(id(1)).await;
    cluster.start(id(1)).await;
    assert_eq!(cluster.converged().await.tags().count(), 200);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_that_is_interrupted_after_any_step_loses_nothing() {
    let mut cluster = Cluster::new(1, encrypted).await;
    for steps in 1..=3 {
        let server = cluster.server(id(1));
        server.keys().rotate(&policy(steps)).unwrap();
        put_all(&server, steps * 100..=steps * 100 + 39).await;
        if steps > 1 {
            server.reencrypt().await.unwrap();
        }
        if steps > 2 {
            server.keys().finish_rotation().unwrap();
        }
        cluster.stop(id(1)).await;
        cluster.start(id(1)).await;
        assert_eq!(cluster.converged().await.tags().count() as u64, steps * 40);
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_moves_between_servers_with_different_keys() {
    let mut cluster = Cluster::new(1, encrypted).await;
    let first = cluster.server(id(1));
    put_all(&first, 1..=300).await;
    cluster.start(id(2)).await;
    first.add_server(id(2), "server-2").await.unwrap();
    cluster.converged().await;
    cluster.stop(id(2)).await;
    assert!(!contains(cluster.dir(id(2)), tag(300).as_bytes()));
    assert!(!contains(&cluster.dir(id(2)).join("snapshots"), b"leader_id"));
    cluster.start(id(2)).await;
    assert_eq!(cluster.converged().await.tags().count(), 300);
    cluster.stop_all().await;
}
