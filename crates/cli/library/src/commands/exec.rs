//! `gantry exec`: runs a command in a replica or container, attached to the local terminal.

use std::path::PathBuf;

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::{Client, Engine};
use gantry_proto::api::ExecStart;

use crate::args::{Global, NodeArgs};
use crate::complete;
use crate::failure::Outcome;
use crate::input::{self, DetachKeys};
use crate::terminal;
use crate::values::assignments;
use crate::workflows::{attach, names};

// Arguments of `gantry exec`.
#[derive(Debug, Default, Args)]
pub struct ExecArgs {
    /// Pass stdin to the command
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Detached mode: run the command in the background
    #[arg(short, long)]
    detach: bool,
    /// Override the key sequence for detaching
    #[arg(long, value_name = "KEYS", default_value = input::DEFAULT_DETACH_KEYS)]
    detach_keys: String,
    /// Give extended privileges: all capabilities and no seccomp filter
    #[arg(long)]
    privileged: bool,
    /// Set an environment variable (without a value, it is read from the local environment)
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Username or UID to run as
    #[arg(short, long, default_value = "", hide_default_value = true)]
    user: String,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR", default_value = "", hide_default_value = true)]
    workdir: String,
    /// Name of the container to run in [default: the first container]
    #[arg(short, long, value_name = "NAME", default_value = "", hide_default_value = true)]
    container: String,
    #[command(flatten)]
    node: NodeArgs,
    /// SERVICE, SERVICE.SLOT, a replica ID or a standalone container
    #[arg(add = ArgValueCompleter::new(complete::replicas))]
    replica: String,
    /// Command and arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Runs the command and propagates its exit code.
pub async fn run(global: &Global, args: ExecArgs) -> Outcome {
    terminal::require_stdin(args.tty && args.interactive && !args.detach)?;
    let keys = DetachKeys::parse(&args.detach_keys)?;
    let environment = assignments(&args.env_file, &args.env)?;
    let standalone = Engine::for_standalone(global, args.node.name(), &args.replica).await?;
    let (namespace, replica, container) = match standalone {
        Some(_) => {
            let (namespace, name) = global.qualified(&args.replica);
            (namespace, name, String::new())
        }
        None => names::container(global, &Client::open(global).await?, &args.replica).await?,
    };
    let start = ExecStart {
        replica,
        namespace,
        command: args.command,
        tty: args.tty,
        stdin: args.interactive,
        environment,
        user: args.user,
        working_dir: args.workdir,
        container: if args.container.is_empty() {
            container
        } else {
            args.container
        },
        privileged: args.privileged,
        detached: args.detach,
        ..ExecStart::default()
    };
    attach::exec(global, standalone, start, keys).await
}
