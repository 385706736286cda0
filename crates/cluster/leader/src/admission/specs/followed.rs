//! Keeps an apply from undoing what `follow` has done.
//!
//! The manifest has `web:1.2` and follows `1.x`, and the service has been updated to `web:1.4`. Applying that manifest keeps `web:1.4`.
//! A manifest with any other image gets that image. One that still has `web:1.2` but no longer allows `1.4` is refused.

use gantry_model::object::Service;
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, ChangeDetail, ErrorCode};
use gantry_state::State;

use super::images;
use super::update_cause::UpdateCause;

/// Gives an applied spec the version that `existing` was updated to. For a one-off command, `existing` is its service.
pub(crate) fn keep_version(existing: Option<&Service>, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    set_applied_image(spec, None);
    let is_updated = |service: &&Service| service.applied_image() != service.spec.main_image();
    let existing = existing.filter(is_updated);
    let Some(existing) = existing.filter(|service| service.applied_image() == spec.main_image()) else {
        return Ok(());
    };
    let running = existing.spec.main_image();
    let follow = spec.image_pull.follow.as_deref();
    if !follow.is_some_and(|follow| follow.includes(running)) {
        let reason = format!("was updated to {running}, and would return to {}", spec.main_image());
        let hint = format!("set its image to {running}, or roll it back first");
        return Err(ApiError::about(ErrorCode::Conflict, existing.reference(), reason).hint(hint));
    }
    set_image(spec, running, None);
    set_applied_image(spec, Some(existing.applied_image()));
    Ok(())
}

/// Keeps the running digest if the tag has resolved to one that `existing` skips, and returns a note about that.
pub(crate) fn keep_digest(state: &State, existing: &Service, spec: &mut ServiceSpec) -> Option<ChangeDetail> {
    spec.image_pull.follow.as_ref()?;
    let image = existing.spec.main_image();
    let running = existing.spec.main_digest()?;
    let resolved = spec.main_digest()?;
    if spec.main_image() != image || resolved == running || !existing.skips(resolved) {
        return None;
    }
    let note =
        format!("keeps its image, because {resolved} was rolled back; to try that again, apply once without follow");
    set_image(spec, image, Some(running));
    images::note_volumes(state, spec);
    Some(ChangeDetail::note(note))
}

/// Updates the skipped digests of a service that has got a new spec. One that stops following forgets them.
pub(crate) fn update_status(existing: &Service, service: &mut Service, cause: UpdateCause) {
    if service.follow().is_none() && service.metadata.follow.is_some() {
        service.metadata.follow = None;
    } else if cause == UpdateCause::Rollback {
        service.note_rollback(&existing.spec);
    }
}

/// Replaces the image of the first container wherever the spec has it.
pub(crate) fn set_image(spec: &mut ServiceSpec, image: &str, digest: Option<&str>) {
    let earlier = spec.main_image().to_string();
    for (name, pinned) in spec.images_mut().filter(|(name, _)| **name == earlier) {
        *name = image.to_string();
        *pinned = digest.map(str::to_string);
    }
    if let Some(options) = spec.image_pull.images.remove(&earlier) {
        spec.image_pull.images.insert(image.to_string(), options);
    }
}

/// Records the image of the manifest in a spec that follows, unless the spec has that image.
pub(crate) fn set_applied_image(spec: &mut ServiceSpec, applied: Option<&str>) {
    // Writing allocates the settings.
    if let Some(mut follow) = spec.image_pull.follow.clone() {
        follow.applied_image = applied.filter(|image| *image != spec.main_image()).map(str::to_string);
        spec.image_pull.follow = Some(follow);
    }
}
