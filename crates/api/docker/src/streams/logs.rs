//! A container's log.

use axum::response::Response;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, future};
use gantry_proto::api::{LogRecord, LogsRequest};

use super::session::Format;
use super::target::{Target, cluster};
use crate::error::{Error, Result};
use crate::hijack::Output;
use crate::request::Request;
use crate::response;

/// The most records that are sent in one write.
const BATCH: usize = 16;

const NANOS_PER_MILLI: u64 = 1_000_000;

/// The `stream` of a record from standard error.
const STDERR: u32 = 2;

pub(super) async fn logs(request: Request) -> Result<Response> {
    let query = &request.query;
    if !query.flag("stdout") && !query.flag("stderr") {
        return Err(Error::invalid(
            "you must choose at least one stream: set stdout or stderr",
        ));
    }
    let since_ns = nanoseconds(query.get("since"))?;
    let until_ns = nanoseconds(query.get("until"))?;
    let range = LogsRequest {
        follow: query.flag("follow"),
        // As in Docker, anything but a number means `all`.
        tail: query.get("tail").and_then(|tail| tail.parse().ok()).unwrap_or(-1),
        since_ms: since_ns / NANOS_PER_MILLI,
        until_ms: until_ns.div_ceil(NANOS_PER_MILLI),
        ..LogsRequest::default()
    };
    let target = Target::find(&request).await?;
    let format = Format {
        is_raw: target.has_terminal(),
        stdout: query.flag("stdout"),
        stderr: query.flag("stderr"),
    };
    let has_times = query.flag("timestamps");
    // The details are the attributes of a log driver, of which there are none, and a space.
    let details = if query.flag("details") { " " } else { "" };
    let encode = move |record: LogRecord| match has_times {
        true => piece(&record, format!("{:.9} {details}", timestamp(record.at_ns))),
        false => piece(&record, details.to_string()),
    };
    let period = since_ns..=if until_ns == 0 { u64::MAX } else { until_ns };
    let records = open(&request, &target, range).await?;
    let records = records.try_filter(move |record| future::ready(record.warning || period.contains(&record.at_ns)));
    let pieces = records.map_ok(encode).map(move |piece| format.encode(piece));
    let chunks = pieces.ready_chunks(BATCH).map(|batch| Ok(Bytes::from(batch.concat())));
    Ok(response::stream(format.content_type(request.version), chunks))
}

/// Returns the records of a container that `range` selects.
pub(super) async fn open(
    request: &Request,
    target: &Target,
    mut range: LogsRequest,
) -> Result<BoxStream<'static, Result<LogRecord>>> {
    (range.replica, range.container) = target.replica_and_container();
    let records = match cluster(request) {
        Some(mut cluster) => cluster.logs(range).await?,
        None => request.engine().logs(range).await?,
    };
    Ok(records.into_inner().map_err(Error::from).boxed())
}

/// Returns the output that a record stands for, after a prefix.
pub(super) fn piece(record: &LogRecord, prefix: String) -> (Output, Bytes) {
    let mut line = prefix.into_bytes();
    line.extend_from_slice(&record.line);
    line.extend((!record.partial).then_some(b'\n'));
    let is_error = record.stream == STDERR || record.warning;
    (if is_error { Output::Stderr } else { Output::Stdout }, line.into())
}

/// Converts nanoseconds since the epoch.
pub(super) fn timestamp(nanoseconds: impl Into<i128>) -> jiff::Timestamp {
    jiff::Timestamp::from_nanosecond(nanoseconds.into()).unwrap_or_default()
}

/// Parses seconds since the epoch, with an optional fraction. An absent or negative time is 0.
fn nanoseconds(text: Option<&str>) -> Result<u64> {
    let text = text.unwrap_or("0");
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    match (seconds.parse::<i64>(), format!("{fraction:0<9.9}").parse::<u64>()) {
        (Ok(seconds), Ok(fraction)) => {
            let seconds = u64::try_from(seconds).ok();
            Ok(seconds.map_or(0, |seconds| {
                seconds.saturating_mul(1_000_000_000).saturating_add(fraction)
            }))
        }
        _ => Err(Error::invalid(format!(
            "invalid time '{text}': expected seconds since the epoch"
        ))),
    }
}
