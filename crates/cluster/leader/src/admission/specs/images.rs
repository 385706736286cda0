//! Image references become digests, so that every replica of a revision runs the same bits. That happens when a spec is
//! applied, or else after the pulls that are requested here (see `pulls`).

use gantry_model::container::PullPolicy;
use gantry_model::object::{PendingImage, RolloutKind, Service};
use gantry_model::resource::image_namespace;
use gantry_model::spec::{Application, ContainerSpec, ServiceSpec};
use gantry_model::{ApiError, ImageReference, Name, Timestamp};
use gantry_scheduler::has_image_volume;
use gantry_state::State;

use super::update_cause::UpdateCause;
use crate::image_access;

/// Pins the images of `spec` to the digests that their references currently resolve to, and returns the images to pull.
///
/// If `spec` needs no new revision of `existing` apart from those pulls, it keeps the digests that `existing` runs, so that
/// pulling the same image again changes nothing. Otherwise it is pending until they complete.
///
/// A built image keeps the digest that the client has set if the namespace runs it already, because another project may share its tag.
///
/// # Errors
/// Fails if a reference is malformed, or no node has an image that must not or cannot be pulled, unless the spec waits for such images.
pub fn pin(
    state: &State,
    spec: &mut ServiceSpec,
    existing: Option<&ServiceSpec>,
    (namespace, object, now): (&Name, &str, Timestamp),
) -> Result<Vec<PendingImage>, ApiError> {
    let mut settings = std::mem::take(&mut spec.image_pull).into_inner();
    let mut pulls: Vec<PendingImage> = Vec::new();
    let keeps_digests = existing.is_some_and(|old| has_same_source(old, spec));
    let may_wait = spec.behavior.retries_rejected_pulls();
    for (image, digest) in spec.images_mut() {
        let image = image.as_str();
        let policy = settings.images.get(image).map(|options| options.policy);
        if policy == Some(PullPolicy::Build)
            && digest
                .as_deref()
                .is_some_and(|own| is_deployed(state, namespace, image, own))
        {
            continue;
        }
        let mut earlier = existing.into_iter().flat_map(ServiceSpec::images);
        let earlier = earlier.find(|(earlier_image, _)| earlier_image.as_str() == image);
        *digest = earlier.and_then(|(_, digest)| digest.clone());
        if keeps_digests && digest.as_deref().is_some_and(|digest| is_held(state, digest)) {
            continue;
        }
        let pull = pin_one(
            state,
            (image, digest),
            policy.unwrap_or_default(),
            (namespace, object, now),
        );
        let pull = match pull {
            Err(_) if may_wait && policy != Some(PullPolicy::Build) => Some(PendingImage {
                image: image.to_string(),
                refresh: false,
                digest: None,
            }),
            pull => pull?,
        };
        if pulls.iter().all(|pull| pull.image != image) {
            pulls.extend(pull);
        }
    }
    note_volumes(state, spec);
    let is_same_revision = |old: &ServiceSpec| !old.image_pull.pending && !old.replaces_replicas(spec);
    settings.pending = !pulls.is_empty() && !existing.is_some_and(is_same_revision);
    if settings.pending {
        for (image, digest) in spec.images_mut() {
            if pulls.iter().any(|pull| pull.image == *image) {
                *digest = None;
            }
        }
        note_volumes(state, spec);
    }
    spec.image_pull = settings.into();
    Ok(pulls)
}

/// Returns whether a service of the namespace runs this build of an image, and a node still has it.
fn is_deployed(state: &State, namespace: &Name, image: &str, digest: &str) -> bool {
    let mut deployed = state.services_in(namespace).flat_map(|service| service.spec.images());
    is_held(state, digest) && deployed.any(|(name, pinned)| name == image && pinned.as_deref() == Some(digest))
}

/// Only a change of the source document starts a rollout; scaling must not, even if a tag has moved.
fn has_same_source(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    !new.source.is_empty() && old.source == new.source && old.restart_generation == new.restart_generation
}

/// Returns a warning if an applied Compose file brings back an image that the service's last rollout has rolled back.
pub(crate) fn undone_warning(
    state: &State,
    existing: &Service,
    spec: &ServiceSpec,
    cause: UpdateCause,
) -> Option<String> {
    let rollout = existing.rollout.as_deref()?;
    if rollout.kind != RolloutKind::Rollback || cause != UpdateCause::Apply || !spec.source.is_empty() {
        return None;
    }
    let undone = state.revision_of(existing.id, rollout.from)?;
    let (image, _) = spec.images().find(|(_, digest)| {
        digest.as_deref().is_some_and(|digest| {
            image_access::uses(&undone.spec, digest) && !image_access::uses(&existing.spec, digest)
        })
    })?;
    Some(format!(
        "image {image} is the same as in revision {}, which was rolled back; to deploy another, change the image, or rebuild it with --build",
        undone.number
    ))
}

