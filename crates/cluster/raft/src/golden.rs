//! Golden files of the stored format: a log, a vote and a snapshot of each supported cluster version, in `golden/`.
//!
//! Re-encoding must give the same bytes, so that an accidental change of the format is noticed. `UPDATE_EXPECT=1` rewrites the files
//! from `samples`.

mod samples;

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use gantry_model::resource::Spec;
use gantry_model::version::ClusterVersion;
use gantry_state::{Object, Op, Precondition, RegistryObject, State, Transaction};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::codec::{decode, decode_checksummed, encode, encode_checksummed};
use crate::keyring::Keyring;
use crate::log_store::key_of;
use crate::snapshot::Snapshots;
use crate::types::{Entry, Proposal, SnapshotMeta, StoredMembership, Vote};
use crate::wire::Payload;

fn package() -> PathBuf {
    std::env::var_os("CARGO_MANIFEST_DIR")
        .expect("cargo runs the tests")
        .into()
}

/// Returns the directory of the files, after updating it if that was requested.
fn golden() -> PathBuf {
    let dir = package().join(format!("golden/v{}", ClusterVersion::LATEST));
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        write(&dir, &samples::log(&package()));
    }
    dir
}

fn write(dir: &Path, entries: &[Entry]) {
    let (meta, state) = replay(entries);
    fs::create_dir_all(dir).unwrap();
    fs::write(dir.join("log"), encode_log(entries)).unwrap();
    fs::write(dir.join("vote"), encode(&Vote::new_committed(3, 1)).unwrap()).unwrap();
    fs::write(dir.join("state.snapshot"), encode_snapshot(&meta, &state)).unwrap();
}

/// Returns the entries as RocksDB stores them, each after its length. Transactions are encoded again, not copied.
fn encode_log(entries: &[Entry]) -> Vec<u8> {
    let mut log = Vec::new();
    for entry in entries {
        let mut entry = entry.clone();
        if let Payload::Normal(proposal) = &mut entry.payload {
            *proposal = Proposal::new(proposal.transaction().clone()).unwrap();
        }
        let stored = encode_checksummed(&key_of(entry.log_id.index), &entry).unwrap();
        log.extend(u32::try_from(stored.len()).unwrap().to_le_bytes());
        log.extend(stored);
    }
    log
}

fn decode_log(mut log: &[u8]) -> Vec<Entry> {
    let mut entries = Vec::new();
    while let Some((length, rest)) = log.split_first_chunk::<4>() {
        let (stored, rest) = rest.split_at(u32::from_le_bytes(*length) as usize);
        entries.push(decode_checksummed(&key_of(entries.len() as u64 + 1), stored).unwrap());
        log = rest;
    }
    entries
}

fn encode_snapshot(meta: &SnapshotMeta, state: &State) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let written = Snapshots::open(dir.path(), Keyring::default())
        .unwrap()
        .0
        .write(meta, state)
        .unwrap();
    let mut bytes = Vec::new();
    written.reader().read_to_end(&mut bytes).unwrap();
    bytes
}

fn replay(entries: &[Entry]) -> (SnapshotMeta, State) {
    let mut meta = SnapshotMeta::default();
    let mut state = State::default();
    for Entry { log_id, payload } in entries {
        meta.last_log_id = Some(*log_id);
        match payload {
            Payload::Normal(proposal) => {
                state.apply(log_id.index, log_id.committed_leader_id().term, proposal.transaction());
            }
            Payload::Membership(members) => {
                meta.last_membership = StoredMembership::new(Some(*log_id), members.clone())
            }
            Payload::Blank => {}
        }
    }
    (meta, state)
}

fn transactions(entries: &[Entry]) -> impl Iterator<Item = &Transaction> {
    entries.iter().filter_map(|entry| match &entry.payload {
        Payload::Normal(proposal) => Some(proposal.transaction()),
        Payload::Blank | Payload::Membership(_) => None,
    })
}

