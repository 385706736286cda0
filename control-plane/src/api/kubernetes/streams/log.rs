//! `pods/log`: the output of one run of a container, as text.
//!
//! A node keeps one log for all runs of a container, so runs are distinguished by the times that its agent has reported.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request as HttpRequest;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use gantry_kube_objects::json::parse_time;
use gantry_kube_objects::{FieldError, Json, Status};
use gantry_model::phase::{ObservedContainer, RunState};
use gantry_model::{ApiError, ReplicaId};
use gantry_proto::api::{LogRecord, LogsRequest};
use gantry_rpc::status::to_error;
use gantry_state::State;
use hyper::StatusCode;
use hyper::header::CONTENT_TYPE;

use super::channels::{CHUNK_BYTES, Connection};
use super::protocol::{Encoding, Protocol, Protocols};
use super::upgrade::{Sessions, WEBSOCKET, asks_for};
use super::{Denied, Pod, agent_failure};
use crate::api::kubernetes::response::unserved_type;
use crate::context::Context;
use crate::context::watch_engine::ResponseStream;
use crate::operations::logs::open_log;

const PROTOCOLS: Protocols = Protocols {
    websocket: &[
        Protocol::messages("binary.k8s.io", Encoding::Binary, 1),
        Protocol::messages("base64.binary.k8s.io", Encoding::Base64, 1),
        Protocol::messages("", Encoding::Binary, 1),
    ],
    spdy: &[],
};

/// A container can write this many milliseconds before its reported start.
const START_MARGIN_MS: u64 = 500;

/// How long a followed log is idle before the container's state is checked. An agent polls the file every 100 ms.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);

/// The value of `tail` for all records.
const ALL: i64 = -1;

/// The parameters of a request.
struct Options {
    tail: Option<i64>,
    since_ms: u64,
    limit_bytes: usize,
}

