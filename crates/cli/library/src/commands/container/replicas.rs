//! What the commands for standalone containers do with the name of a service or replica.
//!
//! They act on that one replica. The name of a service is refused with the command to use instead, unless it is the `container_name`
//! of its only replica.
//!
//! **Invariant:** the servers are asked only after the node has refused the name, so standalone containers do not depend on them.

use std::time::Duration;

use gantry_client::{Client, Engine, next_message};
use gantry_model::object::Replica;
use gantry_model::phase::{Health, ObservedContainer, RunState};
use gantry_model::spec::Resources;
use gantry_model::{ApiError, ErrorCode, signal};
use gantry_proto::Convert;
use gantry_proto::api::wait_container_request::Until;
use gantry_proto::api::{
    ContainerRequest, DeleteServicesRequest, KillContainerRequest, RemoveContainerRequest, RenameContainerRequest,
    StopContainerRequest, UpdateContainerRequest, WaitContainerRequest,
};

use crate::args::{Global, NodeArgs};
use crate::failure::Outcome;
use crate::output;
use crate::output::progress::Mode;
use crate::workflows::names::{self, Target};
use crate::workflows::project::request_start;
use crate::workflows::replica_control::{self, Replicas};
use crate::workflows::wait::{Goal, Tracker};
use crate::workflows::{batch, deploy};

/// After this time without an answer from the servers, the node's error is reported.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A command that changes or awaits a container.
#[derive(Clone)]
pub enum Action {
    Start,
    Stop(StopContainerRequest),
    Pause,
    Unpause,
    Restart(StopContainerRequest),
    /// With the signal, which is empty for `SIGKILL`.
    Kill(String),
    Wait(i32),
    /// With `force`, a missing container is not an error.
    Remove {
        force: bool,
        volumes: bool,
    },
    Rename(String),
    Update(Box<UpdateContainerRequest>),
}

impl Action {
    /// Makes the call for one container of a node, and returns the text to print.
    async fn call(&self, engine: &Engine, name: &str) -> Result<String, ApiError> {
        let container = name.to_string();
        match self.clone() {
            Self::Start => drop(engine.start_container(ContainerRequest { container }).await?),
            Self::Pause => drop(engine.pause_container(ContainerRequest { container }).await?),
            Self::Unpause => drop(engine.unpause_container(ContainerRequest { container }).await?),
            Self::Stop(request) => {
                let request = StopContainerRequest { container, ..request };
                engine.stop_container(request).await?;
            }
            Self::Restart(request) => {
                let request = StopContainerRequest { container, ..request };
                engine.restart_container(request).await?;
            }
            Self::Kill(signal) => {
                let request = KillContainerRequest { container, signal };
                engine.kill_container(request).await?;
            }
            Self::Wait(until) => {
                let mut replies = engine.wait_container(WaitContainerRequest { container, until }).await?;
                let reply = next_message(&mut replies).await?;
                let reply = reply.ok_or_else(|| ApiError::unavailable(name, "the node ended the wait early"))?;
                return Ok(format!("{}\n", reply.exit_code));
            }
            Self::Remove { force, volumes } => {
                let request = RemoveContainerRequest {
                    container,
                    force,
                    volumes,
                };
                engine.remove_container(request).await?;
            }
            Self::Rename(name) => {
                let request = RenameContainerRequest { container, name };
                return engine.rename_container(request).await.map(|_| String::new());
            }
            Self::Update(request) => {
                let request = UpdateContainerRequest { container, ..*request };
                engine.update_container(request).await?;
            }
        }
        Ok(format!("{name}\n"))
    }

    /// Like [`Self::call`], for a name that may also be that of a service or replica.
    pub async fn perform(&self, global: &Global, engine: &Engine, name: &str) -> Result<String, ApiError> {
        let direct = async {
            require_unqualified(global, name)?;
            self.call(engine, name).await
        };
        let shown = match direct.await {
            Err(error) => instead((global, engine), self, name, error).await,
            shown => shown,
        };
        match shown {
            Err(error) if matches!(self, Self::Remove { force: true, .. }) && error.code == ErrorCode::NotFound => {
                output::note(&format!("note: {error}"));
                Ok(String::new())
            }
            shown => shown,
        }
    }

    /// Acts on each container and prints the result or error. Fails if any call failed.
    pub async fn for_each(self, global: &Global, node: &NodeArgs, names: &[String]) -> Outcome {
        let engine = Engine::open(global, node.name()).await?;
        batch::for_each(names, async |name: &str| self.perform(global, &engine, name).await).await
    }
}

