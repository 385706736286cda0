//! Past states, and the watch events between them. Objects are functions of the state, so an event is the difference between two
//! renderings.

use std::sync::{Arc, OnceLock};

use gantry_kube_objects::json::append;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_kube_translate::{Entry, ObjectKey, Source, verbs, version};
use gantry_raft::Topic;
use gantry_state::{Change, State};
use serde_json::{Value, json};

use super::catalog::Served;
use super::request::Request;
use crate::context::Context;
use crate::context::watch_engine::{self, offload};

/// Encoded size of the events after which [`events_after`] returns.
const STEP_BYTES: usize = 1 << 20;

/// The index from which the cluster's own events follow those of a transaction.
const RECORDED_INDEX: usize = 500_000;

/// A position in the events of a type. It can lie within a transaction, whose events may be too large to exist at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    revision: u64,
    index: usize,
}

/// The change of one object.
pub struct Event {
    /// The position just after it.
    pub mark: Mark,
    pub key: ObjectKey,
    /// `None` if it was created.
    pub before: Option<Encoded>,
    /// `None` if it was deleted.
    pub after: Option<Encoded>,
}

/// Consecutive events, and the position that they lead to.
pub type Events = (Vec<Arc<Event>>, Mark);

/// An object with the version of its event.
pub struct Encoded {
    pub json: Vec<u8>,
    pub labels: Value,
    /// Takes ten times the memory, and few watchers need it.
    parsed: OnceLock<Value>,
}

impl Mark {
    /// Returns the position after all events of a revision.
    pub const fn end_of(revision: u64) -> Self {
        Self {
            revision,
            index: usize::MAX,
        }
    }

    /// Returns the last revision whose events all precede the position.
    pub fn completed_revision(self) -> u64 {
        self.revision().unwrap_or(self.revision.saturating_sub(1))
    }

    /// Returns the revision, unless the position is within it.
    pub fn revision(self) -> Option<u64> {
        (self.index == usize::MAX).then_some(self.revision)
    }
}

impl Event {
    /// Returns the size of the encoded objects.
    pub fn bytes(&self) -> usize {
        let objects = self.before.iter().chain(&self.after);
        objects.map(|object| object.json.len()).sum()
    }
}

impl Encoded {
    fn new(mut object: Value) -> Self {
        let mut json = Vec::new();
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
        self.parsed.get_or_init(|| self.parse())
    }

    fn parse(&self) -> Value {
        serde_json::from_slice(&self.json).unwrap_or_default()
    }
}

/// Returns the events with their objects as the conversion webhook returns them. A hub never waits, so each watcher calls it.
pub async fn convert(context: &Context, served: &Served, events: Vec<Arc<Event>>) -> Result<Vec<Arc<Event>>, Status> {
    let mut objects = Vec::new();
    for event in &events {
        objects.push([
            event.before.as_ref().map(Encoded::parse),
            event.after.as_ref().map(Encoded::parse),
        ]);
    }
    let pending = objects.iter_mut().flatten().flatten().collect();
    served.convert(context, pending).await?;
    let converted = events.iter().zip(objects).map(|(event, [before, after])| Event {
        mark: event.mark,
        key: event.key.clone(),
        before: before.map(Encoded::new),
        after: after.map(Encoded::new),
    });
    Ok(converted.map(Arc::new).collect())
}

/// Returns the parts of the history that a type is rendered from.
pub fn topics(resource: &ResourceType) -> Vec<Topic> {
    let topic = |source: &Source| match *source {
        Source::Resources(kind) => Topic::Resources(kind),
        Source::Table(table) => Topic::Table(table),
    };
    verbs::handler_of(resource).sources().iter().map(topic).collect()
}

/// Returns the position of a client with the requested `resourceVersion`; `None` for any.
pub fn requested_mark(request: &Request) -> Result<Option<Mark>, Status> {
    match request.query.text("resourceVersion") {
        "" | "0" => Ok(None),
        text => {
            let decoded =
                version::decode(text).ok_or_else(|| Status::bad_request(format!("invalid resource version {text:?}")));
            let (revision, index) = decoded?;
            let index = index.unwrap_or(usize::MAX);
            Ok(Some(Mark { revision, index }))
        }
    }
}

/// Returns the last revision whose changes that client has all seen.
pub fn requested_revision(request: &Request) -> Result<Option<u64>, Status> {
    Ok(requested_mark(request)?.map(Mark::completed_revision))
}

/// Returns a linearizable state, or an error if the cluster has not reached `revision`, as after a restore.
pub async fn not_older_than(request: &Request, revision: Option<u64>) -> Result<State, Status> {
    let state = request.linearizable().await?;
    let Some(revision) = revision.filter(|revision| *revision > state.revision()) else {
        return Ok(state);
    };
    let requested = version::encode(revision);
    let current = version::encode(state.revision());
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
    state: State,
    revision: u64,
) -> Result<(State, Vec<Change>), Status> {
    let history = context.raft.resource_history();
    watch_engine::rewind(&history, &topics(resource), state, revision).ok_or_else(|| {
        let message = format!("too old resource version: {}", version::encode(revision));
        Status::new(410, "Expired", message)
    })
}

