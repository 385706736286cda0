//! Joins the worker of a one-off command and its client, which attaches before the program runs and so receives all output.
//!
//! **Invariant:** a command has at most one such client, and does not start without it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use gantry_lifecycle::{Attempt, Failure};
use gantry_model::phase::Observed;
use gantry_model::{DurationMs, ReplicaId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::container::attach::{AttachRequest, launch_attached};
use crate::drivers::{LaunchFailure, LaunchSpec, Runtime, StartedContainer};

/// How long a prepared container waits for its client, which attaches as soon as the preparation begins.
const CLIENT_TIMEOUT: DurationMs = DurationMs::secs(30);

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

/// What the worker and the client of one command share.
pub(crate) struct Handover {
    client: Mutex<Option<AttachRequest>>,
    arrived: CancellationToken,
    /// Cancelled when the client has disconnected.
    pub(crate) abandoned: CancellationToken,
    end: watch::Sender<Option<Observed>>,
}

impl Handover {
    /// Lets the command start. Returns false if it has had a client before.
    pub(crate) fn offer(&self, client: AttachRequest) -> bool {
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
            return Err(LaunchFailure::not_run("its client has disconnected".to_string()));
        };
        let launched = launch_attached(vec![client], runtime, launch.clone(), attempt).await;
        launched.map_err(|failure| LaunchFailure {
            retryable: false,
            ..failure
        })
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
