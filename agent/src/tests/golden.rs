//! The golden files of the agent's disk state in `golden/`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;

use gantry_lifecycle::{Machine, Policy};
use gantry_model::DurationMs;
use gantry_model::assignment::Assignment;
use gantry_model::spec::Hook;
use gantry_model::version::ClusterVersion;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::harness::item;
use crate::data_dir::{ImageMetadata, Record};
use crate::engine;
use crate::testing::{node, replica};

fn record() -> Record {
    let mut item = replica(1);
    Arc::make_mut(&mut item.spec).template.first_mut().hooks.pre_stop = vec![Hook::Sleep(DurationMs(1))];
    let stable = json!([{ "address": "172.28.0.9", "subnet": "172.28.0.0/24", "ipv6": "fd00::9" }]);
    item.stable_addresses = serde_json::from_value(stable).expect("valid addresses");
    Record {
        machine: Machine::new(Policy::of(&item.spec, BTreeSet::from([80]))),
        images: BTreeMap::from([(0, ImageMetadata::default())]),
        joined_volumes: BTreeMap::new(),
        item,
    }
}

fn set() -> Vec<Assignment> {
    let split = json!({
        "percent": 0, "replicas": [2], "neighbors": [1],
        "trial": { "service": 1, "is_in_place": false, "revision": 2, "attempt": 0, "share_ppm": 40_000 },
        "held": [{ "replica": 2, "node": 1, "address": "10.128.0.3", "slot": { "index": 1 } }],
    });
    let others = json!([
        { "item": "peer", "id": 2, "name": "beta", "subnet": "10.128.1.0/24", "address": "192.0.2.2", "port": 7601 },
        {
            "item": "frontend", "id": 1, "namespace": "shop", "name": "web", "endpoint_mode": "vip",
            "networks": { "shop_default": { "vip": "10.96.0.1", "names": ["web"] } },
            "ports": [{ "published": 8080, "protocol": "tcp", "target": 80, "mode": "ingress" }],
            "endpoints": [{ "replica": 1, "node": 1, "address": "10.128.0.2", "slot": { "index": 1 } }],
            "hosts": [{ "replica": 1, "address": "10.128.0.2", "slot": { "index": 1 }, "hostname": "web-1" }],
            "lost": [{ "host": { "replica": 2, "address": "10.128.1.2", "slot": { "index": 2 } }, "is_replaced": true }],
            "trial_split": split,
            "stable_replicas": [{ "address": "10.128.0.2", "slot_address": "10.96.0.2", "is_held": true }],
            "only_slot_address": "10.96.0.2",
            "roles": { "standbys": [gantry_model::ReplicaId(2)] },
        },
        {
            "item": "data", "id": 3, "kind": "config", "namespace": "shop", "name": "site", "version": 1,
            "data": { "content": "aGk=" }, "created_at": 1,
        },
    ]);
    let backend = json!({ "target": { "frontend": "web", "port": 80, "resolved": { "frontend": 1, "port": 80 } } });
    let route = json!({
        "item": "route", "id": 4, "namespace": "shop", "name": "site", "created_at": 1,
        "attachments": [{ "namespace": "shop", "gateway": "edge", "listener": "http" }],
        "rules": [{ "host": "shop.test", "path": "/api", "backends": [backend] }],
    });
    let gateway = json!({
        "item": "gateway", "id": 5, "namespace": "shop", "name": "edge", "created_at": 1, "node_ports": [80],
        "listeners": [{ "name": "http", "port": 80, "protocol": "http", "host": "*" }],
        "ports": [{ "protocol": "tcp", "port": 80, "target": 61000 }],
    });
    let mut others: Vec<Assignment> = serde_json::from_value(others).unwrap();
    others.extend([route, gateway].map(|item| serde_json::from_value::<Assignment>(item).unwrap()));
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

/// Asserts that a golden file of each supported cluster version is written back unchanged, and returns the text of the latest.
/// `UPDATE_EXPECT=1` rewrites that one from the sample.
fn check<T: Serialize + DeserializeOwned>(name: &str, sample: &T) -> String {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let dir = |version: ClusterVersion| Path::new(&package).join(format!("golden/v{version}"));
    let encode = |value: &T| serde_json::to_string_pretty(value).unwrap() + "\n";
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::create_dir_all(dir(ClusterVersion::LATEST)).unwrap();
        fs::write(dir(ClusterVersion::LATEST).join(name), encode(sample)).unwrap();
    }
    let [_, latest] = [ClusterVersion::OLDEST, ClusterVersion::LATEST].map(|version| {
        let path = dir(version).join(name);
        let text = fs::read_to_string(&path).expect("create the golden files with UPDATE_EXPECT=1");
        let decoded: T = serde_json::from_str(&text).unwrap();
        assert_eq!(encode(&decoded), text, "{}", path.display());
        text
    });
    latest
}

#[test]
fn golden_files_are_read_and_written_unchanged() {
    check("replica.json", &record());
    check("container.json", &standalone());
    let saved = check("set.json", &set());
    // The message is: unknown variant `?`, expected one of `a`, `b`.
    let message = serde_json::from_value::<Assignment>(json!({ "item": "?" }))
        .unwrap_err()
        .to_string();
    for variant in message.split('`').skip(3).step_by(2) {
        assert!(
            saved.contains(&format!("\"item\": \"{variant}\"")),
            "add {variant} to the sample set"
        );
    }
}
