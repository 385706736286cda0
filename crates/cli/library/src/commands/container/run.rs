//! `gantry run`, `create`, `start` and `attach`.

use clap::Args;
use gantry_client::Engine;
use gantry_model::ApiError;
use gantry_model::container::Container;
use gantry_proto::Convert;
use gantry_proto::api::{AttachStart, ContainerRequest, CreateContainerRequest};

use super::locate::locate;
use super::options::{ContainerOptions, Program};
use super::replicas::{Action, require_unqualified};
use crate::args::{Global, NodeArgs};
use crate::failure::{self, Failure, Outcome, file_error};
use crate::input::{self, DetachKeys};
use crate::values::invalid;
use crate::workflows::attach::{AttachOptions, attach};
use crate::workflows::docker_config::{self, registry_auth};
use crate::workflows::images::publish::publish_pulled;
use crate::{output, terminal};

/// Exit code when gantry itself fails to run the container, as in Docker.
pub const EXIT_NOT_RUN: u8 = 125;

// Arguments of `gantry run`. As in Docker, `-h` sets the host name.
#[derive(Debug, Args)]
#[command(disable_help_flag = true, override_usage = "gantry run [OPTIONS] IMAGE [COMMAND]...")]
pub struct RunArgs {
    /// Print help
    #[arg(long, action = clap::ArgAction::HelpLong)]
    help: Option<bool>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    options: ContainerOptions,
    /// Run the container in the background and print its ID
    #[arg(short, long)]
    detach: bool,
    /// Attach to stdin, stdout or stderr
    #[arg(short, long, value_name = "STREAM")]
    attach: Vec<String>,
    /// Override the key sequence for detaching a container
    #[arg(long, value_name = "KEYS", default_value = input::DEFAULT_DETACH_KEYS)]
    detach_keys: String,
    /// Do not proxy received signals to the process
    #[arg(long = "no-sig-proxy")]
    no_sig_proxy: bool,
    /// Proxy received signals to the process
    #[arg(long, value_name = "BOOL", hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    sig_proxy: Option<bool>,
    #[command(flatten)]
    program: Program,
}

// Arguments of `gantry create`.
#[derive(Debug, Args)]
#[command(
    disable_help_flag = true,
    override_usage = "gantry create [OPTIONS] IMAGE [COMMAND]..."
)]
pub struct CreateArgs {
    /// Print help
    #[arg(long, action = clap::ArgAction::HelpLong)]
    help: Option<bool>,
    /// Accepted for Docker compatibility; use `start --attach` to attach
    #[arg(short, long, value_name = "STREAM", hide = true)]
    attach: Vec<String>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    options: ContainerOptions,
    #[command(flatten)]
    program: Program,
}

// Arguments of `gantry start`.
#[derive(Debug, Args)]
pub struct StartArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Attach stdout and stderr and forward signals
    #[arg(short, long)]
    attach: bool,
    /// Attach the container's stdin
    #[arg(short, long)]
    interactive: bool,
    /// Override the key sequence for detaching a container
    #[arg(long, value_name = "KEYS", default_value = input::DEFAULT_DETACH_KEYS)]
    detach_keys: String,
    /// Container names or IDs
    #[arg(required = true)]
    containers: Vec<String>,
}

// Arguments of `gantry attach`.
#[derive(Debug, Args)]
pub struct AttachArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Do not attach stdin
    #[arg(long)]
    no_stdin: bool,
    /// Override the key sequence for detaching a container
    #[arg(long, value_name = "KEYS", default_value = input::DEFAULT_DETACH_KEYS)]
    detach_keys: String,
    /// Do not proxy received signals to the process
    #[arg(long = "no-sig-proxy")]
    no_sig_proxy: bool,
    /// Proxy received signals to the process
    #[arg(long, value_name = "BOOL", hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    sig_proxy: Option<bool>,
    /// Container name or ID
    container: String,
}

/// Creates and runs a container.
pub async fn run(global: &Global, args: RunArgs) -> Outcome {
    match start_new(global, &args).await {
        Err(failure @ Failure::Problem(_)) => {
            let _ = failure.diagnose(global).await.report();
            Err(Failure::Exit(EXIT_NOT_RUN))
        }
        outcome => outcome,
    }
}

async fn start_new(global: &Global, args: &RunArgs) -> Outcome {
    let options = &args.options;
    terminal::require_stdin(options.tty && options.interactive && !args.detach)?;
    let keys = DetachKeys::parse(&args.detach_keys)?;
    let mut start = streams(&args.attach, options.interactive)?;
    let mut request = creation(options, &args.program).await?;
    let engine = Engine::open(global, args.node.name()).await?;
    let on_created = async |container: &Container| created(global, options, &args.program, container).await;
    if args.detach {
        request.start = true;
        let container = Container::from_proto(engine.create_container(request).await?)?;
        on_created(&container).await?;
        output::emit(&format!("{}\n", container.id))?;
        return check_started(&container);
    }
    start.run = request.spec;
    start.registry_auth = request.registry_auth;
    let attach_options = AttachOptions {
        tty: options.tty,
        forward_signals: !args.no_sig_proxy && args.sig_proxy.unwrap_or(true),
        keys,
        quiet: options.quiet,
    };
    attach(&engine, start, attach_options, on_created).await?.exit()
}

