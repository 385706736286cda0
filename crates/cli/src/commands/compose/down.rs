//! `gantry compose down`.

use std::collections::BTreeSet;

use clap::builder::FalseyValueParser;
use clap::{Args, ValueEnum};
use gantry_auth::{resource, verb};
use gantry_client::Client;
use gantry_model::object::Service;
use gantry_model::resource::{self as resources, Spec};
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, DurationMs, ErrorCode, Name};
use gantry_proto::api::{DeleteServicesRequest, Kind};

use super::lifecycle::preview;
use super::options::{ProjectOptions, StopTimeout};
use super::project::Project;
use super::selection::{self, Names, Services, strings};
use super::tracker::Tracker;
use super::view::Goal;
use crate::args::Global;
use crate::commands::apply::binds::is_directory_volume;
use crate::commands::apply::ensure_images::cluster_images;
use crate::commands::apply::request_deletion;
use crate::commands::manifest::Manifest;
use crate::commands::{image, volume};
use crate::failure::{Failure, Outcome};
use crate::output::{self, style};

/// How long to wait for a node to remove a volume.
const VOLUME_TIMEOUT: DurationMs = DurationMs::secs(600);

// Arguments of `gantry compose down`.
#[derive(Debug, Args)]
pub struct DownArgs {
    /// Services to remove, with those that depend on them [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Also remove services that the Compose file does not define
    #[arg(long, env = "COMPOSE_REMOVE_ORPHANS", value_parser = FalseyValueParser::new())]
    remove_orphans: bool,
    /// Also remove the images of the services
    #[arg(long, value_enum, value_name = "WHICH")]
    rmi: Option<Images>,
    /// Also remove named and anonymous volumes, except external ones
    #[arg(short, long)]
    volumes: bool,
    #[command(flatten)]
    timeout: StopTimeout,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Images {
    /// Built images that the file gives no name
    Local,
    /// All images that no other service uses
    All,
}

/// Removes the services of a project.
pub async fn run(global: &Global, options: &ProjectOptions, args: &DownArgs) -> Outcome {
    let project = Project::select(global, &options.files_for(&args.services))?;
    let (namespace, manifest) = (project.namespace.as_str(), project.manifest.as_ref());
    let client = Client::open(&project.global).await?;
    if args.rmi.is_some() && !client.is_allowed(verb::DELETE, resource::IMAGES).await? {
        let problem = ApiError::new(ErrorCode::Denied, "--rmi", "requires the permission to delete images");
        return Err(problem
            .hint("remove the option, and ask an admin to remove the images")
            .into());
    }
    let deployed = selection::deployed(&client, namespace).await?;
    let services = Services::of(manifest, &deployed);
    let mut names = services.with_dependants(services.named_to_stop(&args.services)?, |how| how.required);
    let orphans = manifest.map(|one| orphans(&selection::defined(one), &deployed));
    match args.remove_orphans {
        true => names.extend(orphans.unwrap_or_default()),
        false => warn_about_orphans(&orphans.unwrap_or_default()),
    }
    let deployed: Vec<&Service> = deployed.iter().filter(|one| names.contains(&one.name)).collect();
    let mut removed: Names = deployed.iter().map(|one| one.name.clone()).collect();
    let mut request = deletion(namespace, &names, args.timeout);
    if args.volumes {
        add_volumes(&mut request, manifest, &deployed);
    }
    let images = match args.rmi {
        Some(which) => Some(stored_images(&client, &project, (&names, &deployed), which).await?),
        None => None,
    };
    if options.dry_run {
        preview("remove", namespace, &strings(&removed))?;
        return preview_data(&request, &deployed, &images.unwrap_or_default());
    }
    let reply = request_deletion(&client, &request).await?;
    let deleted = reply.changes.iter().filter(|change| change.kind() == Kind::Service);
    removed.extend(deleted.filter_map(|change| change.name.parse::<Name>().ok()));
    let mut tracker = Tracker::new(&client, namespace, reply.revision, options.progress());
    tracker.wait(&removed, Goal::Removed).await?;
    volume::follow_removal(&client, &reply.volumes, VOLUME_TIMEOUT).await?;
    if args.volumes && manifest.is_none() && args.services.is_empty() {
        warn_about_unknown_volumes(&client, namespace).await?;
    }
    let Some(images) = images else { return Ok(()) };
    image::remove_unused(&project.global, images).await.map(drop)
}

/// Returns the images of the selected services that the cluster has.
async fn stored_images(
    client: &Client,
    project: &Project,
    (names, deployed): (&Names, &[&Service]),
    which: Images,
) -> Result<Vec<String>, Failure> {
    let declared = project.manifest.iter().flat_map(|one| &one.application.services);
    let declared = declared.filter(|(name, _)| names.contains(*name));
    let specs = declared.chain(deployed.iter().map(|one| (&one.name, &*one.spec)));
    let images: BTreeSet<String> = specs
        .flat_map(|(name, spec)| images(&project.namespace, name, spec, which))
        .collect();
    let known = cluster_images(client).await?;
    Ok(images.into_iter().filter(|image| known.has(image)).collect())
}

/// Prints the volumes and images that are selected. Only the removal itself finds out which of them are still in use.
fn preview_data(request: &DeleteServicesRequest, deployed: &[&Service], images: &[String]) -> Outcome {
    let deployed = deployed.iter().filter(|_| request.volumes);
    let own = deployed.clone().flat_map(|one| one.spec.own_volumes(&one.namespace));
    let mut volumes: BTreeSet<String> = own.chain(request.manifest_volumes.iter().cloned()).collect();
    volumes.retain(|name| !request.external_volumes.contains(name));
    for name in volumes {
        output::emit(&format!("would remove volume {name}, if it exists and is unused\n"))?;
    }
    for service in deployed {
        output::emit(&format!("would remove any anonymous volumes of {}\n", service.object()))?;
    }
    for image in images {
        output::emit(&format!("would remove image {image}, if it is unused\n"))?;
    }
    Ok(())
}

/// Returns the request that deletes these services of a manifest, if they exist.
pub fn deletion(namespace: &str, names: &Names, timeout: StopTimeout) -> DeleteServicesRequest {
    DeleteServicesRequest {
        namespace: namespace.to_string(),
        services: strings(names),
        of_manifest: true,
        stop_timeout_seconds: timeout.seconds,
        ..DeleteServicesRequest::default()
    }
}

/// Compose keeps bind-mounted directories, so the volumes that store those are kept like external ones.
fn add_volumes(request: &mut DeleteServicesRequest, manifest: Option<&Manifest>, deployed: &[&Service]) {
    request.volumes = true;
    for service in deployed {
        let prefix = format!("{}_", service.namespace);
        let own = service.spec.own_volumes(&service.namespace);
        let directories = own.filter(|name| name.strip_prefix(&prefix).is_some_and(is_directory_volume));
        request.external_volumes.extend(directories);
    }
    let Some(Manifest { application, .. }) = manifest else {
        return;
    };
    request
        .external_volumes
        .extend(application.external_volumes().map(str::to_string));
    // An earlier `down` may have removed the services and kept their volumes.
    for (name, spec) in &application.services {
        if request.services.contains(&name.to_string()) {
            request
                .manifest_volumes
                .extend(spec.own_volumes(&application.namespace));
        }
    }
}

/// After an earlier `down`, only the manifest distinguishes the project's volumes from external ones, which must not be removed.
async fn warn_about_unknown_volumes(client: &Client, namespace: &str) -> Result<(), ApiError> {
    let (prefix, mut names) = (format!("{namespace}_"), BTreeSet::new());
    for one in client.list_resources(resources::Kind::Volume, namespace).await? {
        if let Spec::Volume(volume) = &one.spec
            && let Some(key) = volume.name_on_node.strip_prefix(&prefix)
            && !is_directory_volume(key)
            && one.metadata.deleted_at.is_none()
        {
            names.insert(volume.name_on_node.clone());
        }
    }
    if !names.is_empty() {
        output::note(&format!(
            "{} kept volumes that may be external or in use: {}; to remove them, name the Compose file with -f",
            style::warning("warning:", style::on_stderr()),
            Vec::from_iter(names).join(", ")
        ));
    }
    Ok(())
}

fn images(namespace: &str, service: &Name, spec: &ServiceSpec, which: Images) -> Vec<String> {
    let is_unnamed = |name: &Name, image: &str| image == format!("{namespace}-{name}").to_lowercase();
    let selected = spec.template.all().filter(|one| {
        which == Images::All || is_unnamed(service, &one.spec.image) || is_unnamed(&one.name, &one.spec.image)
    });
    selected.map(|one| one.spec.image.clone()).collect()
}

/// Returns the deployed services that the manifest does not define.
pub fn orphans(defined: &Names, deployed: &[Service]) -> Names {
    let orphans = deployed
        .iter()
        .filter(|one| !one.deleting && !defined.contains(&one.name));
    orphans.map(|one| one.name.clone()).collect()
}

/// Prints a warning if there are orphans, unless `COMPOSE_IGNORE_ORPHANS` is set.
pub fn warn_about_orphans(orphans: &Names) {
    let ignored = std::env::var("COMPOSE_IGNORE_ORPHANS").unwrap_or_default();
    if !orphans.is_empty() && !matches!(ignored.to_lowercase().as_str(), "1" | "true") {
        output::note(&format!(
            "{} found orphan services that the Compose file does not define: {}; --remove-orphans removes them",
            style::warning("warning:", style::on_stderr()),
            strings(orphans).join(", ")
        ));
    }
}
