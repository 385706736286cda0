//! Container commands that make one call per container.

use std::net::{Ipv4Addr, SocketAddr};

use clap::Args;
use gantry_client::Client;
use gantry_docker::options::restart as restart_policy;
use gantry_model::container::{Container, FileChange, FileChangeKind};
use gantry_model::spec::PortSpec;
use gantry_model::{ApiError, DurationMs};
use gantry_proto::Convert;
use gantry_proto::api::wait_container_request::Until;
use gantry_proto::api::{
    CommitContainerRequest, ContainerRequest, StopContainerRequest, TopContainerRequest, UpdateContainerRequest,
};
use serde_json::Value;

use super::locate::locate;
use super::options::resources::ResourceOptions;
use super::replicas::Action;
use crate::args::{Global, NodeArgs};
use crate::failure::Outcome;
use crate::output::{self, Format, Table};
use crate::value_error::ValueError;
use crate::workflows::images::publish::publish;
use crate::workflows::names;

// Containers by name, id or id prefix.
#[derive(Debug, Args)]
pub struct NamesArgs {
    #[command(flatten)]
    pub(super) node: NodeArgs,
    /// Container names or IDs
    #[arg(required = true)]
    pub(super) containers: Vec<String>,
}

// Arguments of `gantry top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Container name or ID
    container: String,
    /// Options for ps on the node, such as aux or -o pid,comm
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "PS OPTIONS")]
    options: Vec<String>,
}

// Arguments of `gantry port`.
#[derive(Debug, Args)]
pub struct PortArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Container name or ID
    container: String,
    /// Only show the mapping of this port, such as 80 or 53/udp
    port: Option<String>,
}

// One container.
#[derive(Debug, Args)]
pub struct SingleArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Container name or ID
    container: String,
}

// Arguments of `gantry stop` and `gantry restart`.
#[derive(Debug, Args)]
pub struct StopArgs {
    #[command(flatten)]
    pub named: NamesArgs,
    /// Seconds to wait before killing the container [default: its stop timeout, or 10]
    #[arg(short, long, visible_alias = "timeout", value_name = "SECONDS")]
    time: Option<u64>,
    /// Signal to send to the container [default: its stop signal]
    #[arg(short, long, value_name = "SIGNAL", default_value = "", hide_default_value = true)]
    signal: String,
}

// Arguments of `gantry kill`.
#[derive(Debug, Args)]
pub struct KillArgs {
    #[command(flatten)]
    pub named: NamesArgs,
    /// Signal to send to the container (name or number)
    #[arg(short, long, value_name = "SIGNAL", default_value = "SIGKILL")]
    pub signal: String,
}

// Arguments of `gantry wait`.
#[derive(Debug, Args)]
pub struct WaitArgs {
    #[command(flatten)]
    pub named: NamesArgs,
    /// Condition to wait for: not-running, next-exit, removed or healthy
    #[arg(long, value_name = "CONDITION", default_value = "not-running", value_parser = until)]
    pub until: i32,
}

// Arguments of `gantry rm`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    pub named: NamesArgs,
    /// Force removal of running containers
    #[arg(short, long)]
    pub force: bool,
    /// Remove anonymous volumes associated with the containers
    #[arg(short, long)]
    pub volumes: bool,
}

// Arguments of `gantry rename`.
#[derive(Debug, Args)]
pub struct RenameArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Container name or ID
    container: String,
    /// New name
    name: String,
}

// Arguments of `gantry update`.
#[derive(Debug, Args)]
pub struct UpdateArgs {
    #[command(flatten)]
    pub named: NamesArgs,
    #[command(flatten)]
    resources: ResourceOptions,
    /// Restart policy: no, on-failure, on-failure:MAX, always or unless-stopped
    #[arg(long, value_name = "POLICY")]
    restart: Option<String>,
}

// Arguments of `gantry commit`.
#[derive(Debug, Args)]
pub struct CommitArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Author of the image
    #[arg(short, long, default_value = "", hide_default_value = true)]
    author: String,
    /// Commit message
    #[arg(short, long, default_value = "", hide_default_value = true)]
    message: String,
    /// Apply a Dockerfile instruction to the image, such as 'CMD ["/bin/web"]'
    #[arg(short, long, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// Do not pause the container during commit
    #[arg(long)]
    no_pause: bool,
    /// Pause the container during commit (the default)
    #[arg(short, long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pause: Option<bool>,
    /// Container name or ID
    container: String,
    /// Name and optionally a tag for the image
    #[arg(default_value = "", hide_default_value = true)]
    reference: String,
}

fn until(text: &str) -> Result<i32, ValueError> {
    let until = match text {
        "not-running" => Until::NotRunning,
        "next-exit" => Until::NextExit,
        "removed" => Until::Removed,
        "healthy" => Until::Healthy,
        _ => return Err(ValueError::WaitCondition),
    };
    Ok(until.into())
}

impl NamesArgs {
    /// Acts on each of the containers.
    pub async fn each(&self, global: &Global, action: Action) -> Outcome {
        action.for_each(global, &self.node, &self.containers).await
    }
}

impl StopArgs {
    /// Returns the request for any of the containers.
    pub fn request(&self) -> StopContainerRequest {
        StopContainerRequest {
            container: String::new(),
            grace_ms: self.time.map(|seconds| DurationMs::secs(seconds).0),
            signal: self.signal.clone(),
        }
    }
}

