//! `Resources.Watch`: streams the changes of selected resources from a version.
//!
//! **Invariant:** a watch sends every selected change after its version once and in order, or fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gantry_proto::api::{self, EventType, WatchEvent};
use gantry_raft::ResourceHistory;
use gantry_rpc::status::{from_error, version_too_old};
use gantry_state::{Change, Key, Object, State};
use prost::Message;
use tonic::Status;

use super::selection::{Position, Selection};
use super::views::{View, versioned};
use crate::context::Context;
use crate::context::current_call::Call;
use crate::context::watch_engine::{Follower, Outbox, ResponseStream, Wake, ticks};

/// Number of changes that a watch reads from the history at once, and of events that it buffers.
const BATCH_MAX: usize = 16;

/// Number of resources of the initial state that are encoded at once.
const INITIAL_PAGE_SIZE: usize = 500;

const BOOKMARK_INTERVAL_MS_DEFAULT: u32 = 10_000;
const BOOKMARK_INTERVAL_MS_MIN: u32 = 100;
const BOOKMARK_INTERVAL_MS_MAX: u32 = 60_000;

struct Watch {
    selection: Selection,
    follower: Follower,
    history: Arc<ResourceHistory>,
    /// Every selected change up to this version has been sent.
    version: u64,
    is_shared_only: bool,
    call: Option<Arc<Call>>,
    events: Outbox<WatchEvent>,
}

/// Starts a watch.
pub async fn start(context: &Arc<Context>, request: api::WatchRequest) -> Result<ResponseStream<WatchEvent>, Status> {
    let view = View::at(&context.raft, request.resource_version).await?;
    let query = api::ListRequest {
        kind: request.kind,
        namespace: request.namespace,
        label_selector: request.label_selector,
        field_selector: request.field_selector,
        generic_type: request.generic_type,
        include_secret_values: request.include_secret_values,
        ..api::ListRequest::default()
    };
    let selection = Selection::new(&view.state, &query).map_err(|error| from_error(&error))?;
    let retained = view.history.after(&selection.topics(), view.version, 1);
    retained.ok_or_else(|| version_too_old(view.version))?;
    let initial = request
        .send_initial_state
        .then(|| view.rewound(query.kind()))
        .transpose()?;
    let interval_ms = match request.bookmark_interval_ms {
        0 => BOOKMARK_INTERVAL_MS_DEFAULT,
        requested => requested.clamp(BOOKMARK_INTERVAL_MS_MIN, BOOKMARK_INTERVAL_MS_MAX),
    };
    Ok(Outbox::spawn(BATCH_MAX, |events| {
        let watch = Watch {
            follower: Follower::new(context, &selection.topics()),
            selection: selection.without_implicit(),
            history: view.history.clone(),
            version: view.version,
            is_shared_only: view.is_shared_only,
            call: view.call.clone(),
            events,
        };
        watch.run(initial, Duration::from_millis(interval_ms.into()))
    }))
}

impl Watch {
    /// Runs until the watch fails.
    async fn run(mut self, initial: Option<View>, bookmark_interval: Duration) -> Result<(), Status> {
        if let Some(view) = initial {
            self.send_initial_state(&view).await?;
        }
        self.send_bookmark().await?;
        let mut bookmarks = ticks(bookmark_interval);
        let mut wake = Wake::Changed;
        loop {
            self.send_changes().await?;
            if wake == Wake::Heartbeat {
                self.send_bookmark().await?;
            }
            wake = self.follower.next(&mut bookmarks).await?;
        }
    }

    /// Sends the events of one batch.
    async fn send_changes(&mut self) -> Result<(), Status> {
        let retained = self.history.after(&self.selection.topics(), self.version, BATCH_MAX);
        let (changes, reached) = retained.ok_or_else(|| version_too_old(self.version))?;
        let state = self.follower.state_with(reached).await;
        let events = self.events_of(state, &changes);
        let _held = self.events.reserve(events.iter().map(Message::encoded_len).sum())?;
        for event in events {
            self.events.send(event).await?;
        }
        self.version = reached;
        if changes.len() >= BATCH_MAX {
            self.follower.continue_later().await;
        }
        Ok(())
    }

    async fn send_initial_state(&self, view: &View) -> Result<(), Status> {
        let mut after = Position::default();
        loop {
            let page = self.selection.page(view, &after, INITIAL_PAGE_SIZE);
            let bytes = page.resources.iter().map(|(_, resource)| resource.encoded_len()).sum();
            let _held = self.events.reserve(bytes)?;
            for (position, resource) in page.resources {
                self.events.send(event(EventType::Added, resource)).await?;
                after = position;
            }
            if !page.has_more {
                return Ok(());
            }
        }
    }

    /// Returns the events of whole transactions. Only the last event of each has a version to resume from.
    fn events_of(&self, state: State, changes: &[Change]) -> Vec<WatchEvent> {
        let mut view = View {
            version: self.version,
            is_shared_only: self.is_shared_only,
            call: self.call.clone(),
            state,
            history: self.history.clone(),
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
        self.events.send(bookmark).await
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
