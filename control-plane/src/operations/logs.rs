//! Log streaming for replicas, and for services whose set of replicas changes.

mod connections;
pub mod history;
mod limit;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, join_all};
use futures::stream::{self, Peekable, SelectAll, StreamExt};
use gantry_model::object::{Node, NodeStatus, Replica};
use gantry_model::phase::Phase;
use gantry_model::{ApiError, ErrorCode, Name, ReplicaId, ServiceId};
use gantry_proto::api::{LogRecord, LogsRequest};
use gantry_proto::internal::SearchLogsRequest;
use gantry_raft::{ChangeFeed, Update};
use gantry_rpc::status::{from_error, to_error};
use gantry_rpc::task;
use gantry_state::{State, Table};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use self::connections::Connections;
use crate::agents::client::node_of;
use crate::context::Context;
use crate::context::lookup;
use crate::context::watch_engine::{ResponseStream, next_update};

/// Maximum number of records buffered per client. A slow client applies backpressure to the agents.
const RECORDS_MAX: usize = 32;

/// Streams that are opened concurrently.
const OPENING_MAX: usize = 512;

/// A node that takes longer to open a log counts as unreachable. Half the timeout of the client's call.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// If a log takes longer to count, the older ones of its slot are not counted either. Opening it then reports the failure.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// All lines.
const ALL: i64 = -1;

/// Streams the logs of one replica, or the merged logs of all replicas of a service. Following a service includes
/// replicas created later, until the service is deleted or, for a job, finishes. Without a name, streams the logs of a
/// namespace, and following it never ends.
///
/// # Errors
/// Fails if no object matches the name, or none of its nodes is reachable.
pub async fn logs(context: &Arc<Context>, request: LogsRequest) -> Result<ResponseStream<LogRecord>, ApiError> {
    let state = context.raft.linearizable().await?;
    history::check(&state, &request)?;
    if let Some(search) = history::Search::of(&state, &request, context.env.now())? {
        return search.open(context, &state).await;
    }
    let selection = match request.replica.as_str() {
        "" => Some(Selection::Namespace(lookup::name(&request.namespace, "namespace")?)),
        name => {
            let service = lookup::service(&state, &request.namespace, name).ok();
            service.map(|service| Selection::Service(service.id))
        }
    };
    if request.follow
        && let Some(selection) = selection
    {
        let (records, receiver) = mpsc::channel(RECORDS_MAX);
        let mut follower = LogFollower::new(context, request, selection);
        let (state, feed) = context.raft.watch_from();
        if let Some(error) = follower.open_new_streams(&state).await
            && follower.opened.is_empty()
            && (error.code == ErrorCode::Invalid || matches!(follower.selection, Selection::Service(_)))
        {
            return Err(error);
        }
        task::spawn(follower.run((state, feed), records));
        return Ok(Box::pin(ReceiverStream::new(receiver)));
    }
    let mut sources = match &selection {
        Some(selection) => selection.sources(&state, &request),
        None => {
            let replicas = lookup::replicas(&state, &request.namespace, &request.replica)?;
            let container = request.container.as_str();
            replicas.into_iter().map(|replica| (replica, container)).collect()
        }
    };
    sources.retain(|(replica, _)| replica.node.is_some());
    let lost = split_off_lost(&state, &mut sources);
    if let Some((replica, _)) = lost
        .first()
        .filter(|_| sources.is_empty() && !request.replica.is_empty())
    {
        // Fails with the reason.
        node_of(&state, replica)?;
    }
    let omitted = limit::split_off(&mut sources, limit::of(&request)).len();
    let exceeded = (omitted > 0).then(|| limit::exceeded(&request, omitted));
    let notices: Vec<Result<LogRecord, Status>> = lost_warning(&lost).into_iter().chain(exceeded).map(Ok).collect();
    let connections = Connections::new(context);
    let (_, opened) = open_sources(&connections, &state, sources, &request).await;
    Ok(Box::pin(merge(opened)?.chain(stream::iter(notices))))
}

/// A replica and the name of one of its containers, which is empty for the first.
type Source<'a> = (&'a Replica, &'a str);

