//! The retained events, newest first.

use gantry_auth::Scope;
use gantry_auth::resource::EVENTS;
use gantry_auth::verb::WATCH;
use gantry_model::ApiError;
use gantry_model::event::{Event, EventKind, Severity};
use gantry_proto::Convert;
use gantry_proto::api::{EventSummaries, EventSummariesRequest, EventSummary, SummaryCondition};

use super::reader::Reader;
use super::window::Window;

pub fn list(reader: &Reader<'_>, request: &EventSummariesRequest) -> Result<EventSummaries, ApiError> {
    let window = Window::new(request.window.as_ref())?;
    if request.namespace.is_empty() && !request.service.is_empty() {
        return Err(ApiError::invalid("namespace", "is required with a service"));
    }
    let rows = readable(reader, &request.namespace).filter(|event| {
        let searched = || format!("{} {} {} {}", event.object, event.kind, event.message, event.actor);
        let is_selected = request.service.is_empty() || event.object.service_name() == Some(request.service.as_str());
        is_selected && window.admits(condition(&event.kind), searched)
    });
    let (events, total) = window.page(rows.collect(), summary);
    Ok(EventSummaries {
        freshness: None,
        events,
        total,
    })
}

pub fn newest(reader: &Reader<'_>, limit: usize) -> Vec<EventSummary> {
    readable(reader, "").take(limit).map(summary).collect()
}

fn readable(reader: &Reader<'_>, namespace: &str) -> impl Iterator<Item = Event> {
    let namespaces = reader.namespaces(&[EVENTS], namespace);
    let reads_all = reader.may(WATCH, EVENTS, Scope::Cluster);
    let state = reader.state;
    state
        .events()
        .rev()
        .filter(move |event| match event.object.namespace.as_str() {
            "" => !namespaces.is_partial(),
            namespace => {
                namespaces.contains(namespace)
                    && (reads_all || !state.predates_namespace(&event.object.namespace, event.at))
            }
        })
}

const fn condition(kind: &EventKind) -> SummaryCondition {
    match kind.severity() {
        Severity::Failure => SummaryCondition::Failed,
        Severity::Warning => SummaryCondition::Degraded,
        Severity::Success => SummaryCondition::Healthy,
        Severity::Information => SummaryCondition::Inactive,
    }
}

fn summary(event: Event) -> EventSummary {
    EventSummary {
        condition: condition(&event.kind).into(),
        event: Some(event.to_proto()),
    }
}