/// Renames a container.
pub async fn rename(global: &Global, args: RenameArgs) -> Outcome {
    let action = Action::Rename(args.name);
    action.for_each(global, &args.node, &[args.container]).await
}

/// Updates resource limits and restart policies.
pub async fn update(global: &Global, args: &UpdateArgs) -> Outcome {
    let limits = args.resources.limits()?;
    let restart = args.restart.as_deref().map(restart_policy).transpose()?;
    let resources = (limits != gantry_model::spec::Resources::default()).then(|| limits.to_proto());
    let unless_stopped = restart.as_ref().is_some_and(|(_, unless_stopped)| *unless_stopped);
    let restart = restart.map(|(policy, _)| policy.to_proto());
    if resources.is_none() && restart.is_none() {
        let error = ApiError::invalid("update", "no changes specified");
        return Err(error.hint("provide at least one option, such as --memory 512m").into());
    }
    let request = UpdateContainerRequest {
        resources,
        restart,
        unless_stopped,
        ..UpdateContainerRequest::default()
    };
    args.named.each(global, Action::Update(Box::new(request))).await
}

/// Lists a container's processes.
pub async fn top(global: &Global, args: &TopArgs) -> Outcome {
    let (engine, container) = locate(global, args.node.name(), &args.container).await?;
    let request = TopContainerRequest {
        container,
        options: args.options.clone(),
    };
    let reply = engine.top_container(request).await?;
    let processes = reply.processes.into_iter().map(|process| process.fields);
    Ok(output::emit(&output::columns(
        std::iter::once(reply.titles).chain(processes),
    ))?)
}

/// Lists a container's changed files.
pub async fn diff(global: &Global, args: &SingleArgs) -> Outcome {
    let (engine, container) = locate(global, args.node.name(), &args.container).await?;
    let request = ContainerRequest { container };
    let reply = engine.diff_container(request).await?;
    for item in &reply.items {
        let change = FileChange::from_proto(item.clone())?;
        let letter = match change.kind {
            FileChangeKind::Changed => 'C',
            FileChangeKind::Added => 'A',
            FileChangeKind::Deleted => 'D',
        };
        let json = serde_json::json!(change);
        output::stream_item(global.output, &change.path, (&json, &Value::Null), || {
            format!("{letter} {}\n", change.path)
        })?;
    }
    Ok(())
}

/// Lists a container's published ports.
pub async fn port(global: &Global, args: &PortArgs) -> Outcome {
    let ports = published_ports(global, args).await?;
    let mut table = Table::new(&["PORT", "PUBLISHED"]);
    let mut lines = String::new();
    for port in &ports {
        let container_port = format!("{}/{}", port.target, port.protocol);
        let requested = args.port.as_deref().map(str::to_lowercase);
        if requested
            .is_some_and(|requested| requested != container_port && format!("{requested}/tcp") != container_port)
        {
            continue;
        }
        let address = port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let host_address = port
            .published
            .map(|published| SocketAddr::new(address, published).to_string());
        let host_address = host_address.unwrap_or_default();
        let json = serde_json::to_value(port).unwrap_or_default();
        // For a single port, print only the address, for use in scripts.
        lines.push_str(&match args.port {
            Some(_) => format!("{host_address}\n"),
            None => format!("{container_port} -> {host_address}\n"),
        });
        table.push(container_port.clone(), [container_port, host_address], json);
    }
    if let Some(port) = args.port.as_deref().filter(|_| table.rows.is_empty()) {
        let object = format!("container {}", args.container);
        let error = ApiError::not_found(object, format!("does not publish port {port}"));
        return Err(error
            .hint("list its published ports with `gantry port CONTAINER`")
            .into());
    }
    if global.output == Format::Table && !lines.is_empty() {
        return Ok(output::emit(&lines)?);
    }
    global.print_list(&table, "no published ports")
}

/// Returns the ports of a container. Only the service of a replica knows the numbers that were allocated.
async fn published_ports(global: &Global, args: &PortArgs) -> Result<Vec<PortSpec>, ApiError> {
    let (engine, container) = locate(global, args.node.name(), &args.container).await?;
    if container != args.container {
        let client = Client::open(global).await?;
        let (namespace, name, _) = names::container(global, &client, &args.container).await?;
        let found = names::target(&client, &namespace, &name).await?;
        let found = found.ok_or_else(|| ApiError::not_found(args.container.as_str(), "not found"))?;
        return Ok(client
            .service(found.namespace.as_str(), found.service.as_str())
            .await?
            .ports);
    }
    let reply = engine.inspect_container(ContainerRequest { container }).await?;
    Ok(Container::from_proto(reply)?.ports)
}

/// Creates an image from a container's changes.
pub async fn commit(global: &Global, args: &CommitArgs) -> Outcome {
    let (engine, container) = locate(global, args.node.name(), &args.container).await?;
    let request = CommitContainerRequest {
        container,
        reference: args.reference.clone(),
        message: args.message.clone(),
        author: args.author.clone(),
        changes: args.change.clone(),
        pause: args.pause.unwrap_or(!args.no_pause),
    };
    let images = engine.commit_container(request).await?.images;
    let digests = output::lines(images.iter().map(|image| &image.digest));
    if !args.reference.is_empty() {
        publish(global, &engine, std::slice::from_ref(&args.reference)).await?;
    }
    Ok(output::emit(&digests)?)
}
