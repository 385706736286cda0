//! `gantry service`: manages services.

mod create;
mod options;

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCompleter;
use gantry_client::{Client, Query};
use gantry_env::{Env, System};
use gantry_model::ApiError;
use gantry_model::Timestamp;
use gantry_model::object::{ReplicaCounts, Service, ServiceStatus};
use gantry_model::spec::Mode;
use gantry_proto::Convert;
use gantry_proto::api::{
    DeleteServicesRequest, RollbackServiceRequest, ScaleServiceRequest, ServiceReply, ServiceRequest,
    UpdateServiceRequest,
};
use gantry_rpc::Idempotency;

use super::apply;
use super::filter::Filters;
use super::follow::{self, WaitArgs};
use super::logs::{self, LogsArgs};
use super::names;
use super::ps::{self, ServicePsArgs};
use super::rollout::{self, PromoteArgs, RolloutArgs};
use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::output::{self, Column, InspectedObject, Table, age, style};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create a new service
    Create(Box<create::CreateArgs>),
    /// Remove one or more services, keeping their volumes
    #[command(alias = "remove")]
    Rm(RemoveArgs),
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
    Restart(RestartArgs),
    /// Pause a rollout
    Pause(ServiceArg),
    /// Resume a paused rollout, ignoring its failures so far
    Resume(RolloutArgs),
    /// Promote a canary or blue-green rollout to its next stage
    Promote(PromoteArgs),
    /// Abort a rollout and roll back to the previous revision
    Abort(RolloutArgs),
}

