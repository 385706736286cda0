//! `gantry service pause`, `resume`, `promote` and `abort`: control a rollout in progress.

use clap::Args;
use gantry_client::Client;
use gantry_model::object::Service;
use gantry_proto::api::ControlRolloutRequest;
use gantry_proto::api::control_rollout_request::Action;

use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::workflows::names;
use crate::workflows::services::{self, ServiceArg};
use crate::workflows::wait::{self, WaitArgs};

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
    wait::for_writes(client, &args.wait, &[service]).await
}

/// `gantry service promote`.
pub async fn promote(global: &Global, client: &Client, args: &PromoteArgs) -> Outcome {
    let action = if args.all { Action::PromoteAll } else { Action::Promote };
    let service = send_action(global, client, &args.service.service, action, "promoted").await?;
    wait::for_writes(client, &args.wait, &[service]).await
}

/// `gantry service abort`.
pub async fn abort(global: &Global, client: &Client, args: &RolloutArgs) -> Outcome {
    let service = send_action(global, client, &args.service.service, Action::Abort, "rolling back").await?;
    wait::for_writes(client, &args.wait, &[service]).await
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
    let reply = client.cluster().control_rollout(&request).await?;
    services::report_change(&reply, done)
}