/// A set of replicas that changes.
enum Selection {
    Service(ServiceId),
    /// The services that the request names.
    Namespace(Name),
}

impl Selection {
    fn sources<'a>(&'a self, state: &'a State, request: &'a LogsRequest) -> Vec<Source<'a>> {
        let namespace = match self {
            Self::Service(id) => {
                let replicas = log_sources(state, *id).into_iter();
                return replicas.map(|replica| (replica, request.container.as_str())).collect();
            }
            Self::Namespace(namespace) => namespace,
        };
        let wanted: BTreeSet<&str> = request.services.iter().map(String::as_str).collect();
        let mut sources = Vec::new();
        for service in state.services_in(namespace) {
            let owner = service.owner.and_then(|id| state.service(id)).unwrap_or(service);
            let further = service.spec.template.containers.iter().skip(1);
            let further = further.map(|container| (container.name.as_str(), container.name.as_str()));
            for (name, container) in std::iter::once((owner.name.as_str(), "")).chain(further) {
                if wanted.contains(name) || (wanted.is_empty() && !service.spec.is_one_off()) {
                    sources.extend(state.replicas_of(service.id).map(|replica| (replica, container)));
                }
            }
        }
        sources
    }
}

/// Takes the sources whose nodes were removed.
fn split_off_lost<'a>(state: &State, sources: &mut Vec<Source<'a>>) -> Vec<Source<'a>> {
    let is_lost = |(replica, _): &mut Source<'_>| replica.node.is_some_and(|id| state.node(id).is_none());
    sources.extract_if(.., is_lost).collect()
}

