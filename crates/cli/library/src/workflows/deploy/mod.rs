//! Deploys an application with its images and project files, and deletes services.

pub mod binds;
mod deployed_builds;
pub mod ensure_images;
mod linked_directory;
pub mod phases;
pub mod plan;
mod preflight;
pub mod spare_copies;

use clap::ValueEnum;
use gantry_apply::shared_data;
use gantry_auth::{resource, verb};
use gantry_client::Client;
use gantry_model::ApiError;
use gantry_model::spec::Application;
use gantry_proto::api::{DeleteServicesReply, DeleteServicesRequest};

use self::binds::Binds;
use self::ensure_images::{ImageArgs, Step};
use self::phases::Phases;
use super::build::Detail;
use super::manifest::Manifest;
use crate::args::Global;
use crate::failure::Failure;
use crate::output;
use crate::output::progress::Mode;

/// An application with the work that precedes its apply.
pub struct Prepared {
    pub client: Client,
    pub application: Application,
    pub steps: Vec<Step>,
    pub binds: Binds,
    /// A note for each registry login, shared secret and shared config that was added to the application.
    pub logins: Vec<String>,
    /// Whether the apply will delete the services that the application lacks, which frees their ports.
    pub prune: bool,
    phases: Phases,
}

/// An application whose images and files are in the cluster.
pub struct Uploaded {
    pub client: Client,
    pub application: Application,
    pub phases: Phases,
}

/// Plans the work needed for the images and bind mounts of a manifest.
pub async fn prepare(global: &Global, manifest: Manifest, image_args: ImageArgs) -> Result<Prepared, Failure> {
    let Manifest {
        mut application,
        mut images,
        project,
        ..
    } = manifest;
    require_services(&application)?;
    let phases = Phases::begin();
    let client = Client::open(global).await?;
    linked_directory::warn(&client, application.namespace.as_str(), &project.directory).await;
    let mut known = ensure_images::localize(&client, &mut application, &mut images, image_args).await?;
    known.rolled_back = deployed_builds::rolled_back(&client, &application, &images, &known, image_args).await?;
    let mut steps = ensure_images::plan(&mut application, &images, &known, image_args)?;
    if deployed_builds::keep(&client, &mut application, &images, &steps, &known, image_args).await? {
        ensure_images::retain_needed(&mut steps, &application);
    }
    let mut logins = ensure_images::add_credentials(&client, &mut application, &known, image_args).await?;
    logins.extend(shared_data::copy(&client, &mut application).await?);
    let binds = binds::resolve(global, &client, &mut application, &project).await?;
    Ok(Prepared {
        client,
        application,
        steps,
        binds,
        logins,
        prune: false,
        phases,
    })
}

/// A manifest without active services is valid, but applying it could only delete services.
pub fn require_services(application: &Application) -> Result<(), ApiError> {
    if !application.services.is_empty() {
        return Ok(());
    }
    let object = format!("project {}", application.namespace);
    let error = ApiError::invalid(object, "no service is active");
    Err(error.hint("define a service, activate a profile with --profile, or start a job with `gantry compose run`"))
}

impl Prepared {
    /// Checks the project, builds its images and uploads its files. The application can then be applied.
    pub async fn upload(self, global: &Global, progress: Mode) -> Result<Uploaded, Failure> {
        let mut phases = self.phases;
        preflight::check(&self.client, &self.application, &self.steps, self.prune).await?;
        phases.end("check");
        ensure_images::run(global, &self.client, self.steps, build_detail(progress)).await?;
        phases.end("build");
        self.binds.upload(&self.client, &self.application.namespace).await?;
        phases.end("upload");
        for login in &self.logins {
            output::note(login);
        }
        Ok(Uploaded {
            client: self.client,
            application: self.application,
            phases,
        })
    }
}

/// A deployment shows every step of its builds only on request. The variable serves the commands that have no `--progress`.
fn build_detail(progress: Mode) -> Detail {
    let variable = std::env::var("BUILDKIT_PROGRESS").unwrap_or_default();
    let modes = [progress, Mode::from_str(&variable, false).unwrap_or_default()];
    modes
        .into_iter()
        .find(|mode| *mode != Mode::Auto)
        .map_or(Detail::Brief, Detail::Steps)
}

/// Starts the deletion of services.
pub async fn request_deletion(
    client: &Client,
    request: &DeleteServicesRequest,
) -> Result<DeleteServicesReply, ApiError> {
    // Checked first, so that the services are not deleted without their volumes.
    if request.volumes {
        require_node_access(client).await?;
    }
    client.cluster().delete(request).await
}

/// Fails if the caller may not delete volumes.
pub async fn require_node_access(client: &Client) -> Result<(), ApiError> {
    if client.is_allowed(verb::CREATE, resource::NODES_PROXY).await? {
        return Ok(());
    }
    let reason = "requires access to nodes";
    let error = ApiError::denied("--volumes", reason);
    Err(error.hint("delete without --volumes, and ask an admin to remove the volumes"))
}
