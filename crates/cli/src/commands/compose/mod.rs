//! `gantry compose`: the commands of Docker Compose, against the cluster. A project is a namespace.

mod project;
mod version;

use clap::{Args, Subcommand};

use super::manifest::ManifestArgs;
use crate::args::Global;
use crate::failure::Outcome;

// Arguments of `gantry compose`.
#[derive(Debug, Args)]
pub struct ComposeArgs {
    #[command(flatten)]
    files: ManifestArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
enum Command {
    /// Show the version
    Version(version::VersionArgs),
}

/// Runs a `gantry compose` command.
pub async fn run(global: &Global, args: ComposeArgs) -> Outcome {
    let files = &args.files;
    match args.command {
        Command::Version(args) => version::run(global, &args),
    }
}
