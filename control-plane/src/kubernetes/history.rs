//! Past states, and the watch events between them. Objects are functions of the state, so an event is the difference between two
//! renderings.

use std::sync::{Arc, OnceLock};

use gantry_kube_objects::{Json, ResourceType, Status, convert};
use gantry_kube_translate::{Entry, ObjectKey, Source, handler, version};
use gantry_raft::Topic;
use gantry_state::{Change, State};
use serde_json::{Value, json};
use tokio::runtime::{Handle, RuntimeFlavor};

use super::request::Request;
use super::response::append;
use super::selection::BATCH_MAX;
use crate::context::Context;

/// Encoded size of the events after which [`events_after`] returns.
const STEP_BYTES: usize = 1 << 20;

/// The events of one transaction.
pub struct Batch {
    pub revision: u64,
    pub events: Vec<Event>,
}

/// The change of one object.
pub struct Event {
    pub key: ObjectKey,
    /// `None` if it was created.
    pub before: Option<Encoded>,
    /// `None` if it was deleted.
    pub after: Option<Encoded>,
}

/// An object with the version of its event.
pub struct Encoded {
    pub json: Vec<u8>,
    pub labels: Value,
    /// Takes ten times the memory, and few watchers need it.
    parsed: OnceLock<Value>,
}

impl Batch {
    /// Returns the size of the encoded objects.
    pub fn bytes(&self) -> usize {
        let objects = self
            .events
            .iter()
            .flat_map(|event| event.before.iter().chain(&event.after));
        objects.map(|object| object.json.len()).sum()
    }
}

impl Encoded {
    /// Encodes an object that is in its storage version.
    fn new(resource: &ResourceType, mut object: Value, version: &str) -> Self {
        object.set("metadata.resourceVersion", version);
        let (mut object, mut json) = (convert::from_storage(resource, object), Vec::new());
        append(&mut json, &object);
        json.shrink_to_fit();
        Self {
            json,
            labels: object.at_mut("metadata.labels").take(),
            parsed: OnceLock::new(),
        }
    }

    /// Returns the object.
    pub fn value(&self) -> &Value {
        self.parsed
            .get_or_init(|| serde_json::from_slice(&self.json).unwrap_or_default())
    }
}

/// Returns the parts of the history that a type is rendered from.
pub fn topics(resource: &ResourceType) -> Vec<Topic> {
    let topic = |source: &Source| match *source {
        Source::Resources(kind) => Topic::Resources(kind),
        Source::Table(table) => Topic::Table(table),
    };
    handler::of(resource).sources().iter().map(topic).collect()
}

/// Returns the last revision whose changes a client with the requested `resourceVersion` has all seen; `None` for any.
pub fn requested_revision(request: &Request) -> Result<Option<u64>, Status> {
    match request.query.text("resourceVersion") {
        "" | "0" => Ok(None),
        text => {
            let decoded =
                version::decode(text).ok_or_else(|| Status::bad_request(format!("invalid resource version {text:?}")));
            let (revision, is_complete) = decoded?;
            Ok(Some(revision.saturating_sub((!is_complete).into())))
        }
    }
}

/// Returns a linearizable state, or an error if the cluster has not reached `revision`, as after a restore.
pub async fn not_older_than(request: &Request, revision: Option<u64>) -> Result<State, Status> {
    let state = request.linearizable().await?;
    let Some(revision) = revision.filter(|revision| *revision > state.revision()) else {
        return Ok(state);
    };
    let (requested, current) = (version::encode(revision), version::encode(state.revision()));
    let message = format!("Timeout: Too large resource version: {requested}, current: {current}");
    let mut status = Status::new(504, "Timeout", message);
    let cause = json!({"reason": "ResourceVersionTooLarge", "message": "Too large resource version"});
    status.details.set("causes", vec![cause]);
    Err(status)
}

/// Returns the state from which a type renders as it did at `revision`, and the changes that lead from there to `state`.
pub fn rewind(
    context: &Context,
    resource: &ResourceType,
    mut state: State,
    revision: u64,
) -> Result<(State, Vec<Change>), Status> {
    let retained = context
        .raft
        .resource_history()
        .after(&topics(resource), revision, usize::MAX);
    let (mut changes, _) = retained.ok_or_else(|| {
        let message = format!("too old resource version: {}", version::encode(revision));
        Status::new(410, "Expired", message)
    })?;
    changes.truncate(changes.partition_point(|change| change.revision <= state.revision()));
    offload(changes.len(), || state.rewind(&changes, revision));
    Ok((state, changes))
}

/// Returns the first events between `revision` and `state`, and the revision that they lead to.
pub fn events_after(
    context: &Context,
    resource: &ResourceType,
    state: &State,
    revision: u64,
) -> Result<(Vec<Arc<Batch>>, u64), Status> {
    if state.revision() <= revision {
        return Ok((Vec::new(), revision));
    }
    let (mut after, changes) = rewind(context, resource, state.clone(), revision)?;
    Ok(offload(changes.len(), || {
        let (mut batches, mut bytes) = (Vec::new(), 0);
        for transaction in changes.chunk_by(|left, right| left.revision == right.revision) {
            if bytes >= STEP_BYTES {
                return (batches, after.revision());
            }
            let before = after.clone();
            after.replay(transaction);
            let affected = |change: &Change| handler::of(resource).affected(&before, &after, resource, change);
            let entries: Vec<Entry> = transaction.iter().flat_map(affected).collect();
            let batch = offload(entries.len(), || compare(resource, Some(&before), &after, entries));
            bytes += batch.bytes();
            batches.extend((!batch.events.is_empty()).then(|| Arc::new(batch)));
        }
        (batches, state.revision())
    }))
}

/// Returns the events of the entries between two states. Without `before`, they are all new.
pub fn compare(resource: &ResourceType, before: Option<&State>, after: &State, mut entries: Vec<Entry>) -> Batch {
    entries.sort_unstable();
    entries.dedup();
    let (revision, partial) = (after.revision(), version::encode_partial(after.revision()));
    let event = |(key, before, after): (ObjectKey, Option<Value>, Option<Value>), version: &str| Event {
        key,
        before: before.map(|object| Encoded::new(resource, object, version)),
        after: after.map(|object| Encoded::new(resource, object, version)),
    };
    // Only the last event has the version of the whole transaction, so each is encoded when the next one is found.
    let (mut events, mut last) = (Vec::new(), None);
    let handler = handler::of(resource);
    let mut render_before = before.map(|state| handler.renderer(state, resource));
    let mut render_after = handler.renderer(after, resource);
    for same in entries.chunk_by(|left, right| left.key == right.key) {
        let old = render_before.as_mut().and_then(|render| same.iter().find_map(render));
        let new = same.iter().find_map(&mut render_after);
        let steps = match (old.map(|old| old.value), new.map(|new| new.value)) {
            (old, new) if old == new => continue,
            (Some(old), Some(new)) if old.at("metadata.uid") != new.at("metadata.uid") => {
                vec![(Some(old), None), (None, Some(new))]
            }
            step => vec![step],
        };
        for (old, new) in steps {
            let earlier = last.replace((same[0].key.clone(), old, new));
            events.extend(earlier.map(|earlier| event(earlier, &partial)));
        }
    }
    events.extend(last.map(|last| event(last, &version::encode(revision))));
    Batch { revision, events }
}

/// Runs work on `count` objects. If they are many, another thread takes over the async worker.
fn offload<T>(count: usize, work: impl FnOnce() -> T) -> T {
    if count <= BATCH_MAX || Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return work();
    }
    tokio::task::block_in_place(work)
}
