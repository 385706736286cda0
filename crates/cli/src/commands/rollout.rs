//! `gantry service pause`, `resume`, `promote` and `abort`: control a rollout in progress.

use clap::Args;
use gantry_client::Client;
use gantry_model::object::{JobOutcome, Rollout, RolloutKind, RolloutState, Service, Suspension};
use gantry_proto::api::ControlRolloutRequest;
use gantry_proto::api::control_rollout_request::Action;
use gantry_rpc::Idempotency;

use super::follow::WaitArgs;
use super::names;
use super::service::{self, ServiceArg};
use crate::args::Global;
use crate::failure::{Failure, Outcome};

#[derive(Debug, Args)]
pub struct RolloutArgs {
    #[command(flatten)]
    service: ServiceArg,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct PromoteArgs {
    #[command(flatten)]
    service: ServiceArg,
    /// Also promote through all remaining stages
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// `gantry service pause`.
pub async fn pause(global: &Global, client: &Client, args: &ServiceArg) -> Outcome {
    send_action(global, client, &args.service, Action::Pause, "paused").await?;
    Ok(())
}

/// `gantry service resume`.
pub async fn resume(global: &Global, client: &Client, args: &RolloutArgs) -> Outcome {
    let service = send_action(global, client, &args.service.service, Action::Resume, "resumed").await?;
    service::wait_for(client, &args.wait, &[service]).await
}

/// `gantry service promote`.
pub async fn promote(global: &Global, client: &Client, args: &PromoteArgs) -> Outcome {
    let action = if args.all { Action::PromoteAll } else { Action::Promote };
    let service = send_action(global, client, &args.service.service, action, "promoted").await?;
    service::wait_for(client, &args.wait, &[service]).await
}

/// `gantry service abort`.
pub async fn abort(global: &Global, client: &Client, args: &RolloutArgs) -> Outcome {
    let service = send_action(global, client, &args.service.service, Action::Abort, "rolling back").await?;
    service::wait_for(client, &args.wait, &[service]).await
}

async fn send_action(
    global: &Global,
    client: &Client,
    text: &str,
    action: Action,
    done: &str,
) -> Result<Service, Failure> {
    let (namespace, service) = names::service(global, client, text).await?;
    let request = ControlRolloutRequest {
        namespace,
        service,
        action: action.into(),
    };
    // Not idempotent: a repeated promote would complete two stages.
    let reply = client
        .call(Idempotency::NonIdempotent, |mut cluster| {
            let request = request.clone();
            async move { cluster.control_rollout(request).await }
        })
        .await?;
    service::report_change(&reply, done)
}

/// Returns whether the rollout is waiting for manual promotion.
fn awaits_promotion(service: &Service, rollout: &Rollout) -> bool {
    let update = rollout.kind == RolloutKind::Update;
    let held = service.spec.update.strategy.hold(rollout.stage) == Some(None);
    rollout.is_running() && update && held && rollout.stage_reached_at.is_some()
}

/// Formats the state of the service's rollout or job for a table cell.
pub fn format_state(service: &Service) -> String {
    if service.deleting {
        return "deleting".to_string();
    }
    match service.suspension {
        Some(Suspension::Stopped) => return "stopped".to_string(),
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
