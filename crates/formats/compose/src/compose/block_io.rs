//! `blkio_config`: block I/O weights and per-device limits.

use std::collections::BTreeMap;

use gantry_model::ByteSize;
use gantry_model::spec::BlockIo;

use super::keys;
use super::scalar::{integer, non_empty_text, parsed, scalar};
use crate::yaml::cursor::Cursor;

/// The valid weight range in the kernel, BFQ and Docker.
const WEIGHT_MIN: i64 = 10;
const WEIGHT_MAX: i64 = 1000;

/// Reads `blkio_config`.
pub(crate) fn block_io(at: &Cursor<'_>) -> BlockIo {
    at.check_keys(keys::BLKIO);
    let bytes = |at: &Cursor<'_>| parsed::<ByteSize>(at).map(|size| size.0);
    let count = |at: &Cursor<'_>| integer(at, 1, i64::MAX).map(i64::unsigned_abs);
    BlockIo {
        weight: at.read("weight", weight),
        device_weight: by_device(at, "weight_device", "weight", weight),
        device_read_bps: by_device(at, "device_read_bps", "rate", bytes),
        device_write_bps: by_device(at, "device_write_bps", "rate", bytes),
        device_read_iops: by_device(at, "device_read_iops", "rate", count),
        device_write_iops: by_device(at, "device_write_iops", "rate", count),
    }
}

/// Zero means the default.
fn weight(at: &Cursor<'_>) -> Option<u16> {
    if scalar(at)?.text == "0" {
        return None;
    }
    u16::try_from(integer(at, WEIGHT_MIN, WEIGHT_MAX)?).ok()
}

/// Reads a list of `{path: …, rate: …}` entries.
fn by_device<T>(
    at: &Cursor<'_>,
    key: &str,
    value_key: &str,
    value: impl Fn(&Cursor<'_>) -> Option<T>,
) -> BTreeMap<String, T> {
    let Some(list) = at.get(key) else {
        return BTreeMap::new();
    };
    let entry = |item: &Cursor<'_>| {
        item.check_keys(keys::BLKIO_DEVICE);
        let (Some(path), Some(value_at)) = (item.get("path"), item.get(value_key)) else {
            item.error(format!("'path' and '{value_key}' are required"));
            return None;
        };
        let device = non_empty_text(&path)?;
        if !device.starts_with('/') {
            path.error_with(
                format!("invalid device path '{device}'"),
                "use its absolute path on the node, such as /dev/sda",
            );
        }
        Some((device, value(&value_at)?))
    };
    list.items().iter().filter_map(entry).collect()
}
