//! The logs of replicas that were removed from this node. They wait here for the history, so that no removal waits for compression. They
//! expire if the history cannot take them, as during an upgrade from 0.1.0.
//!
//! `retained-logs/REPLICA/` contains `replica.json` and the log directory of each container.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use gantry_env::{read_checksummed, with_checksum};
use gantry_history::{LogDirectory, LogSource};
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::{DurationMs, ReplicaId, Timestamp};
use serde::{Deserialize, Serialize};

/// How long logs are retained.
pub(crate) const RETENTION: DurationMs = DurationMs::secs(3600);
/// The size of all retained logs. The namespace that has most loses its oldest.
const BYTES_MAX: u64 = 256 << 20;
/// The least that a replica counts for, which bounds their number.
const REPLICA_BYTES_MIN: u64 = 256 << 10;

const RECORD_FILE: &str = "replica.json";

/// What identifies a replica that no longer exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemovedReplica {
    pub(crate) id: ReplicaId,
    pub(crate) namespace: String,
    pub(crate) service: String,
    pub(crate) name: String,
    /// The container whose log is read by default.
    pub(crate) first_container: String,
    pub(crate) removed_at: Timestamp,
    /// 0.1.0 neither writes nor reads it.
    #[serde(default)]
    pub(crate) revision: u32,
}

impl RemovedReplica {
    fn source(&self, container: &str) -> LogSource {
        LogSource {
            namespace: self.namespace.clone(),
            service: self.service.clone(),
            slot: self.name.rsplit('.').next().unwrap_or_default().to_string(),
            replica: self.id,
            revision: self.revision,
            container: container.to_string(),
            is_main: container == self.first_container,
        }
    }
}

/// The retained logs in a data directory. All methods block.
#[derive(Debug, Clone)]
pub(crate) struct RetainedLogs {
    data_dir: PathBuf,
}

impl RetainedLogs {
    pub(crate) fn new(data_dir: &Path) -> Self {
        let data_dir = data_dir.to_path_buf();
        Self { data_dir }
    }

    fn root(&self) -> PathBuf {
        self.data_dir.join("retained-logs")
    }

    /// Takes the logs out of a replica's directories. If that fails, they are deleted with the replica.
    pub(crate) fn retain(&self, item: &ReplicaAssignment, now: Timestamp) {
        let template = &item.spec.template;
        let dir = self.root().join(item.id.to_string());
        let record = RemovedReplica {
            id: item.id,
            namespace: item.namespace.to_string(),
            service: item.service_name.to_string(),
            name: item.name(),
            first_container: template.first().name.to_string(),
            removed_at: now,
            revision: item.revision,
        };
        for container in template.all() {
            let id = template.container_id(item.id, &container.name);
            let log = self.data_dir.join("replicas").join(id.to_string()).join("log");
            if size(&log) == 0 {
                continue;
            }
            let moved = fs::create_dir_all(&dir)
                .and_then(|()| fs::write(dir.join(RECORD_FILE), with_checksum(&serde_json::to_vec(&record)?)))
                .and_then(|()| fs::rename(&log, dir.join(format!("{}.log", container.name))));
            if let Err(error) = moved {
                tracing::warn!(%error, replica = %item.id, "failed to retain the log of a removed replica");
            }
        }
    }

