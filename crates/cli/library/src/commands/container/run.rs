//! `gantry run`, `create`, `start` and `attach`.

use clap::Args;
use gantry_client::Engine;
use gantry_model::container::{Container, RunSpec};
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::Convert;
use gantry_proto::api::{AttachStart, ContainerRequest, CreateContainerRequest};

use super::locate::locate;
use super::options::{ContainerOptions, Program};
use super::replicas::{Action, for_each, name_line, require_unqualified};
use crate::args::{Global, NodeArgs};
use crate::failure::{self, Failure, Outcome, file_error};
use crate::input::{self, DetachKeys};
use crate::operations::attach::{AttachOptions, attach};
use crate::operations::docker_config::{self, registry_auth};
use crate::operations::images::publish::publish_pulled;
use crate::output;
use crate::terminal;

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
    let tty = args.options.tty;
    let input = args.options.interactive;
    terminal::require_stdin(tty && input && !args.detach)?;
    let (image, command) = args.program.parts();
    let spec = with_proxies(args.options.spec(image, command)?);
    let keys = DetachKeys::parse(&args.detach_keys)?;
    let streams = Streams::parse(&args.attach, input)?;
    let cidfile = CidFile::claim(args.options.cidfile.as_deref())?;
    let engine = Engine::open(global, args.node.name()).await?;
    let encoded = spec.to_proto();
    let auth = registry_auth(image).await;
    if args.detach {
        let container_info = create(&engine, encoded, auth, true).await?;
        publish_pulled(global, image, spec.pull, &container_info).await;
        cidfile.write(&container_info)?;
        output::emit(&format!("{}\n", container_info.id))?;
        return check_started(&container_info);
    }
    let start = AttachStart {
        run: Some(encoded),
        registry_auth: auth,
        stdin: streams.stdin,
        stdout: streams.stdout,
        stderr: streams.stderr,
        size: if tty { terminal::size() } else { None },
        ..AttachStart::default()
    };
    let attach_options = AttachOptions {
        tty,
        input: streams.stdin,
        forward_signals: !args.no_sig_proxy && args.sig_proxy.unwrap_or(true),
        keys,
        quiet: args.options.quiet,
    };
    let on_created = async |container_info: &Container| {
        publish_pulled(global, image, spec.pull, container_info).await;
        cidfile.write(container_info)
    };
    attach(&engine, start, attach_options, on_created).await?.exit()
}

/// Adds the proxy variables from the Docker config. Variables on the command line take precedence.
fn with_proxies(mut spec: RunSpec) -> RunSpec {
    for (name, value) in docker_config::proxies() {
        spec.container.environment.or_insert(name, Some(value));
    }
    spec
}

/// Checks that the container started. As in Docker, the exit code is 127 if the program was not found, 126 if it is not
/// executable, and 125 for any other error.
fn check_started(container_info: &Container) -> Outcome {
    let state = &container_info.state;
    let Some(code) = state.exit_code.filter(|_| !state.error.is_empty()) else {
        return Ok(());
    };
    let error = ApiError::new(
        ErrorCode::Invalid,
        format!("container {}", container_info.name),
        state.error.clone(),
    );
    failure::print(&error);
    Err(Failure::Exit(u8::try_from(code).unwrap_or(EXIT_NOT_RUN)))
}

async fn create(
    engine: &Engine,
    spec: gantry_proto::api::RunSpec,
    auth: std::collections::BTreeMap<String, gantry_proto::api::RegistryAuth>,
    start: bool,
) -> Result<Container, ApiError> {
    let request = CreateContainerRequest {
        spec: Some(spec),
        registry_auth: auth,
        start,
    };
    let reply = engine.create_container(request).await?;
    Ok(Container::from_proto(reply)?)
}

/// Creates a container and prints its id.
pub async fn create_only(global: &Global, args: &CreateArgs) -> Outcome {
    Streams::parse(&args.attach, false)?;
    let (image, command) = args.program.parts();
    let spec = with_proxies(args.options.spec(image, command)?);
    let cidfile = CidFile::claim(args.options.cidfile.as_deref())?;
    let engine = Engine::open(global, args.node.name()).await?;
    let encoded = spec.to_proto();
    let container_info = create(&engine, encoded, registry_auth(image).await, false).await?;
    publish_pulled(global, image, spec.pull, &container_info).await;
    cidfile.write(&container_info)?;
    Ok(output::emit(&format!("{}\n", container_info.id))?)
}

