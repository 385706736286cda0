//! `gantry compose cp`: copies files into all replicas of a service, or out of the first.

use clap::Args;
use gantry_client::Client;
use gantry_model::{ApiError, ErrorCode};

use super::project::Project;
use super::running::{Running, engine_of};
use crate::args::Global;
use crate::failure::Outcome;
use crate::output;
use crate::workflows::copy::{CopyPaths, Direction};
use crate::workflows::manifest::ManifestArgs;

// Arguments of `gantry compose cp`.
#[derive(Debug, Args)]
pub struct CpArgs {
    /// Include the commands started with `gantry compose run`
    #[arg(long)]
    all: bool,
    /// Slot of the replica [default: all when copying in, the first when copying out]
    #[arg(long)]
    index: Option<u32>,
    #[command(flatten)]
    paths: CopyPaths,
}

/// Copies the files.
pub async fn run(global: &Global, files: &ManifestArgs, args: &CpArgs) -> Outcome {
    let (service, direction) = args.paths.direction()?;
    let project = Project::select(global, files)?;
    let client = Client::open(global).await?;
    let running = Running::read(&project.global, &client).await?;
    let mut one_offs = running.one_offs(service);
    one_offs.retain(|_| args.all && args.index.is_none());
    let mut replicas = match running.select(&client, service, args.index).await {
        Err(error) if error.code == ErrorCode::NotFound && !one_offs.is_empty() => Vec::new(),
        selected => selected?.containers(),
    };
    replicas.extend(one_offs.into_iter().map(|replica| (replica, String::new())));
    match direction {
        Direction::Out(..) => replicas.truncate(1),
        Direction::In("-", _) if replicas.len() > 1 => {
            let reason = "has several replicas, and standard input can be read only once";
            let error = ApiError::invalid(format!("service {service}"), reason);
            return Err(error.hint("select one with --index").into());
        }
        Direction::In(..) => {}
    }
    for (replica, selected) in &replicas {
        let (engine, container) = engine_of(&client, replica, selected).await?;
        args.paths.copy(&engine, &container).await?;
        let shown = if selected.is_empty() {
            replica.service_name.as_str()
        } else {
            selected.as_str()
        };
        let name = format!("{}-{shown}-{}", project.namespace, replica.slot);
        output::note(&match direction {
            Direction::In(source, target) => format!(" {name} Copied {source} to {name}:{target}"),
            Direction::Out(source, target) => format!(" {name} Copied {name}:{source} to {target}"),
        });
    }
    Ok(())
}
