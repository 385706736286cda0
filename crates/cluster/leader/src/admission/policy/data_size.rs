//! The limit on the total size of a namespace's configs and secrets.

use std::collections::BTreeSet;

use gantry_model::object::DataRecord;
use gantry_model::resource::{Kind, Resource, entries_size};
use gantry_model::{ApiError, ByteSize, DataId, Name};
use gantry_state::{Key, Op, State};

use crate::admission::resources;
use crate::admission::versions::data;

/// Maximum total size of the stored versions of a namespace's configs and secrets, which every server keeps in memory.
const DATA_BYTES_MAX: u64 = 64 << 20;

/// What a version counts for besides its content and labels.
const DATA_OVERHEAD_BYTES: usize = 1024;

/// Checks the size of a namespace's configs and secrets after `ops`, which store `written`.
pub(super) fn check(state: &State, namespace: &Name, written: &[&Resource], ops: &[Op]) -> Result<(), ApiError> {
    if written.is_empty() {
        return Ok(());
    }
    let deleted = ops.iter().filter_map(|op| match op {
        Op::Delete(Key::Data(id)) => Some(*id),
        _ => None,
    });
    let deleted: BTreeSet<DataId> = deleted.collect();
    let size = |record: &DataRecord| {
        let labels: usize = record.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        DATA_OVERHEAD_BYTES + entries_size(&record.data) + labels
    };
    let mut total: usize = state
        .data_in(namespace)
        .filter(|record| !deleted.contains(&record.id))
        .map(size)
        .sum();
    for kind in [Kind::Config, Kind::Secret] {
        total += state
            .resources_in(kind, namespace.as_str())
            .map(resources::metadata_size)
            .sum::<usize>();
    }
    let before = total;
    for resource in written {
        total -= state
            .resource(&resource.key())
            .map_or(0, resources::metadata_size)
            .min(total);
        total += match data::version(resource).and_then(|id| state.data(id)) {
            Some(_) => resources::metadata_size(resource),
            None => DATA_OVERHEAD_BYTES + resources::size(resource),
        };
    }
    if total <= before || total as u64 <= DATA_BYTES_MAX {
        return Ok(());
    }
    let reason = format!("its configs and secrets would exceed {}", ByteSize(DATA_BYTES_MAX));
    Err(ApiError::exhausted(format!("namespace {namespace}"), reason)
        .hint("move large files into an image, or ask an administrator to apply the manifest"))
}
