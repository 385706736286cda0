//! Stops, starts, removes, resizes and awaits single replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gantry_client::{Client, Engine, Query, Update, Watch};
use gantry_model::object::{NodeStatus, Replica, ReplicaStatus};
use gantry_model::phase::{Desired, Exit, Phase, RunState};
use gantry_model::spec::Resources;
use gantry_model::{ApiError, ErrorCode, ReplicaId};
use gantry_proto::Convert;
use gantry_proto::api::control_replica_request::Action;
use gantry_proto::api::{ControlReplicaRequest, StopContainerRequest};

use super::wait::view::has_started;
use crate::output;

/// The interval at which a stop checks that the replica's node can still confirm it.
const NODE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long a resize is awaited. It stays requested afterwards.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(20);

/// The replicas that a watch has seen, each in its last state.
pub struct Replicas {
    watch: Watch<Replica>,
    pub seen: BTreeMap<ReplicaId, Replica>,
    pub deleted: BTreeSet<ReplicaId>,
}

impl Replicas {
    /// Watches from `version` on, which is 0 for the current state.
    pub fn watch(client: &Client, query: &Query, version: u64) -> Self {
        Self {
            watch: client.watch(query).starting_at(version),
            seen: BTreeMap::new(),
            deleted: BTreeSet::new(),
        }
    }

    /// Watches the replicas of the service of `replica`.
    pub fn beside(client: &Client, replica: &Replica, version: u64) -> Self {
        let query = Query::namespace(replica.namespace.as_str()).of_service(replica.service_name.as_str());
        Self::watch(client, &query, version)
    }

    /// Waits for the next consistent state. Cancelling the call loses nothing.
    ///
    /// # Errors
    /// See [`Watch::next`].
    pub async fn changed(&mut self) -> Result<(), ApiError> {
        loop {
            match self.watch.next().await? {
                Update::Reset => self.deleted.extend(self.seen.keys()),
                Update::Applied(replica) => {
                    self.deleted.remove(&replica.id);
                    self.seen.insert(replica.id, replica);
                }
                Update::Deleted(replica) => {
                    self.deleted.insert(replica.id);
                    self.seen.insert(replica.id, replica);
                }
                Update::Synced => return Ok(()),
            }
        }
    }

    /// Returns a replica, unless it has been deleted.
    pub fn get(&self, id: ReplicaId) -> Option<&Replica> {
        self.seen.get(&id).filter(|_| !self.deleted.contains(&id))
    }

    /// Returns the exit code of a replica once it has ended, or its container has exited since it was in the state `before`.
    ///
    /// # Errors
    /// Fails if it has ended without one.
    pub fn exit_since(&self, before: &Replica) -> Result<Option<Exit>, ApiError> {
        let observed = &self.seen.get(&before.id).unwrap_or(before).observed;
        let exit = *observed.last_exit;
        let reason = match self.get(before.id) {
            _ if exit != *before.observed.last_exit => return Ok(exit),
            _ if observed.phase.is_terminal() && exit.is_some() => return Ok(exit),
            _ if observed.phase.is_terminal() => {
                format!("is {} and has no exit code: {}", observed.phase, observed.message)
            }
            None => "was removed".to_string(),
            Some(_) => return Ok(None),
        };
        Err(ApiError::conflict(before.object(), reason))
    }

    /// Iterates over the replicas in the slot of `replica`.
    fn in_slot<'a>(&'a self, replica: &'a Replica) -> impl Iterator<Item = &'a Replica> {
        let existing = self.seen.values().filter(|other| !self.deleted.contains(&other.id));
        existing.filter(move |other| (other.service, other.slot) == (replica.service, replica.slot))
    }
}

fn request(replica: &Replica, action: Action) -> ControlReplicaRequest {
    ControlReplicaRequest {
        namespace: replica.namespace.to_string(),
        service: replica.service_name.to_string(),
        replica: replica.id.to_string(),
        action: action.into(),
        ..ControlReplicaRequest::default()
    }
}

/// Makes a request, and watches its effects.
async fn control(client: &Client, replica: &Replica, request: ControlReplicaRequest) -> Result<Replicas, ApiError> {
    let version = client.cluster().control_replica(&request).await?.revision;
    let mut replicas = Replicas::beside(client, replica, version);
    replicas.changed().await?;
    Ok(replicas)
}

/// Drains and stops a replica, whose slot then stays empty. `seconds` replaces its grace period.
///
/// # Errors
/// Fails if the request is refused.
pub async fn stop(client: &Client, replica: &Replica, seconds: Option<u32>) -> Result<(), ApiError> {
    if replica.desired == Desired::Run && matches!(replica.observed.phase, Phase::Completed | Phase::Failed) {
        return Ok(());
    }
    let mut request = request(replica, Action::Stop);
    request.stop_timeout_seconds = seconds;
    let mut replicas = control(client, replica, request).await?;
    loop {
        let Some(running) = replicas
            .in_slot(replica)
            .find(|other| !other.observed.phase.is_terminal())
        else {
            return Ok(());
        };
        let node = running.node;
        if let Ok(changed) = tokio::time::timeout(NODE_CHECK_INTERVAL, replicas.changed()).await {
            changed?;
        } else if (client.nodes().await?.iter()).any(|other| Some(other.id) == node && other.status == NodeStatus::Down)
        {
            output::warn(&format!(
                "{}: its node is down, and stops it when it reconnects",
                replica.object()
            ));
            return Ok(());
        }
    }
}

