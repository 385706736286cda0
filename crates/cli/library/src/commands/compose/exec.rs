//! `gantry compose exec`, and the terminal options that it shares with `run`.

use clap::{ArgAction, Args};
use gantry_client::Client;
use gantry_proto::api::ExecStart;

use super::project::Project;
use super::running::Running;
use crate::args::Global;
use crate::failure::Outcome;
use crate::input::{DEFAULT_DETACH_KEYS, DetachKeys};
use crate::terminal;
use crate::values::assignments;
use crate::workflows::attach;
use crate::workflows::manifest::ManifestArgs;

// Standard input and the terminal, which are on by default.
#[derive(Debug, Args)]
pub struct TerminalArgs {
    /// Pass stdin to the command
    #[arg(short, long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true,
          default_value_t = true, default_missing_value = "true")]
    pub interactive: bool,
    /// Do not allocate a pseudo-TTY [default: allocated if stdin and stdout are terminals]
    #[arg(short = 'T', long, alias = "no-TTY")]
    no_tty: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long, hide = true, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", conflicts_with = "no_tty")]
    tty: Option<bool>,
}

impl TerminalArgs {
    /// Returns whether the command gets a terminal.
    pub fn tty(&self) -> bool {
        let is_detected = || !self.no_tty && terminal::stdin_is_tty() && terminal::stdout_is_tty();
        self.tty.unwrap_or_else(is_detected)
    }
}

// Arguments of `gantry compose exec`.
#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Detached mode: run the command in the background
    #[arg(short, long)]
    detach: bool,
    /// Set an environment variable (without a value, it is read from the local environment)
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    env: Vec<String>,
    /// Slot of the replica [default: the first that is running]
    #[arg(long)]
    index: Option<u32>,
    #[command(flatten)]
    terminal: TerminalArgs,
    /// Give extended privileges: all capabilities and no seccomp filter
    #[arg(long)]
    privileged: bool,
    /// Username or UID to run as
    #[arg(short, long)]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Service, followed by the command and its arguments
    #[arg(value_names = ["SERVICE", "COMMAND"], num_args = 2.., required = true, trailing_var_arg = true)]
    words: Vec<String>,
}

/// Runs the command and propagates its exit code.
pub async fn run(global: &Global, files: &ManifestArgs, mut args: ExecArgs) -> Outcome {
    let project = Project::select(global, files)?;
    let client = Client::open(global).await?;
    let service = args.words.remove(0);
    let running = Running::read(&project.global, &client).await?;
    let selected = running.select(&client, &service, args.index).await?;
    let start = ExecStart {
        replica: selected.replicas[0].id.to_string(),
        namespace: project.namespace,
        command: args.words,
        tty: args.terminal.tty(),
        stdin: args.terminal.interactive,
        environment: assignments(&[], &args.env)?,
        user: args.user.unwrap_or_default(),
        working_dir: args.workdir.unwrap_or_default(),
        container: selected.container,
        privileged: args.privileged,
        detached: args.detach,
        ..ExecStart::default()
    };
    terminal::require_stdin(start.tty && start.stdin && !start.detached)?;
    attach::exec(global, None, start, DetachKeys::parse(DEFAULT_DETACH_KEYS)?).await
}
