//! One service: its rollout, revisions and slots, and the actions that apply to it.
//!
//! **Invariant:** an action is offered if admission would accept it now, so the rules exist only there.

use std::collections::BTreeMap;

use gantry_auth::Scope;
use gantry_auth::resource::REPLICAS;
use gantry_auth::verb::WATCH;
use gantry_leader::admission::{self, ServiceEdit};
use gantry_model::ApiError;
use gantry_model::object::{RolloutKind, Service};
use gantry_proto::Convert;
use gantry_proto::api::control_rollout_request::Action;
use gantry_proto::api::{self, RevisionSummary, RevisionText, ServiceDetail};
use gantry_state::State;

use super::exposure::{Exposure, frontend_summary};
use super::reader::Reader;
use super::window::Window;
use super::{replicas, routes, services};
use crate::context::confidential::{visible_spec, with_public_rollout};
use crate::context::current_call::Call;
use crate::operations::actions;

const ROLLOUT_ACTIONS: [Action; 5] = [
    Action::Pause,
    Action::Resume,
    Action::Promote,
    Action::PromoteAll,
    Action::Abort,
];

pub fn detail(reader: &Reader<'_>, request: &api::ServiceDetailRequest) -> Result<ServiceDetail, ApiError> {
    let state = reader.state;
    let window = Window::new(request.slots.as_ref())?;
    let service = services::named(state, &request.namespace, &request.service)?;
    let (slots, slots_total) = match reader.may(WATCH, REPLICAS, Scope::of(&request.namespace)) {
        true => replicas::slots(state, service, &window),
        false => (Vec::new(), 0),
    };
    let stages = service.rollout.as_deref().map(|rollout| match rollout.kind {
        RolloutKind::Update => service.spec.update.strategy().stages(),
        RolloutKind::Rollback => service.spec.rollback.strategy().stages(),
    });
    let exposure = Exposure::new(reader, &request.namespace);
    let rules = exposure.rules(service).into_iter();
    let mut detail = ServiceDetail {
        summary: Some(services::summary(state, &exposure, service)),
        status: state.status_of(service.id).map(Convert::to_proto),
        // All readers share a summary, so it has nothing confidential.
        rollout: with_public_rollout(service).rollout.as_deref().map(Convert::to_proto),
        stages: stages.unwrap_or(0),
        revisions: revisions(state, service),
        slots,
        slots_total,
        frontends: exposure.frontends(service).into_iter().map(frontend_summary).collect(),
        routes: rules.map(routes::summarizer(state, reader.env.now())).collect(),
        ..ServiceDetail::default()
    };
    if !service.deleting {
        add_actions(&mut detail, reader, service);
    }
    Ok(detail)
}

/// # Errors
/// Fails if the service or the revision does not exist.
pub fn revision_text(state: &State, request: &api::RevisionTextRequest) -> Result<RevisionText, ApiError> {
    let service = services::named(state, &request.namespace, &request.service)?;
    let number = match request.revision {
        0 => service.revision,
        number => number,
    };
    let revision = state.revision_of(service.id, number).ok_or_else(|| {
        ApiError::not_found(service.object(), format!("has no revision {number}"))
            .hint("only the newest revisions are kept")
    })?;
    let internal = |reason: String| ApiError::internal(service.object(), reason);
    let spec = visible_spec(Call::current().as_deref(), state, service, &revision.spec);
    let mut spec = spec.into_owned();
    spec.confidential = Vec::new().into();
    let spec = serde_json::to_value(&spec).map_err(|error| internal(error.to_string()))?;
    let text = serde_saphyr::to_string(&spec).map_err(|error| internal(error.to_string()))?;
    Ok(RevisionText { text })
}

fn add_actions(detail: &mut ServiceDetail, reader: &Reader<'_>, service: &Service) {
    let state = reader.state;
    let env = reader.env;
    let applies = |action: &Action| {
        let action = actions::rollout_action(*action);
        action
            .and_then(|action| admission::rollout_action(state, env, service, action))
            .is_ok()
    };
    let restart = ServiceEdit {
        restart: true,
        ..ServiceEdit::default()
    };
    let mut others = state
        .revisions_of(service.id)
        .filter(|revision| revision.number != service.revision);
    let replicas = service.spec.mode.slots().unwrap_or(0);
    detail.rollout_actions = ROLLOUT_ACTIONS.into_iter().filter(applies).map(i32::from).collect();
    detail.can_roll_back = others.any(|revision| admission::rollback(state, env, service, revision.number).is_ok());
    detail.can_scale = admission::scale(state, env, service, replicas).is_ok();
    detail.can_restart = admission::edit_service(state, env, service, &restart).is_ok();
    if let Some(object) = services::kubernetes_object(service) {
        detail.actions_hint =
            format!("scaling and rolling back change {object}, and applying its manifest again may undo them");
    }
}

fn revisions(state: &State, service: &Service) -> Vec<RevisionSummary> {
    let mut by_number = BTreeMap::new();
    for revision in state.revisions_of(service.id) {
        let summary = RevisionSummary {
            number: revision.number,
            created_at_ms: revision.created_at.millis(),
            cause: revision.cause.clone(),
            images: services::images(&revision.spec),
            replicas: 0,
            ready: 0,
        };
        by_number.insert(revision.number, summary);
    }
    for replica in state.replicas_of(service.id) {
        if let Some(summary) = by_number.get_mut(&replica.revision) {
            summary.replicas += u32::from(!replica.observed.phase.is_terminal());
            summary.ready += u32::from(replicas::receives_traffic(state, replica));
        }
    }
    by_number.into_values().rev().collect()
}
