//! `Resources.Watch`: streams the changes of selected resources from a version.
//!
//! **Invariant:** a watch is a position in the server's shared history. It sends every selected change after that position
//! once and in order, or fails; a client that reads too slowly falls out of the history instead of filling a queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::{self, EventType, WatchEvent};
use gantry_rpc::limiter::Reservation;
use gantry_rpc::status::{from_error, version_too_old};
use gantry_rpc::task;
use gantry_state::{Change, Key, Object};
use prost::Message;
use tokio::time::MissedTickBehavior;
use tonic::Status;

use super::selection::{Position, Selection};
use super::views::{View, versioned};
use crate::context::Context;
use crate::operations::ResponseStream;
use crate::operations::outbox::Outbox;

/// Number of changes that a watch reads from the history at once, and of events that it buffers.
const BATCH_MAX: usize = 16;

/// Number of resources of the initial state that are encoded at once.
const INITIAL_PAGE_SIZE: usize = 500;

const BOOKMARK_INTERVAL_MS_DEFAULT: u32 = 10_000;
const BOOKMARK_INTERVAL_MS_MIN: u32 = 100;
const BOOKMARK_INTERVAL_MS_MAX: u32 = 60_000;

struct Watch {
    context: Arc<Context>,
    selection: Selection,
    /// Every selected change up to this version has been sent.
    version: u64,
    is_shared_only: bool,
    bookmark_interval: Duration,
    events: Outbox<WatchEvent>,
}

/// Starts a watch.
pub async fn start(context: &Arc<Context>, request: api::WatchRequest) -> Result<ResponseStream<WatchEvent>, Status> {
    let view = View::at(&context.raft, request.resource_version).await?;
    let scope = (request.kind(), request.namespace.as_str());
    let selection = Selection::new(
        &view.state,
        scope,
        &request.label_selector,
        request.field_selector.as_ref(),
    );
    let selection = selection
        .and_then(|selection| selection.with_options(request.generic_type.as_ref(), request.include_secret_values));
    let selection = selection.map_err(|error| from_error(&error))?;
    let retained = view.history.after(&selection.topics(), view.version, 1);
    retained.ok_or_else(|| version_too_old(view.version))?;
    let interval_ms = match request.bookmark_interval_ms {
        0 => BOOKMARK_INTERVAL_MS_DEFAULT,
        requested => requested.clamp(BOOKMARK_INTERVAL_MS_MIN, BOOKMARK_INTERVAL_MS_MAX),
    };
    let (events, response) = Outbox::<WatchEvent>::new(BATCH_MAX);
    let mut watch = Watch {
        context: context.clone(),
        selection: selection.without_implicit(),
        version: view.version,
        is_shared_only: view.is_shared_only,
        bookmark_interval: Duration::from_millis(u64::from(interval_ms)),
        events: events.clone(),
    };
    let initial = request.send_initial_state.then_some(view);
    task::spawn(async move {
        let ended = watch.run(initial).await;
        drop(watch);
        if let Err(status) = ended {
            events.fail_with(status).await;
        }
    });
    Ok(response)
}

impl Watch {
    /// Runs until the client disconnects or the watch fails.
    async fn run(&mut self, initial: Option<View>) -> Result<(), Status> {
        if let Some(view) = initial {
            self.send_initial_state(&view).await?;
        }
        let history = self.context.raft.resource_history();
        let topics = self.selection.topics();
        let mut changed = history.subscribe(&topics);
        let mut applied = self.context.raft.revision();
        let mut bookmarks = tokio::time::interval(self.bookmark_interval);
        bookmarks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        bookmarks.reset();
        self.send_bookmark().await?;
        let mut is_bookmark_due = false;
        loop {
            if changed.has_changed().is_err() {
                let error = ApiError::new(ErrorCode::Unavailable, "watch", "server is shutting down");
                return Err(from_error(&error));
            }
            changed.mark_unchanged();
            let retained = history.after(&topics, self.version, BATCH_MAX);
            let (changes, reached) = retained.ok_or_else(|| version_too_old(self.version))?;
            // The history is written just before the state is published.
            drop(applied.wait_for(|revision| *revision >= reached).await);
            let events = self.events_of(&changes);
            let held = self.reserve(events.iter().map(Message::encoded_len).sum())?;
            for event in events {
                self.send(event).await?;
            }
            drop(held);
            self.version = reached;
            if std::mem::take(&mut is_bookmark_due) {
                self.send_bookmark().await?;
            }
            if changes.len() >= BATCH_MAX {
                tokio::task::yield_now().await;
                continue;
            }
            drop(changes);
            is_bookmark_due = tokio::select! {
                () = self.events.closed() => return Ok(()),
                _ = changed.changed() => false,
                _ = bookmarks.tick() => true,
            };
            if is_bookmark_due {
                // A server that is cut off from the majority ends its watches, so that their clients move to another.
                let confirmed = self.context.raft.linearizable().await;
                confirmed.map_err(|error| from_error(&ApiError::from(error)))?;
            }
        }
    }

