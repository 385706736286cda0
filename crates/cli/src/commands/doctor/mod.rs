//! `gantry doctor`: checks the cluster and prints remedies. See `docs/operations/doctor.md`.
//!
//! **Invariant:** no step needs a quorum, and a check without measurements is `unknown`, never `ok`.

mod bundle;
mod findings;
mod machines;
mod members;
mod network;
mod survey;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use clap::Args;
use gantry_client::Client;
use serde_json::json;

use self::findings::{Check, Status};
use self::survey::Survey;
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;

// Arguments of `gantry doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Also write a support archive (.tar.gz) that contains no secrets
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// Also fail on warnings
    #[arg(long)]
    strict: bool,
}

/// Runs all checks, and fails if one finds an error.
pub async fn run(global: &Global, args: &DoctorArgs) -> Outcome {
    let client = Client::open(global).await?;
    let survey = Survey::collect(global, &client, args.bundle.is_some()).await?;
    let checks = check(&survey);
    let status = checks.iter().map(|check| check.status).max().unwrap_or(Status::Ok);
    let json = json!({ "status": status, "checks": checks });
    output::object(global.output, status.as_str(), &json, || findings::render(&checks))?;
    if let Some(path) = &args.bundle {
        bundle::write(path, &client, &survey, &json).await?;
        output::note(&format!("wrote the support bundle {}", path.display()));
    }
    match status {
        Status::Error => Err(Failure::REPORTED),
        Status::Unknown | Status::Warning if args.strict => Err(Failure::REPORTED),
        Status::Ok | Status::Unknown | Status::Warning => Ok(()),
    }
}

/// Returns the checks, with causes before their effects.
fn check(survey: &Survey) -> Vec<Check> {
    vec![
        members::quorum(survey),
        members::servers(survey),
        members::nodes(survey),
        machines::versions(survey),
        machines::certificates(survey),
        machines::clocks(survey),
        machines::disks(survey),
        network::ports(survey),
        network::mtu(survey),
        network::firewall(survey),
        members::backup(survey),
    ]
}
