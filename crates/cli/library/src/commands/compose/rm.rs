//! `gantry compose rm`.

use std::collections::BTreeSet;

use clap::Args;
use gantry_client::Client;

use super::options::ProjectOptions;
use super::project::Project;
use super::removal::{Removal, Volumes};
use crate::args::Global;
use crate::failure::Outcome;
use crate::output;
use crate::prompt::confirm;
use crate::workflows::project::StopTimeout;
use crate::workflows::project::selection::{self, Services, strings};
use crate::workflows::wait::view::View;

// Arguments of `gantry compose rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Services to remove [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    force: bool,
    /// Also remove services that are running
    #[arg(short, long)]
    stop: bool,
    /// Also remove their anonymous volumes
    #[arg(short, long)]
    volumes: bool,
}

/// Removes the services that are stopped or whose containers have all exited.
pub async fn run(global: &Global, options: &ProjectOptions, args: &RmArgs) -> Outcome {
    let project = Project::select(global, &options.files_for(&args.services))?;
    let namespace = project.namespace.as_str();
    let client = Client::open(&project.global).await?;
    let (stored, replicas) = tokio::try_join!(client.services(namespace), client.replicas(namespace, ""))?;
    let deployed = selection::declared(&stored);
    let mut names = project.named_to_stop(&Services::of(project.manifest.as_ref(), &deployed), &args.services)?;

    let mut view = View::default();
    for service in deployed
        .iter()
        .filter(|service| !service.spec.behavior.outside_project())
    {
        view.set_service(service.clone(), None, false);
    }
    for replica in replicas {
        view.set_replica(replica);
    }
    names.retain(|name| view.services.contains_key(name) && (args.stop || view.has_ended(name)));
    if names.is_empty() {
        output::note("No stopped services");
        return Ok(());
    }
    let prompt = format!("remove {}?", strings(&names).join(", "));
    if !confirm(&prompt, args.force || options.dry_run)? {
        return Ok(());
    }
    let removal = Removal {
        is_final: false,
        client: &client,
        namespace,
        stored: &stored,
        services: names,
        orphans: BTreeSet::new(),
        volumes: match args.volumes {
            true => Volumes::AnonymousAnd(BTreeSet::new()),
            false => Volumes::None,
        },
        timeout: StopTimeout::default(),
    };
    removal.run(options).await
}