/// Returns one warning for all such sources, if there is any.
fn lost_warning(lost: &[Source<'_>]) -> Option<LogRecord> {
    let services: BTreeSet<&str> = lost.iter().map(|(replica, _)| replica.service_name.as_str()).collect();
    let services = Vec::from_iter(services).join(", ");
    (!lost.is_empty()).then(|| warning(format!("logs of {services} are missing from nodes that were removed")))
}

/// The log stream of a node, or why there is none.
type Opened = Result<ResponseStream<LogRecord>, Box<OpenFailure>>;

struct OpenFailure {
    /// The name of the node.
    node: String,
    error: ApiError,
}

impl OpenFailure {
    /// Returns the warning for a node that is unreachable, or whose logs exceed the caller's share. Other failures mean that there is no such log.
    fn warning(&self) -> Option<LogRecord> {
        let is_missing = matches!(
            self.error.code,
            ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::Exhausted
        );
        is_missing.then(|| LogRecord {
            node: self.node.clone(),
            ..warning(format!(
                "logs from node {} are missing: {}",
                self.node, self.error.reason
            ))
        })
    }
}

/// A client that does not know warnings prints the record as a line of standard error.
fn warning(text: String) -> LogRecord {
    LogRecord {
        stream: 2,
        line: text.into(),
        warning: true,
        ..LogRecord::default()
    }
}

fn interrupted(status: Status) -> LogRecord {
    let ApiError { object, reason, .. } = to_error(&status, "a node");
    warning(format!("logs from {object} were interrupted: {reason}"))
}

async fn open_all(mut opening: Vec<BoxFuture<'_, Opened>>) -> Vec<Opened> {
    let mut opened = Vec::new();
    while !opening.is_empty() {
        let rest = opening.split_off(opening.len().min(OPENING_MAX));
        let batch = std::mem::replace(&mut opening, rest);
        opened.extend(join_all(batch).await);
    }
    opened
}

/// Merges the streams, followed by one warning for each unreachable node. Fails if there are only failures.
fn merge(opened: Vec<Opened>) -> Result<ResponseStream<LogRecord>, ApiError> {
    let mut streams = Vec::new();
    let mut warnings = BTreeMap::new();
    let mut last_error = None;
    for result in opened {
        match result {
            Ok(stream) => streams.push(stream),
            Err(failure) => {
                warnings.extend(failure.warning().map(|record| (failure.node.clone(), record)));
                last_error = Some(failure.error);
            }
        }
    }
    match last_error.filter(|_| streams.is_empty()) {
        Some(error) if warnings.len() > 1 && error.code != ErrorCode::Exhausted => {
            let nodes: Vec<String> = warnings.into_keys().collect();
            let object = format!("nodes {}", nodes.join(", "));
            Err(ApiError::unavailable(
                object,
                "are unreachable, and no other node has the logs",
            ))
        }
        Some(error) => Err(error),
        None => {
            let warnings: Vec<Result<LogRecord, Status>> = warnings.into_values().map(Ok).collect();
            Ok(Box::pin(merge_by_time(streams).chain(stream::iter(warnings))))
        }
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

/// Opens the logs, and returns the results in the order of the sources that it returns.
async fn open_sources<'a>(
    connections: &Connections,
    state: &State,
    sources: Vec<Source<'a>>,
    request: &LogsRequest,
) -> (Vec<Source<'a>>, Vec<Opened>) {
    let mut ordered = Vec::new();
    let mut opening = Vec::new();
    for (source, tail) in divide_tail(connections, state, sources, request).await {
        ordered.push(source);
        opening.push(open(connections, state, source, request, tail).boxed());
    }
    (ordered, open_all(opening).await)
}

/// Returns each source with the number of records to read from its end, so that the successive replicas of a slot share the request's
/// `tail`. The newer logs are read twice, first only to count their records, so that the server buffers none.
async fn divide_tail<'a>(
    connections: &Connections,
    state: &State,
    sources: Vec<Source<'a>>,
    request: &LogsRequest,
) -> Vec<(Source<'a>, i64)> {
    if request.tail <= 0 {
        return sources.into_iter().map(|source| (source, request.tail)).collect();
    }
    let mut slots: BTreeMap<_, Vec<Source<'a>>> = BTreeMap::new();
    for (replica, container) in sources {
        let key = (replica.service, replica.slot, container);
        slots.entry(key).or_default().push((replica, container));
    }
    let mut pending = Vec::new();
    for slot in slots.into_values() {
        pending.push(divide_slot(connections, state, slot, request).boxed());
    }
    let mut divided = Vec::new();
    while !pending.is_empty() {
        let batch = pending.split_off(pending.len().saturating_sub(OPENING_MAX));
        divided.extend(join_all(batch).await.into_iter().flatten());
    }
    divided
}

async fn divide_slot<'a>(
    connections: &Connections,
    state: &State,
    mut sources: Vec<Source<'a>>,
    request: &LogsRequest,
) -> Vec<(Source<'a>, i64)> {
    sources.sort_by_key(|(replica, _)| Reverse((replica.created_at, replica.id)));
    let mut counting = LogsRequest {
        follow: false,
        until_ms: 0,
        filter: None,
        ..request.clone()
    };
    let mut has_timed_out = false;
    let total = sources.len();
    let mut divided = Vec::new();
    for source in sources {
        divided.push((source, counting.tail));
        if counting.tail > 0 && divided.len() < total && !has_timed_out {
            let counted = tokio::time::timeout(COUNT_TIMEOUT, count(connections, state, source, &counting)).await;
            has_timed_out = counted.is_err();
            counting.tail = (counting.tail - counted.unwrap_or(0)).max(0);
        }
    }
    divided
}

async fn count(connections: &Connections, state: &State, source: Source<'_>, request: &LogsRequest) -> i64 {
    let Ok(mut records) = open(connections, state, source, request, request.tail).await else {
        return 0;
    };
    let mut count = 0;
    while let Some(Ok(_)) = records.next().await {
        count += 1;
    }
    count
}

