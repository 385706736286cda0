//! The logs of a container, a task or a service.

use std::ops::RangeInclusive;

use axum::response::Response;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, future};
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::{LogRecord, LogsRequest};

use super::session::Format;
use super::target::{Target, cluster};
use crate::error::{Error, Result};
use crate::hijack::Output;
use crate::request::Request;
use crate::response;
use crate::scoped::{self, LogSource};

/// The most records that are sent in one write.
const BATCH: usize = 16;

const NANOS_PER_MILLI: u64 = 1_000_000;

/// The `stream` of a record from standard error.
const STDERR: u32 = 2;

pub(super) async fn logs(request: Request) -> Result<Response> {
    let selection = LogSelection::parse(&request)?;
    let target = Target::find(&request).await?;
    let records = open(&request, &target, selection.range.clone()).await?;
    // The details of a container are the attributes of a log driver, of which there are none.
    Ok(selection.respond(&request, records, target.has_terminal(), |_| String::new()))
}

/// The records that a request for logs selects.
struct LogSelection {
    /// Lacks the source.
    range: LogsRequest,
    /// In nanoseconds, whereas `range` has milliseconds.
    period: RangeInclusive<u64>,
}

impl LogSelection {
    fn parse(request: &Request) -> Result<Self> {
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
        let period = since_ns..=if until_ns == 0 { u64::MAX } else { until_ns };
        Ok(Self { range, period })
    }

    /// Returns the response. `details` returns the attributes of a record, as `KEY=VALUE,…`.
    fn respond(
        self,
        request: &Request,
        records: BoxStream<'static, Result<LogRecord>>,
        has_terminal: bool,
        details: impl Fn(&LogRecord) -> String + Send + 'static,
    ) -> Response {
        let query = &request.query;
        let format = Format {
            is_raw: has_terminal,
            stdout: query.flag("stdout"),
            stderr: query.flag("stderr"),
        };
        let has_times = query.flag("timestamps");
        let has_details = query.flag("details");
        let encode = move |record: LogRecord| {
            let time = has_times.then(|| format!("{:.9} ", timestamp(record.at_ns)));
            let details = has_details.then(|| details(&record) + " ");
            piece(&record, time.into_iter().chain(details).collect())
        };
        let period = self.period;
        let records = records.try_filter(move |record| future::ready(record.warning || period.contains(&record.at_ns)));
        let pieces = records.map_ok(encode).map(move |piece| format.encode(piece));
        let chunks = pieces.ready_chunks(BATCH).map(|batch| Ok(Bytes::from(batch.concat())));
        response::stream(format.content_type(request.version), chunks)
    }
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

pub(super) async fn service_logs(request: Request) -> Result<Response> {
    let source = scoped::service_logs(&request.backend, &request.name).await?;
    swarm_logs(&request, source).await
}

pub(super) async fn task_logs(request: Request) -> Result<Response> {
    let source = scoped::task_logs(&request.backend, &request.name).await?;
    swarm_logs(&request, source).await
}

async fn swarm_logs(request: &Request, source: LogSource) -> Result<Response> {
    let selection = LogSelection::parse(request)?;
    let range = LogsRequest {
        namespace: source.namespace.clone(),
        replica: source.name.clone(),
        ..selection.range.clone()
    };
    let records = ClusterClient::new(request.backend.channel.clone()).logs(range).await?;
    let records = records.into_inner().map_err(Error::from).boxed();
    Ok(selection.respond(request, records, source.has_terminal, move |record| {
        source.details(record)
    }))
}
