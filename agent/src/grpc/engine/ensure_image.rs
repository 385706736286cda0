//! Obtains the image of a new container according to its pull policy.

use std::collections::BTreeMap;

use gantry_image_store::Selector;
use gantry_model::container::{PullPolicy, RunSpec};
use gantry_model::{ApiError, ErrorCode, ImageReference};
use gantry_proto::api::{AttachOutput, PullImageRequest, RegistryAuth, TransferProgress, attach_output};
use gantry_rpc::status::to_error;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tonic::Status;

use super::super::signatures::ImageAdmission;
use super::super::{NodeService, parse_reference};
use crate::drivers::ReadyImage;
use crate::drivers::images::Lookup;

/// Receives pull progress.
pub(super) type ProgressSender = mpsc::Sender<Result<AttachOutput, Status>>;

/// Pins the spec to a digest if its image is given as an ID or ID prefix.
pub(super) fn pin_image_id(service: &NodeService, mut spec: RunSpec) -> RunSpec {
    let container = &mut spec.container;
    if container.image_digest.is_none()
        && let Ok(Selector::Digest(digest)) = service.images.store().find(&container.image)
    {
        container.image_digest = Some(digest.to_string());
    }
    spec
}

/// Returns whether the container's image needs no pull, because it is on the node or is given by ID.
pub(super) fn is_local(service: &NodeService, spec: &RunSpec) -> bool {
    let is_stored = || is_present(service, &spec.container.image, spec.platform.as_deref()).unwrap_or(false);
    spec.container.image_digest.is_some() || (spec.pull != PullPolicy::Always && is_stored())
}

/// Gets the image from the local store, other nodes, or its registry.
pub(super) async fn image(
    service: &NodeService,
    spec: &RunSpec,
    auth: &BTreeMap<String, RegistryAuth>,
    progress: Option<&ProgressSender>,
) -> Result<ReadyImage, ApiError> {
    let reference = &spec.container.image;
    if spec.container.image_digest.is_none() && spec.pull != PullPolicy::Always {
        let parsed = parse_reference(reference)?;
        service.images.follow_tag(&parsed).await?;
    }
    let is_here = match &spec.container.image_digest {
        // An image given by digest is fetched from the cluster.
        Some(_) => true,
        None => is_present(service, reference, spec.platform.as_deref())?,
    };
    match spec.pull {
        PullPolicy::Always => {
            if let Err(error) = pull(service, spec, auth, progress).await {
                return Err(suggest_cluster_image(service, reference, error).await);
            }
        }
        PullPolicy::Missing | PullPolicy::Every(_) if !is_here => {
            if !fetch_from_cluster(service, spec).await? {
                pull(service, spec, auth, progress).await?;
            }
        }
        PullPolicy::Never | PullPolicy::Build if !is_here && !fetch_from_cluster(service, spec).await? => {
            let reason = "not found in the cluster, and the pull policy forbids pulling";
            return Err(ApiError::not_found(format!("image {reference}"), reason)
                .hint(format!("pull it with `gantry image pull {reference}`, or build it")));
        }
        PullPolicy::Missing | PullPolicy::Every(_) | PullPolicy::Never | PullPolicy::Build => {}
    }
    let ready = service.shared.drivers.images.ensure("", &spec.container).await;
    let ready = ready.map_err(|failure| ApiError::unavailable(String::new(), failure.reason))?;
    if let Some(admission) = ImageAdmission::new(service, None, auth) {
        // The server records the warnings as events.
        admission.admit(reference, ready.digest).await?;
    }
    Ok(ready)
}

/// Gets the images that a container mounts like its own image, and pins them to their digests.
pub(super) async fn pin_mounted_images(
    service: &NodeService,
    spec: &mut RunSpec,
    auth: &BTreeMap<String, RegistryAuth>,
) -> Result<(), ApiError> {
    for index in 0..spec.container.image_mounts.len() {
        let mount = &spec.container.image_mounts[index];
        let mut holder = spec.clone();
        holder.container.image.clone_from(&mount.image);
        holder.container.image_digest.clone_from(&mount.image_digest);
        holder.platform = None;
        let holder = pin_image_id(service, holder);
        let ready = image(service, &holder, auth, None).await.map_err(|mut error| {
            // A client of Docker would respond by pulling the container's own image.
            if error.code == ErrorCode::NotFound {
                error.code = ErrorCode::Invalid;
            }
            error
        })?;
        spec.container.image_mounts[index].image_digest = Some(ready.digest.to_string());
    }
    Ok(())
}

/// Adds to the hint of a failed pull that the cluster has the tag. That image is not used instead, because it may be an outdated copy of
/// the registry's.
async fn suggest_cluster_image(service: &NodeService, reference: &str, mut error: ApiError) -> ApiError {
    if service.images.has_external_tag(reference).await {
        if !error.hint.is_empty() {
            error.hint.push_str("; or ");
        }
        error
            .hint
            .push_str("omit `--pull always` to use the image that the cluster now has under this tag");
    }
    error
}

/// Tries to fetch the image from other nodes. The cluster's platforms are unknown, so a request for a specific platform
/// goes to the registry.
async fn fetch_from_cluster(service: &NodeService, spec: &RunSpec) -> Result<bool, ApiError> {
    match spec.container.image.parse::<ImageReference>() {
        Ok(reference) if spec.platform.is_none() => {
            let lookup = Lookup {
                reference: &reference,
                namespace: None,
                prefers_registry: false,
            };
            Ok(service.images.pull_from_cluster(lookup).await?.is_some())
        }
        Ok(_) | Err(_) => Ok(false),
    }
}

/// Returns whether the store has the image, for `platform` if given.
fn is_present(service: &NodeService, reference: &str, platform: Option<&str>) -> Result<bool, ApiError> {
    let parsed = parse_reference(reference)?;
    let store = service.images.store();
    let Some(digest) = store.resolve(&parsed) else {
        return Ok(false);
    };
    let matches_platform = |wanted: &str| store.info(digest).is_ok_and(|info| info.platform.starts_with(wanted));
    Ok(platform.is_none_or(matches_platform))
}

async fn pull(
    service: &NodeService,
    spec: &RunSpec,
    auth: &BTreeMap<String, RegistryAuth>,
    progress: Option<&ProgressSender>,
) -> Result<(), ApiError> {
    let request = PullImageRequest {
        reference: spec.container.image.clone(),
        platform: spec.platform.clone().unwrap_or_default(),
        registry_auth: auth.clone(),
        ..PullImageRequest::default()
    };
    let mut steps = super::images::pull(service, request)?;
    while let Some(step) = steps.next().await {
        let step: TransferProgress =
            step.map_err(|status| to_error(&status, &format!("image {}", spec.container.image)))?;
        if let (Some(progress), None) = (progress, &step.result) {
            let output = AttachOutput {
                output: Some(attach_output::Output::Progress(step)),
            };
            // The pull completes even if the client disconnects.
            drop(progress.send(Ok(output)).await);
        }
    }
    Ok(())
}
