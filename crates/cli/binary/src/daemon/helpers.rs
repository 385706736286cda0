//! The processes that an agent starts. All but the workers outlive it. They are not commands for users.

use std::sync::Arc;

use clap::{Args, FromArgMatches};
use gantry_cli_library::{Failure, Outcome};
use gantry_env::System;
use gantry_model::ApiError;

use super::LogArgs;

/// Runs the process that the command line names, if any.
pub fn run_if_invoked() -> Option<Outcome> {
    let mut words = std::env::args_os().skip(1);
    match (words.next()?.to_str()?, words.next()?.to_str()?) {
        ("ingress", "serve") => Some(block_on(serve_ingress())),
        ("network", "tunnel-daemon") => Some(block_on(async {
            gantry_agent::run_tunnel_daemon(gantry_agent::confine_tunnel)
                .await
                .map_err(Failure::from)
        })),
        ("network", "dns-daemon") => Some(block_on(async {
            gantry_agent::run_dns_process(&["network", "dns-broker"], gantry_agent::confine_dns).await;
            Ok(())
        })),
        ("network", "dns-broker") => {
            Some(gantry_agent::run_dns_broker(gantry_agent::confine_dns_broker).map_err(Failure::from))
        }
        ("worker", job) => Some(gantry_agent::run_worker(job).map_err(Failure::from)),
        _ => None,
    }
}

fn block_on(work: impl Future<Output = Outcome>) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(work);
    // A thread may still be blocked on stdin. It exits with the process.
    runtime.shutdown_background();
    outcome
}

/// Runs the ingress for the parent agent, which writes the configuration to stdin.
async fn serve_ingress() -> Outcome {
    let flags = LogArgs::augment_args(clap::Command::new("serve")).get_matches_from(std::env::args_os().skip(2));
    let log = LogArgs::from_arg_matches(&flags).unwrap_or_else(|error| error.exit());
    let _traces = log.start("gantry-ingress")?;
    let result = gantry_agent::serve_ingress(Arc::new(System), gantry_agent::confine_ingress).await;
    result.map_err(|error| ApiError::unavailable("ingress", error.to_string()).into())
}
