//! Watches.
//!
//! **Invariant:** a watch sends every selected change after its position in order, or ends with an error.

use std::collections::VecDeque;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use gantry_kube_objects::json::append;
use gantry_kube_objects::{FieldError, Json, KubeKind, Status};
use gantry_kube_translate::{Object, ObjectKey, leases, verbs, version};
use gantry_model::{ApiError, ErrorCode};
use gantry_rpc::limiter::Reservation;
use gantry_rpc::wake_gate::{WakeGate, when_woken};
use gantry_state::State;
use serde_json::{Value, json};
use tokio::time::{Interval, Sleep};

use super::format::Format;
use super::history::{self, Encoded, Event, Mark};
use super::hub::{Hub, Hubs, Log};
use super::progress::Progress;
use super::request::Request;
use super::response::{self, cluster_error, invalid_options};
use super::selection::{BATCH_MAX, CHUNK_BYTES, Cursor, Selection};
use crate::context::watch_engine::{ticks, unchanged_until};
use crate::context::{Context, Cost};

/// Interval of bookmarks, and of the check that this server has a quorum.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(10);

/// Duration of a watch without `timeoutSeconds`. kube-apiserver takes between half of this and all of it.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(3600);

/// What [`write_event`] adds to the type and the object.
const EVENT_FRAME_BYTES: usize = "{\"type\":\"\",\"object\":}\n".len();

struct Watch {
    context: Arc<Context>,
    selection: Selection,
    format: Format,
    /// Every selected change up to this position has been sent.
    sent: Mark,
    /// The position that `pending` leads to.
    fetched: Mark,
    /// The rest of the initial state.
    initial: Option<Cursor>,
    /// Whether a bookmark follows the initial state.
    marks_initial_end: bool,
    sends_bookmarks: bool,
    pending: VecDeque<Arc<Event>>,
    /// Covers `initial` or `pending`.
    memory: Reservation,
    log: tokio::sync::watch::Receiver<Log>,
    _hub: Arc<Hub>,
    /// Set if drains wait for this watch.
    progress: Option<Progress>,
    bookmarks: Interval,
    timeout: Pin<Box<Sleep>>,
    denied: BoxFuture<'static, ApiError>,
}

/// Starts a watch that lasts until `denied` completes at most.
pub async fn start(request: &Request, hubs: &Hubs, denied: BoxFuture<'static, ApiError>) -> Result<Response, Status> {
    let format = Format::of(request)?;
    let selection = Selection::of(request)?;
    let query = &request.query;
    let requested = history::requested_mark(request)?;
    let sends_initial = sends_initial_events(request)?;
    let seconds = query
        .integer("timeoutSeconds")?
        .and_then(|seconds| u32::try_from(seconds).ok());
    let timeout = seconds
        .filter(|seconds| *seconds > 0)
        .map(|seconds| Duration::from_secs(seconds.into()));
    let hub = hubs.join(&request.context, &request.served);
    let state = history::not_older_than(request, requested.map(Mark::completed_revision)).await?;
    let mut start = Mark::end_of(state.revision());
    let mut initial = None;
    let mut memory = request.call.share.empty_reservation();
    if sends_initial.unwrap_or(requested.is_none()) {
        let open = || {
            let mut cursor = selection.cursor(state, &ObjectKey::default());
            // Without a bookmark at their end, a client resumes from the version of an initial event.
            if sends_initial.is_none() {
                cursor.sort_by_version();
            }
            Ok(cursor)
        };
        let cursor = request.compute(Cost::of_caller(), open).await?;
        memory = cursor.reserve(request)?;
        initial = Some(cursor);
    } else {
        start = requested.unwrap_or(start);
    }
    let mut log = hub.subscribe();
    log.mark_changed();
    let watch = Box::new(Watch {
        context: request.context.clone(),
        progress: Progress::register(request, &selection, format, &hub),
        selection,
        format,
        sent: start,
        fetched: start,
        initial,
        marks_initial_end: sends_initial == Some(true),
        sends_bookmarks: query.is_true("allowWatchBookmarks"),
        pending: VecDeque::new(),
        memory,
        log,
        _hub: hub,
        bookmarks: ticks(BOOKMARK_INTERVAL),
        timeout: Box::pin(tokio::time::sleep(timeout.unwrap_or(TIMEOUT_DEFAULT))),
        denied: Box::pin(when_woken(denied)),
    });
    let call = request.call.clone();
    let mut parts = Box::pin(stream::unfold(Some(watch), move |watch| {
        call.clone().scope(step(watch))
    }));
    // The connection asks again after it has sent a part.
    let gate = WakeGate::default();
    Ok(response::stream(stream::poll_fn(move |context| {
        gate.poll(context, |context| parts.poll_next_unpin(context))
    })))
}

