//! The subcommands of `gantry cluster` that create, read or unlock the files of a server.

#[cfg(target_os = "linux")]
mod backup;
mod init;
#[cfg(target_os = "linux")]
mod repository;
#[cfg(target_os = "linux")]
mod unlock;

use clap::Subcommand;
use gantry_cli_library::{ClusterCommand, Global, Outcome};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Initialize a cluster with this machine, or one reached over SSH, as its first server
    Init(Box<init::InitArgs>),
    #[command(flatten)]
    Client(Box<ClusterCommand>),
    /// Save the cluster's state to a file or a restic repository
    #[cfg(target_os = "linux")]
    Backup(Box<backup::BackupArgs>),
    /// Create the first server of a lost cluster from a backup
    #[cfg(target_os = "linux")]
    Restore(Box<backup::RestoreArgs>),
    /// Give the unlock key, from stdin or a prompt, to the server on this machine
    #[cfg(target_os = "linux")]
    Unlock(unlock::UnlockArgs),
}

/// Runs a `gantry cluster` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    match command {
        Command::Init(args) => init::run(global, *args).await,
        Command::Client(command) => gantry_cli_library::run_cluster(global, *command).await,
        #[cfg(target_os = "linux")]
        Command::Backup(args) => backup::backup(global, &args).await,
        #[cfg(target_os = "linux")]
        Command::Restore(args) => backup::restore(global, *args).await,
        #[cfg(target_os = "linux")]
        Command::Unlock(args) => unlock::unlock(&args).await,
    }
}
