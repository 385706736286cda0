//! Assignments that are too new for the agent, and the golden files of its disk state in `golden/`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;

use gantry_lifecycle::{Machine, Policy};
use gantry_model::assignment::{Assignment, ReplicaAssignment};
use gantry_model::phase::Phase;
use gantry_model::spec::Hook;
use gantry_model::version::{ClusterVersion, VersionRange};
use gantry_model::{DurationMs, ReplicaId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::harness::{Fixture, item};
use crate::disk::{ImageMetadata, Record};
use crate::engine;
use crate::testing::{node, replica};

#[tokio::test]
async fn a_replica_that_needs_a_newer_agent_is_rejected_with_the_reason() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    let required_version = ClusterVersion(ClusterVersion::LATEST.0 + 1);
    let newer = ReplicaAssignment {
        required_version,
        ..replica(2)
    };
    agent.send_full(vec![item(1), Assignment::Replica(newer)]).await;
    agent.until_phase(1, Phase::Running).await;
    agent.until_phase(2, Phase::Rejected).await;
    let message = agent.observed(2).message;
    assert!(
        message.contains(&format!("requires cluster version {required_version}")),
        "{message}"
    );
    assert!(!fixture.machine.state().containers.contains_key(&ReplicaId(2)));
    agent.stop().await;
}

#[test]
fn an_older_agent_refuses_a_directory_with_a_newer_active_replica() {
    let dir = tempfile::tempdir().unwrap();
    let disk = crate::disk::Disk::open(&dir.path().join("data"), &dir.path().join("run")).unwrap();
    let old = VersionRange::up_to(ClusterVersion::BASE);
    disk.save_record(&record(ClusterVersion::BASE)).unwrap();
    assert_eq!(disk.check_replicas(old), Ok(()));
    disk.save_record(&record(ClusterVersion(2))).unwrap();
    assert_eq!(disk.check_replicas(VersionRange::CURRENT), Ok(()));
    assert!(disk.check_replicas(old).unwrap_err().hint.contains("drain"));
}

fn record(version: ClusterVersion) -> Record {
    let mut item = replica(1);
    if version > ClusterVersion::BASE {
        Arc::make_mut(&mut item.spec).template.first_mut().hooks.pre_stop = vec![Hook::Sleep(DurationMs(1))];
        item.required_version = item.spec.required_version();
    }
    Record {
        machine: Machine::new(Policy::of(&item.spec, BTreeSet::from([80]))),
        images: BTreeMap::from([(0, ImageMetadata::default())]),
        joined_volumes: BTreeMap::new(),
        item,
    }
}

fn set() -> Vec<Assignment> {
    let others = json!([
        { "item": "peer", "id": 2, "name": "beta", "subnet": "10.128.1.0/24", "address": "192.0.2.2", "port": 7601 },
        {
            "item": "frontend", "id": 1, "namespace": "shop", "name": "web", "endpoint_mode": "vip",
            "networks": { "shop_default": { "vip": "10.96.0.1", "names": ["web"] } },
            "ports": [{ "published": 8080, "protocol": "tcp", "target": 80, "mode": "ingress" }],
            "endpoints": [{ "replica": 1, "node": 1, "address": "10.128.0.2", "slot": { "index": 1 } }],
            "hosts": [{ "replica": 1, "address": "10.128.0.2", "slot": { "index": 1 }, "hostname": "web-1" }],
        },
        {
            "item": "data", "id": 3, "kind": "config", "namespace": "shop", "name": "site", "version": 1,
            "data": { "content": "aGk=" }, "created_at": 1,
        },
    ]);
    let others: Vec<Assignment> = serde_json::from_value(others).unwrap();
    let mut node = node();
    node.static_addresses.insert([172, 28, 0, 10].into());
    node.refused_addresses
        .insert([172, 28, 0, 11].into(), "already used".to_string());
    [vec![Assignment::Node(node), item(1)], others].concat()
}

fn standalone() -> engine::record::Record {
    let mut record = engine::testing::record("web");
    engine::testing::begin(&mut record);
    engine::testing::started(&mut record);
    record
}

/// Asserts that a golden file is written back unchanged, and returns its text. `UPDATE_EXPECT=1` rewrites the files of the newest
/// version from the sample, and those of an older one only if they are missing.
fn check<T: Serialize + DeserializeOwned>(version: ClusterVersion, name: &str, sample: &T) -> String {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let dir = Path::new(&package).join(format!("golden/v{version}"));
    let path = dir.join(name);
    let encode = |value: &T| serde_json::to_string_pretty(value).unwrap() + "\n";
    if std::env::var_os("UPDATE_EXPECT").is_some() && (version == ClusterVersion::LATEST || !path.exists()) {
        fs::create_dir_all(&dir).unwrap();
        fs::write(&path, encode(sample)).unwrap();
    }
    let text = fs::read_to_string(&path).expect("create the golden files with UPDATE_EXPECT=1");
    let decoded: T = serde_json::from_str(&text).unwrap();
    assert_eq!(encode(&decoded), text, "{}", path.display());
    text
}

#[test]
fn golden_files_of_every_supported_version_are_read_and_written_unchanged() {
    let versions = VersionRange::CURRENT;
    for version in (versions.min.0..=versions.max.0).map(ClusterVersion) {
        check(version, "replica.json", &record(version));
        check(version, "container.json", &standalone());
        let saved = check(version, "set.json", &set());
        // The message is: unknown variant `?`, expected one of `a`, `b`.
        let message = serde_json::from_value::<Assignment>(json!({ "item": "?" }))
            .unwrap_err()
            .to_string();
        for variant in message
            .split('`')
            .skip(3)
            .step_by(2)
            .filter(|_| version == versions.max)
        {
            assert!(
                saved.contains(&format!("\"item\": \"{variant}\"")),
                "add {variant} to the sample set"
            );
        }
    }
}