async fn open(
    connections: &Connections,
    state: &State,
    (replica, container): Source<'_>,
    request: &LogsRequest,
    tail: i64,
) -> Opened {
    let agent_request = LogsRequest {
        tail,
        // The agent limits the reads of each namespace, and the client may have named any.
        namespace: replica.namespace.to_string(),
        replica: replica.id.to_string(),
        container: container.to_string(),
        services: Vec::new(),
        ..request.clone()
    };
    let node = node_of(state, replica).map_err(|error| {
        let node = replica.node.map(|id| state.node_name(id)).unwrap_or_default();
        Box::new(OpenFailure { node, error })
    })?;
    let records = open_on(connections, node, NodeCall::Logs(agent_request)).await?;
    // The agent names a global replica after its node's id.
    let by_id = replica.name();
    let by_name = gantry_reconcile::replica_name(state, replica);
    let id = replica.id.to_string();
    let revision = replica.revision;
    let identify = move |mut record: LogRecord| {
        if by_id != by_name {
            record.replica = record.replica.replace(&by_id, &by_name);
        }
        record.replica_id.clone_from(&id);
        record.revision = revision;
        record
    };
    Ok(Box::pin(futures::TryStreamExt::map_ok(records, identify)))
}

/// Opens one log on a node.
pub(crate) async fn open_log(
    context: &Context,
    node: &Node,
    request: LogsRequest,
) -> Result<ResponseStream<LogRecord>, ApiError> {
    let opened = open_on(&Connections::new(context), node, NodeCall::Logs(request)).await;
    opened.map_err(|failure| failure.error)
}

/// What a node is asked for.
#[derive(Clone)]
enum NodeCall {
    Logs(LogsRequest),
    Search(SearchLogsRequest),
}

/// Calls a node. Its errors name the node, also those in the stream.
async fn open_on(connections: &Connections, node: &Node, call: NodeCall) -> Opened {
    let object = format!("node {}", node.name);
    let failure = |error: ApiError| {
        let node = node.name.clone();
        Box::new(OpenFailure { node, error })
    };
    if node.status == NodeStatus::Down {
        return Err(failure(ApiError::unavailable(object, "the node is down")));
    }
    // An older agent would ignore a filter.
    let is_plain = matches!(&call, NodeCall::Logs(request) if request.filter.is_none());
    if !is_plain && !history::has_history(node) {
        return Err(failure(ApiError::unavailable(
            object,
            "its agent must be upgraded to search logs",
        )));
    }
    let (mut client, memory) = connections.client(node).map_err(failure)?;
    let calling = async {
        match call {
            NodeCall::Logs(request) => client.logs(request).await,
            NodeCall::Search(request) => client.search_logs(request).await,
        }
    };
    let response = match tokio::time::timeout(OPEN_TIMEOUT, calling).await {
        Ok(response) => response.map_err(|status| failure(to_error(&status, &object)))?,
        Err(_) => {
            return Err(failure(ApiError::new(
                ErrorCode::Timeout,
                object,
                "the node does not respond",
            )));
        }
    };
    let named = move |status: Status| {
        // The stream owns this closure, and so counts for as long as it exists.
        let _counted = &memory;
        from_error(&to_error(&status, &object))
    };
    Ok(Box::pin(futures::TryStreamExt::map_err(response.into_inner(), named)))
}

struct LogFollower {
    context: Arc<Context>,
    connections: Connections,
    request: LogsRequest,
    selection: Selection,
    /// The containers whose log streams have been opened.
    opened: BTreeSet<(ReplicaId, String)>,
    /// The replica of each of those streams, until it terminates.
    active: Vec<ReplicaId>,
    /// Whether the limit of the request has left out a log.
    has_omitted: bool,
    /// Nodes that have been reported as unreachable.
    reported: BTreeSet<String>,
    streams: SelectAll<ResponseStream<LogRecord>>,
}

impl LogFollower {
    fn new(context: &Arc<Context>, request: LogsRequest, selection: Selection) -> Self {
        Self {
            context: Arc::clone(context),
            connections: Connections::new(context),
            request,
            selection,
            opened: BTreeSet::new(),
            active: Vec::new(),
            has_omitted: false,
            reported: BTreeSet::new(),
            streams: SelectAll::new(),
        }
    }

