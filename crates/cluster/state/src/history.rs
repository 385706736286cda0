//! The event history. Most events are replica transitions, and in a busy cluster most of those are dropped unread, so
//! they are formatted lazily.

use std::sync::Arc;

use gantry_model::event::{Event, EventKind};
use gantry_model::object::{Replica, StopCause};
use gantry_model::phase::Phase;
use gantry_model::{ObjectKind, Timestamp};
use imbl::{OrdMap, Vector};

use crate::{NewEvent, Object};

/// Maximum number of events kept; older ones are dropped. 10,000 events of about 200 bytes take 2 MB and cover days in
/// a quiet cluster.
pub const EVENTS_KEPT: usize = 10_000;

/// A bounded event log. Clones are cheap and independent.
#[derive(Debug, Clone, Default)]
pub(crate) struct History {
    entries: Vector<(Timestamp, Entry)>,
    /// Total number of events recorded, which is also the last sequence number.
    recorded: u64,
    /// The sequence number of the last removal of each namespace. It may be that of an event that has been dropped.
    removals: OrdMap<String, u64>,
}

#[derive(Debug, Clone)]
pub(crate) enum Entry {
    Event(Arc<NewEvent>),
    /// A replica at the time it entered a new phase, with its node if the transition was its placement.
    Transition {
        replica: Arc<Object>,
        node: Option<Arc<Object>>,
    },
}

impl History {
    /// Restores a history from the most recent of `recorded` events.
    pub(crate) fn from_events(events: Vec<Event>, recorded: u64) -> Self {
        let to_entry = |event: Event| {
            let mut new = NewEvent::new(event.object, event.kind, event.message);
            new.actor = event.actor;
            new.related = event.related;
            (event.at, Entry::Event(Arc::new(new)))
        };
        let mut history = Self {
            recorded: recorded.saturating_sub(events.len() as u64),
            ..Self::default()
        };
        for (at, entry) in events.into_iter().map(to_entry) {
            history.record(at, entry);
        }
        history
    }

    pub(crate) const fn recorded(&self) -> u64 {
        self.recorded
    }

    pub(crate) fn record(&mut self, at: Timestamp, entry: Entry) {
        if let Entry::Event(event) = &entry
            && event.kind == EventKind::Removed
            && event.object.kind == ObjectKind::Namespace
        {
            let first = self.first();
            let removals = std::mem::take(&mut self.removals).into_iter();
            self.removals = removals.filter(|(_, sequence)| *sequence >= first).collect();
            self.removals.insert(event.object.name.to_string(), self.recorded + 1);
        }
        self.recorded += 1;
        self.entries.push_back((at, entry));
        while self.entries.len() > EVENTS_KEPT {
            self.entries.pop_front();
        }
    }

    /// Returns when a namespace was last removed, for as long as that event is kept. All earlier events are dropped before it.
    pub(crate) fn namespace_removed_at(&self, name: &str) -> Option<Timestamp> {
        let index = self.removals.get(name)?.checked_sub(self.first())?;
        self.entries.get(usize::try_from(index).ok()?).map(|(at, _)| *at)
    }

    /// Sets the actor of the events after sequence number `after`, except for replica transitions.
    pub(crate) fn set_actor(&mut self, after: u64, actor: &str) {
        let count = usize::try_from(self.recorded - after).unwrap_or(usize::MAX);
        for index in self.entries.len().saturating_sub(count)..self.entries.len() {
            if let Some((_, Entry::Event(event))) = self.entries.get_mut(index) {
                actor.clone_into(&mut Arc::make_mut(event).actor);
            }
        }
    }

    /// Returns the latest time of any event.
    pub(crate) fn latest_time(&self) -> Timestamp {
        self.entries.iter().map(|(at, _)| *at).max().unwrap_or_default()
    }

    /// Gives each event that is ahead of `now` the time of the next one that is not, so that the times ascend like the events.
    pub(crate) fn reset_future_times(&mut self, now: Timestamp) {
        let mut next = now;
        for (at, _) in self.entries.iter_mut().rev() {
            match at.is_ahead_of(now) {
                true => *at = next,
                false => next = *at,
            }
        }
    }

    /// Returns the events, oldest first.
    pub(crate) fn events(&self) -> impl DoubleEndedIterator<Item = Event> {
        let first = self.first();
        let entries = self.entries.iter().enumerate();
        entries.filter_map(move |(index, (at, entry))| entry.numbered(first + index as u64, *at))
    }

    /// See [`crate::State::event`].
    pub(crate) fn event(&self, sequence: u64) -> Option<(Event, Option<&Replica>)> {
        let (at, entry) = self
            .entries
            .get(usize::try_from(sequence.checked_sub(self.first())?).ok()?)?;
        let replica = match entry {
            Entry::Transition { replica, .. } => replica.as_replica(),
            Entry::Event(_) => None,
        };
        Some((entry.numbered(sequence, *at)?, replica))
    }

    /// Returns the sequence number of the oldest event.
    fn first(&self) -> u64 {
        (self.recorded + 1).saturating_sub(self.entries.len() as u64)
    }
}

impl Entry {
    fn numbered(&self, sequence: u64, at: Timestamp) -> Option<Event> {
        let event = self.to_event()?;
        Some(Event {
            sequence,
            at,
            object: event.object,
            kind: event.kind,
            message: event.message,
            actor: event.actor,
            related: event.related,
        })
    }

    fn to_event(&self) -> Option<NewEvent> {
        match self {
            Self::Event(event) => Some(NewEvent::clone(event)),
            Self::Transition { replica, node } => {
                let replica = replica.as_replica()?;
                Some(NewEvent::new(
                    replica.reference(),
                    replica.observed.phase.into(),
                    message(replica, node.as_deref()),
                ))
            }
        }
    }
}

fn message(replica: &Replica, node: Option<&Object>) -> String {
    let observed = &replica.observed;
    let is_placement = observed.message.is_empty() && observed.phase == Phase::Assigned;
    // The node reports only how the containers have exited.
    let is_preempted = observed.phase.is_terminal() && replica.desired_reason.is(StopCause::Preempted);
    match (replica.node.filter(|_| is_placement), node) {
        (Some(_), Some(Object::Node(node))) => format!("placed on {}", node.name),
        (Some(id), _) => format!("placed on {id}"),
        (None, _) if is_preempted && observed.message.is_empty() => replica.desired_reason.to_string(),
        (None, _) if is_preempted => format!("{}; {}", replica.desired_reason, observed.message),
        (None, _) => observed.message.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::ObjectRef;

    use super::*;

    #[test]
    fn the_removal_of_a_namespace_is_known_while_its_event_is_kept_also_after_a_restore() {
        let entry = |kind, name| {
            let event = NewEvent::new(ObjectRef::new(kind, name), EventKind::Removed, "");
            Entry::Event(Arc::new(event))
        };
        let mut history = History::default();
        history.record(Timestamp(1), entry(ObjectKind::Namespace, "bank"));
        history.record(Timestamp(2), entry(ObjectKind::Namespace, "shop"));
        for _ in 1..EVENTS_KEPT {
            history.record(Timestamp(3), entry(ObjectKind::Node, "bank"));
        }
        let restored = History::from_events(history.events().collect(), history.recorded());
        for history in [history, restored] {
            assert_eq!(history.recorded(), EVENTS_KEPT as u64 + 1);
            assert_eq!(history.namespace_removed_at("shop"), Some(Timestamp(2)));
            assert_eq!(history.namespace_removed_at("bank"), None);
        }
    }
}
