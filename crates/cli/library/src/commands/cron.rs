//! `gantry cron`: manages cron jobs.

use clap::Subcommand;
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::Timestamp;
use gantry_model::spec::CronSpec;
use gantry_proto::api::ControlCronJobRequest;
use gantry_proto::api::control_cron_job_request::Action;
use gantry_reconcile::{local_time, next_run};

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{Table, age};
use crate::workflows::names;
use crate::workflows::services::{self, ServiceArg};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// List cron jobs
    Ls,
    /// List the retained runs of a cron job
    Runs(ServiceArg),
    /// Trigger a run now, outside the schedule
    Run(ServiceArg),
    /// Suspend scheduled runs
    Suspend(ServiceArg),
    /// Resume scheduled runs, starting with the next one
    Resume(ServiceArg),
}

/// Runs a `gantry cron` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Ls => list(global, &client).await,
        Command::Runs(args) => runs(global, &client, &args).await,
        Command::Run(args) => send_action(global, &client, &args, Action::Run, "started").await,
        Command::Suspend(args) => send_action(global, &client, &args, Action::Suspend, "suspended").await,
        Command::Resume(args) => send_action(global, &client, &args, Action::Resume, "resumed").await,
    }
}

async fn list(global: &Global, client: &Client) -> Outcome {
    let now = System.now();
    let mut table =
        Table::new(&["NAME", "SCHEDULE", "TIME ZONE", "LAST SCHEDULE", "LAST SUCCESS", "NEXT"]).wide(&["CONCURRENCY"]);
    for service in client.services(&global.namespace()).await? {
        let Some(cron) = service.spec.cron.clone() else {
            continue;
        };
        let name = format!("{}/{}", service.namespace, service.name);
        let ago = |at: Option<Timestamp>| at.map(|at| age::ago(now, at)).unwrap_or_default();
        let handled_until = service.job.last_due.unwrap_or_default().max(service.updated_at);
        let cells = [
            name.clone(),
            cron.schedule.to_string(),
            cron.time_zone.clone(),
            ago(service.job.last_due),
            ago(service.job.last_success),
            next(&cron, now.max(handled_until)),
            format!("{:?}", cron.concurrency).to_lowercase(),
        ];
        table.push(name, cells, serde_json::json!(service));
    }
    global.print_list(&table, "no cron jobs found; add x-gantry.cron to a job to create one")
}

fn next(cron: &CronSpec, after: Timestamp) -> String {
    if cron.suspend {
        return "suspended".to_string();
    }
    let next = next_run(cron, after).and_then(|at| local_time(cron, at));
    next.unwrap_or_else(|| "never".to_string())
}

async fn runs(global: &Global, client: &Client, args: &ServiceArg) -> Outcome {
    let (namespace, name) = names::service_of(global, client, &args.service).await?;
    let cron = client.service(&namespace, &name).await?;
    let mut runs = client.services(&namespace).await?;
    runs.retain(|run| run.owner == Some(cron.id));
    runs.sort_by_key(|run| std::cmp::Reverse(run.created_at));
    let now = System.now();
    let mut table = Table::new(&["RUN", "STARTED", "STATE"]);
    for run in runs {
        let state = match services::format_state(&run) {
            state if state.is_empty() => "running".to_string(),
            state => state,
        };
        let cells = [run.name.to_string(), age::ago(now, run.created_at), state];
        table.push(run.name.to_string(), cells, serde_json::json!(run));
    }
    global.print_list(&table, "no runs found")
}

async fn send_action(global: &Global, client: &Client, args: &ServiceArg, action: Action, done: &str) -> Outcome {
    let (namespace, service) = names::service(global, client, &args.service).await?;
    let request = ControlCronJobRequest {
        namespace,
        service,
        action: action.into(),
    };
    let reply = client.cluster().control_cron_job(&request).await?;
    services::report_change(&reply, done)?;
    Ok(())
}
