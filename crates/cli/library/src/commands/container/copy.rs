//! `gantry cp` and `gantry export`.

use std::path::PathBuf;

use clap::Args;
use gantry_proto::api::ContainerRequest;

use super::locate::locate;
use crate::args::{Global, NodeArgs};
use crate::failure::Outcome;
use crate::workflows::copy::{self, CopyPaths};

// Arguments of `gantry cp`.
#[derive(Debug, Args)]
pub struct CopyArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Ignored; accepted for Docker compatibility
    #[arg(short, long, hide = true)]
    quiet: bool,
    #[command(flatten)]
    paths: CopyPaths,
}

// Arguments of `gantry export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Write to a file instead of stdout
    #[arg(long = "to", value_name = "FILE")]
    file: Option<PathBuf>,
    /// Container name or ID
    container: String,
}

/// Copies files into or out of a container.
pub async fn run(global: &Global, args: &CopyArgs) -> Outcome {
    let (engine, container) = locate(global, args.node.name(), args.paths.direction()?.0).await?;
    args.paths.copy(&engine, &container).await
}

/// Exports a container's filesystem as a tar.
pub async fn export(global: &Global, args: &ExportArgs) -> Outcome {
    let (engine, container) = locate(global, args.node.name(), &args.container).await?;
    let request = ContainerRequest { container };
    copy::save(engine.export_container(request).await?, args.file.as_deref()).await
}
