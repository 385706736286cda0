//! Finds what would fail a deployment before its builds, which may take minutes.
//!
//! For example, a project has a typo in its third Dockerfile, and two external secrets that do not exist. The Dockerfiles are
//! parsed here, and the server plans the apply as if the images were still to be pulled. All three errors are printed, and nothing is built.
//!
//! **Invariant:** a deployment that would succeed is not refused. The apply repeats every check, so a doubtful error is left to it.

use std::time::Duration;

use gantry_client::Client;
use gantry_model::spec::{Application, BuildSpec};
use gantry_model::{ApiError, Cause, ErrorCode};
use gantry_proto::Convert;
use gantry_proto::api::PlanRequest;

use super::ensure_images::Step;
use crate::failure::{self, Failure, Outcome};
use crate::workflows::build;

/// Stands for an image that is yet to be built. The server accepts only a missing image that it could pull, and a plan pulls nothing.
const UNBUILT_IMAGE: &str = "unbuilt.invalid/image:latest";

/// How long a node may take to report a volume that was just created. An apply waits as long, but a plan does not.
const VOLUME_REPORT_DELAY: Duration = Duration::from_secs(1);

/// Checks the builds and the apply that follows them. Without builds, the apply itself fails just as soon.
///
/// # Errors
/// Fails if anything is wrong. All errors have already been printed.
pub async fn check(client: &Client, application: &Application, steps: &[Step], prune: bool) -> Outcome {
    if steps.is_empty() {
        return Ok(());
    }
    let builds = check_builds(steps);
    if let Err(error) = plan(client, &without_builds(application, steps), prune).await
        && is_certain(&error)
    {
        failure::print(&error);
        return Err(Failure::REPORTED);
    }
    builds
}

/// Prints the errors of every build, and those of a Dockerfile that several share only once.
fn check_builds(steps: &[Step]) -> Outcome {
    let mut failed: Vec<&BuildSpec> = Vec::new();
    for spec in steps.iter().map(Step::spec) {
        if !failed.iter().any(|other| has_same_dockerfile(other, spec))
            && let Err(failure) = build::check(spec)
        {
            failure.report();
            failed.push(spec);
        }
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(Failure::REPORTED)
    }
}

fn has_same_dockerfile(first: &BuildSpec, second: &BuildSpec) -> bool {
    first.context == second.context
        && first.dockerfile == second.dockerfile
        && first.dockerfile_inline == second.dockerfile_inline
}

/// Returns the application with [`UNBUILT_IMAGE`] in the place of the images of `steps`.
fn without_builds(application: &Application, steps: &[Step]) -> Application {
    let is_built = |image: &str| steps.iter().any(|step| step.image() == image);
    let mut application = application.clone();
    for spec in application.services.values_mut() {
        for (image, digest) in spec.images_mut().filter(|(image, _)| is_built(image)) {
            *image = UNBUILT_IMAGE.to_string();
            *digest = None;
        }
        spec.image_pull.images.retain(|image, _| !is_built(image));
    }
    application
}

async fn plan(client: &Client, application: &Application, prune: bool) -> Result<(), ApiError> {
    let request = PlanRequest {
        application: Some(application.to_proto()),
        prune,
        ..PlanRequest::default()
    };
    match client.cluster().plan(&request).await {
        Err(error) if error.code == ErrorCode::NotFound && application.external_volumes().next().is_some() => {
            tokio::time::sleep(VOLUME_REPORT_DELAY).await;
            client.cluster().plan(&request).await.map(drop)
        }
        reply => reply.map(drop),
    }
}

/// Returns whether the apply will fail like its plan. A policy for images may deny only [`UNBUILT_IMAGE`], and an outage may end.
fn is_certain(error: &ApiError) -> bool {
    let cause = error.details.cause.as_ref();
    match error.code {
        ErrorCode::Invalid | ErrorCode::NotFound | ErrorCode::Conflict | ErrorCode::AlreadyExists => true,
        ErrorCode::Denied | ErrorCode::Exhausted => cause.is_some_and(|cause| *cause != Cause::Overloaded),
        ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::Internal => false,
    }
}
