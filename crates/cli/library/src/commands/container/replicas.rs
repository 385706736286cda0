//! What the commands for standalone containers do with the name of a service or replica.
//!
//! `restart`, `kill` and `wait` work on a replica. `stop` and `start` work on the only replica of a service, by stopping or starting the
//! service. The cluster would undo or cannot make the other changes, so those commands fail with the
//! command to use instead.
//!
//! **Invariant:** the servers are asked only after the node has refused the name, so standalone containers do not depend on them.

use std::time::Duration;

use gantry_client::{Client, Engine};
use gantry_model::object::Replica;
use gantry_model::phase::Phase;
use gantry_model::spec::Mode;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::wait_container_request::Until;
use gantry_proto::api::{
    CommitContainerRequest, ContainerRequest, KillContainerRequest, RemoveContainerRequest, RenameContainerRequest,
    StopContainerRequest, UpdateContainerRequest, WaitContainerRequest,
};

use crate::args::{Global, NodeArgs};
use crate::failure::{Failure, Outcome};
use crate::operations::batch;
use crate::operations::names::{self, Target};
use crate::operations::project::{start_quietly, stop_quietly};
use crate::output;

/// After this time without an answer from the servers, the node's error is reported.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval at which `wait` reads a replica.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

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
    Commit(CommitContainerRequest),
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
                let reply = engine.wait_container(WaitContainerRequest { container, until }).await?;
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
            Self::Commit(request) => {
                let request = CommitContainerRequest { container, ..request };
                let images = engine.commit_container(request).await?.images;
                return Ok(output::lines(images.iter().map(|image| &image.digest)));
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
    let (client, found) = match tokio::time::timeout(LOOKUP_TIMEOUT, lookup(global, text)).await {
        Ok(Ok((client, Some(found)))) => (client, found),
        Ok(Err(ambiguous)) if ambiguous.code == ErrorCode::Invalid && !matches!(action, Action::Remove { .. }) => {
            return Err(ambiguous);
        }
        Ok(_) | Err(_) => return Err(error),
    };
    let Some(replica) = &found.replica else {
        return Err(refusal(action, text, &found, error.code));
    };
    if matches!(action, Action::Wait(until) if *until == i32::from(Until::NotRunning)) {
        return Ok(format!("{}\n", exit_code(&client, replica).await?));
    }
    let is_possible = match action {
        Action::Kill(_) => true,
        Action::Restart(_) => replica.is_active() && replica.observed.phase == Phase::Running,
        Action::Stop(request) => request.signal.is_empty() && replica.is_active() && is_alone(&client, replica).await?,
        Action::Start => is_alone(&client, replica).await?,
        Action::Pause | Action::Unpause | Action::Wait(_) | Action::Remove { .. } => false,
        Action::Rename(_) | Action::Update(_) | Action::Commit(_) => false,
    };
    if !is_possible {
        return Err(refusal(action, text, &found, error.code));
    }
    names::require_intended(global, text, &found)?;
    match change(&client, action, replica).await {
        Ok(()) => Ok(format!("{text}\n")),
        Err(Failure::Problem(error)) => Err(error),
        // The details have been printed.
        Err(_) => Err(ApiError::conflict(text, "did not reach the requested state")),
    }
}

/// Returns whether the replica's service asks for no other replica.
async fn is_alone(client: &Client, replica: &Replica) -> Result<bool, ApiError> {
    let services = client.services(replica.namespace.as_str()).await?;
    let service = services.iter().find(|service| service.id == replica.service);
    Ok(service.is_some_and(|service| service.spec.mode == Mode::Replicated { replicas: 1 }))
}

/// Makes a change that is possible for a replica.
async fn change(client: &Client, action: &Action, replica: &Replica) -> Outcome {
    let namespace = replica.namespace.as_str();
    let service = &replica.service_name;
    if matches!(action, Action::Start) {
        return start_quietly(client, namespace, service).await;
    }
    if let Action::Stop(request) = action {
        let seconds = request.grace_ms.map(|ms| u32::try_from(ms / 1000).unwrap_or(u32::MAX));
        return stop_quietly(client, namespace, service, seconds).await;
    }
    let (engine, container) = Engine::of_replica(client, replica).await?;
    action.call(&engine, &container).await?;
    Ok(())
}

async fn lookup(global: &Global, text: &str) -> Result<(Client, Option<Target>), ApiError> {
    let unavailable = |error: ApiError| ApiError::unavailable(error.object, error.reason);
    let client = Client::open(global).await.map_err(unavailable)?;
    let (namespace, name) = names::resolve(global, &client, text).await?;
    let found = names::target(&client, &namespace, &name).await?;
    Ok((client, found))
}

/// Waits until a replica has ended, or its container has exited and is restarted.
async fn exit_code(client: &Client, replica: &Replica) -> Result<i32, ApiError> {
    let before = *replica.observed.last_exit;
    let unknown = |reason: &str| ApiError::conflict(replica.object(), reason);
    loop {
        let slot = client.replicas(replica.namespace.as_str(), &replica.name()).await?;
        let now = slot.iter().find(|current| current.id == replica.id);
        let observed = &now.ok_or_else(|| unknown("was removed"))?.observed;
        let exit = *observed.last_exit;
        if observed.phase.is_terminal() || exit != before {
            let reason = format!("is {} and has no exit code", observed.phase);
            return exit.map(|exit| exit.code).ok_or_else(|| unknown(&reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the error that names the command to use. `code` is that of the node's error.
fn refusal(action: &Action, text: &str, found: &Target, code: ErrorCode) -> ApiError {
    let service = format!("{}/{}", found.namespace, found.service);
    let compose = |command: &str| format!("`gantry compose -p {} {command} {}`", found.namespace, found.service);
    let hint = match action {
        Action::Start => format!("start the service with {}", compose("start")),
        Action::Pause | Action::Unpause => format!("use {} and {}", compose("stop"), compose("start")),
        Action::Stop(_) => format!("stop all replicas of the service with {}", compose("stop")),
        Action::Restart(_) => format!("replace all replicas of the service with `gantry service restart {service}`"),
        Action::Kill(_) => format!(
            "kill all replicas of the service with {}, or name one as {service}.SLOT",
            compose("stop -t 0")
        ),
        Action::Wait(_) => format!(
            "wait for an exit with `gantry wait {service}.SLOT`, or for readiness with {}",
            compose("start --wait")
        ),
        Action::Remove { .. } => format!("remove the service with all its replicas with `gantry service rm {service}`"),
        Action::Rename(_) | Action::Update(_) => format!("change the manifest of {service}, and apply it"),
        Action::Commit(_) => format!("use `gantry export {text} | gantry image import - IMAGE`"),
    };
    let error = match found.replica {
        Some(_) => {
            let reason = format!("is a replica of the service {service}, not a standalone container");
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