/// Checks that a name may be sent to a node. A node could match `shop/web.1` with an earlier replica of that slot, and its standalone
/// containers are in no namespace.
///
/// # Errors
/// [`ErrorCode::NotFound`] if the name or `--namespace` gives a namespace.
pub fn require_unqualified(global: &Global, name: &str) -> Result<(), ApiError> {
    if global.namespace.is_some() || name.find('/').is_some_and(|at| at > 0) {
        return Err(ApiError::not_found(name, "not found"));
    }
    Ok(())
}

/// Continues a command that the node has refused with `problem`. Returns the text to print.
///
/// # Errors
/// Returns `problem` unless the name is that of a service or replica.
async fn instead(
    (global, engine): (&Global, &Engine),
    action: &Action,
    text: &str,
    error: ApiError,
) -> Result<String, ApiError> {
    // A user may have no access to nodes, or may have to name one.
    let may_be_unknown = matches!(error.code, ErrorCode::Denied | ErrorCode::Invalid);
    if error.code != ErrorCode::NotFound && (!may_be_unknown || engine.is_standalone(text).await) {
        return Err(error);
    }
    let is_removal = matches!(action, Action::Remove { .. });
    let (client, found) = match tokio::time::timeout(LOOKUP_TIMEOUT, lookup(global, text, is_removal)).await {
        Ok(Ok((client, Some(found)))) => (client, found),
        Ok(Ok((client, None))) => return without_replica(global, &client, action, text).await?.ok_or(error),
        Ok(Err(ambiguous)) if ambiguous.code == ErrorCode::Invalid && !is_removal => {
            return Err(ambiguous);
        }
        Ok(_) | Err(_) => return Err(error),
    };
    let Some(replica) = &found.replica else {
        return Err(refusal(action, text, &found, error.code));
    };
    if let Action::Wait(until) = action {
        let until = Until::try_from(*until).unwrap_or(Until::NotRunning);
        return Ok(format!("{}\n", wait(&client, replica, until).await?));
    }
    names::require_intended(global, text, &found)?;
    change(&client, action, replica, || {
        refusal(action, text, &found, ErrorCode::Invalid)
    })
    .await?;
    Ok(format!("{text}\n"))
}

/// Acts on what `compose ps` lists besides replicas: a service that shares the network of another, and a slot that has never been
/// filled. Returns the text to print, or `None` if the name is neither.
async fn without_replica(
    global: &Global,
    client: &Client,
    action: &Action,
    text: &str,
) -> Result<Option<String>, ApiError> {
    let readings = names::compose_readings(global, client, text).await?;
    let [(service, container, slot)] = &readings[..] else {
        return Ok(None);
    };
    let namespace = service.namespace.as_str();
    let replica = names::replica(global, client, &format!("{namespace}/{}.{slot}", service.name))
        .await
        .ok();
    match (action, replica) {
        (Action::Start, None) => {
            let version = request_start(client, namespace, vec![service.name.to_string()]).await?;
            let mut tracker = Tracker::new(client, namespace, version, Mode::Quiet);
            let started = tracker.wait(&[service.name.clone()].into(), Goal::Started).await;
            started.map_err(|_| ApiError::conflict(text, "did not start"))?;
        }
        (_, None) => return Ok(None),
        (Action::Start | Action::Restart(_), Some(replica)) if !replica.is_active() => {
            replica_control::start(client, &replica).await?;
        }
        (Action::Stop(_), Some(replica)) if !replica.is_active() => {}
        (Action::Wait(_), Some(replica)) => {
            return Ok(Some(format!(
                "{}\n",
                wait_for_guest(client, &replica, container).await?
            )));
        }
        (Action::Stop(request), Some(replica)) => {
            replica_control::stop_container(client, &replica, container, request.clone()).await?;
        }
        (Action::Kill(name), Some(replica)) if signal::number(name) == signal::number("SIGKILL") => {
            let request = StopContainerRequest {
                grace_ms: Some(0),
                ..StopContainerRequest::default()
            };
            replica_control::stop_container(client, &replica, container, request).await?;
        }
        (Action::Start | Action::Restart(_) | Action::Kill(_) | Action::Pause | Action::Unpause, Some(replica)) => {
            let (engine, name) = Engine::of_replica(client, &replica).await?;
            let is_stopped = guest_status(&replica, container).is_some_and(|guest| guest.is_stopped);
            let action = match action {
                Action::Restart(_) if is_stopped => Action::Start,
                action => action.clone(),
            };
            action.call(&engine, &format!("{name}/{container}")).await?;
        }
        (_, Some(_)) => {
            let own = format!("{namespace}-{}-{slot}", service.name);
            let error = ApiError::invalid(
                text,
                format!("shares the network of {own}, and is a container of that replica"),
            );
            return Err(error.hint(format!(
                "change the manifest and apply it, or remove both by naming {own}"
            )));
        }
    }
    Ok(Some(format!("{text}\n")))
}