#[derive(Debug, Args)]
pub struct ListArgs {
    /// Filter output: id=PREFIX, name=PREFIX, mode=MODE, label=KEY[=VALUE]
    #[arg(short, long, value_name = "FILTER")]
    filter: Vec<String>,
    /// Only display IDs
    #[arg(short, long)]
    pub quiet: bool,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    services: ServicesArg,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct ServicesArg {
    /// NAME or NAMESPACE/NAME
    #[arg(required = true, value_name = "SERVICE", add = ArgValueCompleter::new(complete::services))]
    services: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ServiceArg {
    /// NAME or NAMESPACE/NAME
    #[arg(value_name = "SERVICE", add = ArgValueCompleter::new(complete::services))]
    pub service: String,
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
pub struct RestartArgs {
    #[command(flatten)]
    services: ServicesArg,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Parses `SERVICE=REPLICAS`.
pub fn scale(text: &str) -> Result<(String, u32), String> {
    let (service, replicas) = text.split_once('=').ok_or("expected SERVICE=REPLICAS, such as web=3")?;
    let replicas = replicas
        .parse()
        .map_err(|_| format!("invalid replica count '{replicas}'"))?;
    Ok((service.to_string(), replicas))
}

/// Rejects a bare key, which the API would treat as a removal.
fn variable(text: &str) -> Result<String, String> {
    match text.split_once('=') {
        Some((key, _)) if !key.is_empty() => Ok(text.to_string()),
        _ => Err("expected KEY=VALUE; use --env-rm KEY to remove a variable".to_string()),
    }
}

/// Runs a `gantry service` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = || Client::open(global);
    match command {
        Command::Ps(args) => ps::run_service(global, &args).await,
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

/// Returns the services of a namespace, or of all if it is empty, that match the filters.
pub(super) async fn select(
    client: &Client,
    namespace: &str,
    args: &ListArgs,
) -> Result<Vec<(Service, Option<ServiceStatus>)>, ApiError> {
    let filters = Filters::parse(&args.filter, &["id", "name", "mode", "label"])?;
    let mut services: Vec<(Service, Option<ServiceStatus>)> = client.list(&Query::namespace(namespace)).await?;
    services.retain(|(service, _)| {
        let namespace = &service.namespace;
        let name = &service.name;
        let has_name = |prefix: &str| {
            let spellings = [
                name.to_string(),
                format!("{namespace}/{name}"),
                format!("{namespace}_{name}"),
            ];
            spellings.iter().any(|name| name.starts_with(prefix))
        };
        let docker_mode = match service.spec.mode {
            Mode::Replicated { .. } => "replicated",
            Mode::Global => "global",
            Mode::ReplicatedJob { .. } => "replicated-job",
            Mode::GlobalJob => "global-job",
        };
        filters.allows("id", |id| service.id.to_string().starts_with(id))
            && filters.allows("name", has_name)
            && filters.allows("mode", |wanted| wanted == docker_mode || wanted == mode(service))
            && filters.allows_labels(&service.spec.labels)
    });
    services.sort_by(|(left, _), (right, _)| (&left.namespace, &left.name).cmp(&(&right.namespace, &right.name)));
    Ok(services)
}

async fn list(global: &Global, client: &Client, args: &ListArgs) -> Outcome {
    let services = select(client, &global.namespace(), args).await?;
    if args.quiet {
        let ids: String = services
            .iter()
            .map(|(service, _)| format!("{}\n", service.id))
            .collect();
        return Ok(output::emit(&ids)?);
    }
    let table = table(services, System.now());
    output::list(
        global.output,
        &table,
        "no services found; create one with `gantry apply`",
    )?;
    Ok(())
}

fn table(services: Vec<(Service, Option<ServiceStatus>)>, now: Timestamp) -> Table {
    let mut table = Table::new(vec![
        Column::new("NAME"),
        Column::new("MODE"),
        Column::new("REPLICAS"),
        Column::new("IMAGE"),
        Column::new("PORTS"),
        Column::new("ROLLOUT"),
        Column::wide("ID"),
        Column::wide("REVISION"),
        Column::wide("ADDRESS"),
        Column::wide("UPDATED"),
    ]);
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
            rollout::format_state(&service),
            service.id.to_string(),
            service.revision.to_string(),
            Vec::from_iter(vips).join(","),
            age::ago(now, service.updated_at),
        ];
        table.push(name, cells, with_status(&service, status.as_ref()));
    }
    table
}

pub(super) fn mode(service: &Service) -> &'static str {
    match service.spec.mode {
        Mode::ReplicatedJob { .. } | Mode::GlobalJob if service.spec.cron.is_some() => "cron",
        Mode::Replicated { .. } if service.spec.stateful.is_some() => "stateful",
        Mode::Replicated { .. } => "replicated",
        Mode::Global => "global",
        Mode::ReplicatedJob { .. } => "job",
        Mode::GlobalJob => "global job",
    }
}

/// Formats ready or completed replicas out of the desired count, such as `2/3`.
pub(super) fn replica_counts(service: &Service, counts: ReplicaCounts) -> String {
    let ready = counts.ready;
    let active = counts.active;
    let completed = counts.completed;
    if let Some(cron) = &service.spec.cron {
        return cron.schedule.to_string();
    }
    match service.spec.mode {
        // A service that is not restarted, such as a migration, ends like a job.
        Mode::Replicated { replicas } if replicas > 0 && completed == replicas => {
            format!("{completed}/{replicas} completed")
        }
        Mode::Replicated { replicas } => format!("{ready}/{replicas}"),
        Mode::Global => format!("{ready}/{active}"),
        Mode::ReplicatedJob { completions, .. } => format!("{completed}/{completions} completed"),
        Mode::GlobalJob => format!("{completed}/{} completed", active + completed),
    }
}

pub(super) fn with_status(service: &Service, status: Option<&ServiceStatus>) -> serde_json::Value {
    let mut json = serde_json::json!(service);
    json["status"] = serde_json::json!(status);
    json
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
    output::inspect(global.output, &found)?;
    Ok(())
}

/// Removes nothing unless all names are valid.
async fn remove(global: &Global, client: &Client, args: &RemoveArgs) -> Outcome {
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
        apply::request_deletion(client, &request).await?;
    }
    output::emit(&(args.services.services.join("\n") + "\n"))?;
    for (namespace, services) in &by_namespace {
        follow::wait_for_deletion(client, &args.wait, namespace, services).await?;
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
        let reply = client
            .call(Idempotency::Idempotent, |mut cluster| {
                let request = request.clone();
                async move { cluster.scale_service(request).await }
            })
            .await?;
        changed.push(report_change(&reply, &format!("scaled to {replicas}"))?);
    }
    wait_for(client, &args.wait, &changed).await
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
    let reply = client
        .call(Idempotency::Idempotent, |mut cluster| {
            let request = request.clone();
            async move { cluster.update_service(request).await }
        })
        .await?;
    let changed = report_change(&reply, "updated")?;
    wait_for(client, &args.wait, &[changed]).await
}

async fn rollback(global: &Global, client: &Client, args: &RollbackArgs) -> Outcome {
    let (namespace, service) = names::service(global, client, &args.service.service).await?;
    let request = RollbackServiceRequest {
        namespace,
        service,
        to_revision: args.to.unwrap_or_default(),
    };
    let reply = client
        .call(Idempotency::NonIdempotent, |mut cluster| {
            let request = request.clone();
            async move { cluster.rollback_service(request).await }
        })
        .await?;
    let changed = report_change(&reply, "rolling back")?;
    wait_for(client, &args.wait, &[changed]).await
}

async fn restart(global: &Global, client: &Client, args: &RestartArgs) -> Outcome {
    let mut changed = Vec::new();
    for text in &args.services.services {
        let (namespace, service) = names::service(global, client, text).await?;
        let request = ServiceRequest {
            namespace,
            service,
            stop_timeout_seconds: None,
        };
        let reply = client
            .call(Idempotency::NonIdempotent, |mut cluster| {
                let request = request.clone();
                async move { cluster.restart_service(request).await }
            })
            .await?;
        changed.push(report_change(&reply, "restarting")?);
    }
    wait_for(client, &args.wait, &changed).await
}

/// Prints the result of a change and returns the updated service.
pub fn report_change(reply: &ServiceReply, done: &str) -> Result<Service, crate::failure::Failure> {
    let service = Service::from_proto(reply.service.clone()).map_err(ApiError::from)?;
    for warning in &reply.warnings {
        output::note(&format!("{} {warning}", style::warning("warning:", style::on_stderr())));
    }
    let namespace = &service.namespace;
    let name = &service.name;
    output::emit(&format!("{namespace}/{name} {done}, revision {}\n", service.revision))?;
    Ok(service)
}

pub async fn wait_for(client: &Client, args: &WaitArgs, services: &[Service]) -> Outcome {
    for service in services {
        follow::wait_for_write(client, args, service).await?;
    }
    Ok(())
}

async fn history(global: &Global, client: &Client, args: &ServiceArg) -> Outcome {
    let (namespace, name) = names::service_of(global, client, &args.service).await?;
    let service = client.service(&namespace, &name).await?;
    let revisions = client.revisions(&service).await?;
    let now = System.now();
    let mut table = Table::new(vec![
        Column::new("REVISION"),
        Column::new("AGE"),
        Column::new("IMAGE"),
        Column::new("CAUSE"),
        Column::wide("DIGEST"),
    ]);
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
    output::list(global.output, &table, "no revisions found")?;
    Ok(())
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
