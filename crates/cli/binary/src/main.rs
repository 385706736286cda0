//! The `gantry` binary: the client commands of `gantry-cli-library`, the daemons, and the commands that open a server's files.
//!
//! On systems other than Linux it has only the client commands and `cluster init --ssh`.

mod args;
mod cluster;
mod completion;
#[cfg(target_os = "linux")]
mod config_file;
#[cfg(target_os = "linux")]
mod daemon;
#[cfg(target_os = "linux")]
mod dev;
mod docker_aliases;
mod help;
mod manual;
#[cfg(target_os = "linux")]
mod pools;
mod server_flags;

use std::process::ExitCode;

use clap::CommandFactory;
use gantry_cli_library::{EXIT_NOT_RUN, Failure, Global, Outcome, output};
#[cfg(target_os = "linux")]
use gantry_model::ApiError;

use self::args::{Cli, Command};

/// Worker threads of a server or agent. Their work mostly waits on disks, networks and the kernel.
const DAEMON_THREADS: usize = 2;

/// The conventional exit code for a usage error.
const EXIT_USAGE: u8 = 2;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: gantry_sys::allocator::Allocator = gantry_sys::allocator::Allocator;

fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    exit_after_internal_command();
    clap_complete::CompleteEnv::with_factory(Cli::command).complete();
    let words: Vec<_> = std::env::args_os().collect();
    #[cfg(target_os = "linux")]
    let words = config_file::expand(words).unwrap_or_else(|error| exit_fast(Failure::from(error).report()));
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
        #[cfg(target_os = "linux")]
        gantry_sys::memory::use_one_arena();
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

/// Runs the helper process that this binary was invoked as, if any, and exits.
#[cfg(target_os = "linux")]
fn exit_after_internal_command() {
    if let Some(code) = gantry_control_plane::run_manifest_trial_if_invoked() {
        exit_fast(code);
    }
    if let Some(outcome) = gantry_upgrade::run_step(check_configuration) {
        exit_fast(outcome.map_or_else(|error| Failure::from(error).report(), |()| 0));
    }
    if let Some(outcome) = daemon::helpers::run_if_invoked() {
        exit_fast(outcome.map_or_else(|failure| failure.report(), |()| 0));
    }
}

/// Checks the command line and the configuration file of a daemon, without starting it.
#[cfg(target_os = "linux")]
fn check_configuration() -> Result<(), ApiError> {
    let words = config_file::expand(std::env::args_os().collect())?;
    let invalid = |error: clap::Error| ApiError::invalid("options", error.to_string());
    docker_aliases::parse(words).map(drop).map_err(invalid)
}

/// Prints help or a usage error, and returns the exit code. `run` propagates its container's exit code, so, as in
/// Docker, its usage errors use a code that programs do not.
fn report_usage(error: &clap::Error) -> u8 {
    // Ignore errors in case the output is closed.
    drop(error.print());
    match error.use_stderr() {
        true if docker_aliases::runs_container(std::env::args_os()) => EXIT_NOT_RUN,
        true => EXIT_USAGE,
        false => 0,
    }
}

/// Exits without running library exit handlers, which only free memory. Daemons exit normally, because the database
/// must be closed.
fn exit_fast(code: u8) -> ! {
    output::flush();
    #[cfg(target_os = "linux")]
    let exit = gantry_sys::process::exit_now;
    #[cfg(not(target_os = "linux"))]
    let exit = std::process::exit;
    exit(i32::from(code))
}

async fn run(global: &Global, command: Command) -> Outcome {
    match command {
        Command::Cluster(command) => cluster::run(global, command).await,
        Command::Client(command) => gantry_cli_library::run(global, *command).await,
        #[cfg(target_os = "linux")]
        Command::Server(args) => daemon::server::run(*args).await,
        #[cfg(target_os = "linux")]
        Command::Agent(args) => daemon::agent::run(*args).await,
        #[cfg(target_os = "linux")]
        Command::Dev(args) => dev::run(*args).await,
        Command::Completion(args) => completion::registration(&args),
        Command::Man(args) => manual::write_man_pages(&args),
    }
}