    /// Runs until the client disconnects, the service is deleted or finishes, or the server shuts down.
    async fn run(
        mut self,
        (mut state, mut feed): (State, ChangeFeed),
        records: mpsc::Sender<Result<LogRecord, Status>>,
    ) {
        // `tail` applies only to lines written before the request, so replicas started later are read in full.
        if !self.has_omitted {
            self.request.tail = ALL;
        }
        while !self.is_finished(&state) {
            let update = tokio::select! {
                () = records.closed() => return,
                // Yields `None` after the last stream ends, so the loop condition is checked again.
                record = self.streams.next(), if !self.streams.is_empty() => {
                    // Losing a node ends only the streams from that node.
                    let record = record.map(|record| record.unwrap_or_else(interrupted));
                    if let Some(record) = record
                        && records.send(Ok(record)).await.is_err()
                    {
                        return;
                    }
                    continue;
                }
                update = next_update(&self.context, &mut feed) => update,
            };
            let replicas_changed = match update {
                Some(Update::Changes { state: next, changes }) => {
                    state = next;
                    changes.iter().any(|change| change.key.table() == Table::Replica)
                }
                Some(Update::Reset { state: next }) => {
                    state = next;
                    true
                }
                None => {
                    let error = ApiError::unavailable("logs", "server is shutting down");
                    let _ = records.send(Err(from_error(&error))).await;
                    return;
                }
            };
            if replicas_changed && let Some(error) = self.open_new_streams(&state).await {
                tracing::debug!(%error, "failed to follow replica logs, will retry");
            }
        }
    }

    /// Opens the log streams of newly started replicas and returns the last error. Failed streams are retried on the
    /// next change.
    async fn open_new_streams(&mut self, state: &State) -> Option<ApiError> {
        let ids = self.new_sources(state);
        let mut sources = Vec::new();
        for (id, container) in &ids {
            let replica = state.replica(*id).expect("the sources are from this state");
            sources.push((replica, container.as_str()));
        }
        let (sources, opened) = open_sources(&self.connections, state, sources, &self.request).await;
        let mut last_error = None;
        for ((replica, container), result) in sources.into_iter().zip(opened) {
            match result {
                Ok(stream) => {
                    self.active.push(replica.id);
                    self.opened.insert((replica.id, container.to_string()));
                    self.streams.push(stream);
                }
                Err(failure) => {
                    if let Some(record) = failure.warning()
                        && self.reported.insert(failure.node.clone())
                    {
                        self.streams.push(Box::pin(stream::iter([Ok::<_, Status>(record)])));
                    }
                    last_error = Some(failure.error);
                }
            }
        }
        last_error
    }

    /// Returns the containers that have started, whose logs are not open, and for which the limit has room.
    fn new_sources(&mut self, state: &State) -> Vec<(ReplicaId, String)> {
        let is_terminal = |replica: &Replica| replica.observed.phase.is_terminal();
        self.active
            .retain(|id| state.replica(*id).is_some_and(|replica| !is_terminal(replica)));
        let room = limit::of(&self.request).saturating_sub(self.active.len());
        if room == 0 && self.has_omitted {
            return Vec::new();
        }
        let key = |(replica, container): &Source<'_>| (replica.id, container.to_string());
        let mut sources = self.selection.sources(state, &self.request);
        sources.retain(|(replica, _)| replica.node.is_some() && replica.observed.phase >= Phase::Running);
        sources.retain(|source| !self.opened.contains(&key(source)));
        let lost = split_off_lost(state, &mut sources);
        self.opened.extend(lost.iter().map(key));
        if let Some(notice) = lost_warning(&lost) {
            self.streams.push(Box::pin(stream::iter([Ok::<_, Status>(notice)])));
        }
        let omitted = limit::split_off(&mut sources, room);
        // The log of a terminated replica is not opened later, when its lines would be out of order.
        self.opened
            .extend(omitted.iter().filter(|(replica, _)| is_terminal(replica)).map(key));
        if !omitted.is_empty() && !std::mem::replace(&mut self.has_omitted, true) {
            let notice = limit::exceeded(&self.request, omitted.len());
            self.streams.push(Box::pin(stream::iter([Ok::<_, Status>(notice)])));
        }
        sources.iter().map(key).collect()
    }

    fn is_finished(&self, state: &State) -> bool {
        let Selection::Service(id) = self.selection else {
            return false;
        };
        let is_done = state.service(id).is_none_or(|service| {
            let is_idle = state
                .replicas_of(id)
                .all(|replica| replica.observed.phase.is_terminal());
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