fn guest_status<'a>(replica: &'a Replica, container: &str) -> Option<&'a ObservedContainer> {
    let mut all = replica.observed.containers.iter();
    all.find(|status| status.name.as_str() == container)
}

/// Waits until a further container of a replica has exited, and returns its exit code.
async fn wait_for_guest(client: &Client, replica: &Replica, container: &str) -> Result<i32, ApiError> {
    let before = guest_status(replica, container).and_then(|guest| guest.last_exit);
    let mut replicas = Replicas::beside(client, replica, 0);
    loop {
        replicas.changed().await?;
        let current = replicas.get(replica.id);
        let guest = guest_status(replicas.seen.get(&replica.id).unwrap_or(replica), container);
        let has_ended = current.is_none_or(|current| current.observed.phase.is_terminal())
            || guest.is_some_and(|guest| guest.state == RunState::Terminated);
        match guest.and_then(|guest| guest.last_exit) {
            Some(exit) if has_ended || Some(exit) != before => return Ok(exit.code),
            None if has_ended => return Err(ApiError::conflict(replica.object(), format!("has not run {container}"))),
            Some(_) | None => {}
        }
    }
}

/// Changes a replica, or fails with `refusal` if only its manifest can.
async fn change(
    client: &Client,
    action: &Action,
    replica: &Replica,
    refusal: impl Fn() -> ApiError,
) -> Result<(), ApiError> {
    let on_node = async |action: &Action| {
        let (engine, container) = Engine::of_replica(client, replica).await?;
        action.call(&engine, &container).await.map(drop)
    };
    match action {
        Action::Start => replica_control::start(client, replica).await,
        Action::Restart(_) if !replica.is_active() => replica_control::start(client, replica).await,
        Action::Stop(request) => {
            if !request.signal.is_empty() && replica.observed.pid.is_some() {
                on_node(&Action::Kill(request.signal.clone())).await?;
            }
            let seconds = request.grace_ms.map(|ms| u32::try_from(ms / 1000).unwrap_or(u32::MAX));
            replica_control::stop(client, replica, seconds).await
        }
        Action::Remove { force, volumes } => remove(client, replica, *force, *volumes).await,
        Action::Update(request) if request.restart.is_none() => {
            let changes = Option::<Resources>::from_proto(request.resources.clone())?;
            replica_control::resize(client, replica, &changes.unwrap_or_default()).await
        }
        Action::Update(_) | Action::Rename(_) | Action::Wait(_) => Err(refusal()),
        Action::Restart(_) | Action::Kill(_) | Action::Pause | Action::Unpause if !replica.holds_resources() => {
            Err(ApiError::conflict(replica.object(), "is not running"))
        }
        Action::Kill(text)
            if signal::number(text) == signal::number("SIGKILL") && is_restored_by_up(client, replica).await? =>
        {
            replica_control::stop(client, replica, Some(0)).await
        }
        Action::Restart(_) | Action::Kill(_) | Action::Pause | Action::Unpause => on_node(action).await,
    }
}

/// Returns whether a replica may stay down after a kill, as in Docker, because applying its project brings it back. Any other is left
/// to its restart policy.
async fn is_restored_by_up(client: &Client, replica: &Replica) -> Result<bool, ApiError> {
    let service = client
        .service(replica.namespace.as_str(), replica.service_name.as_str())
        .await?;
    Ok(!service.spec.behavior.outside_project() && !service.spec.mode.is_job())
}

/// Removes a replica. The job of a one-off command goes with it.
async fn remove(client: &Client, replica: &Replica, force: bool, volumes: bool) -> Result<(), ApiError> {
    let namespace = replica.namespace.as_str();
    let name = replica.service_name.as_str();
    let service = client.service(namespace, name).await?;
    if force && !replica.observed.phase.is_terminal() {
        replica_control::stop(client, replica, Some(0)).await?;
    }
    if service.spec.is_one_off() && (force || replica.observed.phase.is_terminal()) {
        let request = DeleteServicesRequest {
            namespace: namespace.to_string(),
            services: vec![name.to_string()],
            ..DeleteServicesRequest::default()
        };
        return deploy::request_deletion(client, &request).await.map(drop);
    }
    replica_control::remove(client, replica).await?;
    if volumes && service.has_anonymous_volumes() {
        output::warn(&format!(
            "the anonymous volumes belong to the service; remove them with `gantry compose -p {namespace} rm -v {name}`"
        ));
    }
    Ok(())
}

