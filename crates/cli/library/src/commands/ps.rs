//! `gantry ps`: lists the cluster's replicas and this machine's standalone containers.

use clap::Args;
use gantry_client::{Client, Engine};
use gantry_model::ApiError;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Format, Table};
use crate::workflows::containers::{self, ListOptions};
use crate::workflows::replicas::{ReplicaArgs, replicas, show};

// Arguments of `gantry ps`.
#[derive(Debug, Args)]
pub struct PsArgs {
    #[command(flatten)]
    selection: ReplicaArgs,
    #[command(
        flatten,
        next_help_heading = "Options for standalone containers on this machine (as in Docker)"
    )]
    container_options: ListOptions,
}

/// Lists replicas and local standalone containers. With a Docker-style option, lists only the containers.
pub async fn run(global: &Global, args: &PsArgs) -> Outcome {
    if !args.selection.services.is_empty() || global.namespace.is_some() {
        if args.container_options.has_container_options() {
            let reason = "options for standalone containers cannot be combined with a service or namespace";
            let hint = "remove either those options or the service and namespace";
            return Err(ApiError::invalid("gantry ps", reason).hint(hint).into());
        }
        return show(global, &args.selection, args.container_options.is_quiet()).await;
    }
    if args.container_options.is_set() {
        let engine = Engine::open(global, None).await?;
        return containers::show(global, &engine, args.selection.all, &args.container_options).await;
    }
    let standalone = match global.output {
        Format::Table | Format::Wide | Format::Template(_) => standalone_containers(args.selection.all).await,
        _ => None,
    };
    let Some(standalone) = standalone else {
        return show(global, &args.selection, false).await;
    };
    let replicas = match Client::open(global).await {
        Ok(client) => replicas(global, &client, &args.selection).await,
        Err(error) => Err(error),
    };
    if let Format::Template(requested) = global.output {
        let tables: Vec<&Table> = replicas.iter().chain([&standalone]).collect();
        let shown = output::list_templated(requested, &tables);
        // An unreachable cluster is a more useful error than a template mismatch.
        replicas?;
        return shown.map_err(Into::into);
    }
    match &replicas {
        Ok(replicas) if !replicas.rows.is_empty() => {
            global.print_list(replicas, "")?;
            output::emit("\nstandalone containers on this machine:\n")?;
        }
        // An agent runs containers even when no server is reachable.
        _ => output::note("standalone containers on this machine:"),
    }
    global.print_list(&standalone, "")?;
    replicas.map(drop).map_err(Into::into)
}

/// Returns this machine's standalone containers, if there are any and the agent is accessible.
async fn standalone_containers(all: bool) -> Option<Table> {
    let engine = Engine::local().await?;
    let table = containers::table(&engine, all, &ListOptions::default()).await.ok()?;
    (!table.rows.is_empty()).then_some(table)
}
