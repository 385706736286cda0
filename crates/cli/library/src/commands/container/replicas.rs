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
use gantry_proto::api::{KillContainerRequest, StopContainerRequest};

use crate::args::Global;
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
pub enum Action {
    Start,
    Stop(StopContainerRequest),
    /// Pauses or unpauses.
    Pause,
    Restart(StopContainerRequest),
    /// With the signal, which is empty for `SIGKILL`.
    Kill(String),
    Wait(i32),
    /// With `force`, a missing container is not an error.
    Remove {
        force: bool,
    },
    /// Changes the name or the settings.
    Edit,
    Commit,
}

/// Makes the call for each container and prints its result or error. Fails if any call failed.
pub async fn for_each<T>(
    (global, engine): (&Global, &Engine),
    action: Action,
    containers: &[String],
    call: impl AsyncFn(String) -> Result<T, ApiError>,
    show: impl Fn(&str, T) -> String,
) -> Outcome {
    batch::for_each(containers, async |container: &str| {
        let reply = match require_unqualified(global, container) {
            Ok(()) => call(container.to_string()).await,
            Err(error) => Err(error),
        };
        let shown = match reply {
            Ok(reply) => Ok(show(container, reply)),
            Err(error) => instead((global, engine), &action, container, error).await,
        };
        match shown {
            Err(error) if matches!(action, Action::Remove { force: true }) && error.code == ErrorCode::NotFound => {
                output::note(&format!("note: {error}"));
                Ok(String::new())
            }
            shown => shown,
        }
    })
    .await
}

/// Checks that a name may be sent to a node. A node could match `shop/web.1` with an earlier replica of that slot, and its standalone
/// containers are in no namespace.
///
/// # Errors
/// [`ErrorCode::NotFound`] if the name or `--namespace` gives a namespace.
pub fn require_unqualified(global: &Global, name: &str) -> Result<(), ApiError> {
    if global.namespace.is_some() || name.find('/').is_some_and(|at| at > 0) {
        return Err(ApiError::new(ErrorCode::NotFound, name, "not found"));
    }
    Ok(())
}

/// Continues a command that the node has refused with `problem`. Returns the text to print.
///
/// # Errors
/// Returns `problem` unless the name is that of a service or replica.
pub async fn instead(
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
        Action::Pause | Action::Wait(_) | Action::Remove { .. } | Action::Edit | Action::Commit => false,
    };
    if !is_possible {
        return Err(refusal(action, text, &found, error.code));
    }
    names::require_intended(global, text, &found)?;
    match change(&client, action, replica).await {
        Ok(()) => Ok(format!("{text}\n")),
        Err(Failure::Problem(error)) => Err(error),
        // The details have been printed.
        Err(_) => Err(ApiError::new(
            ErrorCode::Conflict,
            text,
            "did not reach the requested state",
        )),
    }
}

/// Returns whether the replica's service asks for no other replica.
async fn is_alone(client: &Client, replica: &Replica) -> Result<bool, ApiError> {
    let services = client.services(replica.namespace.as_str()).await?;
    let service = services.iter().find(|service| service.id == replica.service);
    Ok(service.is_some_and(|service| service.spec.mode == Mode::Replicated { replicas: 1 }))
}

async fn change(client: &Client, action: &Action, replica: &Replica) -> Outcome {
    let namespace = replica.namespace.as_str();
    let service = &replica.service_name;
    let (engine, container) = Engine::of_replica(client, replica).await?;
    match action {
        Action::Start => return start_quietly(client, namespace, service).await,
        Action::Stop(request) => {
            let seconds = request.grace_ms.map(|ms| u32::try_from(ms / 1000).unwrap_or(u32::MAX));
            return stop_quietly(client, namespace, service, seconds).await;
        }
        Action::Restart(request) => {
            let request = StopContainerRequest {
                container,
                ..request.clone()
            };
            engine.restart_container(request).await?
        }
        Action::Kill(signal) => {
            let signal = signal.clone();
            let request = KillContainerRequest { container, signal };
            engine.kill_container(request).await?
        }
        Action::Pause | Action::Wait(_) | Action::Remove { .. } | Action::Edit | Action::Commit => {
            return Err(ApiError::new(ErrorCode::Internal, replica.object(), "cannot be changed in this way").into());
        }
    };
    Ok(())
}

async fn lookup(global: &Global, text: &str) -> Result<(Client, Option<Target>), ApiError> {
    let unavailable = |error: ApiError| ApiError::new(ErrorCode::Unavailable, error.object, error.reason);
    let client = Client::open(global).await.map_err(unavailable)?;
    let (namespace, name) = names::resolve(global, &client, text).await?;
    let found = names::target(&client, &namespace, &name).await?;
    Ok((client, found))
}

/// Waits until a replica has ended, or its container has exited and is restarted.
async fn exit_code(client: &Client, replica: &Replica) -> Result<i32, ApiError> {
    let before = *replica.observed.last_exit;
    let unknown = |reason: &str| ApiError::new(ErrorCode::Conflict, replica.object(), reason);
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
        Action::Pause => format!("use {} and {}", compose("stop"), compose("start")),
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
        Action::Edit => format!("change the manifest of {service}, and apply it"),
        Action::Commit => format!("use `gantry export {text} | gantry image import - IMAGE`"),
    };
    let error = match found.replica {
        Some(_) => {
            let reason = format!("is a replica of the service {service}, not a standalone container");
            ApiError::new(ErrorCode::Invalid, text, reason)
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

/// Formats a result as the container's name.
pub fn name_line<T>(container: &str, _: T) -> String {
    format!("{container}\n")
}
