//! Streams the log of one container: what the history has of it, and then the files that its shim writes.

use std::io;
use std::path::Path;

use gantry_history::{Hold, LineFilter, LogDirectory, LogQuery, Search};
use gantry_model::{ApiError, DurationMs, Timestamp};
use gantry_proto::api::{LogRecord, LogsRequest};
use gantry_proto::internal::SearchLogsRequest;
use gantry_rpc::status::from_error;
use gantry_rpc::task;
use gantry_runtime::logs::{Range, Reader, Record, Stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::log_search::{self, query_of, unreadable};
use super::{NodeService, ResponseStream, STREAM_BUFFER};
use crate::data_dir::Disk;
use crate::host::blocking_in_turn;
use crate::host::clock::Clock;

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
    if request.removed {
        // Servers ask this way until the cluster version is raised.
        let request = SearchLogsRequest {
            logs: Some(request),
            ..SearchLogsRequest::default()
        };
        return log_search::open(service, request).await;
    }
    let target = service.container_of(&request.replica, &request.container).await?;
    let path = target.containers.log(target.id);
    let node = service.clone();
    let wanted = request.clone();
    let opening = move || Log::open(&node.shared.disk, &path, target.log.as_ref(), &wanted);
    let log = blocking_in_turn("logs", &request.namespace, opening).await?;
    let (sender, stream) = mpsc::channel(STREAM_BUFFER);
    let follower = Follower {
        is_active: target.is_active,
        namespace: request.namespace,
        replica: target.name,
        node: service.node.clone(),
        until_ns: (request.until_ms > 0).then(|| request.until_ms.saturating_mul(1_000_000)),
        follow: request.follow,
        clock: service.shared.clock.clone(),
        sender,
        shutdown: service.shutdown.clone(),
    };
    let node = service.clone();
    task::spawn(async move {
        let (earlier, _hold) = log.earlier.unzip();
        if let Some(earlier) = earlier {
            let sending = log_search::send(&node, &follower.namespace, earlier, &follower.sender);
            if node.shutdown.run_until_cancelled(sending).await != Some(true) {
                return;
            }
        }
        follower.run(log.files).await;
    });
    Ok(ReceiverStream::new(stream))
}

/// An open log.
struct Log {
    /// What has left the directory of a replica's container.
    earlier: Option<(Search, Hold)>,
    files: Files,
}

/// The files in a container's directory.
struct Files {
    reader: Reader,
    filter: LineFilter,
}

impl Log {
    /// Blocks.
    fn open(disk: &Disk, path: &Path, log: Option<&LogDirectory>, request: &LogsRequest) -> Result<Self, ApiError> {
        let query = query_of(request)?;
        let open = |path: &Path| Files::open(path, request, query);
        let opened = match log {
            Some(log) => disk
                .history
                .with_earlier_lines(log, open)
                .map(|(files, search, hold)| Self {
                    earlier: Some((search, hold)),
                    files,
                }),
            None => open(path).map(|(files, _)| Self { earlier: None, files }),
        };
        opened.map_err(|error| unreadable(&error))
    }
}

impl Files {
    /// Also returns what remains of the query for earlier lines.
    fn open(path: &Path, request: &LogsRequest, query: LogQuery) -> io::Result<(Self, LogQuery)> {
        let range = Range {
            tail: query.tail,
            since: (request.since_ms > 0).then_some(Timestamp(request.since_ms)),
        };
        let mut reader = Reader::open(path, range)?;
        if range.tail.is_some() && !request.follow {
            reader.close();
        }
        let tail = query
            .tail
            .map(|lines| lines.saturating_sub(reader.tail_lines()).min(log_search::TAIL_MAX));
        let filter = query.filter.clone();
        Ok((Self { reader, filter }, LogQuery { tail, ..query }))
    }

    /// Returns the next selected records, or `None` at the end. Blocks.
    fn read(&mut self) -> io::Result<Option<Vec<Record>>> {
        let mut batch = Vec::new();
        let mut records = 0;
        let mut bytes = 0;
        while records < BATCH
            && bytes < BATCH_BYTES
            && let Some(mut record) = self.reader.next_record()?
        {
            records += 1;
            bytes += record.text.len();
            // The next part may not be selected.
            record.is_partial &= self.filter.is_empty();
            batch.extend(self.filter.matches(&record.text).then_some(record));
        }
        Ok((records > 0).then_some(batch))
    }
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
    async fn run(self, mut files: Files) {
        let mut interval = FIRST_INTERVAL;
        loop {
            // Check before reading, so that everything written before the exit is still read.
            let is_active = self.follow && (self.is_active)() && !self.has_passed_until();
            let batch;
            (batch, files) = blocking_in_turn("logs", &self.namespace, move || (files.read(), files)).await;
            let batch = match batch {
                Ok(batch) => batch,
                Err(error) => {
                    // The client may have disconnected.
                    let _ = self.sender.send(Err(from_error(&unreadable(&error)))).await;
                    return;
                }
            };
            let is_end = batch.is_none();
            for record in batch.into_iter().flatten() {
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
        let filter = super::LineFilter::default();
        assert_eq!(super::Files { reader, filter }.read().unwrap().unwrap().len(), 4);
    }
}
