//! Whose log a file is, and how the name of a segment records that.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use gantry_model::ReplicaId;

/// One container of one replica. The names are valid ones, which have neither `/` nor `+`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSource {
    /// The namespace of the service.
    pub namespace: String,
    /// The name of the service.
    pub service: String,
    /// The replica's slot, as in its name.
    pub slot: String,
    /// The replica.
    pub replica: ReplicaId,
    /// The replica's revision; 0 if it is unknown.
    pub revision: u32,
    /// The name of the container.
    pub container: String,
    /// Whether it is the container whose log is read by default.
    pub is_main: bool,
}

/// The files that a shim writes or has written.
#[derive(Debug, Clone)]
pub struct LogDirectory {
    /// The container.
    pub source: LogSource,
    /// The directory of `container.log`.
    pub path: PathBuf,
    /// Whether the node no longer has the replica.
    pub is_removed: bool,
}

/// What the name of a segment records: `FIRST+LAST+REPLICA+REVISION+SLOT+main+CONTAINER.zst`.
pub(crate) struct SegmentName {
    pub(crate) source: LogSource,
    /// The earliest and the latest time of its lines, in nanoseconds since the epoch.
    pub(crate) times_ns: RangeInclusive<u64>,
}

impl SegmentName {
    pub(crate) fn format(source: &LogSource, times_ns: &RangeInclusive<u64>) -> String {
        let LogSource {
            replica,
            revision,
            slot,
            container,
            ..
        } = source;
        let role = if source.is_main { "main" } else { "other" };
        format!(
            "{}+{}+{replica}+{revision}+{slot}+{role}+{container}.zst",
            times_ns.start(),
            times_ns.end()
        )
    }

    pub(crate) fn parse(namespace: &str, service: &str, name: &str) -> Option<Self> {
        let fields = Vec::from_iter(name.strip_suffix(".zst")?.split('+'));
        let [first, last, replica, revision, slot, role, container] = fields[..] else {
            return None;
        };
        Some(Self {
            times_ns: first.parse().ok()?..=last.parse().ok()?,
            source: LogSource {
                namespace: namespace.to_string(),
                service: service.to_string(),
                slot: slot.to_string(),
                replica: replica.parse().ok()?,
                revision: revision.parse().ok()?,
                container: container.to_string(),
                is_main: role == "main",
            },
        })
    }
}
