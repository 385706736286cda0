//! Selects services, and describes their state and their changes.

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::{Client, Query};
use gantry_model::ApiError;
use gantry_model::object::{
    JobOutcome, ReplicaCounts, Rollout, RolloutKind, RolloutState, Service, ServiceStatus, Suspension,
};
use gantry_model::spec::Mode;
use gantry_proto::Convert;
use gantry_proto::api::ServiceReply;

use crate::complete;
use crate::failure::Failure;
use crate::filter::Filters;
use crate::output;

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
pub struct ServiceArg {
    /// NAME or NAMESPACE/NAME
    #[arg(value_name = "SERVICE", add = ArgValueCompleter::new(complete::services))]
    pub service: String,
}

/// Returns the services of a namespace, or of all if it is empty, that match the filters.
pub async fn select(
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

/// Returns the kind of workload, as lists show it.
pub fn mode(service: &Service) -> &'static str {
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
pub fn replica_counts(service: &Service, counts: ReplicaCounts) -> String {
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

/// Returns a service and its status as one JSON object.
pub fn with_status(service: &Service, status: Option<&ServiceStatus>) -> serde_json::Value {
    let mut json = serde_json::json!(service);
    json["status"] = serde_json::json!(status);
    json
}

/// Prints the result of a change and returns the updated service.
pub fn report_change(reply: &ServiceReply, done: &str) -> Result<Service, Failure> {
    let service = Service::from_proto(reply.service.clone()).map_err(ApiError::from)?;
    for warning in &reply.warnings {
        output::warn(warning);
    }
    let namespace = &service.namespace;
    let name = &service.name;
    output::emit(&format!("{namespace}/{name} {done}, revision {}\n", service.revision))?;
    Ok(service)
}

/// Returns whether the rollout is waiting for manual promotion.
pub fn awaits_promotion(service: &Service, rollout: &Rollout) -> bool {
    let update = rollout.kind == RolloutKind::Update;
    let held = service.spec.update.strategy().hold(rollout.stage) == Some(None);
    rollout.is_running() && update && held && rollout.stage_reached_at.is_some()
}

/// Formats the state of the service's rollout or job for a table cell.
pub fn format_state(service: &Service) -> String {
    if service.deleting {
        return "deleting".to_string();
    }
    match service.suspension {
        Some(Suspension::Stopped) => return "stopped".to_string(),
        Some(Suspension::Idle | Suspension::Asleep) => return "asleep".to_string(),
        Some(Suspension::Starting) => return "starting".to_string(),
        None => {}
    }
    if let Some(pull) = service.describe_pull() {
        return pull;
    }
    if let Some(end) = &service.job.ended {
        return format_job_end(end);
    }
    let Some(rollout) = &service.rollout else {
        return String::new();
    };
    let direction = match rollout.kind {
        RolloutKind::Update => "to",
        RolloutKind::Rollback => "back to",
    };
    match rollout.state {
        RolloutState::Running if awaits_promotion(service, rollout) => format!("to {}, awaiting promotion", rollout.to),
        RolloutState::Running if let Some(reason) = &rollout.blocked => {
            format!("to {}, {}", rollout.to, reason.summary)
        }
        RolloutState::Running if rollout.awaited_trial().is_some() => format!("to {}, on trial", rollout.to),
        RolloutState::Running => format!("running {direction} {}", rollout.to),
        RolloutState::Paused if rollout.paused_by_user => "paused by the user".to_string(),
        RolloutState::Paused => format!("paused: {}", rollout.message),
        RolloutState::Completed if rollout.kind == RolloutKind::Rollback => format!("rolled back to {}", rollout.to),
        RolloutState::Completed | RolloutState::Superseded => String::new(),
    }
}

fn format_job_end(end: &JobOutcome) -> String {
    match &end.failure {
        None => "completed".to_string(),
        Some(failure) => format!("failed: {failure}"),
    }
}
