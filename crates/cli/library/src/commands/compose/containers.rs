//! The commands that act on each container of some services: `kill`, `pause`, `unpause`, `wait`, `stats` and `port`.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use clap::Args;
use clap::builder::FalseyValueParser;
use futures::stream::{self, StreamExt};
use gantry_client::{Client, Query};
use gantry_model::object::{NodeStatus, Replica, Service};
use gantry_model::phase::{Desired, Phase};
use gantry_model::{ApiError, ErrorCode, signal};
use gantry_proto::api::{ContainerRequest, KillContainerRequest, StopContainerRequest};
use serde_json::json;

use super::down::{self, DownArgs};
use super::options::ProjectOptions;
use super::project::Project;
use super::running::{Member, Running, add_created};
use crate::args::Global;
use crate::failure::{self, Failure, Outcome};
use crate::output;
use crate::output::progress::Mode;
use crate::workflows::project::selection::{self, Names, Services};
use crate::workflows::project::{StopTimeout, stop_services};
use crate::workflows::replica_control::{Replicas, stop_container};
use crate::workflows::stats;

/// The containers that are changed at a time.
const CALLS_MAX: usize = 16;

// The services of a command without options.
#[derive(Debug, Args)]
pub struct ServiceArgs {
    /// Services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

// Arguments of `gantry compose kill`.
#[derive(Debug, Args)]
pub struct KillArgs {
    /// Services to kill [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Also kill the services that the Compose file does not define
    #[arg(long, env = "COMPOSE_REMOVE_ORPHANS", value_parser = FalseyValueParser::new())]
    remove_orphans: bool,
    /// Signal to send to the containers (name or number)
    #[arg(short, long, value_name = "SIGNAL", default_value = "SIGKILL")]
    signal: String,
}

// Arguments of `gantry compose wait`.
#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Services to wait for
    #[arg(value_name = "SERVICE", required = true)]
    services: Vec<String>,
    /// Remove the project afterwards
    #[arg(long)]
    down_project: bool,
}

// Arguments of `gantry compose stats`.
#[derive(Debug, Args)]
pub struct StatsArgs {
    /// Services to show [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    all: bool,
    /// Disable streaming and only print the first result
    #[arg(long)]
    no_stream: bool,
    /// Do not truncate output (always the case)
    #[arg(long)]
    no_trunc: bool,
}

// Arguments of `gantry compose port`.
#[derive(Debug, Args)]
pub struct PortArgs {
    /// Service
    service: String,
    /// Port of the container
    private_port: u16,
    /// Slot of the replica
    #[arg(long)]
    index: Option<u32>,
    /// Protocol of the port
    #[arg(long, default_value = "tcp", value_parser = ["tcp", "udp"], ignore_case = true)]
    protocol: String,
}

/// The services that a command names.
pub struct Selection<'a> {
    pub project: Project,
    pub client: Client,
    named: &'a [String],
}

impl<'a> Selection<'a> {
    /// Selects the project.
    ///
    /// # Errors
    /// Fails if its manifest lacks one of the services.
    pub async fn open(global: &Global, options: &ProjectOptions, named: &'a [String]) -> Result<Self, Failure> {
        let project = Project::select(global, &options.files_for(named))?;
        if let Some(manifest) = &project.manifest {
            Services::declared(&manifest.application).named(named)?;
        }
        let client = Client::open(&project.global).await?;
        Ok(Self { project, client, named })
    }

    /// See [`read`].
    pub async fn read(&self) -> Result<(Vec<Service>, Vec<Member>), ApiError> {
        read(&self.client, &self.project.namespace, self.named).await
    }

    fn is_orphan(&self, member: &Member) -> bool {
        let manifest = self.project.manifest.as_ref();
        manifest.is_some_and(|manifest| Services::declared(&manifest.application).find(&member.service).is_err())
    }
}

/// Returns the project's services, and the containers of the `named` ones, or of all: those that run or are about to, and the last one of each other
/// slot. Those that a node still has to stop when it reconnects are left out.
///
/// # Errors
/// Fails if no server responds.
pub async fn read(client: &Client, namespace: &str, named: &[String]) -> Result<(Vec<Service>, Vec<Member>), ApiError> {
    let (services, mut replicas, nodes) = tokio::try_join!(
        client.services(namespace),
        client.replicas(namespace, ""),
        client.nodes()
    )?;
    add_created(&mut replicas, &services);
    replicas.sort_by_cached_key(crate::workflows::replicas::order);
    let mut slots = BTreeSet::new();
    replicas.retain(|replica| {
        let is_newest = slots.insert((replica.service, replica.slot));
        let service = services.iter().find(|service| service.id == replica.service);
        let numbered = service.filter(|service| service.spec.mode.slots().is_some() && replica.slot.index().is_some());
        let has_slot = numbered.is_none_or(|service| service.spec.position_of(replica.slot).is_some());
        let is_down = nodes
            .iter()
            .any(|node| Some(node.id) == replica.node && node.status == NodeStatus::Down);
        !(is_down && replica.desired != Desired::Run && replica.holds_resources())
            && (!replica.observed.phase.is_terminal() || (is_newest && has_slot))
    });
    let members = Member::all_of(&replicas, &services, &nodes, named);
    Ok((services, members))
}

