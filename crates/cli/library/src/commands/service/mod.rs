//! `gantry service`: manages services.

mod create;
mod options;
mod rollout;

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::Timestamp;
use gantry_model::object::{Service, ServiceStatus};
use gantry_proto::api::{
    DeleteServicesRequest, RollbackServiceRequest, ScaleServiceRequest, ServiceRequest, UpdateServiceRequest,
};

use self::rollout::{PromoteArgs, RolloutArgs};
use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::output::{self, InspectedObject, Table, age};
use crate::value_error::ValueError;
use crate::values::scale;
use crate::workflows::logs::{self, LogsArgs};
use crate::workflows::replicas::{ReplicaArgs, show};
use crate::workflows::services::{
    self, ListArgs, ServiceArg, mode, replica_counts, report_change, select, with_status,
};
use crate::workflows::wait::{self, WaitArgs};
use crate::workflows::{deploy, names};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create a new service
    Create(Box<create::CreateArgs>),
    /// Remove one or more services, keeping their volumes
    #[command(alias = "remove")]
    Rm(ChangeArgs),
    /// List services
    #[command(alias = "list")]
    Ls(ListArgs),
    /// Display detailed information on one or more services
    Inspect(ServicesArg),
    /// Scale one or more services
    Scale(ScaleArgs),
    /// Update the image, environment or placement of a service with a rollout
    Update(UpdateArgs),
    /// Roll back a service to a previous revision
    Rollback(RollbackArgs),
    /// List the replicas of one or more services
    Ps(ServicePsArgs),
    /// Fetch the logs of a service or replica
    Logs(LogsArgs),
    /// Show the revision history of a service
    History(ServiceArg),
    /// Restart all replicas with a rollout
    Restart(ChangeArgs),
    /// Pause a rollout
    Pause(ServiceArg),
    /// Resume a paused rollout: ignore its failed replicas, and repeat a failed trial
    Resume(RolloutArgs),
    /// Override a rollout's trial, or promote a canary or blue-green rollout to its next stage
    Promote(PromoteArgs),
    /// Abort a rollout and roll back to the previous revision
    Abort(RolloutArgs),
}

#[derive(Debug, Args)]
pub struct ServicesArg {
    /// NAME or NAMESPACE/NAME
    #[arg(required = true, value_name = "SERVICE", add = ArgValueCompleter::new(complete::services))]
    services: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ScaleArgs {
    /// Service and its desired number of replicas
    #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = scale)]
    scales: Vec<(String, u32)>,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Args)]
