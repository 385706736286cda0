//! The retained events, newest first.

use gantry_auth::resource::EVENTS;
use gantry_model::explain::Event;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::Convert;
use gantry_proto::api::{EventSummaries, EventSummariesRequest, EventSummary, SummaryCondition};

use super::reader::Reader;
use super::window::Window;
use crate::operations::events::namespace_of;

pub fn list(reader: &Reader<'_>, request: &EventSummariesRequest) -> Result<EventSummaries, ApiError> {
    let window = Window::new(request.window.as_ref())?;
    if request.namespace.is_empty() && !request.service.is_empty() {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            "namespace",
            "is required with a service",
        ));
    }
    let rows = readable(reader, &request.namespace).filter(|event| {
        let searched = || format!("{} {} {} {}", event.object, event.kind, event.message, event.actor);
        let is_selected = request.service.is_empty() || service_of(&event.object) == Some(request.service.as_str());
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
    reader
        .state
        .events()
        .rev()
        .filter(move |event| match namespace_of(&event.object) {
            Some(namespace) => namespaces.contains(namespace),
            None => !namespaces.is_partial(),
        })
}

/// Returns `web` for `service shop/web` and `replica shop/web.2`.
fn service_of(object: &str) -> Option<&str> {
    let (kind, qualified) = object.split_once(' ')?;
    let (_, name) = qualified.split_once('/')?;
    match kind {
        "service" => Some(name),
        "replica" | "revision" => name.rsplit_once('.').map(|(service, _)| service),
        _ => None,
    }
}

fn condition(kind: &str) -> SummaryCondition {
    match kind {
        "failed" | "rejected" | "lost" | "down" | "quarantined" | "job_failed" | "pull_failed" => {
            SummaryCondition::Failed
        }
        "warning"
        | "duplicate"
        | "restarted"
        | "rollback_started"
        | "rollout_paused"
        | "run_missed"
        | "certificate_refused"
        | "disk_pressure"
        | "memory_pressure"
        | "pid_pressure"
        | "network_unavailable"
        | "port_in_use" => SummaryCondition::Degraded,
        "running" | "ready" | "completed" | "joined" | "rollout_completed" | "job_completed" | "certificate_given"
        | "condition_cleared" => SummaryCondition::Healthy,
        _ => SummaryCondition::Inactive,
    }
}

fn summary(event: Event) -> EventSummary {
    EventSummary {
        condition: condition(&event.kind).into(),
        event: Some(event.to_proto()),
    }
}