/// Asserts that the values include every variant of their enum, except the named ones.
fn assert_all_variants<'a, T: Serialize + DeserializeOwned + 'a>(values: impl Iterator<Item = &'a T>, except: &[&str]) {
    // The message is: unknown variant `?`, expected one of `A`, `B`.
    let message = serde_json::from_str::<T>("\"?\"").err().unwrap().to_string();
    let mut missing: BTreeSet<&str> = message.split('`').skip(3).step_by(2).collect();
    assert!(!missing.is_empty(), "{message}");
    for value in values {
        let json = serde_json::to_value(value).unwrap();
        let name = json
            .as_str()
            .or_else(|| json.as_object()?.keys().next().map(String::as_str));
        missing.remove(name.unwrap());
    }
    missing.retain(|name| !except.contains(name));
    assert!(
        missing.is_empty(),
        "add {missing:?} to the samples and set UPDATE_EXPECT=1"
    );
}

#[test]
fn golden_files_are_read_and_written_unchanged() {
    assert_complete(&check(&golden()));
}

/// Until the cluster version is raised, servers of the previous release must compute the same bytes.
#[test]
fn golden_files_of_the_oldest_version_are_read_and_written_unchanged() {
    check(&package().join(format!("golden/v{}", ClusterVersion::OLDEST)));
}

/// Checks the files of one version, and returns its log.
fn check(dir: &Path) -> Vec<Entry> {
    let read = |name: &str| fs::read(dir.join(name)).expect("create the golden files with UPDATE_EXPECT=1");
    let log = read("log");
    let vote = read("vote");
    let snapshot = read("state.snapshot");
    let entries = decode_log(&log);
    assert!(encode_log(&entries) == log, "the log changed");
    assert_eq!(encode(&decode::<Vote>(&vote).unwrap()).unwrap(), vote);

    let loaded = Snapshots::open(dir, Keyring::default()).unwrap().1;
    let encoded = encode_snapshot(&loaded.meta, &loaded.state);
    assert!(encoded == snapshot, "the snapshot changed");
    // Servers of two builds would diverge.
    let (meta, state) = replay(&entries);
    let replayed = encode_snapshot(&meta, &state);
    assert!(replayed == snapshot, "the log has another effect");
    entries
}

fn assert_complete(entries: &[Entry]) {
    let ops = || transactions(entries).flat_map(|transaction| &transaction.ops);
    let objects = || {
        ops().filter_map(|op| {
            if let Op::Put(object) = op {
                Some(object.as_ref())
            } else {
                None
            }
        })
    };
    let registry = objects().filter_map(|stored| {
        if let Object::Registry(object) = stored {
            Some(object)
        } else {
            None
        }
    });
    let specs = objects().filter_map(|stored| {
        if let Object::Resource(resource) = stored {
            Some(&resource.spec)
        } else {
            None
        }
    });
    assert_all_variants::<Op>(ops(), &[]);
    assert_all_variants::<Object>(objects(), &[]);
    assert_all_variants::<RegistryObject>(registry, &[]);
    // A volume resource is a view, and is never stored.
    assert_all_variants::<Spec>(specs, &["volume"]);
    assert_all_variants::<Precondition>(transactions(entries).flat_map(|transaction| &transaction.require), &[]);
}

#[test]
fn an_unknown_field_fails_the_decoding() {
    for object in samples::objects() {
        let mut json = serde_json::to_value(&object).unwrap();
        let mut fields = &mut json;
        // Descend through the enums to the fields of the record.
        while fields.as_object().is_some_and(|variant| variant.len() == 1) {
            fields = fields.as_object_mut().unwrap().values_mut().next().unwrap();
        }
        fields["newer"] = Value::Bool(true);
        let error = serde_json::from_value::<Object>(json).unwrap_err().to_string();
        assert!(error.contains("unknown field `newer`"), "{}: {error}", object.key());
    }
}
