//! Log streaming for replicas, and for services whose set of replicas changes.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;

use futures::stream::{self, Peekable, SelectAll, StreamExt};
use gantry_model::object::Replica;
use gantry_model::phase::Phase;
use gantry_model::{ApiError, ErrorCode, ReplicaId, ServiceId};
use gantry_proto::api::{LogRecord, LogsRequest};
use gantry_raft::{ChangeFeed, FeedError, Update};
use gantry_rpc::status::from_error;
use gantry_state::{State, Table};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::find;
use super::proxy::{ResponseStream, agent, agent_error, node_of};
use crate::context::Context;

/// Maximum number of records buffered per client. A slow client applies backpressure to the agents.
const RECORDS_MAX: usize = 256;

/// All lines.
const ALL: i64 = -1;

/// Streams the logs of one replica, or the merged logs of all replicas of a service. Following a service includes
/// replicas created later, until the service is deleted or, for a job, finishes.
///
/// # Errors
/// Fails if no object matches the name, or none of its nodes is reachable.
pub async fn logs(context: &Arc<Context>, request: LogsRequest) -> Result<ResponseStream<LogRecord>, ApiError> {
    let state = context.raft.linearizable().await?;
    let service = find::service(&state, &request.namespace, &request.replica);
    if request.follow
        && let Ok(service) = service
    {
        let (records, receiver) = mpsc::channel(RECORDS_MAX);
        let mut follower = LogFollower {
            context: Arc::clone(context),
            request,
            service: service.id,
            opened: BTreeSet::new(),
            streams: SelectAll::new(),
        };
        let (state, feed) = context.raft.watch_from();
        if let Some(problem) = follower.open_new_streams(&state).await
            && follower.streams.is_empty()
        {
            return Err(problem);
        }
        tokio::spawn(follower.run((state, feed), records));
        return Ok(Box::pin(ReceiverStream::new(receiver)));
    }
    let mut replicas = match service {
        Ok(service) => log_sources(&state, service.id),
        Err(_) => find::replicas(&state, &request.namespace, &request.replica)?,
    };
    replicas.retain(|replica| replica.node.is_some());
    let mut streams: Vec<ResponseStream<LogRecord>> = Vec::new();
    let mut last_error = None;
    for replica in replicas {
        match open(context, &state, replica, &request).await {
            Ok(response) => streams.push(response),
            Err(problem) => last_error = Some(problem),
        }
    }
    match (streams.is_empty(), last_error) {
        (true, Some(problem)) => Err(problem),
        _ => Ok(merge_by_time(streams)),
    }
}

/// Returns the replicas of a service or, for a cron job, of its runs.
fn log_sources(state: &State, id: ServiceId) -> Vec<&Replica> {
    let is_cron = state.service(id).is_some_and(|service| service.spec.cron.is_some());
    let runs = state.services().filter(|run| is_cron && run.owner == Some(id));
    let ids: Vec<ServiceId> = std::iter::once(id).chain(runs.map(|run| run.id)).collect();
    ids.into_iter().flat_map(|id| state.replicas_of(id)).collect()
}

/// Merges the time-ordered streams of several replicas by timestamp.
fn merge_by_time(streams: Vec<ResponseStream<LogRecord>>) -> ResponseStream<LogRecord> {
    let sources = streams.into_iter().map(|stream| stream.peekable()).collect();
    let merged = stream::unfold(Merge { sources, open: None }, |mut merge| async move {
        let record = merge.next().await?;
        Some((record, merge))
    });
    Box::pin(merged)
}

struct Merge {
    sources: Vec<Peekable<ResponseStream<LogRecord>>>,
    /// The source of an incomplete line. Other sources are not interleaved until the line is complete.
    open: Option<usize>,
}

impl Merge {
    async fn next(&mut self) -> Option<Result<LogRecord, Status>> {
        let source = match self.open {
            Some(open) => open,
            None => self.earliest().await?,
        };
        let record = self.sources.get_mut(source)?.next().await;
        let is_partial = matches!(&record, Some(Ok(record)) if record.partial);
        self.open = is_partial.then_some(source);
        match record {
            Some(record) => Some(record),
            // The stream ended in the middle of a line.
            None => Box::pin(self.next()).await,
        }
    }

    /// Returns the source with the earliest next record. Errors sort after all records.
    async fn earliest(&mut self) -> Option<usize> {
        let mut earliest: Option<(u64, usize)> = None;
        for (index, source) in self.sources.iter_mut().enumerate() {
            let at = match Pin::new(source).peek().await {
                Some(Ok(record)) => record.at_ns,
                Some(Err(_)) => u64::MAX,
                None => continue,
            };
            if earliest.is_none_or(|(least, _)| at < least) {
                earliest = Some((at, index));
            }
        }
        earliest.map(|(_, index)| index)
    }
}

