//! Any user who can push to a followed tag decides what the service runs. For a service with host access, an administrator must accept that.

use gantry_model::ApiError;
use gantry_model::object::Service;
use gantry_model::spec::FollowSpec;
use gantry_state::State;

use super::has_host_access;

/// Checks a written service. The consent covers one image with its settings, and other callers can only keep it.
pub(super) fn check(state: &State, service: &Service, may_consent: bool) -> Result<(), ApiError> {
    let Some(follow) = service.follow() else { return Ok(()) };
    let is_kept = state.service(service.id).is_some_and(|stored| {
        stored.applied_image() == service.applied_image()
            && stored.follow().map(FollowSpec::settings) == Some(follow.settings())
    });
    let is_allowed = match follow.host_access {
        true => may_consent || is_kept,
        false => !has_host_access(state, service),
    };
    if is_allowed {
        return Ok(());
    }
    let reason = "following a tag with host access lets any user who can push the image take over the nodes";
    let hint = "an administrator can apply it with x-gantry.follow.host_access, or the annotation gantry.io/follow-host-access";
    Err(ApiError::denied(service.object(), reason).hint(hint))
}
