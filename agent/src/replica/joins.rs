//! Finds the containers outside a replica whose volumes it uses, and the processes whose namespaces it joins.
//!
//! **Invariant:** namespaces are looked up at each start, because the other container may have been restarted.
//! **Invariant:** a joined service is looked up only in the replica's own namespace.

use std::cmp::Reverse;
use std::sync::{Arc, Weak};

use gantry_lifecycle::{Failure, RecoveredContainer};
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::spec::{Container, Join, JoinKind, JoinSource, NamespaceMode};
use gantry_model::{ApiError, DurationMs, Name};

use crate::data_dir::Record;
use crate::drivers::{LaunchNetwork, LaunchSpec, StandaloneContainers};
use crate::host::blocking;
use crate::node::context::Shared;

/// Interval between lookups of a container that is not running yet.
const POLL_INTERVAL: DurationMs = DurationMs(100);

/// Interval between lookups of the successor of a joined container that has exited.
const SUCCESSOR_POLL_INTERVAL: DurationMs = DurationMs(1000);

/// Number of lookups before the start fails, and is retried with a backoff.
const POLLS_MAX: u32 = 30;

/// Returns the record of the lowest slot of a service on this node: its current replica, or else its newest.
pub(super) async fn first_replica(shared: &Arc<Shared>, namespace: &Name, service: &Name) -> Result<Record, Failure> {
    let name = (namespace.clone(), service.clone());
    let records = shared.on_disk(move |disk| disk.records_of(&name.0, &name.1)).await;
    let first = records
        .map_err(retry)?
        .into_iter()
        .min_by_key(|Record { item, machine, .. }| {
            let observed = machine.observed();
            let has_ended = observed.phase.is_terminal();
            (
                item.slot,
                has_ended,
                item.desired,
                // A replica that has ended is assigned as stopped, even if it is the current one.
                Reverse(observed.started_at.get().filter(|_| has_ended)),
                Reverse(item.revision),
            )
        });
    first.ok_or_else(|| retry(format!("service '{service}' has no replica on this node")))
}

/// Returns the replica whose network a join uses, if that is what it does.
pub(super) async fn network_owner(
    shared: &Arc<Shared>,
    item: &ReplicaAssignment,
    join: &Join,
) -> Result<Option<Record>, Failure> {
    let (JoinSource::Service { service, .. }, JoinKind::Network) = (&join.source, join.kind) else {
        return Ok(None);
    };
    let owner = first_replica(shared, &item.namespace, service).await?;
    // Admission lets any editor of the namespace join a service, and so only a network that belongs to that service.
    let is_network = |join: &Join| join.kind == JoinKind::Network;
    if owner.item.spec.host_network || owner.item.spec.external_joins().any(is_network) {
        return Err(retry(format!("service '{service}' has no network of its own")));
    }
    Ok(Some(owner))
}

/// Returns the node's standalone containers.
pub(super) fn standalone(shared: &Shared) -> Result<Arc<dyn StandaloneContainers>, Failure> {
    let engine = shared.standalone.get().and_then(Weak::upgrade);
    engine.ok_or_else(|| retry("the agent has not loaded its standalone containers yet"))
}

/// Converts the error of a standalone container, which may be on another node or start later.
pub(super) fn standalone_failure(error: ApiError) -> Failure {
    retry(format!(
        "{}: {}; start it with `gantry run --name`, and constrain the service to its node",
        error.object, error.reason
    ))
}

/// Names the join in its failure.
pub(super) fn failure_of(join: &Join, failure: Failure) -> Failure {
    Failure {
        reason: format!("failed to use the {join}: {}", failure.reason),
        retryable: failure.retryable,
    }
}

/// Returns a failure that a later attempt may overcome.
pub(super) fn retry(reason: impl ToString) -> Failure {
    Failure {
        reason: reason.to_string(),
        retryable: true,
    }
}

/// Adds the namespaces that a container joins to its launch.
pub(super) async fn with_namespaces(
    shared: &Arc<Shared>,
    item: &ReplicaAssignment,
    container: &Container,
    mut launch: Arc<LaunchSpec>,
) -> Result<Arc<LaunchSpec>, Failure> {
    for join in container.joins.iter() {
        if join.kind.is_volumes() {
            continue;
        }
        let mut polls = 0;
        while let Err(failure) = add_namespace(shared, item, join, Arc::make_mut(&mut launch)).await {
            polls += 1;
            if polls == POLLS_MAX {
                return Err(failure_of(join, failure));
            }
            tokio::time::sleep(POLL_INTERVAL.to_std()).await;
        }
    }
    Ok(launch)
}