/// Creates a container and prints its ID.
pub async fn create_only(global: &Global, args: &CreateArgs) -> Outcome {
    streams(&args.attach, false)?;
    let request = creation(&args.options, &args.program).await?;
    let engine = Engine::open(global, args.node.name()).await?;
    let container = Container::from_proto(engine.create_container(request).await?)?;
    created(global, &args.options, &args.program, &container).await?;
    Ok(output::emit(&format!("{}\n", container.id))?)
}

/// Checks the options, and returns the request that creates the container.
async fn creation(options: &ContainerOptions, program: &Program) -> Result<CreateContainerRequest, ApiError> {
    let (image, command) = program.parts();
    let mut spec = options.spec(image, command)?;
    // Variables on the command line take precedence.
    for (name, value) in docker_config::proxies() {
        spec.container.environment.or_insert(name, Some(value));
    }
    if let Some(path) = options.cidfile.as_ref().filter(|path| path.exists()) {
        let reason = "already exists, so its container may still be running";
        let error = ApiError::conflict(path.display().to_string(), reason);
        return Err(error.hint("remove the file, or use a different path"));
    }
    Ok(CreateContainerRequest {
        spec: Some(spec.to_proto()),
        registry_auth: registry_auth(image).await,
        start: false,
    })
}

/// Tags the image that was pulled for a new container, and writes the `--cidfile`.
async fn created(global: &Global, options: &ContainerOptions, program: &Program, container: &Container) -> Outcome {
    publish_pulled(global, program.parts().0, options.pull, container).await;
    let Some(path) = &options.cidfile else { return Ok(()) };
    std::fs::write(path, container.id.to_string()).map_err(|error| file_error("write", path, &error).into())
}

/// Starts created or stopped containers.
pub async fn start(global: &Global, args: &StartArgs) -> Outcome {
    if !args.attach && !args.interactive {
        return Action::Start.for_each(global, &args.node, &args.containers).await;
    }
    let engine = Engine::open(global, args.node.name()).await?;
    let [container] = args.containers.as_slice() else {
        let error = ApiError::invalid("start", "cannot attach to more than one container");
        return Err(error.hint("remove -a and -i, or specify a single container").into());
    };
    if require_unqualified(global, container).is_err() || !engine.is_standalone(container).await {
        Action::Start.perform(global, &engine, container).await?;
        let (engine, container) = locate(global, args.node.name(), container).await?;
        let start = AttachStart {
            container,
            ..streams(&[], args.interactive)?
        };
        return attach_existing(&engine, start, &args.detach_keys, true).await;
    }
    let start = AttachStart {
        container: container.clone(),
        start_existing: true,
        ..streams(&[], args.interactive)?
    };
    attach_existing(&engine, start, &args.detach_keys, true).await
}

/// Attaches to a running container.
pub async fn attach_running(global: &Global, args: &AttachArgs) -> Outcome {
    let (engine, container) = locate(global, args.node.name(), &args.container).await?;
    let start = AttachStart {
        container,
        ..streams(&[], !args.no_stdin)?
    };
    let forward_signals = !args.no_sig_proxy && args.sig_proxy.unwrap_or(true);
    attach_existing(&engine, start, &args.detach_keys, forward_signals).await
}

async fn attach_existing(engine: &Engine, mut start: AttachStart, keys: &str, forward_signals: bool) -> Outcome {
    let keys = DetachKeys::parse(keys)?;
    let container = start.container.clone();
    let found = Container::from_proto(engine.inspect_container(ContainerRequest { container }).await?)?;
    // A user without access to the node must name a replica with its namespace.
    if found.service.is_none() {
        start.container = found.id.to_string();
    }
    start.stdin &= found.spec.container.stdin_open;
    let options = AttachOptions {
        tty: found.spec.container.tty,
        forward_signals,
        keys,
        quiet: true,
    };
    attach(engine, start, options, async |_| Ok(())).await?.exit()
}

/// Returns a request for the named streams, or else for the output and, with `stdin`, the input.
fn streams(names: &[String], stdin: bool) -> Result<AttachStart, ApiError> {
    let mut start = AttachStart {
        stdin: names.is_empty() && stdin,
        stdout: names.is_empty(),
        stderr: names.is_empty(),
        ..AttachStart::default()
    };
    for name in names {
        match name.to_ascii_lowercase().as_str() {
            "stdin" => start.stdin = true,
            "stdout" => start.stdout = true,
            "stderr" => start.stderr = true,
            _ => {
                return Err(invalid(
                    "--attach",
                    name,
                    "invalid stream",
                    "use stdin, stdout or stderr",
                ));
            }
        }
    }
    Ok(start)
}

/// Checks that the container started. As in Docker, the exit code is 127 if the program was not found, 126 if it is not
/// executable, and 125 for any other error.
fn check_started(container_info: &Container) -> Outcome {
    let state = &container_info.state;
    let Some(code) = state.exit_code.filter(|_| !state.error.is_empty()) else {
        return Ok(());
    };
    let error = ApiError::invalid(format!("container {}", container_info.name), state.error.clone());
    failure::print(&error);
    Err(Failure::Exit(u8::try_from(code).unwrap_or(EXIT_NOT_RUN)))
}