#[group(id = "edits", required = true, multiple = true, args = ["image", "env", "env_rm", "constraint_add", "constraint_rm"])]
pub struct UpdateArgs {
    #[command(flatten)]
    service: ServiceArg,
    /// Service image
    #[arg(long)]
    image: Option<String>,
    /// Add or update an environment variable
    #[arg(long, value_name = "KEY=VALUE", value_parser = variable)]
    env: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "KEY")]
    env_rm: Vec<String>,
    /// Add a placement constraint
    #[arg(long, value_name = "ATTRIBUTE==VALUE")]
    constraint_add: Vec<String>,
    /// Remove a placement constraint
    #[arg(long, value_name = "ATTRIBUTE==VALUE")]
    constraint_rm: Vec<String>,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct RollbackArgs {
    #[command(flatten)]
    service: ServiceArg,
    /// Revision to roll back to [default: the previous revision]
    #[arg(long, value_name = "REVISION")]
    to: Option<u32>,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct ChangeArgs {
    #[command(flatten)]
    services: ServicesArg,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Rejects a bare key, which the API would treat as a removal.
fn variable(text: &str) -> Result<String, ValueError> {
    match text.split_once('=') {
        Some((key, _)) if !key.is_empty() => Ok(text.to_string()),
        _ => Err(ValueError::Variable),
    }
}

/// Runs a `gantry service` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = || Client::open(global);
    match command {
        Command::Ps(args) => show(global, &args.selection, args.quiet).await,
        Command::Logs(args) => logs::run(global, &args).await,
        Command::Create(args) => create::run(global, &client().await?, &args).await,
        Command::Rm(args) => remove(global, &client().await?, &args).await,
        Command::Ls(args) => list(global, &client().await?, &args).await,
        Command::Inspect(args) => inspect(global, &client().await?, &args).await,
        Command::Scale(args) => scale_all(global, &client().await?, &args).await,
        Command::Update(args) => update(global, &client().await?, args).await,
        Command::Rollback(args) => rollback(global, &client().await?, &args).await,
        Command::History(args) => history(global, &client().await?, &args).await,
        Command::Restart(args) => restart(global, &client().await?, &args).await,
        Command::Pause(args) => rollout::pause(global, &client().await?, &args).await,
        Command::Resume(args) => rollout::resume(global, &client().await?, &args).await,
        Command::Promote(args) => rollout::promote(global, &client().await?, &args).await,
        Command::Abort(args) => rollout::abort(global, &client().await?, &args).await,
    }
}

async fn list(global: &Global, client: &Client, args: &ListArgs) -> Outcome {
    let services = select(client, &global.namespace(), args).await?;
    if args.quiet {
        let ids = services.iter().map(|(service, _)| service.id);
        return Ok(output::emit(&output::lines(ids))?);
    }
    let table = table(services, System.now());
    global.print_list(&table, "no services found; create one with `gantry apply`")
}

fn table(services: Vec<(Service, Option<ServiceStatus>)>, now: Timestamp) -> Table {
    let mut table = Table::new(&["NAME", "MODE", "REPLICAS", "IMAGE", "PORTS", "ROLLOUT"])
        .wide(&["ID", "REVISION", "ADDRESS", "UPDATED"]);
    for (service, status) in services {
        let ports: Vec<String> = service.ports.iter().map(ToString::to_string).collect();
        let vips: BTreeSet<String> = service
            .networks
            .values()
            .filter_map(|network| network.vip)
            .map(|vip| vip.to_string())
            .collect();
        let name = format!("{}/{}", service.namespace, service.name);
        let cells = [
            name.clone(),
            mode(&service).to_string(),
            replica_counts(
                &service,
                status.as_ref().map(|status| status.replicas).unwrap_or_default(),
            ),
            service.spec.template.first().spec.image.clone(),
            ports.join(","),
            services::format_state(&service),
            service.id.to_string(),
            service.revision.to_string(),
            Vec::from_iter(vips).join(","),
            age::ago(now, service.updated_at),
        ];
        table.push(name, cells, with_status(&service, status.as_ref()));
    }
    table
}

async fn inspect(global: &Global, client: &Client, args: &ServicesArg) -> Outcome {
    let mut found = Vec::new();
    for text in &args.services {
        let (namespace, name) = names::service_of(global, client, text).await?;
        let (service, status): (Service, Option<ServiceStatus>) = client.get(&namespace, &name).await?;
        found.push(InspectedObject {
            name: format!("{}/{}", service.namespace, service.name),
            json: with_status(&service, status.as_ref()),
            docker: serde_json::Value::Null,
        });
    }
    Ok(output::inspect(global.output, &found)?)
}

/// Removes nothing unless all names are valid.
async fn remove(global: &Global, client: &Client, args: &ChangeArgs) -> Outcome {
    let mut by_namespace: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for text in &args.services.services {
        let (namespace, name) = names::service(global, client, text).await?;
        let service = client.service(&namespace, &name).await?;
        let services = by_namespace.entry(service.namespace.to_string()).or_default();
        services.push(service.name.to_string());
    }
    for (namespace, services) in &by_namespace {
        let request = DeleteServicesRequest {
            namespace: namespace.clone(),
            services: services.clone(),
            ..DeleteServicesRequest::default()
        };
        deploy::request_deletion(client, &request).await?;
    }
    output::emit(&(args.services.services.join("\n") + "\n"))?;
    for (namespace, services) in &by_namespace {
        wait::for_deletion(client, &args.wait, namespace, services).await?;
    }
    Ok(())
}

async fn scale_all(global: &Global, client: &Client, args: &ScaleArgs) -> Outcome {
    let mut changed = Vec::new();
    for (text, replicas) in &args.scales {
        let (namespace, service) = names::service(global, client, text).await?;
        let request = ScaleServiceRequest {
            namespace,
            service,
            replicas: *replicas,
            until_apply: false,
        };
        let reply = client.cluster().scale_service(&request).await?;
        changed.push(report_change(&reply, &format!("scaled to {replicas}"))?);
    }
    wait::for_writes(client, &args.wait, &changed).await
}

async fn update(global: &Global, client: &Client, args: UpdateArgs) -> Outcome {
    let (namespace, service) = names::service(global, client, &args.service.service).await?;
    let request = UpdateServiceRequest {
        namespace,
        service,
        image: args.image,
        environment: [args.env, args.env_rm].concat(),
        update_config: None,
        constraints_add: args.constraint_add,
        constraints_remove: args.constraint_rm,
    };
    let reply = client.cluster().update_service(&request).await?;
    let changed = report_change(&reply, "updated")?;
    wait::for_writes(client, &args.wait, &[changed]).await
}

async fn rollback(global: &Global, client: &Client, args: &RollbackArgs) -> Outcome {
    let (namespace, service) = names::service(global, client, &args.service.service).await?;
    let request = RollbackServiceRequest {
        namespace,
        service,
        to_revision: args.to.unwrap_or_default(),
    };
    let reply = client.cluster().rollback_service(&request).await?;
    let changed = report_change(&reply, "rolling back")?;
    wait::for_writes(client, &args.wait, &[changed]).await
}

async fn restart(global: &Global, client: &Client, args: &ChangeArgs) -> Outcome {
    let mut changed = Vec::new();
    for text in &args.services.services {
        let (namespace, service) = names::service(global, client, text).await?;
        let request = ServiceRequest {
            namespace,
            service,
            stop_timeout_seconds: None,
        };
        let reply = client.cluster().restart_service(&request).await?;
        changed.push(report_change(&reply, "restarting")?);
    }
    wait::for_writes(client, &args.wait, &changed).await
}

async fn history(global: &Global, client: &Client, args: &ServiceArg) -> Outcome {
    let (namespace, name) = names::service_of(global, client, &args.service).await?;
    let service = client.service(&namespace, &name).await?;
    let revisions = client.revisions(&service).await?;
    let now = System.now();
    let mut table = Table::new(&["REVISION", "AGE", "IMAGE", "CAUSE"]).wide(&["DIGEST"]);
    for revision in revisions.iter().rev() {
        let current = if revision.number == service.revision {
            " (current)"
        } else {
            ""
        };
        let container = &revision.spec.template.first().spec;
        let cells = [
            format!("{}{current}", revision.number),
            age::ago(now, revision.created_at),
            container.image.clone(),
            revision.cause.clone(),
            container.image_digest.clone().unwrap_or_default(),
        ];
        table.push(revision.number.to_string(), cells, serde_json::json!(revision));
    }
    global.print_list(&table, "no revisions found")
}

// Arguments of `gantry service ps`.
#[derive(Debug, Args)]
pub struct ServicePsArgs {
    #[command(flatten)]
    selection: ReplicaArgs,
    /// Only display replica IDs
    #[arg(short, long)]
    quiet: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_and_env_arguments_are_validated_locally() {
        assert_eq!(scale("shop/web=3"), Ok(("shop/web".to_string(), 3)));
        for text in ["web", "web=", "web=-1", "web=many"] {
            assert!(scale(text).is_err(), "{text}");
        }
        assert!(variable("A=").is_ok() && variable("A").is_err() && variable("=b").is_err());
    }
}