fn sends_initial_events(request: &Request) -> Result<Option<bool>, Status> {
    let field = "resourceVersionMatch";
    let why = match (request.query.flag("sendInitialEvents"), request.query.text(field)) {
        (None, "") => return Ok(None),
        (Some(flag), "NotOlderThan") => return Ok(Some(flag)),
        (None, _) => "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
        (Some(_), _) => "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
    };
    Err(invalid_options("ListOptions", FieldError::forbidden(field, why)))
}

/// Returns the next part of the response, and the watch unless that part is its last.
async fn step(watch: Option<Box<Watch>>) -> Option<(Bytes, Option<Box<Watch>>)> {
    let mut watch = watch?;
    let mut buffer = Vec::new();
    while buffer.is_empty() {
        // The connection asks for more only when it has room, so it has taken all earlier parts.
        if let Some(progress) = watch.progress.as_ref().filter(|_| watch.initial.is_none()) {
            progress.advance(watch.sent);
        }
        match watch.advance(&mut buffer).await {
            Ok(true) => {}
            Ok(false) => return None,
            Err(status) => {
                write_event(&mut buffer, "ERROR", |buffer| append(buffer, &status.to_json()));
                return Some((buffer.into(), None));
            }
        }
    }
    Some((buffer.into(), Some(watch)))
}

impl Watch {
    /// Writes some events, or waits until there may be some. Returns whether the watch continues.
    // The rare steps are boxed, because this future is created and moved for each event.
    async fn advance(&mut self, buffer: &mut Vec<u8>) -> Result<bool, Status> {
        tokio::select! {
            biased;
            reason = &mut self.denied => return end(reason),
            () = ready(()), if self.initial.is_some() => {
                // The limiter may pause the response here, and does not count the buffer yet.
                tokio::task::yield_now().await;
                Box::pin(self.write_initial(buffer)).await?;
            }
            () = ready(()), if !self.pending.is_empty() => self.write_pending(buffer),
            () = &mut self.timeout => return Ok(false),
            _ = self.bookmarks.tick() => return Box::pin(self.bookmark(buffer)).await,
            changed = self.log.changed() => match changed {
                Ok(()) => {
                    self.fetch().await?;
                    self.write_pending(buffer);
                }
                Err(_) => return Ok(false),
            },
        }
        Ok(true)
    }

    /// Moves the next events to `pending`. If more may be available at once, the log stays marked as changed.
    async fn fetch(&mut self) -> Result<(), Status> {
        let cached = self.log.borrow_and_update().after(self.sent);
        let is_cached = cached.is_some();
        let (mut events, reached) = match cached {
            Some(cached) => cached,
            None => {
                let context = &*self.context;
                let served = &*self.selection.served;
                let sent = self.sent;
                let read = || Ok(history::events_after(context, served, &context.raft.state(), sent));
                let events = context.isolation.run(Cost::of_caller(), read).await;
                events.map_err(cluster_error)??
            }
        };
        if !is_cached || self.log.borrow().continues(reached) {
            self.log.mark_changed();
        }
        let selection = &self.selection;
        if selection.served.may_convert() {
            events.retain(|event| selection.includes(&event.key));
            events = Box::pin(history::convert(&self.context, &selection.served, events)).await?;
        }
        self.pending.extend(events);
        self.fetched = reached;
        Ok(())
    }

    async fn write_initial(&mut self, buffer: &mut Vec<u8>) -> Result<(), Status> {
        let Some(mut cursor) = self.initial.take() else {
            return Ok(());
        };
        if self.selection.served.may_convert() {
            for object in self
                .selection
                .take_objects(&self.context, &mut cursor, BATCH_MAX)
                .await?
            {
                self.write_object(buffer, "ADDED", object);
            }
        } else {
            self.selection.visit(&mut cursor, BATCH_MAX, |object| {
                self.write_object(buffer, "ADDED", object);
                buffer.len() < CHUNK_BYTES
            });
        }
        if cursor.remaining() > 0 {
            self.initial = Some(cursor);
            return Ok(());
        }
        self.memory.clear();
        if let Some(revision) = self.sent.revision().filter(|_| self.marks_initial_end) {
            let mut bookmark = self.bookmark_object(revision);
            bookmark.set("metadata.annotations", json!({"k8s.io/initial-events-end": "true"}));
            self.write_object(buffer, "BOOKMARK", bookmark);
        }
        Ok(())
    }

