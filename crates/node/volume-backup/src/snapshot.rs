//! Snapshot files, and their relation to series.

use gantry_archive::unchanged::Flush;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::backend::{Name, Section};
use crate::id::Id;
use crate::location::is_relative_path;
use crate::lock::Lock;
use crate::node::Node;
use crate::reader::Reader;
use crate::store::{self, Store};
use crate::{Error, Result, Snapshot};

/// The host name in all snapshots, so that restic treats a series as one group wherever its volume is.
const HOST: &str = "gantry";

#[derive(Serialize, Deserialize)]
pub struct SnapshotFile {
    time: String,
    pub tree: Id,
    paths: Option<Vec<String>>,
    hostname: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<String>>,
    summary: Option<Summary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gantry_flush: Option<Flush>,
    /// Rises with each snapshot of the series. It orders them, because a clock may have been wrong.
    #[serde(default)]
    pub gantry_sequence: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    pub backup_start: String,
    pub backup_end: String,
    pub total_files_processed: u64,
    pub total_bytes_processed: u64,
    pub data_added_packed: u64,
}

impl Summary {
    pub fn finished(self, start: Timestamp, added_bytes: u64) -> Self {
        Self {
            backup_start: start.to_string(),
            backup_end: crate::now().to_string(),
            data_added_packed: added_bytes,
            ..self
        }
    }
}

impl SnapshotFile {
    pub fn new(series: &str, time: Timestamp, tree: Id, summary: Summary) -> Self {
        Self {
            time: time.to_string(),
            tree,
            paths: Some(vec![format!("/{series}")]),
            hostname: Some(HOST.into()),
            tags: None,
            summary: Some(summary),
            gantry_flush: None,
            gantry_sequence: 0,
        }
    }

    /// Makes the snapshot visible. It is withdrawn if the lock did not last until it was written.
    pub fn save(&self, store: &Store, lock: &Lock<'_>) -> Result<Snapshot> {
        lock.verify()?;
        let id = store.save(Section::Snapshots, self)?;
        if let Err(error) = lock.verify() {
            return store.delete(Section::Snapshots, id).and(Err(error));
        }
        self.describe(id, self.series().unwrap_or_default())
    }

    fn series(&self) -> Option<&str> {
        match (self.hostname.as_deref()?, self.paths.as_deref()?) {
            (HOST, [path]) => path.strip_prefix('/').filter(|series| is_relative_path(series)),
            _ => None,
        }
    }

    fn describe(&self, id: Id, series: &str) -> Result<Snapshot> {
        let time = store::parse_time(&self.time, Name::File(Section::Snapshots, id))?;
        let summary = self.summary.clone().unwrap_or_default();
        Ok(Snapshot {
            id: id.to_string(),
            series: series.into(),
            time: time.as_millisecond().try_into().unwrap_or(0),
            files: summary.total_files_processed,
            bytes: summary.total_bytes_processed,
            added_bytes: summary.data_added_packed,
            tags: self.tags.clone().unwrap_or_default(),
        })
    }
}

pub fn check_series(series: &str) -> Result<()> {
    is_relative_path(series).then_some(()).ok_or_else(|| Error::Invalid {
        what: "backup series",
        value: series.into(),
        expected: "names separated by slashes, such as shop/data",
    })
}

/// Returns the snapshots of one series or of all, oldest first.
pub fn list(store: &Store, wanted: Option<&str>) -> Result<Vec<(Snapshot, SnapshotFile)>> {
    let mut snapshots = Vec::new();
    for id in store.ids(Section::Snapshots)? {
        // Another node may have deleted it since the listing.
        let Some(file) = store.load::<SnapshotFile>(Section::Snapshots, id)? else {
            continue;
        };
        if let Some(series) = file
            .series()
            .filter(|series| wanted.is_none_or(|wanted| wanted == *series))
        {
            snapshots.push((file.describe(id, series)?, file));
        }
    }
    // The sequences of different series are unrelated.
    let sequence = |file: &SnapshotFile| wanted.map(|_| file.gantry_sequence);
    snapshots.sort_by_cached_key(|(snapshot, file)| (sequence(file), snapshot.time, snapshot.id.clone()));
    Ok(snapshots)
}

/// Returns the sequence number of the snapshot after `latest`.
pub fn next_sequence(latest: Option<&SnapshotFile>) -> u64 {
    latest.map_or(0, |file| file.gantry_sequence).saturating_add(1)
}

pub fn select(mut snapshots: Vec<Snapshot>, series: &str, selector: &str) -> Result<Snapshot> {
    if selector != "latest" {
        snapshots.retain(|snapshot| !selector.is_empty() && snapshot.id.starts_with(selector));
        if snapshots.len() > 1 {
            return Err(Error::AmbiguousSnapshot {
                series: series.into(),
                selector: selector.into(),
            });
        }
    }
    snapshots.pop().ok_or_else(|| Error::NoSnapshot {
        series: series.into(),
        selector: selector.into(),
    })
}

pub fn load(store: &Store, snapshot: &Snapshot) -> Result<SnapshotFile> {
    let file = Id::parse(&snapshot.id).map(|id| store.load::<SnapshotFile>(Section::Snapshots, id));
    let missing = || Error::NoSnapshot {
        series: snapshot.series.clone(),
        selector: snapshot.id.clone(),
    };
    file.transpose()?.flatten().ok_or_else(missing)
}

/// Returns the entry of a tree that has `name`.
pub fn child(reader: &mut Reader<'_>, tree: Id, name: &str) -> Result<Option<Node>> {
    let mut listing = reader.tree(tree)?;
    while let Some(node) = listing.next::<Node>()? {
        if node.file_name()? == name {
            return Ok(Some(node));
        }
    }
    Ok(None)
}
