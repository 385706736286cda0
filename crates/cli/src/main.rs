//! The `gantry` binary: server, agent and CLI.
//!
//! The CLI is a thin layer that reads arguments and files, calls the API and prints results.
//!
//! **Invariant:** stdout carries only results. Progress, warnings and errors go to stderr.
//!
//! **Invariant:** the CLI makes no decisions that belong to the cluster.
//!
//! Out of scope: manifest semantics (`manifest`) and the implementation of commands (`control-plane`, `agent`).

mod args;
mod commands;
mod complete;
mod config_file;
mod docker_aliases;
mod extract;
mod failure;
mod help;
mod input;
mod manual;
mod output;
mod terminal;
mod unsupported_flags;

use std::process::ExitCode;

use clap::CommandFactory;
use gantry_client::{Client, Config, Engine};
use gantry_model::spec::DataKind;
use gantry_model::{ApiError, ErrorCode};

use crate::args::{Cli, Command, Global};
use crate::failure::{Failure, Outcome};

/// Worker threads of a server or agent. Their work mostly waits on disks, networks and the kernel.
const DAEMON_THREADS: usize = 2;

/// The conventional exit code for a usage error.
const EXIT_USAGE: u8 = 2;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: gantry_sys::allocator::Allocator = gantry_sys::allocator::Allocator;

fn main() -> ExitCode {
    if let Some(code) = gantry_control_plane::run_manifest_trial_if_invoked() {
        exit_fast(code);
    }
    if let Some(outcome) = gantry_upgrade::run_step(check_configuration) {
        exit_fast(outcome.map_or_else(|error| Failure::from(error).report(), |()| 0));
    }
    if let Some(code) = commands::oci::run_if_invoked(std::env::args_os()) {
        exit_fast(code);
    }
    clap_complete::CompleteEnv::with_factory(Cli::command).complete();
    let words = config_file::expand(std::env::args_os().collect())
        .unwrap_or_else(|error| exit_fast(Failure::from(error).report()));
    let cli = match docker_aliases::parse(words) {
        Ok(cli) if cli.global.namespace.is_some() && !cli.command.takes_namespace() => {
            let message = "-n/--namespace cannot be used with this command: its resources are not namespaced\n";
            exit_fast(report_usage(&clap::Error::raw(
                clap::error::ErrorKind::ArgumentConflict,
                message,
            )))
        }
        Ok(mut cli) => {
            cli.global.resolve_format();
            cli
        }
        Err(error) => exit_fast(report_usage(&error)),
    };
    let is_daemon = cli.command.is_daemon();
    let runtime = if is_daemon {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(DAEMON_THREADS)
            .enable_all()
            .build()
    } else {
        tokio::runtime::Builder::new_current_thread().enable_all().build()
    };
    let outcome = match runtime {
        Ok(runtime) => {
            let outcome = match runtime.block_on(run(&cli.global, cli.command)) {
                Err(failure) if !is_daemon => Err(runtime.block_on(failure.diagnose(&cli.global))),
                outcome => outcome,
            };
            // A thread may still be blocked on stdin. It exits with the process.
            runtime.shutdown_background();
            outcome
        }
        Err(error) => Err(Failure::from(error)),
    };
    let code = outcome.map_or_else(|failure| failure.report(), |()| 0);
    if is_daemon {
        return ExitCode::from(code);
    }
    exit_fast(code)
}

/// Checks the command line and the configuration file of a daemon, without starting it.
fn check_configuration() -> Result<(), ApiError> {
    let words = config_file::expand(std::env::args_os().collect())?;
    let invalid = |error: clap::Error| ApiError::new(ErrorCode::Invalid, "options", error.to_string());
    docker_aliases::parse(words).map(drop).map_err(invalid)
}

/// Prints help or a usage error, and returns the exit code. `run` propagates its container's exit code, so, as in
/// Docker, its usage errors use a code that programs do not.
fn report_usage(error: &clap::Error) -> u8 {
    // Ignore errors in case the output is closed.
    drop(error.print());
    match error.use_stderr() {
        true if docker_aliases::runs_container(std::env::args_os()) => commands::container::EXIT_NOT_RUN,
        true => EXIT_USAGE,
        false => 0,
    }
}

