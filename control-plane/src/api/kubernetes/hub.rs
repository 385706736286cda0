//! Renders and encodes the events of a type once for all of its watchers on this server.
//!
//! **Invariant:** a hub never waits for a watcher. Its log is a bounded cache, and a watcher that is behind it reads the history itself.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use gantry_kube_objects::KubeKind;
use gantry_kube_translate::events;
use gantry_rpc::task;
use gantry_state::State;
use tokio::sync::watch;

use super::catalog::Served;
use super::history::{self, Event, Events, Mark};
use super::selection::CHUNK_BYTES;
use crate::context::Context;
use crate::context::watch_engine::Follower;

/// Encoded size of the events that a log keeps besides the newest ones.
const LOG_BYTES_MAX: usize = 1 << 20;

/// The running hubs, by API version and plural.
#[derive(Default)]
pub struct Hubs(Mutex<BTreeMap<(String, String), Weak<Hub>>>);

/// A handle that keeps a hub running.
pub struct Hub(watch::Receiver<Log>);

/// The recent events of a type.
pub struct Log {
    /// The log has all events after this position and up to `reached`.
    start: Mark,
    reached: Mark,
    events: VecDeque<Arc<Event>>,
    bytes: usize,
}

impl Hubs {
    /// Returns the hub of a type, and starts it if necessary.
    pub fn join(&self, context: &Arc<Context>, served: &Arc<Served>) -> Arc<Hub> {
        let key = (served.resource.api_version(), served.resource.plural.clone());
        let mut hubs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let running = hubs.get(&key).and_then(Weak::upgrade);
        if let Some(hub) = running.filter(|hub| hub.0.has_changed().is_ok()) {
            return hub;
        }
        hubs.retain(|_, hub| hub.strong_count() > 0);
        let state = context.raft.state();
        let (sender, receiver) = watch::channel(Log::starting_at(state.revision()));
        let sequence = (served.resource.built_in_kind() == KubeKind::Event).then(|| last_event(&state));
        task::spawn(run(context.clone(), served.clone(), sender, sequence));
        let hub = Arc::new(Hub(receiver));
        hubs.insert(key, Arc::downgrade(&hub));
        hub
    }
}

impl Hub {
    /// Returns a receiver that is notified of new events, and closed when the type changes or the server stops.
    pub fn subscribe(&self) -> watch::Receiver<Log> {
        self.0.clone()
    }
}

impl Log {
    const fn starting_at(revision: u64) -> Self {
        Self {
            start: Mark::end_of(revision),
            reached: Mark::end_of(revision),
            events: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Returns about one chunk of the events after a position; `None` if the log starts later.
    pub fn after(&self, mark: Mark) -> Option<Events> {
        if mark < self.start {
            return None;
        }
        let first = self.events.partition_point(|event| event.mark <= mark);
        let mut events: Vec<Arc<Event>> = Vec::new();
        let mut bytes = 0;
        for event in self.events.range(first..) {
            if bytes >= CHUNK_BYTES {
                let reached = events.last().map_or(mark, |last| last.mark);
                return Some((events, reached));
            }
            bytes += event.bytes();
            events.push(event.clone());
        }
        Some((events, self.reached.max(mark)))
    }

    /// Returns whether the log has events after a position.
    pub fn continues(&self, mark: Mark) -> bool {
        self.events.back().is_some_and(|last| last.mark > mark)
    }

    /// Returns the furthest position that a watcher at `mark` has reached. It is not woken by revisions without events.
    pub fn skip_empty(&self, mark: Mark) -> Mark {
        if mark < self.start || self.continues(mark) {
            return mark;
        }
        self.reached.max(mark)
    }

    /// Returns whether there are new events.
    fn append(&mut self, events: Vec<Arc<Event>>, reached: Mark) -> bool {
        self.reached = reached;
        if events.is_empty() {
            return false;
        }
        while self.bytes > LOG_BYTES_MAX
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= oldest.bytes();
            self.start = oldest.mark;
        }
        self.bytes += events.iter().map(|event| event.bytes()).sum::<usize>();
        self.events.extend(events);
        true
    }
}

/// Follows the history until the last watcher has left, the type has changed or the server stops. The cluster's own events are not in
/// the history, so a hub of events also follows those after `sequence`.
async fn run(context: Arc<Context>, served: Arc<Served>, log: watch::Sender<Log>, mut sequence: Option<u64>) {
    let mut follower = Follower::new(&context, &history::topics(&served.resource));
    if sequence.is_some() {
        follower = follower.with_every_revision();
    }
    let mut checked = 0;
    loop {
        let state = follower.state().await;
        let is_complete = advance(&context, &served, &state, &log, &mut sequence);
        if is_complete && served.is_outdated(&state, &mut checked) {
            return;
        }
        drop(state);
        if !is_complete {
            follower.continue_later().await;
        }
        tokio::select! {
            biased;
            () = log.closed() => return,
            result = follower.changed() => if result.is_err() { return },
        }
    }
}

/// Appends the next events, and returns whether the log has reached the state.
fn advance(
    context: &Context,
    served: &Served,
    state: &State,
    log: &watch::Sender<Log>,
    sequence: &mut Option<u64>,
) -> bool {
    let mark = log.borrow().reached;
    let Ok((mut changes, reached)) = history::events_after(context, served, state, mark) else {
        log.send_replace(Log::starting_at(state.revision()));
        return true;
    };
    let is_complete = reached >= Mark::end_of(state.revision());
    if let Some(sequence) = sequence.as_mut().filter(|_| is_complete) {
        let recorded = events::since(state, std::mem::replace(sequence, last_event(state)));
        changes.extend(history::creations(served, state, recorded));
    }
    log.send_if_modified(|log| log.append(changes, reached));
    is_complete
}

fn last_event(state: &State) -> u64 {
    state.events().next_back().map_or(0, |event| event.sequence)
}
