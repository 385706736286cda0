//! Joins the worker of a one-off command and its client, which attaches before the program runs and so receives all output.
//!
//! **Invariant:** a command has at most one such client, and does not start without it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use gantry_lifecycle::{Attempt, Failure};
use gantry_model::phase::Observed;
use gantry_model::{DurationMs, ReplicaId};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::drivers::{AttachedStreams, LaunchFailure, LaunchSpec, Runtime, StartedContainer};

/// How long a prepared container waits for its client, which attaches as soon as the preparation begins.
const CLIENT_TIMEOUT: DurationMs = DurationMs::secs(30);

/// Exit status of a command that failed to start for another reason than its program, as in the Docker CLI.
pub(crate) const EXIT_NOT_RUN: i32 = 125;

/// The commands whose workers exist.
#[derive(Default)]
pub struct OneOffs(Mutex<BTreeMap<ReplicaId, Weak<Handover>>>);

impl OneOffs {
    /// Registers a replica for as long as the result is held.
    pub(crate) fn register(&self, id: ReplicaId) -> Arc<Handover> {
        let handover = Arc::new(Handover {
            client: Mutex::default(),
            arrived: CancellationToken::new(),
            abandoned: CancellationToken::new(),
            end: watch::Sender::new(None),
        });
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, other| other.strong_count() > 0);
        all.insert(id, Arc::downgrade(&handover));
        handover
    }

    pub(crate) fn get(&self, id: ReplicaId) -> Option<Arc<Handover>> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.get(&id).and_then(Weak::upgrade)
    }
}

/// A client that waits for the command to start.
pub(crate) struct Client {
    /// Whether it attaches to stdin.
    pub(crate) stdin: bool,
    /// Terminal size in rows and columns.
    pub(crate) size: Option<(u16, u16)>,
    pub(crate) started: oneshot::Sender<Result<AttachedStreams, LaunchFailure>>,
}

/// What the worker and the client of one command share.
pub(crate) struct Handover {
    client: Mutex<Option<Client>>,
    arrived: CancellationToken,
    /// Cancelled when the client has disconnected.
    pub(crate) abandoned: CancellationToken,
    end: watch::Sender<Option<Observed>>,
}

impl Handover {
    /// Lets the command start. Returns false if it has had a client before.
    pub(crate) fn offer(&self, client: Client) -> bool {
        let mut slot = self.client.lock().unwrap_or_else(PoisonError::into_inner);
        let is_first = !self.arrived.is_cancelled();
        if is_first {
            *slot = Some(client);
            self.arrived.cancel();
        }
        is_first
    }

    pub(crate) async fn wait_for_client(&self) -> Result<(), Failure> {
        let arrived = tokio::time::timeout(CLIENT_TIMEOUT.to_std(), self.arrived.cancelled()).await;
        arrived.map_err(|_| Failure {
            reason: format!("no client attached within {CLIENT_TIMEOUT}"),
            retryable: false,
        })
    }

    /// Starts the container with the client attached. A failure is final.
    pub(crate) async fn launch(
        &self,
        runtime: &dyn Runtime,
        launch: &LaunchSpec,
        attempt: Attempt,
    ) -> Result<StartedContainer, LaunchFailure> {
        let client = self.client.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(client) = client.filter(|client| !client.started.is_closed()) else {
            return Err(not_run("its client has disconnected".to_string()));
        };
        let mut held = launch.clone();
        held.options.hold = true;
        held.options.console_size = client.size;
        let (result, streams) = match start_attached(runtime, held, attempt, client.stdin).await {
            Ok((running, streams)) => (Ok(running), Ok(streams)),
            Err(mut failure) => {
                failure.retryable = false;
                (Err(failure.clone()), Err(failure))
            }
        };
        // The client may have disconnected since.
        drop(client.started.send(streams));
        result
    }

    /// Notifies the client when the replica has terminated.
    pub(crate) fn observe(&self, observed: &Observed) {
        if observed.phase.is_terminal() {
            self.end.send_replace(Some(observed.clone()));
        }
    }

    /// Waits for the final status. The runtime cannot be asked, because the worker releases the container at once.
    pub(crate) async fn ended(&self) -> Observed {
        let mut end = self.end.subscribe();
        let seen = end.wait_for(Option::is_some).await;
        seen.ok().and_then(|seen| Option::clone(&seen)).unwrap_or_default()
    }
}

async fn start_attached(
    runtime: &dyn Runtime,
    held: LaunchSpec,
    attempt: Attempt,
    stdin: bool,
) -> Result<(StartedContainer, AttachedStreams), LaunchFailure> {
    let id = held.id;
    let stdin = stdin && (held.container.stdin_open || held.container.tty);
    let mut running = runtime.launch(Arc::new(held), attempt).await?;
    let started = match runtime.attach(id, stdin).await {
        Ok(streams) => runtime.start_created(id).await.map(|at| (at, streams)),
        Err(error) => Err(not_run(error.reason)),
    };
    if started.is_err() {
        // The container would wait forever. It may have exited already.
        drop(runtime.kill(id, attempt).await);
    }
    let (started_at, streams) = started?;
    running.started_at = started_at;
    Ok((running, streams))
}

const fn not_run(reason: String) -> LaunchFailure {
    LaunchFailure {
        reason,
        retryable: false,
        exit_code: EXIT_NOT_RUN,
    }
}