/// Stops a container that shares the network of a replica's first one, and waits until the next command would see that.
///
/// # Errors
/// Fails if its node refuses or does not respond.
pub async fn stop_container(
    client: &Client,
    replica: &Replica,
    container: &str,
    request: StopContainerRequest,
) -> Result<(), ApiError> {
    let (engine, name) = Engine::of_replica(client, replica).await?;
    let request = StopContainerRequest {
        container: format!("{name}/{container}"),
        ..request
    };
    engine.stop_container(request).await?;
    let is_reported = |current: &Replica| {
        let mut all = current.observed.containers.iter();
        all.any(|status| status.name.as_str() == container && status.state == RunState::Terminated)
    };
    let mut replicas = Replicas::beside(client, replica, 0);
    let reported = async {
        loop {
            replicas.changed().await?;
            if replicas.get(replica.id).is_none_or(is_reported) {
                return Ok::<(), ApiError>(());
            }
        }
    };
    tokio::time::timeout(NODE_CHECK_INTERVAL * 5, reported)
        .await
        .unwrap_or(Ok(()))
}

/// Fills the slot of a replica that was stopped or has exited, and waits until the new one has started.
///
/// # Errors
/// Fails if that cannot be placed or started.
pub async fn start(client: &Client, replica: &Replica) -> Result<(), ApiError> {
    let mut replicas = control(client, replica, request(replica, Action::Start)).await?;
    loop {
        let latest = replicas.in_slot(replica).max_by_key(|other| other.created_at);
        if let Some(latest) = latest.filter(|latest| latest.desired == Desired::Run) {
            if latest.id == replica.id && replica.observed.phase == Phase::Completed {
                let error = ApiError::conflict(replica.object(), "has completed, and is not run again by a start");
                let namespace = &replica.namespace;
                let service = &replica.service_name;
                return Err(error.hint(format!(
                    "run it again with `gantry service restart {namespace}/{service}`"
                )));
            }
            if has_started(latest) && (latest.is_active() || latest.id != replica.id) {
                return Ok(());
            }
            if matches!(
                latest.status(false),
                ReplicaStatus::Ended(_) | ReplicaStatus::Unschedulable
            ) {
                let error = ApiError::conflict(latest.object(), format!("did not start: {}", latest.status_message()));
                return Err(error.hint(format!("run `gantry explain {}/{}`", latest.namespace, latest.name())));
            }
        }
        replicas.changed().await?;
    }
}

/// Removes the replicas of a slot, which must have ended. The slot stays empty.
///
/// # Errors
/// Fails if the request is refused.
pub async fn remove(client: &Client, replica: &Replica) -> Result<(), ApiError> {
    let mut replicas = control(client, replica, request(replica, Action::Remove)).await?;
    // A node that is down removes its replicas later.
    let removed = async {
        while replicas.in_slot(replica).any(|other| other.desired == Desired::Remove) {
            replicas.changed().await?;
        }
        Ok::<(), ApiError>(())
    };
    tokio::time::timeout(NODE_CHECK_INTERVAL * 5, removed)
        .await
        .unwrap_or(Ok(()))?;
    if replicas.in_slot(replica).any(|other| other.desired != Desired::Remove) {
        output::note(&format!(
            "note: {} stays listed, because it locates the data of its slot",
            replica.object()
        ));
    }
    Ok(())
}

/// Changes the limits and reservations of a replica's first container, and waits until they are in effect.
///
/// # Errors
/// Fails if the request is refused, or the node cannot apply it.
pub async fn resize(client: &Client, replica: &Replica, changes: &Resources) -> Result<(), ApiError> {
    let mut request = request(replica, Action::Resize);
    request.resources = Some(changes.to_proto());
    let mut replicas = control(client, replica, request).await?;
    let applied = async {
        loop {
            let current = replicas.get(replica.id).filter(|current| current.is_active());
            let current = current.ok_or_else(|| ApiError::conflict(replica.object(), "is not running"))?;
            for container in current.observed.containers.iter() {
                let is_applied = |actual: &Resources| actual.clone().merge(changes.cpu_and_memory()) == *actual;
                if container.resources.as_deref().is_some_and(is_applied) {
                    return Ok(());
                }
                if !container.resize_error.is_empty() {
                    let reason = format!("keeps its size for now: {}", container.resize_error);
                    return Err(ApiError::conflict(replica.object(), reason));
                }
            }
            replicas.changed().await?;
        }
    };
    tokio::time::timeout(RESIZE_TIMEOUT, applied).await.unwrap_or_else(|_| {
        let error = ApiError::new(
            ErrorCode::Timeout,
            replica.object(),
            "keeps its size until its node has room",
        );
        Err(error.hint("run `gantry node ls` to see what is reserved"))
    })
}
