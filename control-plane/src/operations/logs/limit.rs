//! Limits the logs that one request reads at the same time, for services with many replicas.

use std::cmp::Reverse;

use gantry_proto::api::{LogRecord, LogsRequest};

use super::{Source, warning};

/// Returns the number of logs that a request may read at the same time.
pub(super) fn of(request: &LogsRequest) -> usize {
    match request.sources_max {
        0 => usize::MAX,
        limit => limit as usize,
    }
}

/// Removes and returns the sources beyond `room`: terminated replicas before others, and old ones before new ones.
pub(super) fn split_off<'a>(sources: &mut Vec<Source<'a>>, room: usize) -> Vec<Source<'a>> {
    if sources.len() <= room {
        return Vec::new();
    }
    sources.select_nth_unstable_by_key(room, |(replica, _)| {
        (
            replica.observed.phase.is_terminal(),
            Reverse(replica.created_at),
            replica.id,
        )
    });
    sources.split_off(room)
}

/// Returns the warning that logs were left out.
pub(super) fn exceeded(request: &LogsRequest, omitted: usize) -> LogRecord {
    let limit = request.sources_max;
    warning(format!(
        "reading at most {limit} logs at a time, so {omitted} are left out; select a replica to read its log"
    ))
}