/// Exits without running library exit handlers, which only free memory. Daemons exit normally, because the database
/// must be closed.
fn exit_fast(code: u8) -> ! {
    output::flush();
    gantry_sys::process::exit_now(i32::from(code))
}

/// Selects the namespace of a user who has roles in only one. Errors are left for the command to report, unless it would
/// wait for the same unavailable cluster again.
async fn with_default_namespace(global: &Global, command: &Command) -> Result<Global, ApiError> {
    let mut global = global.clone();
    if global.namespace.is_none()
        && command.searches_namespaces()
        && Config::from(&global).is_user()
        && let Ok(client) = Client::open(&global).await
    {
        match client.sole_namespace().await {
            Ok(namespace) => global.namespace = namespace,
            Err(error) => {
                // With a local agent, some commands work without a server.
                if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) && Engine::local().await.is_none()
                {
                    return Err(error);
                }
            }
        }
    }
    Ok(global)
}

async fn run(global: &Global, command: Command) -> Outcome {
    let global = &with_default_namespace(global, &command).await?;
    match command {
        Command::Cluster(command) => commands::cluster::run(global, command).await,
        Command::Doctor(args) => commands::doctor::run(global, &args).await,
        Command::Node(command) => commands::node::run(global, command).await,
        Command::User(command) => commands::user::run(global, command).await,
        Command::Config(command) => commands::data::run(global, DataKind::Config, &command).await,
        Command::Secret(command) => commands::data::run(global, DataKind::Secret, &command).await,
        Command::Frontend(command) => commands::frontend::run(global, command).await,
        Command::Route(command) => commands::route::run(global, command).await,
        Command::Role(command) => commands::role::run(global, command).await,
        Command::Auth(command) => commands::auth::run(global, command).await,
        Command::Audit(args) => commands::audit::run(global, &args).await,
        Command::Context(command) => commands::context::run(global, &command).await,
        Command::Console(args) => commands::console::run(global, args).await,
        Command::Kubeconfig => commands::kubeconfig::run(global).await,
        Command::Check(args) => commands::check::run(global, &args),
        Command::Apply(args) => commands::apply::apply(global, &args).await,
        Command::Plan(args) => commands::plan::run(global, &args).await,
        Command::Delete(args) => commands::apply::delete(global, &args).await,
        Command::Compose(args) => commands::compose::run(global, *args).await,
        Command::Up(args) => commands::compose::run(global, (*args).into()).await,
        Command::Down(args) => commands::compose::run(global, (*args).into()).await,
        Command::Stack(command) => commands::stack::run(global, &command).await,
        Command::Ingress(command) => commands::ingress::run(global, command).await,
        Command::Namespace(command) => commands::namespace::run(global, command).await,
        Command::Service(command) => commands::service::run(global, command).await,
        Command::Cron(command) => commands::cron::run(global, command).await,
        Command::Ps(args) => commands::ps::run(global, &args).await,
        Command::Logs(args) => commands::logs::run(global, &args).await,
        Command::Exec(args) => commands::exec::run(global, args).await,
        Command::PortForward(args) => commands::port_forward::run(global, &args).await,
        Command::System(command) => commands::system::run(global, &command).await,
        Command::Events(args) => commands::events::run(global, &args).await,
        Command::Explain(args) => commands::explain::run(global, &args).await,
        Command::Build(args) => commands::build::run(global, *args).await,
        Command::Image(command) => commands::image::run(global, command).await,
        Command::Images(args) => commands::image::run(global, commands::image::Command::Ls(args)).await,
        Command::Rmi(args) => commands::image::run(global, commands::image::Command::Rm(args)).await,
        Command::Registry(command) => commands::registry::run(global, command).await,
        Command::Server(args) => commands::server::run(args).await,
        Command::Agent(args) => commands::agent::run(args).await,
        Command::Dev(args) => commands::dev::run(global, args).await,
        Command::Login(args) => commands::login::login(&args).await,
        Command::Logout(args) => commands::login::logout(&args).await,
        Command::Container(command) => commands::container::run(global, command).await,
        Command::Network(command) => commands::network::run(global, &command).await,
        Command::Volume(command) => commands::volume::run(global, &command).await,
        Command::ContainerVerb(verb) => commands::container::verb(global, verb).await,
        Command::Oci(args) => args.run(),
        Command::Completion(args) => complete::registration(&args),
        Command::Man(args) => manual::write_man_pages(&args),
    }
}
