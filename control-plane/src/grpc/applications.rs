//! The admission of applications, which `Apply`, `Plan` and the writes of single services share.

use std::time::Duration;

use gantry_leader::admission::{self, Decision};
use gantry_model::spec::{Application, ServiceSpec};
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::{Convert, api};
use gantry_state::State;

use super::wire;
use crate::call::Call;
use crate::context::Context;
use crate::registry::resolve_cluster_reference;

/// Number of retries, and their interval, when an external volume is unknown. Nodes report new volumes immediately.
const VOLUME_RETRIES_MAX: u32 = 10;
const VOLUME_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Serves `Cluster.Apply`.
pub async fn apply(context: &Context, request: api::ApplyRequest) -> Result<api::ApplyReply, ApiError> {
    let application = decode(context, request.application)?;
    let mut retries = 0;
    let committed = loop {
        let mut missing_volume = None;
        let decide = |state: &State| {
            admission::require_project_files(state, &application)?;
            admit(context, state, &application, request.prune).inspect_err(|problem| {
                missing_volume = admission::lacks_volume(state, &application, problem).then(|| problem.clone());
            })
        };
        let outcome = context.commit_unless(request.dry_run, decide).await;
        match outcome {
            Err(problem) if missing_volume.as_ref() == Some(&problem) && retries < VOLUME_RETRIES_MAX => retries += 1,
            committed => break committed?,
        }
        tokio::time::sleep(VOLUME_RETRY_INTERVAL).await;
    };
    Ok(api::ApplyReply {
        changes: wire::changes(&committed.decision.changes),
        revision: committed.revision,
    })
}

/// Decodes an application and resolves its images.
pub fn decode(context: &Context, message: Option<api::Application>) -> Result<Application, ApiError> {
    let missing = || ApiError::new(ErrorCode::Invalid, "application", "is missing from the request");
    let mut application = Application::from_proto(message.ok_or_else(missing)?)?;
    for spec in application.services.values_mut() {
        resolve_images(context, spec);
    }
    Ok(application)
}

/// Replaces references to the cluster's own registry with the names of cluster images.
pub fn resolve_images(context: &Context, spec: &mut ServiceSpec) {
    for container in spec.containers_mut() {
        if let Some(resolved) = resolve_cluster_reference(context, &container.image) {
            container.image = resolved;
        }
    }
    if !spec.image_pull.images.is_empty() {
        let options = std::mem::take(&mut spec.image_pull.images).into_iter();
        let renamed = options.map(|(image, one)| (resolve_cluster_reference(context, &image).unwrap_or(image), one));
        spec.image_pull.images = renamed.collect();
    }
}

/// Runs admission for an application.
pub fn admit(context: &Context, state: &State, application: &Application, prune: bool) -> Result<Decision, ApiError> {
    let server_ports = context.server_ports();
    let admitted = admission::apply_request(state, context.env.as_ref(), application, prune, &server_ports);
    admitted.map_err(|problem| {
        let has_host_access = Call::current().is_some_and(|call| call.has_host_access);
        admission::policy::foreign_volume_denial(state, application, has_host_access).unwrap_or(problem)
    })
}