    /// Writes one chunk. The rest is dropped and fetched again if the caller's share has no room for it.
    fn write_pending(&mut self, buffer: &mut Vec<u8>) {
        while buffer.len() < CHUNK_BYTES
            && let Some(event) = self.pending.pop_front()
        {
            self.write_change(buffer, &event);
            self.sent = event.mark;
        }
        if self.pending.is_empty() {
            self.sent = self.fetched;
        }
        let bytes = self.pending.iter().map(|event| event.bytes()).sum();
        if self.memory.resize(bytes).is_err() {
            self.pending.clear();
            self.memory.clear();
            self.log.mark_changed();
        }
    }

    /// An object that enters or leaves the selection is added or deleted.
    fn write_change(&self, buffer: &mut Vec<u8>, event: &Event) {
        let selection = &self.selection;
        let is_selected = |object: &&Encoded| {
            selection.includes(&event.key)
                && selection.labels.matches_json(&object.labels)
                && (selection.fields.is_everything() || selection.fields.matches(object.value()))
        };
        let (kind, object) = match (
            event.before.as_ref().filter(is_selected),
            event.after.as_ref().filter(is_selected),
        ) {
            (None, None) => return,
            (None, Some(after)) => ("ADDED", after),
            (Some(_), Some(after)) => ("MODIFIED", after),
            (Some(before), None) => ("DELETED", before),
        };
        match self.format {
            Format::Object => {
                buffer.reserve(EVENT_FRAME_BYTES + kind.len() + object.json.len());
                write_event(buffer, kind, |buffer| buffer.extend_from_slice(&object.json));
            }
            Format::Metadata | Format::Table(_) => self.write_object(buffer, kind, object.value().clone()),
        }
    }

    fn write_object(&self, buffer: &mut Vec<u8>, kind: &str, object: Value) {
        let now_ms = self.context.env.now().millis();
        let formatted = self.format.single(&self.selection.served.resource, object, now_ms);
        write_event(buffer, kind, |buffer| append(buffer, &formatted));
    }

    /// Ends the watch if this server is cut off from the majority, so that the client opens another.
    async fn bookmark(&mut self, buffer: &mut Vec<u8>) -> Result<bool, Status> {
        let served = self.selection.served.clone();
        let Ok(state) = self.context.raft.linearizable().await else {
            return Ok(false);
        };
        if served.resource.built_in_kind() == KubeKind::Lease {
            self.write_renewals(buffer, &state);
        }
        let Some(sent) = self.sent.revision() else {
            return Ok(true);
        };
        let revision = unchanged_until(&self.context, &history::topics(&served.resource), sent);
        self.sent = Mark::end_of(revision);
        if self.sends_bookmarks {
            self.write_object(buffer, "BOOKMARK", self.bookmark_object(revision));
        }
        Ok(true)
    }

    /// Repeats the Leases of the ready nodes, which are renewed without a write. One with an unsent change waits for that event.
    fn write_renewals(&mut self, buffer: &mut Vec<u8>, state: &State) {
        self.sent = self.log.borrow().skip_empty(self.sent);
        let Some(revision) = self.sent.revision() else { return };
        let selection = &self.selection;
        let resource = &selection.served.resource;
        let entries = leases::renewed(state).filter(|entry| selection.includes(&entry.key));
        let rendered = entries.filter_map(|entry| verbs::handler_of(resource).render(state, resource, &entry));
        for lease in rendered.filter(|lease| lease.version <= revision) {
            if let Some(lease) = selection.select(Object::new(lease.value, revision)) {
                self.write_object(buffer, "MODIFIED", lease);
            }
        }
    }

    fn bookmark_object(&self, revision: u64) -> Value {
        let resource = &self.selection.served.resource;
        let version = version::encode(revision);
        json!({"kind": resource.kind, "apiVersion": resource.api_version(), "metadata": {"resourceVersion": version}})
    }
}

/// A server that stops ends its watches without an error, so that clients resume them instead of listing again.
fn end(reason: ApiError) -> Result<bool, Status> {
    if reason.code == ErrorCode::Unavailable {
        Ok(false)
    } else {
        Err(cluster_error(reason))
    }
}

fn write_event(buffer: &mut Vec<u8>, kind: &str, write_object: impl FnOnce(&mut Vec<u8>)) {
    for part in ["{\"type\":\"", kind, "\",\"object\":"] {
        buffer.extend_from_slice(part.as_bytes());
    }
    write_object(buffer);
    buffer.extend_from_slice(b"}\n");
}
