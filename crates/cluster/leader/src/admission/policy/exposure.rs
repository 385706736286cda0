//! Pod Security for stored frontends and routes.
//!
//! One that violates its namespace's level is protected like a service: a caller without host access can neither change it nor put
//! replicas behind it. Nor can such a caller expose a protected service.

use gantry_model::object::Service;
use gantry_model::resource::{Kind, PodSecurityLevel, selects};
use gantry_model::spec::{Mode, ServiceSpec};
use gantry_model::{ApiError, ErrorCode, Name};
use gantry_state::{Claimant, Source, State};

use super::pod_security::exposure_violations;
use super::protected::{self, HINT};

/// Checks that a caller without host access may store the frontend or route.
pub(super) fn check_claimant(state: &State, written: Claimant<'_>, level: PodSecurityLevel) -> Result<(), ApiError> {
    if let Some(stored) = state.claimant(written.id) {
        check_unprotected(state, stored, level)?;
    }
    if written.frontend().is_some() {
        check_routes_to(state, written.namespace, written.name, level)?;
    }
    let targets = written
        .routed()
        .filter_map(|(name, _)| state.frontend_named(written.namespace, name));
    for frontend in targets.chain(written.frontend()) {
        for service in state.services_behind(frontend) {
            protected::check(state, service, level, None)?;
        }
    }
    Ok(())
}

/// Checks that no protected frontend or route leads to a service that a caller without host access stores.
pub(super) fn check_service(state: &State, service: &Service, level: PodSecurityLevel) -> Result<(), ApiError> {
    if state
        .service(service.id)
        .is_some_and(|stored| is_scale_in(&stored.spec, &service.spec))
    {
        return Ok(());
    }
    for frontend in state.stored_claimants(Kind::Frontend, &service.namespace) {
        if let Source::Frontend(spec) = frontend.source
            && !spec.selector.is_empty()
            && selects(&spec.selector, &service.name, &service.spec.template.labels)
        {
            check_unprotected(state, frontend, level)?;
            check_routes_to(state, frontend.namespace, frontend.name, level)?;
        }
    }
    check_routes_to(state, &service.namespace, &service.name, level)
}

/// Returns whether the only change is a lower replica count, which puts nothing new behind a frontend.
fn is_scale_in(stored: &ServiceSpec, written: &ServiceSpec) -> bool {
    let (Mode::Replicated { replicas: before }, Mode::Replicated { replicas: after }) = (stored.mode, written.mode)
    else {
        return false;
    };
    after < before
        && *written
            == ServiceSpec {
                mode: written.mode,
                ..stored.clone()
            }
}

fn check_routes_to(state: &State, namespace: &Name, frontend: &Name, level: PodSecurityLevel) -> Result<(), ApiError> {
    let routes = state.stored_claimants(Kind::Route, namespace).into_iter();
    routes
        .filter(|route| route.routed().any(|(target, _)| target == frontend))
        .try_for_each(|route| check_unprotected(state, route, level))
}

fn check_unprotected(state: &State, stored: Claimant<'_>, level: PodSecurityLevel) -> Result<(), ApiError> {
    let Some(violation) = exposure_violations(state, stored, level).into_iter().next() else {
        return Ok(());
    };
    let reason = format!("is protected because it violates Pod Security level {level}: {violation}");
    Err(ApiError::new(ErrorCode::Denied, stored.object(), reason).hint(HINT))
}
