//! Streams the logs of a replica or container from the file that its shim writes.

use std::path::PathBuf;

use gantry_model::{ApiError, DurationMs, NodeId, Timestamp};
use gantry_proto::api::{LogRecord, LogsRequest};
use gantry_rpc::status::from_error;
use gantry_rpc::task;
use gantry_runtime::logs::{Range, Reader, Record, Stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{NodeService, ResponseStream, STREAM_BUFFER};
use crate::data_dir::retained_logs::RetainedLogs;
use crate::host::clock::Clock;
use crate::host::{blocking, blocking_in_turn};

/// Number of records read per batch.
const BATCH: usize = 256;
/// Text after which a batch ends early. It stays in memory while a client does not read.
const BATCH_BYTES: usize = 64 << 10;
/// Poll interval of a followed log: responsive enough for a user, and cheap enough for hundreds of followers.
const FOLLOW_INTERVAL: DurationMs = DurationMs(100);
/// The first interval, which doubles up to [`FOLLOW_INTERVAL`]. Scripts follow containers that exit within milliseconds.
const FIRST_INTERVAL: DurationMs = DurationMs(2);

/// Opens a log stream.
pub(super) async fn open(service: &NodeService, request: LogsRequest) -> Result<ResponseStream<LogRecord>, ApiError> {
    let (sender, stream) = mpsc::channel(STREAM_BUFFER);
    if request.removed {
        task::spawn(send_retained(service.clone(), request, sender));
        return Ok(ReceiverStream::new(stream));
    }
    let target = service.container_of(&request.replica, &request.container).await?;
    let reader = open_reader(target.containers.log(target.id), &request).await?;
    let follower = Follower {
        is_active: target.is_active,
        ..Follower::new(service, &request, target.name, sender)
    };
    task::spawn(follower.run(reader));
    Ok(ReceiverStream::new(stream))
}

/// Sends the logs of the removed replicas that the request names, one replica after another.
async fn send_retained(service: NodeService, request: LogsRequest, sender: mpsc::Sender<Result<LogRecord, Status>>) {
    let logs = service.shared.disk.retained_logs();
    let wanted = request.clone();
    let id = service.diagnostics.node;
    let node = service.node.clone();
    for (name, path) in blocking(move || find_retained(&logs, &wanted, id, &node)).await {
        match open_reader(path, &request).await {
            Ok(reader) => {
                Follower::new(&service, &request, name, sender.clone())
                    .run(reader)
                    .await
            }
            // The client may have disconnected.
            Err(error) => drop(sender.send(Err(from_error(&error))).await),
        }
    }
}

/// Returns the name and the log of each match. The server has authorized the request for its namespace, or for all if that is empty.
fn find_retained(logs: &RetainedLogs, request: &LogsRequest, node: NodeId, node_name: &str) -> Vec<(String, PathBuf)> {
    let mut found = Vec::new();
    for mut replica in logs.list() {
        // Users know a global replica by the name of its node.
        if replica.name == format!("{}.{node}", replica.service) {
            replica.name = format!("{}.{node_name}", replica.service);
        }
        let is_named = [&replica.service, &replica.name, &replica.id.to_string()].contains(&&request.replica);
        if !is_named || !(request.namespace.is_empty() || request.namespace == replica.namespace) {
            continue;
        }
        let (container, name) = match request.container.as_str() {
            "" => (replica.first_container.as_str(), replica.name.clone()),
            other => (other, format!("{}/{other}", replica.name)),
        };
        found.extend(logs.log(replica.id, container).map(|path| (name, path)));
    }
    found
}

async fn open_reader(path: PathBuf, request: &LogsRequest) -> Result<Reader, ApiError> {
    let range = Range {
        tail: usize::try_from(request.tail).ok(),
        since: (request.since_ms > 0).then_some(Timestamp(request.since_ms)),
    };
    let opened = blocking_in_turn("logs", &request.namespace, move || Reader::open(&path, range)).await;
    let mut reader = opened.map_err(|error| unreadable(&error))?;
    if range.tail.is_some() && !request.follow {
        reader.close();
    }
    Ok(reader)
}

fn unreadable(error: &std::io::Error) -> ApiError {
    ApiError::internal("log", format!("failed to read: {error}"))
}

/// Sends log records until no more can arrive.
struct Follower {
    /// Returns whether the container may still produce output.
    is_active: Box<dyn Fn() -> bool + Send + Sync>,
    namespace: String,
    replica: String,
    node: String,
    until_ns: Option<u64>,
    follow: bool,
    clock: Clock,
    sender: mpsc::Sender<Result<LogRecord, Status>>,
    shutdown: CancellationToken,
}

impl Follower {
    /// Creates the follower of a log that no longer grows.
    fn new(
        service: &NodeService,
        request: &LogsRequest,
        replica: String,
        sender: mpsc::Sender<Result<LogRecord, Status>>,
    ) -> Self {
        Self {
            is_active: Box::new(|| false),
            namespace: request.namespace.clone(),
            replica,
            node: service.node.clone(),
            until_ns: (request.until_ms > 0).then(|| request.until_ms.saturating_mul(1_000_000)),
            follow: request.follow,
            clock: service.shared.clock.clone(),
            sender,
            shutdown: service.shutdown.clone(),
        }
    }

    async fn run(self, mut reader: Reader) {
        let mut interval = FIRST_INTERVAL;
        loop {
            // Check before reading, so that everything written before the exit is still read.
            let is_active = self.follow && (self.is_active)() && !self.has_passed_until();
            let batch;
            (reader, batch) = match blocking_in_turn("logs", &self.namespace, move || read(reader)).await {
                Ok(read) => read,
                Err(error) => {
                    // The client may have disconnected.
                    let _ = self.sender.send(Err(from_error(&error))).await;
                    return;
                }
            };
            let is_end = batch.is_empty();
            for record in batch {
                if !self.send(record).await {
                    return;
                }
            }
            if is_end && !is_active {
                return;
            }
            if is_end && !self.pause(interval).await {
                return;
            }
            interval = interval.doubled(1).min(FOLLOW_INTERVAL);
        }
    }

    fn has_passed_until(&self) -> bool {
        self.until_ns
            .is_some_and(|until| self.clock.now().0 > until / 1_000_000)
    }

    /// Waits and returns whether to continue.
    async fn pause(&self, interval: DurationMs) -> bool {
        tokio::select! {
            () = self.shutdown.cancelled() => false,
            () = self.sender.closed() => false,
            () = tokio::time::sleep(interval.to_std()) => true,
        }
    }

    async fn send(&self, record: Record) -> bool {
        let at_ns = nanoseconds(&record.time);
        if self.until_ns.is_some_and(|until| at_ns > until) {
            return false;
        }
        let record = LogRecord {
            replica: self.replica.clone(),
            at_ns,
            stream: match record.stream {
                Stream::Stdout => 1,
                Stream::Stderr => 2,
            },
            line: record.text.into(),
            node: self.node.clone(),
            partial: record.is_partial,
            ..LogRecord::default()
        };
        tokio::select! {
            () = self.shutdown.cancelled() => false,
            sent = self.sender.send(Ok(record)) => sent.is_ok(),
        }
    }
}

fn read(mut reader: Reader) -> Result<(Reader, Vec<Record>), ApiError> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < BATCH && bytes < BATCH_BYTES {
        let Some(record) = reader.next_record().map_err(|error| unreadable(&error))? else {
            break;
        };
        bytes += record.text.len();
        batch.push(record);
    }
    Ok((reader, batch))
}

fn nanoseconds(time: &str) -> u64 {
    let time: Option<jiff::Timestamp> = time.parse().ok();
    time.and_then(|time| u64::try_from(time.as_nanosecond()).ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    #[test]
    fn parses_record_timestamps() {
        assert_eq!(super::nanoseconds("1970-01-01T00:00:01.000000005Z"), 1_000_000_005);
        assert_eq!(super::nanoseconds("nonsense"), 0);
    }

    #[test]
    fn long_lines_end_a_batch_early() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let line = format!("time stdout F {}\n", "a".repeat(super::BATCH_BYTES / 4));
        std::fs::write(&path, line.repeat(5)).unwrap();
        let reader = super::Reader::open(&path, super::Range::default()).unwrap();
        assert_eq!(super::read(reader).unwrap().1.len(), 4);
    }
}