/// Returns what a name denotes. For a removal, an alias denotes no replica: scripts remove a name before they use it.
async fn lookup(global: &Global, text: &str, is_removal: bool) -> Result<(Client, Option<Target>), ApiError> {
    let unavailable = |error: ApiError| ApiError::unavailable(error.object, error.reason);
    let client = Client::open(global).await.map_err(unavailable)?;
    let (namespace, name) = names::resolve(global, &client, text).await?;
    let mut found = names::target(&client, &namespace, &name).await?;
    if let Some(target) = found.as_mut().filter(|target| target.replica.is_none()) {
        let spec = client.service(&namespace, &name).await?.spec;
        let mut aliases = spec.networks.values().flat_map(|network| &network.aliases);
        if spec.mode.slots() == Some(1) && aliases.any(|alias| alias == text) && !is_removal {
            target.replica = names::replica(global, &client, text).await.ok();
        }
    }
    Ok((client, found))
}

/// Waits for a condition of a replica, and returns its exit code.
async fn wait(client: &Client, replica: &Replica, until: Until) -> Result<i32, ApiError> {
    let mut replicas = Replicas::beside(client, replica, 0);
    loop {
        replicas.changed().await?;
        let current = replicas.get(replica.id);
        let failed = |reason: &str| Err(ApiError::conflict(replica.object(), reason));
        match (until, current) {
            (Until::Removed, None) => {
                let last = replicas.seen.get(&replica.id).unwrap_or(replica);
                return Ok(last.observed.last_exit.map_or(0, |exit| exit.code));
            }
            (Until::Healthy, Some(current)) if current.is_ready() => return Ok(0),
            (Until::Healthy, Some(current)) if current.observed.health == Health::Unhealthy => {
                return failed("is unhealthy");
            }
            (Until::Healthy, _) if current.is_none_or(|current| !current.is_active()) => {
                return failed("is not running");
            }
            (Until::Removed | Until::Healthy, _) => {}
            (Until::Unspecified | Until::NotRunning | Until::NextExit, _) => {
                if let Some(exit) = replicas.exit_since(replica)? {
                    return Ok(exit.code);
                }
            }
        }
    }
}

/// Returns the error that names the command to use. `code` is that of the node's error.
fn refusal(action: &Action, text: &str, found: &Target, code: ErrorCode) -> ApiError {
    let service = format!("{}/{}", found.namespace, found.service);
    let compose = |command: &str| format!("`gantry compose -p {} {command} {}`", found.namespace, found.service);
    let hint = match action {
        Action::Start => format!("start the service with {}", compose("start")),
        Action::Pause => format!("pause all replicas of the service with {}", compose("pause")),
        Action::Unpause => format!("unpause all replicas of the service with {}", compose("unpause")),
        Action::Stop(_) => format!("stop all replicas of the service with {}", compose("stop")),
        Action::Restart(_) => format!("replace all replicas of the service with `gantry service restart {service}`"),
        Action::Kill(_) => format!(
            "kill all replicas of the service with {}, or name one as {service}.SLOT",
            compose("kill")
        ),
        Action::Wait(_) => format!(
            "wait for an exit with `gantry wait {service}.SLOT`, or for readiness with {}",
            compose("start --wait")
        ),
        Action::Remove { .. } => format!("remove the service with all its replicas with `gantry service rm {service}`"),
        Action::Rename(_) => {
            format!(
                "change the manifest of {service}: `container_name` gives its replica another name in DNS and in commands"
            )
        }
        Action::Update(_) => format!(
            "change the manifest of {service}, such as its `restart`, and apply it; to end a restart loop now, run {}",
            compose("stop")
        ),
    };
    let error = match found.replica {
        Some(_) => {
            let reason = format!("has the name and the restart policy of its service, {service}");
            ApiError::invalid(text, reason)
        }
        // `rm -f web` before `run --name web` must not fail because of a service.
        None => ApiError::new(
            code,
            text,
            format!("is the service {service}, not a standalone container"),
        ),
    };
    error.hint(hint)
}
