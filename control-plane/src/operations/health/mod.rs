//! Finds what keeps clients from being served, for `explain`, `cluster status`, the console and notifications alike.
//!
//! **Invariant:** nothing is stored, and no node is asked unless one of those wants to know.

mod measured;

use std::collections::BTreeSet;

use gantry_model::event::{Event, EventKind};
use gantry_model::notification::AlertKind;
use gantry_model::object::{ConditionKind, Service};
use gantry_model::{DurationMs, Hint, Name, ObjectRef, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{ExplainReply, Kind, Problem, SummaryCondition, SummaryStatus};
use gantry_reconcile::{outage, preceding_change};
use gantry_state::State;

pub use self::measured::measured;
use crate::context::Context;
use crate::context::symptoms::Symptom;

/// The problems in one reply, as `usage.proto` states it.
const PROBLEMS_MAX: usize = 100;

/// How long a kill counts as a problem. Its event remains.
const KILL_SHOWN: DurationMs = DurationMs::secs(3600);

/// Returns the symptoms of the selected services and nodes, the worst first.
pub async fn symptoms(context: &Context, is_selected: impl Fn(&ObjectRef) -> bool) -> Vec<Symptom> {
    let mut symptoms = measured(context).await;
    symptoms.retain(|symptom| is_selected(&symptom.object));
    let state = context.raft.state();
    let now = context.env.now();
    let outages = state.services().filter_map(|service| {
        let is_wanted = gantry_reconcile::is_unavailable(&state, service) && is_selected(&service.reference());
        is_wanted.then(|| unavailable(&state, service, now))?
    });
    let outages = Vec::from_iter(outages.take(PROBLEMS_MAX));
    // The errors of a service without a replica are no second problem.
    symptoms.retain(|symptom| {
        symptom.kind != AlertKind::RequestsFailing || outages.iter().all(|outage| outage.object != symptom.object)
    });
    symptoms.extend(outages);
    let mut seen = BTreeSet::new();
    let recent = state
        .events()
        .rev()
        .take_while(|event| now.since(event.at) < KILL_SHOWN);
    let kills = recent.filter(|event| event.kind == EventKind::Killed && seen.insert(service_of(event).to_string()));
    let kills = kills.filter(|event| is_selected(&service_of(event)));
    symptoms.extend(kills.filter_map(|event| killed(&state, &event)).take(PROBLEMS_MAX));
    symptoms.sort_by_key(|symptom| (!is_failure(symptom.kind), symptom.kind, symptom.since));
    symptoms.truncate(PROBLEMS_MAX);
    symptoms
}

/// Returns the outage of a service, if it has one.
pub fn unavailable(state: &State, service: &Service, now: Timestamp) -> Option<Symptom> {
    let outage = outage(state, service, now)?;
    // With several replicas, the condition dates from the loss of the first.
    let available = state.status_of(service.id)?.condition(ConditionKind::Available);
    let since = available
        .filter(|condition| !condition.holds)
        .map_or(now, |condition| condition.since);
    let hint = match outage.hint.is_empty() {
        true => format!("run `gantry explain {}`", service.reference().qualified_name()).into(),
        false => outage.hint,
    };
    Some(Symptom {
        kind: AlertKind::ServiceUnavailable,
        object: service.reference(),
        reason: with_change(outage.reason, preceding_change(state, service, since, since)),
        hint,
        since,
    })
}

/// Returns the problem that an event of the kind [`EventKind::Killed`] reports, unless its service is gone or was only to be run once.
pub fn killed(state: &State, event: &Event) -> Option<Symptom> {
    let namespace = Name::new(event.object.namespace.as_str()).ok()?;
    let service = state.service_named(&namespace, &Name::new(event.object.name.as_str()).ok()?)?;
    if service.deleting || service.spec.is_one_off() || event.at < service.created_at {
        return None;
    }
    let reason = format!(
        "{}: {}, so it may have lost work",
        event.object.local_name(),
        event.message
    );
    Some(Symptom {
        kind: AlertKind::Killed,
        object: service.reference(),
        reason: with_change(reason, preceding_change(state, service, event.at, event.at)),
        hint: Hint::from(
            "make the program exit on its stop signal, set `init: true`, or give it a longer stop_grace_period",
        ),
        since: event.at,
    })
}

fn service_of(event: &Event) -> ObjectRef {
    ObjectRef::service(&event.object.namespace, &event.object.name)
}

fn with_change(reason: String, change: Option<String>) -> String {
    match change {
        Some(change) => format!("{reason}; it began {change}"),
        None => reason,
    }
}

/// Returns whether clients are affected already.
const fn is_failure(kind: AlertKind) -> bool {
    matches!(kind, AlertKind::ServiceUnavailable | AlertKind::RequestsFailing)
}

/// Returns a symptom as the API shows it.
pub fn to_problem(symptom: Symptom) -> Problem {
    let condition = if is_failure(symptom.kind) {
        SummaryCondition::Failed
    } else {
        SummaryCondition::Degraded
    };
    let kind = if symptom.object.namespace.is_empty() {
        Kind::Node
    } else {
        Kind::Service
    };
    Problem {
        kind: kind.into(),
        namespace: symptom.object.namespace.to_string(),
        name: symptom.object.name.to_string(),
        status: Some(SummaryStatus {
            condition: condition.into(),
            label: symptom.kind.label().to_string(),
            reason: symptom.reason,
        }),
        since_ms: symptom.since.millis(),
        hint: symptom.hint.text,
        remedies: symptom.hint.remedies.to_proto(),
    }
}

/// Puts the symptoms of a service or a node before the other reasons of its explanation.
pub async fn add_to_explanation(context: &Context, object: &ObjectRef, reply: &mut ExplainReply) {
    for symptom in symptoms(context, |other| other == object).await.into_iter().rev() {
        let since = jiff::Timestamp::from_second((symptom.since.0 / 1000).cast_signed()).unwrap_or_default();
        let label = symptom.kind.label();
        if symptom.kind == AlertKind::ServiceUnavailable {
            // The explanation is its reason already.
            let state = context.raft.state();
            let service = crate::context::lookup::service(&state, &object.namespace, &object.name).ok();
            let change = service.and_then(|service| preceding_change(&state, service, symptom.since, symptom.since));
            reply
                .reasons
                .push(with_change(format!("{label} since {since}"), change));
            continue;
        }
        reply
            .reasons
            .insert(0, format!("{label} since {since}: {}", symptom.reason));
        if symptom.kind == AlertKind::RequestsFailing {
            reply.summary = format!("{}, but requests are failing", reply.summary);
        }
        if reply.hint.is_empty() {
            reply.hint = symptom.hint.text;
        }
    }
}