    /// Returns the log directories of all containers.
    pub(crate) fn directories(&self) -> Vec<LogDirectory> {
        let mut directories = Vec::new();
        for dir in children(&self.root()) {
            let Some(replica) = record(&dir) else { continue };
            for path in children(&dir) {
                let container = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".log"));
                let source = container.map(|container| replica.source(container));
                directories.extend(source.map(|source| LogDirectory {
                    source,
                    path,
                    is_removed: true,
                }));
            }
        }
        directories
    }

    /// Deletes one of those directories if it is empty, and with the last one its replica.
    pub(crate) fn forget(&self, log: &LogDirectory) {
        let dir = self.root().join(log.source.replica.to_string());
        // While the replica has its own directory, the log of its next container may still arrive.
        let is_complete = !self
            .data_dir
            .join("replicas")
            .join(log.source.replica.to_string())
            .exists();
        if is_complete && fs::remove_dir(&log.path).is_ok() && children(&dir).len() == 1 {
            // What remains expires.
            let _ = gantry_sys::tree::remove_all(&dir);
        }
    }

    /// Deletes the logs that are too old or exceed the size limit, or all of them if the disk is almost full.
    pub(crate) fn expire(&self, now: Timestamp, has_disk_pressure: bool) {
        let mut shares: BTreeMap<String, Share> = BTreeMap::new();
        for dir in children(&self.root()) {
            match record(&dir).filter(|replica| !has_disk_pressure && now < replica.removed_at.after(RETENTION)) {
                Some(replica) => shares
                    .entry(replica.namespace)
                    .or_default()
                    .add(replica.removed_at, dir),
                None => delete(&dir),
            }
        }
        let mut total: u64 = shares.values().map(|share| share.bytes).sum();
        while total > BYTES_MAX
            && let Some(largest) = shares.values_mut().max_by_key(|share| share.bytes)
            && let Some(oldest) = largest.replicas.pop_first()
        {
            largest.bytes -= oldest.bytes;
            total -= oldest.bytes;
            delete(&oldest.dir);
        }
    }
}

/// The retained logs of one namespace.
#[derive(Default)]
struct Share {
    replicas: BTreeSet<Retained>,
    bytes: u64,
}

/// The retained logs of one replica, in the order of deletion.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Retained {
    removed_at: Timestamp,
    dir: PathBuf,
    bytes: u64,
}

impl Share {
    fn add(&mut self, removed_at: Timestamp, dir: PathBuf) {
        let logs = children(&dir);
        let bytes = logs.iter().map(|log| size(log)).sum::<u64>().max(REPLICA_BYTES_MIN);
        self.bytes += bytes;
        self.replicas.insert(Retained { removed_at, dir, bytes });
    }
}

fn delete(dir: &Path) {
    if let Err(error) = gantry_sys::tree::remove_all(dir) {
        tracing::warn!(%error, path = %dir.display(), "failed to delete a retained log");
    }
}

fn record(dir: &Path) -> Option<RemovedReplica> {
    serde_json::from_slice(&read_checksummed(&dir.join(RECORD_FILE)).ok()?).ok()
}

fn children(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

/// Returns the size of the files in a directory.
fn size(dir: &Path) -> u64 {
    let files = children(dir).into_iter().filter_map(|file| fs::metadata(file).ok());
    files.map(|file| file.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(logs: &RetainedLogs, namespace: &str, id: u64, bytes: u64) {
        let dir = logs.root().join(ReplicaId(id).to_string());
        fs::create_dir_all(dir.join("main.log")).unwrap();
        let replica = RemovedReplica {
            id: ReplicaId(id),
            namespace: namespace.into(),
            service: "web".into(),
            name: format!("web.{id}"),
            first_container: "main".into(),
            removed_at: Timestamp(id),
            revision: 1,
        };
        let record = with_checksum(&serde_json::to_vec(&replica).unwrap());
        fs::write(dir.join(RECORD_FILE), record).unwrap();
        let log = fs::File::create(dir.join("main.log/container.log")).unwrap();
        log.set_len(bytes).unwrap();
    }

    #[test]
    fn logs_expire_by_size_age_and_disk_pressure() {
        let dir = tempfile::tempdir().unwrap();
        let logs = RetainedLogs::new(dir.path());
        for id in 1..=3 {
            add(&logs, "crawler", id, BYTES_MAX / 3);
        }
        add(&logs, "shop", 0, 1);
        let left = || BTreeSet::from_iter(logs.directories().iter().map(|log| log.source.replica.0));
        logs.expire(Timestamp(4), false);
        assert_eq!(left(), [0, 2, 3].into());
        logs.expire(Timestamp(2).after(RETENTION), false);
        assert_eq!(left(), [3].into());
        logs.expire(Timestamp(4), true);
        assert!(left().is_empty());
    }
}