/// Returns the log, which is read as the client reads it.
pub async fn serve(pod: &Pod<'_>, sessions: &Sessions, denied: Denied, http: HttpRequest) -> Result<Response, Status> {
    let options = Options::of(pod)?;
    let container = pod.container()?.text("name");
    let context = &pod.request.context;
    let query = &pod.request.query;
    let Some(replica) = pod.replica() else {
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    let observed = observed(&pod.state, replica.id, container);
    let observed = observed.ok_or_else(|| not_started(pod, container))?;
    let (from_ms, until_ms) = run_of(pod, &observed)?;
    let mut request = LogsRequest {
        replica: format!("{}/{}", replica.namespace, replica.id),
        container: container.to_string(),
        follow: query.is_true("follow") && until_ms == 0 && observed.state == RunState::Running,
        tail: options.tail.unwrap_or(ALL),
        since_ms: options.since_ms.max(from_ms),
        until_ms,
        ..LogsRequest::default()
    };
    let node = pod.node(replica)?;
    let mut skipped = 0;
    // An agent counts `tail` from the end of the whole log.
    if let Some(tail) = options.tail.filter(|_| until_ms > 0) {
        request.tail = ALL;
        let counted = open_log(context, node, request.clone()).await.map_err(agent_failure)?;
        let count = counted.count().await;
        skipped = count.saturating_sub(usize::try_from(tail).unwrap_or(usize::MAX));
    }
    let followed = request.follow.then_some((replica.id, observed));
    let records = open_log(context, node, request).await.map_err(agent_failure)?;
    let log = Log {
        context: context.clone(),
        records: Box::pin(records.skip(skipped).fuse()),
        denied,
        followed,
        has_timestamps: query.is_true("timestamps"),
        is_in_line: false,
        room: options.limit_bytes,
        failure: None,
    };
    if asks_for(http.headers(), WEBSOCKET) {
        let upgrade = sessions.negotiate(http, &PROTOCOLS)?;
        return Ok(upgrade.start(move |connection| log.send_messages(connection)));
    }
    let body = Body::from_stream(stream::try_unfold(log, Log::next_chunk));
    Ok(([(CONTENT_TYPE, "text/plain")], body).into_response())
}

impl Options {
    fn of(pod: &Pod<'_>) -> Result<Self, Status> {
        let query = &pod.request.query;
        let invalid = |cause| Status::invalid(&unserved_type("", "PodLogOptions"), pod.name(), &[cause]);
        let at_least = |name: &str, least: i64| -> Result<Option<i64>, Status> {
            match query.integer(name)? {
                Some(value) if value < least => {
                    let detail = format!("must be greater than or equal to {least}");
                    Err(invalid(FieldError::invalid(name, &value.into(), detail)))
                }
                value => Ok(value),
            }
        };
        if !matches!(query.text("stream"), "" | "All") {
            return Err(invalid(FieldError::forbidden("stream", "may not be specified")));
        }
        let now_ms = pod.request.context.env.now().millis();
        let since_ms = match (at_least("sinceSeconds", 1)?, query.text("sinceTime")) {
            (None, "") => 0,
            (None, time) => parse_time(time).ok_or_else(|| Status::bad_request("invalid sinceTime"))?,
            (Some(seconds), "") => now_ms.saturating_sub(seconds.unsigned_abs().saturating_mul(1000)),
            (Some(_), _) => {
                let detail = "at most one of `sinceTime` or `sinceSeconds` may be specified";
                return Err(invalid(FieldError::forbidden("", detail)));
            }
        };
        let limit_bytes = at_least("limitBytes", 1)?.and_then(|limit| usize::try_from(limit).ok());
        Ok(Self {
            tail: at_least("tailLines", 0)?,
            since_ms,
            limit_bytes: limit_bytes.unwrap_or(usize::MAX),
        })
    }
}

/// Returns the reported state of a container that has run.
fn observed(state: &State, replica: ReplicaId, container: &str) -> Option<ObservedContainer> {
    let replica = state.replica(replica)?;
    let template = &state.effective_spec(replica)?.template;
    let mut all = replica.observed.container_statuses(template).into_iter();
    all.find(|status| status.name.as_str() == container && (status.started_at.is_some() || status.last_exit.is_some()))
}

fn not_started(pod: &Pod<'_>, container: &str) -> Status {
    let lists = [
        "status.initContainerStatuses",
        "status.containerStatuses",
        "status.ephemeralContainerStatuses",
    ];
    let mut statuses = lists.into_iter().flat_map(|path| pod.object.items(path));
    let status = statuses.find(|status| status.text("name") == container);
    let state = match status.map_or("", |status| status.text("state.waiting.reason")) {
        "" => "is not available".to_string(),
        reason => format!("is waiting to start: {reason}"),
    };
    Status::bad_request(format!("container {container:?} in pod {:?} {state}", pod.name()))
}

/// Returns when the requested run began and ended, in milliseconds since the epoch; 0 leaves that side open.
fn run_of(pod: &Pod<'_>, observed: &ObservedContainer) -> Result<(u64, u64), Status> {
    let started_ms = observed.started_at.map_or(0, |at| at.0);
    let mut exits = [observed.last_exit, observed.earlier_exit]
        .into_iter()
        .flatten()
        .map(|exit| exit.at.0)
        .skip_while(|at| *at >= started_ms);
    let earlier_exit = exits.next();
    let from_ms = match observed.restarts {
        0 => 0,
        _ => started_ms
            .saturating_sub(START_MARGIN_MS)
            .max(earlier_exit.map_or(0, |at| at + 1)),
    };
    // While a container waits for its restart, the latest run is also the previous one.
    if !pod.request.query.is_true("previous") || observed.state == RunState::Waiting {
        return Ok((from_ms, 0));
    }
    if from_ms == 0 {
        let container = observed.name.as_str();
        let pod = pod.name();
        let message = format!("previous terminated container {container:?} in pod {pod:?} not found");
        return Err(Status::bad_request(message));
    }
    Ok((exits.next().map_or(0, |at| at + 1), from_ms))
}

/// A response that is being written.
struct Log {
    context: Arc<Context>,
    records: ResponseStream<LogRecord>,
    denied: Denied,
    /// The run that is followed. An agent follows until the whole replica ends.
    followed: Option<(ReplicaId, ObservedContainer)>,
    has_timestamps: bool,
    /// Whether the last record was the beginning of a line.
    is_in_line: bool,
    /// How many more bytes may be sent.
    room: usize,
    /// Aborts the response after the last records, so that the log is not taken for complete.
    failure: Option<ApiError>,
}

impl Log {
    /// Sends the log over a WebSocket, until it ends or the client disconnects.
    async fn send_messages(mut self, mut connection: Connection) {
        let writer = connection.writer.clone();
        let sending = async move {
            // Clients in browsers wait for a first message.
            writer.send(Bytes::new()).await;
            while let Ok(Some((chunk, rest))) = self.next_chunk().await {
                writer.send(chunk).await;
                self = rest;
            }
        };
        tokio::select! {
            () = sending => {}
            () = async { while connection.next().await.is_some() {} } => {}
        }
    }

    async fn next_chunk(mut self) -> Result<Option<(Bytes, Self)>, ApiError> {
        if self.room == 0 {
            return Ok(None);
        }
        let mut text = Vec::new();
        let mut next = match self.failure.take() {
            Some(error) => Some(Err(error)),
            None => self.next_record().await,
        };
        while let Some(record) = next.take() {
            match record {
                Ok(record) => self.append(&record, &mut text),
                Err(error) => self.failure = Some(error),
            }
            if text.len() < CHUNK_BYTES && self.failure.is_none() {
                next = self.next_record().now_or_never().flatten();
            }
        }
        if let Some(error) = self.failure.take_if(|_| text.is_empty()) {
            // The connection discards what it has not yet sent.
            tokio::time::sleep(IDLE_INTERVAL).await;
            return Err(error);
        }
        text.truncate(self.room);
        self.room -= text.len();
        Ok((!text.is_empty()).then(|| (text.into(), self)))
    }

    async fn next_record(&mut self) -> Option<Result<LogRecord, ApiError>> {
        let mut has_ended = false;
        loop {
            tokio::select! {
                biased;
                error = &mut self.denied => return Some(Err(error)),
                record = self.records.next() => {
                    return record.map(|record| record.map_err(|status| to_error(&status, "log")));
                }
                () = tokio::time::sleep(IDLE_INTERVAL), if self.followed.is_some() => {}
            }
            // The last records have had one more interval to arrive.
            if has_ended {
                return None;
            }
            let (replica, run) = self.followed.as_ref()?;
            let now = observed(&self.context.raft.state(), *replica, run.name.as_str());
            has_ended = now.is_none_or(|now| now.state != RunState::Running || now.started_at != run.started_at);
        }
    }

    fn append(&mut self, record: &LogRecord, text: &mut Vec<u8>) {
        if self.has_timestamps && !self.is_in_line {
            let at = jiff::Timestamp::from_nanosecond(record.at_ns.into()).unwrap_or_default();
            text.extend_from_slice(format!("{at:.9} ").as_bytes());
        }
        text.extend_from_slice(&record.line);
        self.is_in_line = record.partial;
        if !record.partial {
            text.push(b'\n');
        }
    }
}
