//! `gantry compose`: the commands of Docker Compose, against the cluster. A project is a namespace.

mod config;
mod containers;
mod cp;
mod create;
mod deploy;
mod down;
mod events;
mod exec;
mod guests;
mod images;
mod lifecycle;
mod list;
mod logs;
mod options;
mod project;
mod releases;
mod removal;
mod rm;
pub mod run;
mod running;
mod top;
mod up;
mod used_images;
mod version;
mod watch;

use clap::{Args, Subcommand};
use gantry_model::ApiError;

use self::options::ProjectOptions;
use crate::args::Global;
use crate::failure::Outcome;

// Arguments of `gantry compose`.
#[derive(Debug, Args)]
pub struct ComposeArgs {
    #[command(flatten)]
    options: ProjectOptions,
    #[command(subcommand)]
    command: Command,
}

// Arguments of `gantry up`.
#[derive(Debug, Args)]
pub struct ShortUpArgs {
    #[command(flatten)]
    options: ProjectOptions,
    #[command(flatten)]
    up: up::UpArgs,
}

// Arguments of `gantry down`.
#[derive(Debug, Args)]
pub struct ShortDownArgs {
    #[command(flatten)]
    options: ProjectOptions,
    #[command(flatten)]
    down: down::DownArgs,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
enum Command {
    /// Create and start services
    Up(Box<up::UpArgs>),
    /// Stop and remove services
    Down(down::DownArgs),
    /// List the replicas of a project
    Ps(list::PsArgs),
    /// List projects
    Ls(list::LsArgs),
    /// Start stopped services
    Start(lifecycle::StartArgs),
    /// Stop services, keeping their volumes and replica counts
    Stop(lifecycle::StopArgs),
    /// Replace the replicas of services
    Restart(lifecycle::RestartArgs),
    /// List the releases of a project, or show one
    History(releases::HistoryArgs),
    /// Restore the services and configs of an earlier release
    Rollback(releases::RollbackArgs),
    /// Create services without starting them
    Create(Box<create::CreateArgs>),
    /// Force stop the containers of services, or send them a signal
    Kill(containers::KillArgs),
    /// Pause services
    Pause(containers::ServiceArgs),
    /// Unpause services
    Unpause(containers::ServiceArgs),
    /// Block until the containers of services stop, and exit with their code
    Wait(containers::WaitArgs),
    /// Display the resource usage of containers
    Stats(containers::StatsArgs),
    /// Print the published address of a port
    Port(containers::PortArgs),
    /// Receive real time events from containers
    Events(events::EventsArgs),
    /// List the images that the containers use
    Images(used_images::ImagesArgs),
    /// Remove stopped services
    Rm(rm::RmArgs),
    /// Build the images of services
    Build(images::BuildArgs),
    /// Pull the images of services
    Pull(images::PullArgs),
    /// Push the images of services
    Push(images::PushArgs),
    /// Show the logs of services
    Logs(logs::LogsArgs),
    /// Execute a command in a running replica
    Exec(exec::ExecArgs),
    /// Run a one-off command with the settings of a service
    Run(Box<run::RunArgs>),
    /// Copy files between the replicas of a service and the local filesystem
    Cp(cp::CpArgs),
    /// Display the running processes
    Top(top::TopArgs),
    /// Copy files into replicas, or rebuild or restart them, when local files change
    Watch(watch::WatchArgs),
    /// Print the merged project in canonical form
    Config(config::ConfigArgs),
    /// Show the version
    Version(version::VersionArgs),
}

impl From<ShortUpArgs> for ComposeArgs {
    fn from(ShortUpArgs { options, up }: ShortUpArgs) -> Self {
        let command = Command::Up(Box::new(up));
        Self { options, command }
    }
}

impl From<ShortDownArgs> for ComposeArgs {
    fn from(ShortDownArgs { options, down }: ShortDownArgs) -> Self {
        let command = Command::Down(down);
        Self { options, command }
    }
}

/// Runs a `gantry compose` command.
pub async fn run(global: &Global, args: ComposeArgs) -> Outcome {
    let options = &args.options;
    options.activate()?;
    match args.command {
        Command::Up(args) => up::run(global, options, &args).await,
        Command::Down(args) => down::run(global, options, &args).await,
        Command::Ps(args) => list::ps(global, options, &args).await,
        Command::Ls(args) => list::ls(global, &args).await,
        Command::Start(args) => lifecycle::start(global, options, &args).await,
        Command::Stop(args) => lifecycle::stop(global, options, &args).await,
        Command::Restart(args) => lifecycle::restart(global, options, &args).await,
        Command::History(args) => releases::history(global, options, &args).await,
        Command::Rollback(args) => releases::rollback(global, options, &args).await,
        Command::Rm(args) => rm::run(global, options, &args).await,
        Command::Build(args) => images::build(global, options, &args).await,
        Command::Pull(args) => images::pull(global, options, &args).await,
        Command::Push(args) => images::push(global, options, &args).await,
        Command::Create(args) => create::run(global, options, &args).await,
        Command::Kill(args) => containers::kill(global, options, &args).await,
        Command::Pause(args) => containers::pause(global, options, &args, true).await,
        Command::Unpause(args) => containers::pause(global, options, &args, false).await,
        Command::Wait(args) => containers::wait(global, options, &args).await,
        Command::Stats(args) => containers::stats(global, options, &args).await,
        Command::Port(args) => containers::port(global, options, &args).await,
        Command::Events(args) => events::run(global, options, &args).await,
        Command::Images(args) => used_images::run(global, options, &args).await,
        // The commands below have no dry run.
        _ if options.dry_run => {
            let error = ApiError::invalid("--dry-run", "is not supported by this command");
            Err(error.hint("remove the option").into())
        }
        Command::Logs(args) => logs::run(global, &options.files, args).await,
        Command::Exec(args) => exec::run(global, &options.files, args).await,
        Command::Run(args) => run::run(global, options, &args).await,
        Command::Cp(args) => cp::run(global, &options.files, &args).await,
        Command::Top(args) => top::run(global, &options.files, &args).await,
        Command::Watch(args) => watch::run(global, &options.files, &args).await,
        Command::Config(args) => config::run(global, &options.files, &args),
        Command::Version(args) => version::run(global, &args),
    }
}