/// Returns the first events between `mark` and `state`.
pub fn events_after(context: &Context, served: &Served, state: &State, mark: Mark) -> Result<Events, Status> {
    let resource = &served.resource;
    let end = Mark::end_of(state.revision());
    if end <= mark {
        return Ok((Vec::new(), mark));
    }
    // The built-in objects have the first revision, and no event for their creation.
    if mark.revision <= 1 && mark.revision().is_none() {
        return Err(Status::new(410, "Expired", "too old resource version"));
    }
    let revision = mark.completed_revision();
    let (mut after, changes) = rewind(context, resource, state.clone(), revision)?;
    let mut comparison = Comparison::new(served, mark);
    let cut = offload(changes.len(), || {
        for transaction in changes.chunk_by(|left, right| left.revision == right.revision) {
            if comparison.bytes >= STEP_BYTES {
                return Some(Mark::end_of(after.revision()));
            }
            let before = after.clone();
            after.replay(transaction);
            let affected = |change: &Change| verbs::handler_of(resource).affected(&before, &after, resource, change);
            let entries: Vec<Entry> = transaction.iter().flat_map(affected).collect();
            let cut = offload(entries.len(), || comparison.compare(Some(&before), &after, entries));
            if cut.is_some() {
                return cut;
            }
        }
        None
    });
    Ok((comparison.events, cut.unwrap_or(end)))
}

/// Returns the creations of entries that are not in the history, as the last events of `state`.
pub fn creations(served: &Served, state: &State, entries: Vec<Entry>) -> Vec<Arc<Event>> {
    let mut comparison = Comparison {
        first_index: RECORDED_INDEX,
        bytes_max: usize::MAX,
        ..Comparison::new(served, Mark::end_of(0))
    };
    comparison.compare(None, state, entries);
    comparison.events
}

/// Collects the events after a position.
struct Comparison<'a> {
    served: &'a Served,
    start: Mark,
    first_index: usize,
    bytes_max: usize,
    events: Vec<Arc<Event>>,
    bytes: usize,
}

/// An event that is not yet encoded.
type Difference = (Mark, ObjectKey, Option<Value>, Option<Value>);

impl<'a> Comparison<'a> {
    const fn new(served: &'a Served, start: Mark) -> Self {
        Self {
            served,
            start,
            first_index: 0,
            bytes_max: STEP_BYTES,
            events: Vec::new(),
            bytes: 0,
        }
    }

    /// Adds the events of the entries between two states. Without `before`, they are all new. Returns where it has stopped if they
    /// are too large.
    fn compare(&mut self, before: Option<&State>, after: &State, mut entries: Vec<Entry>) -> Option<Mark> {
        entries.sort_unstable();
        entries.dedup();
        let served = self.served;
        let resource = &served.resource;
        let revision = after.revision();
        // Only the last event has the version of the whole transaction, so each is encoded when the next one is found.
        let mut last: Option<Difference> = None;
        let handler = verbs::handler_of(resource);
        let mut render_before = before.map(|state| handler.renderer(state, resource));
        let mut render_after = handler.renderer(after, resource);
        for (position, same) in entries.chunk_by(|left, right| left.key == right.key).enumerate() {
            // An object that is replaced has two events, and so may one that is deleted.
            let index = self.first_index + 2 * position;
            let marks = [index, index + 1].map(|index| Mark { revision, index });
            if marks[1] <= self.start {
                continue;
            }
            let old = render_before.as_mut().and_then(|render| same.iter().find_map(render));
            let new = same.iter().find_map(&mut render_after);
            let steps = match (old.map(|old| old.value), new.map(|new| new.value)) {
                (old, new) if old == new => continue,
                (Some(old), Some(new)) if old.at("metadata.uid") != new.at("metadata.uid") => {
                    vec![(Some(old), None), (None, Some(new))]
                }
                (Some(old), None) => match before.and_then(|before| handler.last_rendering(before, after, &old)) {
                    Some(last) => vec![(Some(old), Some(last.clone())), (Some(last), None)],
                    None => vec![(Some(old), None)],
                },
                step => vec![step],
            };
            for (mark, (old, new)) in marks.into_iter().zip(steps) {
                if mark > self.start
                    && let Some(earlier) = last.replace((mark, same[0].key.clone(), old, new))
                {
                    let reached = earlier.0;
                    self.push(earlier, &version::encode_partial(revision, reached.index));
                    if self.bytes >= self.bytes_max {
                        return Some(reached);
                    }
                }
            }
        }
        if let Some(last) = last {
            self.push(last, &version::encode(revision));
        }
        None
    }

    fn push(&mut self, (mark, key, before, after): Difference, version: &str) {
        let encode = |mut object: Value| {
            object.set("metadata.resourceVersion", version);
            Encoded::new(self.served.present(object))
        };
        let event = Event {
            mark,
            key,
            before: before.map(encode),
            after: after.map(encode),
        };
        self.bytes += event.bytes();
        self.events.push(Arc::new(event));
    }
}
