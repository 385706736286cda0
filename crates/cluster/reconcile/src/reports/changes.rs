//! Finds the changes that may explain what a service's clients have seen. Being just before a problem does not prove that one is its cause.

use gantry_model::event::{Event, EventKind};
use gantry_model::object::Service;
use gantry_model::{DurationMs, Name, ObjectKind, Timestamp};
use gantry_state::State;

/// How long before a problem a change is still mentioned.
const RELATED_MAX: DurationMs = DurationMs::secs(3600);

/// A release that precedes a problem by less is named even if other events lie between them, since those follow from it.
const ROLLOUT_MAX: DurationMs = DurationMs::secs(600);

/// The marks of one chart, as `usage.proto` states it.
const MARKS_MAX: usize = 100;

/// A change in a chart.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    /// When it happened.
    pub at: Timestamp,
    /// What it was.
    pub text: String,
    /// The revision of the service that began with it, or 0.
    pub revision: u32,
}

/// Returns the releases of a namespace, or the revisions of one of its services, and the scaling since a time. The oldest comes first.
#[must_use]
pub fn marks(state: &State, namespace: &Name, service: Option<&Service>, since: Timestamp) -> Vec<Mark> {
    let mark = |at, text, revision| Mark { at, text, revision };
    let mut marks = match service {
        Some(service) => Vec::from_iter(state.revisions_of(service.id).map(|revision| {
            let text = format!("revision {} ({})", revision.number, revision.cause);
            mark(revision.created_at, text, revision.number)
        })),
        None => Vec::from_iter(
            state
                .releases(namespace)
                .map(|release| mark(release.created_at, format!("release {}", release.number), 0)),
        ),
    };
    let recent = state.events().rev().take_while(|event| event.at >= since);
    let scaling = recent.filter(|event| {
        is_scaling(event)
            && event.object.namespace.as_str() == namespace.as_str()
            && service.is_none_or(|service| event.object.name.as_str() == service.name.as_str())
    });
    let scaling = scaling.take(MARKS_MAX.saturating_sub(marks.len()));
    marks.extend(scaling.map(|event| mark(event.at, format!("{}: {}", event.object.name, event.message), 0)));
    marks.retain(|mark| mark.at >= since);
    marks.sort();
    marks
}

/// A manual change of the count is an update that starts no rollout.
fn is_scaling(event: &Event) -> bool {
    event.object.kind == ObjectKind::Service
        && matches!(
            event.kind,
            EventKind::Updated | EventKind::Scaled | EventKind::Autoscaled
        )
}

/// Names the release or the event just before a problem of a service, such as `12s after release 7 by ann`. The problem began
/// between `since` and `latest`.
#[must_use]
pub fn preceding_change(state: &State, service: &Service, since: Timestamp, latest: Timestamp) -> Option<String> {
    let is_related = |at: Timestamp| at <= latest && since.since(at) <= RELATED_MAX;
    let release = state
        .releases(&service.namespace)
        .rfind(|release| is_related(release.created_at));
    let release = release.map(|release| {
        (
            release.created_at,
            format!("release {} by {}", release.number, release.author),
        )
    });
    let revision = state
        .revisions_of(service.id)
        .filter(|revision| is_related(revision.created_at))
        .last();
    let revision = revision.map(|revision| {
        (
            revision.created_at,
            format!("revision {} ({})", revision.number, revision.cause),
        )
    });
    // A release creates its revisions at the same time, and is the name that users know.
    let deployed = revision.into_iter().chain(release).max_by_key(|(at, _)| at.0 / 1000);
    let recent = state
        .events()
        .rev()
        .take_while(|event| since.since(event.at) <= RELATED_MAX);
    let mut events = recent.filter(|event| event.at <= latest && may_affect(state, service, event));
    let event = events
        .next()
        .map(|event| (event.at, format!("the event '{}' of {}", event.kind, event.object)));
    let (at, change) = match deployed {
        Some((at, change)) if since.since(at) <= ROLLOUT_MAX => (at, change),
        deployed => deployed.into_iter().chain(event).max_by_key(|(at, _)| *at)?,
    };
    Some(match since.since(at).0 / 1000 {
        0 => format!("just after {change}"),
        seconds => format!("{} after {change}", DurationMs::secs(seconds)),
    })
}

/// Returns whether an event is a failure or a change in the service's namespace, or on a node of the service.
fn may_affect(state: &State, service: &Service, event: &Event) -> bool {
    let is_notable = matches!(
        event.kind,
        EventKind::Failed
            | EventKind::Lost
            | EventKind::Restarted
            | EventKind::Updated
            | EventKind::Scaled
            | EventKind::Switchover
            | EventKind::Promoted
            | EventKind::Down
            | EventKind::ShutDown
            | EventKind::Drain
            | EventKind::DiskPressure
            | EventKind::MemoryPressure
    ) || (event.kind == EventKind::Stopped && event.object.kind == ObjectKind::Service);
    if !is_notable || event.at < service.created_at {
        return false;
    }
    if event.object.kind != ObjectKind::Node {
        return event.object.namespace.as_str() == service.namespace.as_str();
    }
    let mut nodes = state
        .replicas_of(service.id)
        .filter_map(|replica| state.node(replica.node?));
    nodes.any(|node| node.name == event.object.name.as_str())
}