    async fn send_initial_state(&self, view: &View) -> Result<(), Status> {
        let earlier = self.selection.undo(view)?;
        let mut after = Position::default();
        loop {
            let page = self.selection.page(view, &earlier, &after, INITIAL_PAGE_SIZE);
            let _held = self.reserve(page.resources.iter().map(|(_, resource)| resource.encoded_len()).sum())?;
            for (position, resource) in page.resources {
                self.send(event(EventType::Added, resource)).await?;
                after = position;
            }
            if !page.has_more {
                return Ok(());
            }
        }
    }

    /// Returns the events of whole transactions. Only the last event of each has a version to resume from.
    fn events_of(&self, changes: &[Change]) -> Vec<WatchEvent> {
        let mut view = View {
            version: self.version,
            is_shared_only: self.is_shared_only,
            state: self.context.raft.state(),
            history: self.context.raft.resource_history(),
        };
        let mut events = Vec::new();
        for transaction in changes.chunk_by(|left, right| left.revision == right.revision) {
            let keys: BTreeSet<&Key> = transaction.iter().map(|change| &change.key).collect();
            // The change of a service includes that of its status.
            let is_included =
                |change: &Change| matches!(change.key, Key::Status(id) if keys.contains(&Key::Service(id)));
            let distinct = transaction.iter().filter(|change| !is_included(change));
            let mut own: Vec<WatchEvent> = distinct.flat_map(|change| self.diff(&mut view, change)).collect();
            if let Some(last) = own.last_mut() {
                last.resource_version = transaction[0].revision;
            }
            events.append(&mut own);
        }
        events
    }

    /// Compares the selected resources of one object before and after a change. A view that is unchanged has no event.
    fn diff(&self, view: &mut View, change: &Change) -> Vec<WatchEvent> {
        let mut selected = |version: u64, object: &Option<Arc<Object>>| -> BTreeMap<Position, api::Resource> {
            view.version = version;
            let object = match change.key {
                Key::Status(id) => view.get(&Key::Service(id)).map(|stored| stored.object),
                _ => object.clone(),
            };
            let resources = object.map(|object| self.selection.select(view, &object));
            resources.into_iter().flatten().collect()
        };
        let mut removed = selected(change.revision - 1, &change.before);
        let mut changed = Vec::new();
        for (position, resource) in selected(change.revision, &change.after) {
            match removed.remove(&position) {
                None => changed.push((EventType::Added, resource)),
                Some(before) if before == resource && !matches!(change.key, Key::Resource(_)) => {}
                Some(_) => changed.push((EventType::Modified, resource)),
            }
        }
        let deleted = removed.into_values().map(|resource| (EventType::Deleted, resource));
        let all = deleted.chain(changed);
        all.map(|(event_type, resource)| event(event_type, versioned(resource, change.revision)))
            .collect()
    }

    async fn send_bookmark(&self) -> Result<(), Status> {
        let bookmark = WatchEvent {
            r#type: EventType::Bookmark.into(),
            resource: None,
            resource_version: self.version,
        };
        self.send(bookmark).await
    }

    async fn send(&self, event: WatchEvent) -> Result<(), Status> {
        let is_connected = self.events.send(event).await.map_err(|error| from_error(&error))?;
        let disconnected = || Status::cancelled("the client has disconnected");
        is_connected.then_some(()).ok_or_else(disconnected)
    }

    fn reserve(&self, encoded_bytes: usize) -> Result<Reservation, Status> {
        self.events.reserve(encoded_bytes).map_err(|error| from_error(&error))
    }
}

/// Returns an event without a version to resume from.
fn event(event_type: EventType, resource: api::Resource) -> WatchEvent {
    WatchEvent {
        r#type: event_type.into(),
        resource: Some(resource),
        resource_version: 0,
    }
}
