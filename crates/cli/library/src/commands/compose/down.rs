//! `gantry compose down`.

use std::collections::BTreeSet;

use clap::builder::FalseyValueParser;
use clap::{Args, ValueEnum};
use gantry_auth::{resource, verb};
use gantry_client::Client;
use gantry_model::object::Service;
use gantry_model::spec::{Application, ServiceSpec};
use gantry_model::{ApiError, Name};

use super::options::ProjectOptions;
use super::project::Project;
use super::removal::{Removal, Volumes, named_volumes};
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;
use crate::workflows::deploy::ensure_images::cluster_images;
use crate::workflows::images;
use crate::workflows::project::StopTimeout;
use crate::workflows::project::selection::{self, Names, Services, strings};

// Arguments of `gantry compose down`.
#[derive(Debug, Default, Args)]
pub struct DownArgs {
    /// Services to remove [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Also remove one-off commands, and services that the Compose file does not define
    #[arg(long, env = "COMPOSE_REMOVE_ORPHANS", value_parser = FalseyValueParser::new())]
    remove_orphans: bool,
    /// Also remove the images of the services
    #[arg(long, value_enum, value_name = "WHICH")]
    rmi: Option<Images>,
    /// Also remove anonymous volumes, and the unused named volumes of the services and their dependencies
    #[arg(short, long)]
    volumes: bool,
    /// Remove their data at once and for good, instead of keeping it for 24 hours
    #[arg(long, requires = "volumes")]
    now: bool,
    #[command(flatten)]
    timeout: StopTimeout,
}

impl DownArgs {
    /// Returns the arguments of `down --remove-orphans`.
    pub fn with_orphans() -> Self {
        Self {
            remove_orphans: true,
            ..Self::default()
        }
    }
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
    let namespace = project.namespace.as_str();
    let manifest = project.manifest.as_ref();
    let client = Client::open(&project.global).await?;
    if args.rmi.is_some() && !client.is_allowed(verb::DELETE, resource::IMAGES).await? {
        let error = ApiError::denied("--rmi", "requires the permission to delete images");
        return Err(error
            .hint("remove the option, and ask an admin to remove the images")
            .into());
    }
    let stored = client.services(namespace).await?;
    let deployed = selection::declared(&stored);
    let services = Services::of(manifest, &deployed);
    let named = project.named_to_stop(&services, &args.services)?;
    if named.is_empty() && !args.services.is_empty() {
        return Ok(());
    }
    // Compose reduces a file to the named services and their dependencies. Of those, it removes the named ones and their dependants.
    let scope: Names = match manifest {
        Some(_) => services.with_dependencies(&named).into_iter().collect(),
        None => services.named(&[])?,
    };
    let names = &services.with_dependants(named, |_| true) & &scope;

    let mut orphans = orphans(&manifest.map_or_else(|| scope.clone(), selection::defined), &stored);
    orphans.extend(selection::one_offs(&stored, &names));
    if !args.remove_orphans {
        // These would delete themselves later, as the failed test of a trial does.
        let is_expiring =
            |job: &&Service| job.job.ended.is_some() && job.spec.is_one_off() && job.spec.job.ttl.is_some();
        let expiring: Names = stored.iter().filter(is_expiring).map(|job| job.name.clone()).collect();
        warn_about_orphans(&(&orphans - &expiring));
        orphans = &orphans & &expiring;
    }
    let images = match args.rmi {
        Some(which) => stored_images(&client, &project, (&(&names | &orphans), &deployed), which).await?,
        None => Vec::new(),
    };
    let removal = Removal {
        client: &client,
        namespace,
        stored: &stored,
        services: names,
        orphans,
        volumes: match manifest {
            _ if !args.volumes => Volumes::None,
            Some(manifest) => Volumes::AnonymousAnd(declared_volumes(&manifest.application, &scope)),
            None => Volumes::OfProject,
        },
        is_final: args.now,
        timeout: args.timeout,
    };
    removal.run(options).await?;
    if options.dry_run {
        for image in images {
            output::emit(&format!("would remove image {image}, if it is unused\n"))?;
        }
    } else if args.rmi.is_some() {
        images::remove_unused(&project.global, images).await?;
    }
    Ok(())
}

/// Returns the named volumes that the file gives to these services, except external ones.
fn declared_volumes(application: &Application, services: &Names) -> BTreeSet<String> {
    let specs = services.iter().filter_map(|name| application.services.get(name));
    let volumes = specs.flat_map(|spec| named_volumes(spec, &application.namespace));
    let is_own = |name: &String| application.external_volumes().all(|external| external != name);
    volumes.map(|(_, name)| name).filter(is_own).collect()
}

/// Returns the images of the selected services that the cluster has.
async fn stored_images(
    client: &Client,
    project: &Project,
    (names, deployed): (&Names, &[Service]),
    which: Images,
) -> Result<Vec<String>, Failure> {
    let declared = project
        .manifest
        .iter()
        .flat_map(|manifest| &manifest.application.services);
    let specs = declared.chain(deployed.iter().map(|service| (&service.name, &*service.spec)));
    let images: BTreeSet<String> = specs
        .filter(|(name, _)| names.contains(*name))
        .flat_map(|(name, spec)| images(&project.namespace, name, spec, which))
        .collect();
    let known = cluster_images(client).await?;
    Ok(images.into_iter().filter(|image| known.has(image)).collect())
}

fn images(namespace: &str, service: &Name, spec: &ServiceSpec, which: Images) -> Vec<String> {
    let is_unnamed = |name: &Name, image: &str| image == format!("{namespace}-{name}").to_lowercase();
    let selected = spec.template.all().filter(|container| {
        which == Images::All
            || is_unnamed(service, &container.spec.image)
            || is_unnamed(&container.name, &container.spec.image)
    });
    selected.map(|container| container.spec.image.clone()).collect()
}

/// Returns the services that are not among `defined`, and the one-off commands that have exited and do not delete themselves.
pub fn orphans(defined: &Names, stored: &[Service]) -> Names {
    let is_orphan = |service: &&Service| match service.spec.is_one_off() {
        true => service.job.ended.is_some() && service.spec.job.ttl.is_none(),
        false => service.owner.is_none() && !defined.contains(&service.name),
    };
    let own = stored
        .iter()
        .filter(|service| !service.deleting && !service.spec.behavior.outside_project());
    own.filter(is_orphan).map(|service| service.name.clone()).collect()
}

/// Prints a warning if there are orphans, unless `COMPOSE_IGNORE_ORPHANS` is set.
pub fn warn_about_orphans(orphans: &Names) {
    let ignored = std::env::var("COMPOSE_IGNORE_ORPHANS").unwrap_or_default();
    if !orphans.is_empty() && !matches!(ignored.to_lowercase().as_str(), "1" | "true") {
        output::warn(&format!(
            "found orphan services that the Compose file does not define: {}; --remove-orphans removes them",
            strings(orphans).join(", ")
        ));
    }
}