/// Starts created or stopped containers.
pub async fn start(global: &Global, args: &StartArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    if args.attach || args.interactive {
        let [container] = args.containers.as_slice() else {
            let error = ApiError::new(ErrorCode::Invalid, "start", "cannot attach to more than one container");
            return Err(error.hint("remove -a and -i, or specify a single container").into());
        };
        let hint =
            "-a and -i apply only to standalone containers, which have no namespace; use `gantry compose up SERVICE`";
        require_unqualified(global, container).map_err(|error| error.hint(hint))?;
        let attach_options = ExistingAttach {
            start: true,
            input: args.interactive,
            pass_signals: true,
        };
        return attach_existing(&engine, container, attach_options, &args.detach_keys).await;
    }
    let call = async |container| engine.start_container(ContainerRequest { container }).await;
    for_each((global, &engine), Action::Start, &args.containers, call, name_line).await
}

/// Attaches to a running container.
pub async fn attach_running(global: &Global, args: &AttachArgs) -> Outcome {
    let (engine, container) = locate(global, args.node.name(), &args.container).await?;
    let attach_options = ExistingAttach {
        start: false,
        input: !args.no_stdin,
        pass_signals: !args.no_sig_proxy,
    };
    attach_existing(&engine, &container, attach_options, &args.detach_keys).await
}

/// Options for attaching to an existing container.
struct ExistingAttach {
    start: bool,
    input: bool,
    pass_signals: bool,
}

async fn attach_existing(engine: &Engine, container: &str, attach_options: ExistingAttach, keys: &str) -> Outcome {
    let keys = DetachKeys::parse(keys)?;
    let request = ContainerRequest {
        container: container.to_string(),
    };
    let reply = engine.inspect_container(request).await?;
    let found = Container::from_proto(reply)?;
    let tty = found.spec.container.tty;
    let input = attach_options.input && found.spec.container.stdin_open;
    let request = AttachStart {
        container: found.id.to_string(),
        start_existing: attach_options.start,
        stdin: input,
        stdout: true,
        stderr: true,
        size: if tty { terminal::size() } else { None },
        ..AttachStart::default()
    };
    let attach_options = AttachOptions {
        tty,
        input,
        forward_signals: attach_options.pass_signals,
        keys,
        quiet: true,
    };
    attach(engine, request, attach_options, async |_| Ok(())).await?.exit()
}

/// The streams to attach.
struct Streams {
    stdin: bool,
    stdout: bool,
    stderr: bool,
}

impl Streams {
    fn parse(names: &[String], input: bool) -> Result<Self, ApiError> {
        if names.is_empty() {
            return Ok(Self {
                stdin: input,
                stdout: true,
                stderr: true,
            });
        }
        let mut streams = Self {
            stdin: false,
            stdout: false,
            stderr: false,
        };
        for name in names {
            match name.to_ascii_lowercase().as_str() {
                "stdin" => streams.stdin = true,
                "stdout" => streams.stdout = true,
                "stderr" => streams.stderr = true,
                _ => {
                    return Err(
                        ApiError::new(ErrorCode::Invalid, format!("--attach {name}"), "invalid stream")
                            .hint("use stdin, stdout or stderr"),
                    );
                }
            }
        }
        Ok(streams)
    }
}

/// The `--cidfile`, which must not exist yet.
struct CidFile(Option<std::path::PathBuf>);

impl CidFile {
    fn claim(path: Option<&std::path::Path>) -> Result<Self, ApiError> {
        match path {
            Some(path) if path.exists() => Err(ApiError::new(
                ErrorCode::Conflict,
                path.display().to_string(),
                "already exists, so its container may still be running",
            )
            .hint("remove the file, or use a different path")),
            path => Ok(Self(path.map(std::path::Path::to_path_buf))),
        }
    }

    fn write(&self, container_info: &Container) -> Result<(), Failure> {
        let Some(path) = &self.0 else { return Ok(()) };
        std::fs::write(path, container_info.id.to_string()).map_err(|error| file_error("write", path, &error).into())
    }
}
