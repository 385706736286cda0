//! Snapshots: the serialized state that a server saves and sends to lagging servers.

use std::hash::Hasher;
use std::sync::Arc;

use fnv::FnvHasher;
use gantry_model::audit::AuditRecord;
use gantry_model::event::Event;
use serde::{Deserialize, Serialize};

use crate::archive::{Archive, Version};
use crate::audit::AuditLog;
use crate::history::History;
use crate::intern::ExplanationInterner;
use crate::{Object, State, Stored};

/// The snapshot format version; other versions are rejected.
pub const SNAPSHOT_FORMAT: u32 = 3;

/// A snapshot that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// Written in another format.
    #[error(
        "the snapshot has format {found}, this version reads only {SNAPSHOT_FORMAT}: run the version of gantry that wrote it"
    )]
    UnsupportedFormat {
        /// The snapshot's format version.
        found: u32,
    },
}

/// The serde form of a [`State`]; indexes are rebuilt when it is loaded.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Snapshot {
    format: u32,
    revision: u64,
    events_recorded: u64,
    objects: Vec<(u64, Arc<Object>)>,
    events: Vec<Event>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    archive: Vec<Version>,
    #[serde(default)]
    audit_recorded: u64,
    #[serde(default)]
    audit: Vec<Arc<AuditRecord>>,
}

impl Serialize for State {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Snapshot {
            format: SNAPSHOT_FORMAT,
            revision: self.revision,
            events_recorded: self.history.recorded(),
            objects: self
                .objects
                .iter()
                .map(|stored| (stored.modified, stored.object.clone()))
                .collect(),
            events: self.events().collect(),
            archive: self.archive.versions(),
            audit_recorded: self.audit.recorded(),
            audit: self.audit.records(),
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let snapshot = Snapshot::deserialize(deserializer)?;
        if snapshot.format != SNAPSHOT_FORMAT {
            return Err(serde::de::Error::custom(SnapshotError::UnsupportedFormat {
                found: snapshot.format,
            }));
        }
        let mut state = Self {
            revision: snapshot.revision,
            history: History::from_events(snapshot.events, snapshot.events_recorded).into(),
            archive: Archive::from_versions(snapshot.archive),
            audit: AuditLog::from_records(snapshot.audit, snapshot.audit_recorded).into(),
            ..Self::default()
        };
        let mut interner = ExplanationInterner::default();
        for (modified, mut object) in snapshot.objects {
            if let Some(object) = Arc::get_mut(&mut object) {
                state.intern(object, &mut interner);
            }
            state.indexes_mut().insert(&object);
            state.objects.insert(&object.key(), Stored { modified, object });
        }
        Ok(state)
    }
}

impl State {
    /// Returns a hash that is equal on servers with equal states: FNV-1a (Fowler, Noll, Vo) over keys and revisions.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = FnvHasher::default();
        hasher.write(&self.revision.to_le_bytes());
        hasher.write(&self.history.recorded().to_le_bytes());
        hasher.write(&self.audit.recorded().to_le_bytes());
        for stored in self.objects.iter() {
            hasher.write(stored.object.key().to_string().as_bytes());
            hasher.write(&stored.modified.to_le_bytes());
        }
        hasher.finish()
    }
}
