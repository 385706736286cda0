//! What `explain` reports about a service that follows its image.

use gantry_doctor::age;
use gantry_model::object::Service;
use gantry_model::spec::FOLLOW_INTERVAL;

use crate::context::Context;

/// Describes what the service follows, and the last check. Only the leader knows that.
pub(super) fn describe(context: &Context, service: &Service) -> Option<String> {
    let follow = service.follow()?;
    let image = service.spec.main_image();
    let range = follow
        .versions
        .as_ref()
        .map(|range| format!(" within {range}"))
        .unwrap_or_default();
    let interval = follow.interval.unwrap_or(FOLLOW_INTERVAL);
    let term = context.term.load_full();
    let checked = match term.as_ref().map(|term| term.image_checks().get(&service.id).cloned()) {
        Some(Some((at, result))) => format!("checked {}: {result}", age::ago(context.env.now(), at)),
        Some(None) => "the first check has not finished".to_string(),
        None => "the leader, which knows the last check, has not responded".to_string(),
    };
    Some(format!("follows {image}{range} every {interval}; {checked}"))
}