async fn open(
    context: &Context,
    state: &State,
    replica: &Replica,
    request: &LogsRequest,
) -> Result<ResponseStream<LogRecord>, ApiError> {
    let agent_request = LogsRequest {
        replica: replica.id.to_string(),
        ..request.clone()
    };
    let response = agent(context, node_of(state, replica)?).logs(agent_request).await;
    let response = response.map_err(|status| agent_error(&status))?;
    // The agent names a global replica after its node's id.
    let (by_id, by_name) = (replica.name(), gantry_reconcile::replica_name(state, replica));
    if by_id == by_name {
        return Ok(Box::pin(response.into_inner()));
    }
    let rename = move |mut record: LogRecord| {
        record.replica = record.replica.replace(&by_id, &by_name);
        record
    };
    Ok(Box::pin(futures::TryStreamExt::map_ok(response.into_inner(), rename)))
}

struct LogFollower {
    context: Arc<Context>,
    request: LogsRequest,
    service: ServiceId,
    /// Replicas whose log streams have been opened.
    opened: BTreeSet<ReplicaId>,
    streams: SelectAll<ResponseStream<LogRecord>>,
}

impl LogFollower {
    /// Runs until the client disconnects, the service is deleted or finishes, or the server shuts down.
    async fn run(
        mut self,
        (mut state, mut feed): (State, ChangeFeed),
        records: mpsc::Sender<Result<LogRecord, Status>>,
    ) {
        // `tail` applies only to lines written before the request, so replicas started later are read in full.
        self.request.tail = ALL;
        while !self.is_finished(&state) {
            let update = tokio::select! {
                () = records.closed() => return,
                // Yields `None` after the last stream ends, so the loop condition is checked again.
                record = self.streams.next(), if !self.streams.is_empty() => {
                    // Losing a node ends only the streams from that node.
                    if let Some(Ok(record)) = record
                        && records.send(Ok(record)).await.is_err()
                    {
                        return;
                    }
                    continue;
                }
                update = feed.next() => update,
            };
            let replicas_changed = match update {
                Ok(Update::Changes { state: next, changes }) => {
                    state = next;
                    changes.iter().any(|change| change.key.table() == Table::Replica)
                }
                Ok(Update::Reset { state: next }) => {
                    state = next;
                    true
                }
                Err(FeedError::Lagged) => {
                    (state, feed) = self.context.raft.watch_from();
                    true
                }
                Err(FeedError::Closed) => {
                    let problem = ApiError::new(ErrorCode::Unavailable, "logs", "server is shutting down");
                    let _ = records.send(Err(from_error(&problem))).await;
                    return;
                }
            };
            if replicas_changed && let Some(problem) = self.open_new_streams(&state).await {
                tracing::debug!(%problem, "failed to follow replica logs, will retry");
            }
        }
    }

    /// Opens the log streams of newly started replicas and returns the last error. Failed streams are retried on the
    /// next change.
    async fn open_new_streams(&mut self, state: &State) -> Option<ApiError> {
        let mut last_error = None;
        let has_started = |replica: &&Replica| replica.node.is_some() && replica.observed.phase >= Phase::Running;
        let fresh = log_sources(state, self.service).into_iter().filter(has_started);
        let fresh: Vec<&Replica> = fresh.filter(|replica| !self.opened.contains(&replica.id)).collect();
        for replica in fresh {
            match open(&self.context, state, replica, &self.request).await {
                Ok(stream) => {
                    self.opened.insert(replica.id);
                    self.streams.push(stream);
                }
                Err(problem) => last_error = Some(problem),
            }
        }
        last_error
    }

    fn is_finished(&self, state: &State) -> bool {
        let is_done = state.service(self.service).is_none_or(|service| {
            let is_idle = state
                .replicas_of(self.service)
                .all(|one| one.observed.phase.is_terminal());
            service.spec.mode.is_job() && service.job.ended.is_some() && is_idle
        });
        is_done && self.streams.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream_of(replica: &str, records: &[(u64, &str, bool)]) -> ResponseStream<LogRecord> {
        let record = |(at_ns, line, partial): &(u64, &str, bool)| {
            Ok(LogRecord {
                replica: replica.to_string(),
                at_ns: *at_ns,
                line: line.as_bytes().to_vec().into(),
                partial: *partial,
                ..LogRecord::default()
            })
        };
        Box::pin(stream::iter(records.iter().map(record).collect::<Vec<_>>()))
    }

    #[tokio::test]
    async fn merges_replica_logs_by_timestamp_without_splitting_lines() {
        let lost = Box::pin(stream::iter([Err(Status::unavailable("the node is gone"))]));
        let streams = vec![
            lost as ResponseStream<LogRecord>,
            stream_of("a", &[(1, "1", false), (3, "3", true), (6, "+", false), (9, "9", true)]),
            stream_of("b", &[(2, "2", false), (4, "4", false), (7, "7", false)]),
        ];
        let merged: Vec<_> = merge_by_time(streams).collect().await;
        let text = merged.iter().map(|record| match record {
            Ok(record) => String::from_utf8_lossy(&record.line).into_owned(),
            Err(_) => "!".to_string(),
        });
        assert_eq!(text.collect::<String>(), "123+479!");
    }
}