/// Describes a pull as a detail of a change.
pub fn describe(pull: &PendingImage) -> String {
    let reason = if pull.refresh {
        "pull policy"
    } else {
        "not in the cluster"
    };
    format!("pull {} ({reason})", pull.image)
}

/// Returns the digest that a reference resolves to, if a node has that image and `namespace` may use it.
pub fn resolve(state: &State, namespace: &Name, reference: &ImageReference) -> Option<String> {
    image_access::resolve(state, namespace, reference).filter(|digest| is_held(state, digest))
}

pub(crate) fn is_held(state: &State, digest: &str) -> bool {
    state.image(digest).is_some_and(|record| !record.nodes.is_empty())
}

/// Records whether the pinned images declare volumes, which restricts placement.
pub fn note_volumes(state: &State, spec: &mut ServiceSpec) {
    let is_temporary = spec.behavior.temporary_anonymous_volumes();
    let image_volumes = !is_temporary && spec.containers().any(|container| has_image_volume(state, container));
    if spec.placement.image_volumes != image_volumes {
        spec.placement.image_volumes = image_volumes;
    }
}

/// Pins one image, or leaves it with its earlier digest and returns the pull that it needs.
fn pin_one(
    state: &State,
    (image, pinned): (&str, &mut Option<String>),
    policy: PullPolicy,
    (namespace, object, now): (&Name, &str, Timestamp),
) -> Result<Option<PendingImage>, ApiError> {
    let image = image.to_string();
    let reference: ImageReference = image
        .parse()
        .map_err(|error| ApiError::invalid(object, format!("invalid image '{image}': {error}")))?;
    let name = reference.to_string();
    let is_tag = reference.digest().is_none();
    let requested = reference.digest().map(|digest| digest.to_string());
    let is_requested_held = requested.as_deref().is_some_and(|digest| is_held(state, digest));
    // Only the earlier revision records which image of an index was chosen.
    let earlier = pinned
        .clone()
        .filter(|digest| is_requested_held && is_held(state, digest));
    // The client has built or pushed the image under exactly this name.
    let is_exact = is_tag && policy == PullPolicy::Build;
    let known = earlier.or_else(|| resolve(state, namespace, &reference).filter(|_| !is_exact));
    let tag = match is_exact {
        true => state.tag(&name),
        false => image_access::tag_for(state, namespace, &reference),
    };
    let (may_pull, is_outdated) = match policy {
        PullPolicy::Missing => (true, false),
        PullPolicy::Always => (true, true),
        PullPolicy::Every(period) => (true, tag.is_some_and(|tag| now.since(tag.updated_at) > period)),
        PullPolicy::Never | PullPolicy::Build => (false, false),
    };
    // No registry has the images of a namespace.
    let may_pull = may_pull && image_namespace(&name).is_none();
    let refresh = may_pull && is_outdated && is_tag;
    if known.is_some() && !refresh {
        *pinned = known;
        return Ok(None);
    }
    if !may_pull {
        // Some callers may use the images of other namespaces. `image_access::check_use` stops the others.
        let private = requested.or_else(|| tag.map(|tag| tag.digest.clone()));
        *pinned = private.filter(|digest| is_held(state, digest));
        if pinned.is_some() {
            return Ok(None);
        }
        let reason = format!("image '{image}' is not in the cluster");
        // A pull of the name that the cluster's registry has for an image would ask Docker Hub.
        let remedy = match policy {
            PullPolicy::Build => "push it to the cluster's registry, or add it with",
            PullPolicy::Missing | PullPolicy::Always | PullPolicy::Every(_) | PullPolicy::Never => {
                "add it with `gantry image pull NAME`,"
            }
        };
        return Err(ApiError::not_found(object, reason).hint(format!(
            "{remedy} `gantry build -t NAME` or `gantry image load FILE`; `gantry image ls` lists the available images"
        )));
    }
    let digest = None;
    Ok(Some(PendingImage { image, refresh, digest }))
}

/// Checks that the content of every shipped file has been uploaded. A plan skips this check, since it uploads nothing.
///
/// # Errors
/// When no node has the content of a project mount that is new to its service.
pub fn require_project_files(state: &State, application: &Application) -> Result<(), ApiError> {
    for (name, spec) in &application.services {
        let existing = state.service_named(&application.namespace, name);
        let used = existing.iter().flat_map(|service| service.spec.containers());
        let used: Vec<&String> = used.flat_map(ContainerSpec::image_digests).collect();
        let mut mounts = spec.containers().flat_map(|container| container.project_mounts.iter());
        let is_missing = |digest: &String| !is_held(state, digest) && !used.contains(&digest);
        if let Some(mount) = mounts.find(|mount| mount.image().is_some_and(is_missing)) {
            let object = format!("service {}/{name}", application.namespace);
            let reason = format!("the content of {} is not in the cluster", mount.source);
            return Err(ApiError::not_found(object, reason).hint("run `gantry apply` again to upload it"));
        }
    }
    Ok(())
}