async fn add_namespace(
    shared: &Arc<Shared>,
    item: &ReplicaAssignment,
    join: &Join,
    launch: &mut LaunchSpec,
) -> Result<(), Failure> {
    if let (JoinSource::Standalone(name), JoinKind::Network) = (&join.source, join.kind) {
        let engine = standalone(shared)?;
        let name = name.clone();
        let joined = blocking(move || engine.joined_network(&name))
            .await
            .map_err(standalone_failure)?;
        launch.network = joined.network;
        launch.hostname = joined.hostname;
        if let Some(files) = joined.files {
            launch.host_files = files;
        }
        return Ok(());
    }
    if let Some(owner) = network_owner(shared, item, join).await? {
        let pid = init_process(shared, &owner, &owner.item.spec.template.first().name).await?;
        launch.network = LaunchNetwork::Path(format!("/proc/{pid}/ns/net").into());
        return Ok(());
    }
    let (name, pid) = source_process(shared, item, &join.source).await?;
    let spec = &mut launch.container;
    let peers = &mut launch.options.peers;
    match join.kind {
        JoinKind::Pid => {
            *spec.pid = NamespaceMode::Container(name);
            peers.pid = Some(pid);
        }
        JoinKind::Ipc => {
            *spec.ipc = NamespaceMode::Container(name);
            peers.ipc = Some(pid);
        }
        JoinKind::Volumes | JoinKind::ReadOnlyVolumes | JoinKind::Network => {}
    }
    Ok(())
}

/// Returns whether the source of a join runs again in another namespace than the process `pid`, or `false` once that has exited. With
/// `is_fresh`, the process has just joined the source.
pub(super) async fn is_left_behind(
    shared: &Arc<Shared>,
    item: &ReplicaAssignment,
    join: &Join,
    pid: u32,
    mut is_fresh: bool,
) -> bool {
    let kind = match join.kind {
        JoinKind::Ipc => "ipc",
        JoinKind::Network => "net",
        // The kernel ends a PID namespace with its first process.
        JoinKind::Pid | JoinKind::Volumes | JoinKind::ReadOnlyVolumes => return false,
    };
    let namespace = |pid: u32| std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok();
    let runtime = &shared.drivers.runtime;
    let replaced = async {
        loop {
            if let Ok((_, source)) = source_process(shared, item, &join.source).await {
                let both = namespace(pid).zip(namespace(source));
                if !is_fresh && both.is_some_and(|(own, other)| own != other) {
                    return;
                }
                let _ = runtime.wait_process(source).await;
            }
            is_fresh = false;
            tokio::time::sleep(SUCCESSOR_POLL_INTERVAL.to_std()).await;
        }
    };
    tokio::select! {
        biased;
        _ = runtime.wait_process(pid) => false,
        () = replaced => true,
    }
}

/// Returns the name and the init process of a running container.
async fn source_process(
    shared: &Arc<Shared>,
    item: &ReplicaAssignment,
    source: &JoinSource,
) -> Result<(String, u32), Failure> {
    match source {
        JoinSource::Standalone(name) => {
            let engine = standalone(shared)?;
            let own = name.clone();
            let pid = blocking(move || engine.init_process(&own)).await;
            Ok((name.clone(), pid.map_err(standalone_failure)?))
        }
        JoinSource::Container(name) => {
            let id = item.id;
            let record = shared.on_disk(move |disk| disk.record(id)).await.map_err(retry)?;
            let record = record.ok_or_else(|| retry("it is not running"))?;
            Ok((name.to_string(), init_process(shared, &record, name).await?))
        }
        JoinSource::Service { service, container } => {
            let record = first_replica(shared, &item.namespace, service).await?;
            Ok((record.item.name(), init_process(shared, &record, container).await?))
        }
    }
}

/// Asks the runtime, because after a reboot the PID in the record may belong to any process.
async fn init_process(shared: &Shared, record: &Record, name: &Name) -> Result<u32, Failure> {
    let mut machines = record.machine.containers().iter().enumerate();
    let found = machines.find(|(index, machine)| record.container(*index).0.name == *name && machine.pid().is_some());
    if let Some((index, machine)) = found {
        let state = shared
            .drivers
            .runtime
            .find(record.container(index).1, machine.attempt())
            .await;
        if let RecoveredContainer::Running { pid, .. } = state.map_err(retry)? {
            return Ok(pid);
        }
    }
    Err(retry("it is not running"))
}
