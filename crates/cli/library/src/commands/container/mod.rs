//! Docker-compatible commands for standalone containers on one node.
//!
//! They are frozen: fix them, but add new options only to the Docker API (`crates/api/docker`).

mod copy;
mod inspect;
mod list;
mod locate;
mod options;
mod replicas;
pub mod run;
mod stats;
mod verbs;

use clap::Subcommand;

use self::replicas::Action;
use self::verbs::RemoveArgs;
use crate::args::Global;
use crate::failure::Outcome;

/// `gantry container …`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    #[command(flatten)]
    Verb(Verb),
    /// List containers
    #[command(visible_alias = "ps", alias = "list")]
    Ls(list::ListArgs),
    /// Remove all stopped containers
    Prune(list::PruneArgs),
}

/// Docker's container commands. Each is also available at the top level.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Verb {
    /// Create and run a new container from an image
    Run(Box<run::RunArgs>),
    /// Create a new container
    Create(Box<run::CreateArgs>),
    /// Start one or more stopped containers
    Start(run::StartArgs),
    /// Stop one or more running containers
    Stop(verbs::StopArgs),
    /// Restart one or more containers
    Restart(verbs::StopArgs),
    /// Kill one or more running containers
    Kill(verbs::KillArgs),
    /// Pause all processes within one or more containers
    Pause(verbs::NamesArgs),
    /// Unpause all processes within one or more containers
    Unpause(verbs::NamesArgs),
    /// Block until one or more containers stop, then print their exit codes
    Wait(verbs::WaitArgs),
    /// Remove one or more containers
    Rm(RemoveArgs),
    /// Rename a container
    Rename(verbs::RenameArgs),
    /// Update the resource limits and restart policy of one or more containers
    Update(Box<verbs::UpdateArgs>),
    /// Display detailed information on containers, images, volumes or networks
    Inspect(inspect::InspectArgs),
    /// Display the running processes of a container or replica
    Top(verbs::TopArgs),
    /// Display resource usage statistics of containers and replicas
    Stats(stats::StatsArgs),
    /// Inspect changes to the filesystem of a container or replica
    Diff(verbs::SingleArgs),
    /// List the port mappings of a container
    Port(verbs::PortArgs),
    /// Copy files between a container or replica and the local filesystem
    Cp(copy::CopyArgs),
    /// Export a container's filesystem as a tar archive
    Export(copy::ExportArgs),
    /// Create a new image from a container's changes
    Commit(verbs::CommitArgs),
    /// Attach local standard input, output and error streams to a running container
    Attach(run::AttachArgs),
}

impl Verb {
    /// Returns whether the verb recognizes the names of replicas.
    pub const fn accepts_replicas(&self) -> bool {
        !matches!(self, Self::Run(_) | Self::Create(_))
    }
}

/// Runs a `gantry container` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    match command {
        Command::Verb(command) => verb(global, command).await,
        Command::Ls(args) => list::list(global, &args).await,
        Command::Prune(args) => list::prune(global, &args).await,
    }
}

/// Runs a Docker-compatible container command.
pub async fn verb(global: &Global, verb: Verb) -> Outcome {
    match verb {
        Verb::Run(args) => run::run(global, *args).await,
        Verb::Create(args) => run::create_only(global, &args).await,
        Verb::Start(args) => run::start(global, &args).await,
        Verb::Stop(args) => args.named.each(global, Action::Stop(args.request())).await,
        Verb::Restart(args) => args.named.each(global, Action::Restart(args.request())).await,
        Verb::Kill(args) => args.named.each(global, Action::Kill(args.signal)).await,
        Verb::Pause(args) => args.each(global, Action::Pause).await,
        Verb::Unpause(args) => args.each(global, Action::Unpause).await,
        Verb::Wait(args) => args.named.each(global, Action::Wait(args.until)).await,
        Verb::Rm(RemoveArgs { named, force, volumes }) => named.each(global, Action::Remove { force, volumes }).await,
        Verb::Rename(args) => verbs::rename(global, args).await,
        Verb::Update(args) => verbs::update(global, &args).await,
        Verb::Inspect(args) => inspect::run(global, &args).await,
        Verb::Top(args) => verbs::top(global, &args).await,
        Verb::Stats(args) => stats::run(global, &args).await,
        Verb::Diff(args) => verbs::diff(global, &args).await,
        Verb::Port(args) => verbs::port(global, &args).await,
        Verb::Cp(args) => copy::run(global, &args).await,
        Verb::Export(args) => copy::export(global, &args).await,
        Verb::Commit(args) => verbs::commit(global, &args).await,
        Verb::Attach(args) => run::attach_running(global, &args).await,
    }
}
