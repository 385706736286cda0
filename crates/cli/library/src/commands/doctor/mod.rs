//! `gantry doctor`: checks the cluster and prints remedies. See `docs/reference/operations/doctor.md`.
//!
//! **Invariant:** no step needs a quorum.
//! Out of scope: the checks themselves (`gantry-doctor`).

mod bundle;
mod survey;

use std::path::PathBuf;

use clap::Args;
use gantry_client::Client;
use gantry_doctor::{Status, check, render};
use serde_json::json;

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
    let survey = survey::collect(global, &client, args.bundle.is_some()).await?;
    let checks = check(&survey);
    let status = Status::worst(&checks);
    let json = json!({ "status": status, "checks": checks });
    global.print(status.as_str(), &json, || render(&checks))?;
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