fn is_running(replica: &Replica) -> bool {
    replica.observed.phase == Phase::Running && replica.observed.pid.is_some()
}

/// Prints the progress with one container.
pub fn report(mode: Mode, name: &str, text: &str) {
    let id = format!("Container {name}");
    match mode {
        Mode::Quiet => {}
        Mode::Rawjson => output::note(&json!({ "id": id, "status": "Done", "text": text }).to_string()),
        Mode::Auto | Mode::Tty | Mode::Plain => output::note(&format!(" {id} {text}")),
    }
}

/// Makes a call for each container, and prints `done` or its error. Fails if there was an error.
pub async fn for_each(
    options: &ProjectOptions,
    members: &[Member],
    done: &str,
    call: impl AsyncFn(&Member) -> Result<(), ApiError>,
) -> Outcome {
    let call = &call;
    let calls = stream::iter(members).map(|member| async move { (member, call(member).await) });
    let mut results = calls.buffered(CALLS_MAX);
    let mut outcome = Ok(());
    while let Some((member, result)) = results.next().await {
        match result {
            Ok(()) => report(options.progress(), &member.name, done),
            Err(error) => {
                failure::print(&error);
                outcome = Err(Failure::REPORTED);
            }
        }
    }
    outcome
}

/// Prints what `--dry-run` leaves undone.
pub fn preview(verb: &str, members: &[Member]) -> Outcome {
    let lines = members
        .iter()
        .map(|member| format!("would {verb} container {}", member.name));
    Ok(output::emit(&output::lines(lines))?)
}

/// Signals containers. As in Compose, a service that gets SIGKILL is not restarted: it is stopped, without a grace period.
pub async fn kill(global: &Global, options: &ProjectOptions, args: &KillArgs) -> Outcome {
    let Some(number) = signal::number(&args.signal) else {
        let error = ApiError::invalid(format!("signal '{}'", args.signal), "unknown signal");
        return Err(error.hint("use a name such as SIGTERM, or a number").into());
    };
    let is_final = Some(number) == signal::number("SIGKILL");
    let selection = Selection::open(global, options, &args.services).await?;
    let (services, mut members) = selection.read().await?;
    members.retain(|member| {
        let replica = &member.replica;
        (is_running(replica) || (is_final && replica.holds_resources()))
            && !member.is_stopped()
            && (args.remove_orphans || !selection.is_orphan(member))
    });
    if members.is_empty() {
        output::note("No container to kill");
        return Ok(());
    }
    if options.dry_run {
        return preview("kill", &members);
    }
    let declared = selection::declared(&services);
    let is_stoppable = |member: &&Member| {
        is_final && member.container.is_empty() && declared.iter().any(|service| service.id == member.replica.service)
    };
    let stoppable = members.iter().filter(is_stoppable);
    let stopped: Names = stoppable.map(|member| member.replica.service_name.clone()).collect();
    let client = &selection.client;
    if !stopped.is_empty() {
        let at_once = StopTimeout { seconds: Some(0) };
        stop_services(client, &selection.project.namespace, &stopped, at_once, Mode::Quiet).await?;
    }
    let send = async |member: &Member| {
        if stopped.contains(&member.replica.service_name) {
            return Ok(());
        }
        if is_final && !member.container.is_empty() {
            let request = StopContainerRequest {
                grace_ms: Some(0),
                ..StopContainerRequest::default()
            };
            return stop_container(client, &member.replica, &member.container, request).await;
        }
        let (engine, container) = member.engine(client).await?;
        let signal = args.signal.clone();
        engine
            .kill_container(KillContainerRequest { container, signal })
            .await
            .map(drop)
    };
    for_each(options, &members, "Killed", send).await
}

/// Freezes or thaws containers.
pub async fn pause(global: &Global, options: &ProjectOptions, args: &ServiceArgs, is_paused: bool) -> Outcome {
    let selection = Selection::open(global, options, &args.services).await?;
    let (_, mut members) = selection.read().await?;
    members.retain(|member| {
        is_running(&member.replica) && !member.is_stopped() && !member.is_one_off && !selection.is_orphan(member)
    });
    let (verb, done) = if is_paused {
        ("pause", "Paused")
    } else {
        ("unpause", "Unpaused")
    };
    if options.dry_run {
        return preview(verb, &members);
    }
    let send = async |member: &Member| {
        let (engine, container) = member.engine(&selection.client).await?;
        let request = ContainerRequest { container };
        match is_paused {
            true => engine.pause_container(request).await.map(drop),
            false => engine.unpause_container(request).await.map(drop),
        }
    };
    for_each(options, &members, done, send).await
}

/// Waits until the containers have exited, and exits as the last one did. If none runs, the exits so far count.
pub async fn wait(global: &Global, options: &ProjectOptions, args: &WaitArgs) -> Outcome {
    let selection = Selection::open(global, options, &args.services).await?;
    let namespace = &selection.project.namespace;
    let (services, mut members) = selection.read().await?;
    let is_created = |replica: &Replica| {
        replica.node.is_none()
            && services
                .iter()
                .any(|service| service.id == replica.service && service.suspension.is_some())
    };
    members.retain(|member| !is_created(&member.replica));
    if members
        .iter()
        .any(|member| !member.replica.observed.phase.is_terminal())
    {
        members.retain(|member| !member.replica.observed.phase.is_terminal());
    }
    if members.is_empty() {
        let reason = format!("has no containers of {}", args.services.join(", "));
        let error = ApiError::not_found(format!("project {namespace}"), reason);
        return Err(error.hint("start them with `gantry compose up -d`").into());
    }
    let mut replicas = Replicas::watch(&selection.client, &Query::namespace(namespace), 0);
    let mut code = 0;
    while !members.is_empty() {
        replicas.changed().await?;
        for member in std::mem::take(&mut members) {
            let exit_of = |replica: &Replica| {
                let mut all = replica.observed.containers.iter();
                all.find(|container| container.name.as_str() == member.container)?
                    .last_exit
            };
            let exit = match replicas.get(member.replica.id).filter(|_| !member.container.is_empty()) {
                Some(now) if !now.observed.phase.is_terminal() => {
                    exit_of(now).filter(|exit| member.is_stopped() || Some(*exit) != exit_of(&member.replica))
                }
                Some(now) if exit_of(now).is_some() => exit_of(now),
                Some(_) | None => replicas.exit_since(&member.replica)?,
            };
            match exit {
                Some(exit) => {
                    code = exit.code;
                    output::emit(&format!(
                        "container \"{}\" exited with status code {code}\n",
                        member.replica.id
                    ))?;
                }
                None => members.push(member),
            }
        }
    }
    if args.down_project {
        down::run(global, options, &DownArgs::with_orphans()).await?;
    }
    match code {
        0 => Ok(()),
        code => Err(Failure::Exit(u8::try_from(code).unwrap_or(u8::MAX))),
    }
}

/// Displays the resource usage of containers, including those that start meanwhile.
pub async fn stats(global: &Global, options: &ProjectOptions, args: &StatsArgs) -> Outcome {
    let selection = Selection::open(global, options, &args.services).await?;
    let sample = async |member: &Member| {
        let mut samples = vec![gantry_model::container::ContainerStats {
            id: member.replica.id.to_string(),
            ..Default::default()
        }];
        if is_running(&member.replica) && !member.is_stopped() && !member.is_node_down {
            let (engine, container) = member.engine(&selection.client).await?;
            samples = match stats::sample(&engine, vec![container], false).await {
                // It has just been removed, or not started yet.
                Err(error) if error.code == ErrorCode::NotFound => Vec::new(),
                samples => samples?,
            };
        }
        for stats in &mut samples {
            stats.name.clone_from(&member.name);
        }
        Ok::<_, ApiError>(samples)
    };
    let next = async || {
        let (_, mut members) = selection.read().await?;
        members
            .retain(|member| args.all || (is_running(&member.replica) && !member.is_stopped() && !member.is_node_down));
        stats::join(members.iter().map(&sample)).await
    };
    stats::show(global, args.no_stream, next).await
}

/// Prints the address at which a port of a service is published.
pub async fn port(global: &Global, options: &ProjectOptions, args: &PortArgs) -> Outcome {
    let project = Project::select(global, &options.files_for(std::slice::from_ref(&args.service)))?;
    let client = Client::open(&project.global).await?;
    let running = Running::read(&project.global, &client).await?;
    let selected = running
        .select(&client, &args.service, args.index.filter(|index| *index > 0))
        .await?;
    let service = running.service(selected.replicas[0].service_name.as_str());
    let ports = service.map(|service| service.ports.as_slice()).unwrap_or_default();
    let wanted = format!("{}/{}", args.private_port, args.protocol.to_lowercase());
    let names: Vec<String> = ports
        .iter()
        .map(|port| format!("{}/{}", port.target, port.protocol))
        .collect();
    let Some((port, _)) = ports.iter().zip(&names).find(|(_, name)| **name == wanted) else {
        let object = format!("service {}/{}", project.namespace, args.service);
        let error = ApiError::not_found(object, format!("does not publish port {wanted}"));
        return Err(error
            .hint(match names.is_empty() {
                true => "add it to `ports` in the Compose file".to_string(),
                false => format!("it publishes {}", names.join(", ")),
            })
            .into());
    };
    let address = port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    Ok(output::emit(&format!(
        "{}\n",
        SocketAddr::new(address, port.published.unwrap_or(0))
    ))?)
}
