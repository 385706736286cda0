//! Auxiliary containers of a replica: init containers, which run to completion before the main container starts;
//! sidecars, which run for the replica's lifetime; and co-located containers, which start once the main container is
//! ready.
//!
//! Each is an ordinary runtime container whose ID is derived from the replica's, so a restarted agent can find it. A
//! successful init container is not rerun on an in-place restart, but is rerun after a reboot.
//!
//! A sidecar or co-located container that exits or becomes unhealthy is restarted. The replica is not ready in the
//! meantime.
//!
//! **Invariant:** no auxiliary container starts once the replica is being released: starts in progress are awaited and
//! later ones are rejected.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::join_all;
use gantry_lifecycle::{Attempt, Failure, RecoveredContainer, RestartTracker, describe_exit};
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::phase::Exit;
use gantry_model::spec::{Container, ContainerSpec, RestartPolicy};
use gantry_model::{ApiError, DurationMs, Name, ReplicaId, Timestamp, signal};
use nix::libc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::health::{HealthChange, HealthMonitor};
use super::prepare::{ContainerRef, prepare_container};
use crate::shared::Shared;

/// The attempt number of every auxiliary container start, since they need not be distinguished.
pub(super) const ATTEMPT: Attempt = Attempt(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AuxiliaryRole {
    Init,
    Sidecar,
    Colocated,
}

fn role_of(container: &Container) -> AuxiliaryRole {
    match (container.sidecar, &container.start_after) {
        (true, _) => AuxiliaryRole::Sidecar,
        (false, Some(_)) => AuxiliaryRole::Colocated,
        (false, None) => AuxiliaryRole::Init,
    }
}

fn auxiliaries(item: &ReplicaAssignment) -> Vec<&Container> {
    item.spec.template.all().skip(1).collect()
}

/// Tracks the starts of a replica's auxiliary containers.
#[derive(Debug, Clone, Default)]
pub(super) struct StartTracker {
    in_flight: TaskTracker,
    closed: CancellationToken,
    /// Health monitors of the containers that this agent started, by name.
    monitors: Arc<Mutex<BTreeMap<Name, Option<HealthMonitor>>>>,
}

impl StartTracker {
    /// Starts a container in its own task, so that cancelling the caller cannot leave a start half done.
    async fn launch(
        &self,
        shared: &Arc<Shared>,
        item: &ReplicaAssignment,
        auxiliary: &Container,
    ) -> Result<(), Failure> {
        let ready = Arc::new(prepare_container(shared, item, ContainerRef::of(auxiliary, item)).await?);
        let monitor = HealthMonitor::of(&auxiliary.spec, &ready.image.config, shared.clock.now());
        self.monitors().insert(auxiliary.name.clone(), monitor);
        let (shared, closed) = (Arc::clone(shared), self.closed.clone());
        let start = self.in_flight.spawn(async move {
            if closed.is_cancelled() {
                return Err(failure("the replica is stopping".to_string()));
            }
            let started = shared.drivers.runtime.launch(ready, ATTEMPT).await;
            started.map(drop).map_err(Failure::from)
        });
        let crashed = |error: tokio::task::JoinError| Err(failure(error.to_string()));
        start.await.unwrap_or_else(crashed).map_err(|failure| Failure {
            reason: format!("{}: {}", describe(auxiliary), failure.reason),
            ..failure
        })
    }

    fn monitors(&self) -> MutexGuard<'_, BTreeMap<Name, Option<HealthMonitor>>> {
        self.monitors.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Rejects further starts and waits for those in progress.
    async fn close(&self) {
        self.closed.cancel();
        self.in_flight.close();
        self.in_flight.wait().await;
    }
}

fn failure(reason: String) -> Failure {
    Failure {
        reason,
        retryable: true,
    }
}

/// Names a container for messages, e.g. `init container migrate` or `sidecar proxy`.
fn describe(auxiliary: &Container) -> String {
    let role = match role_of(auxiliary) {
        AuxiliaryRole::Init => "init container",
        AuxiliaryRole::Sidecar => "sidecar",
        AuxiliaryRole::Colocated => "container",
    };
    format!("{role} {}", auxiliary.name)
}

/// Returns a status message that lists the init containers, or `None` if there are none.
pub(super) fn init_message(item: &ReplicaAssignment) -> Option<String> {
    let inits = auxiliaries(item)
        .into_iter()
        .filter(|one| role_of(one) == AuxiliaryRole::Init);
    let names: Vec<&str> = inits.map(|one| one.name.as_str()).collect();
    match names[..] {
        [] => None,
        [name] => Some(format!("running init container {name}")),
        _ => Some(format!("running init containers {}", names.join(", "))),
    }
}

/// Returns the status message for a co-located container that has not started yet.
pub(super) fn waiting_message(item: &ReplicaAssignment, index: usize) -> String {
    let auxiliary = auxiliaries(item).get(index).copied().map(describe).unwrap_or_default();
    format!("{auxiliary} starts when the main container is ready")
}

/// Runs the init containers that have not succeeded yet, in order. On the main container's first start under this
/// agent, also starts the sidecars that are not running; after that they are supervised.
pub(super) async fn start_before_main(
    shared: &Arc<Shared>,
    item: &ReplicaAssignment,
    starts: &StartTracker,
    is_first: bool,
) -> Result<(), Failure> {
    for auxiliary in auxiliaries(item) {
        match role_of(auxiliary) {
            AuxiliaryRole::Init => run_to_completion(shared, item, starts, auxiliary).await?,
            AuxiliaryRole::Sidecar if is_first => {
                let is_running = matches!(find(shared, item, auxiliary).await?, RecoveredContainer::Running { .. });
                if !is_running {
                    starts.launch(shared, item, auxiliary).await?;
                }
            }
            AuxiliaryRole::Sidecar | AuxiliaryRole::Colocated => {}
        }
    }
    Ok(())
}

async fn find(shared: &Shared, item: &ReplicaAssignment, auxiliary: &Container) -> Result<RecoveredContainer, Failure> {
    let found = shared
        .drivers
        .runtime
        .find(item.spec.template.container_id(item.id, &auxiliary.name), ATTEMPT)
        .await;
    found.map_err(|problem| failure(format!("{}: {problem}", describe(auxiliary))))
}

async fn run_to_completion(
    shared: &Arc<Shared>,
    item: &ReplicaAssignment,
    starts: &StartTracker,
    auxiliary: &Container,
) -> Result<(), Failure> {
    match find(shared, item, auxiliary).await? {
        RecoveredContainer::Exited(exit) if exit.code == 0 => return Ok(()),
        RecoveredContainer::Running { .. } => {}
        RecoveredContainer::Exited(_) | RecoveredContainer::Missing => starts.launch(shared, item, auxiliary).await?,
    }
    let exited = shared
        .drivers
        .runtime
        .wait(item.spec.template.container_id(item.id, &auxiliary.name), ATTEMPT)
        .await;
    let exit = exited.map_err(|problem| failure(format!("{}: {problem}", describe(auxiliary))))?;
    if exit.code == 0 {
        return Ok(());
    }
    Err(failure(format!("{}: {}", describe(auxiliary), describe_exit(exit))))
}

/// Supervises one sidecar or co-located container of a running replica.
pub(super) struct Supervisor {
    /// Its index among the replica's auxiliary containers.
    pub(super) index: usize,
    stage: Stage,
    restarts: RestartTracker,
}

enum Stage {
    Running { since: Timestamp, health: HealthSource },
    Backoff { until: Timestamp },
}

/// How a container's health is determined.
enum HealthSource {
    /// A previous agent started the container. Whether it has a check is not known yet, and it is assumed healthy.
    Unknown,
    /// The container has no health check.
    Unchecked,
    Monitored(Box<HealthMonitor>),
}

impl HealthSource {
    fn of(monitor: Option<HealthMonitor>) -> Self {
        monitor.map_or(Self::Unchecked, |monitor| Self::Monitored(Box::new(monitor)))
    }
}

impl Supervisor {
    /// Creates supervisors for the already running containers with this role.
    pub(super) fn running(
        item: &ReplicaAssignment,
        role: AuxiliaryRole,
        starts: &StartTracker,
        now: Timestamp,
    ) -> Vec<Self> {
        let monitor = starts.monitors();
        Self::all(item, role, |auxiliary| Stage::Running {
            since: now,
            health: monitor
                .get(&auxiliary.name)
                .cloned()
                .map_or(HealthSource::Unknown, HealthSource::of),
        })
    }

    /// Creates supervisors for the containers with this role that should start now.
    pub(super) fn starting(item: &ReplicaAssignment, role: AuxiliaryRole, now: Timestamp) -> Vec<Self> {
        Self::all(item, role, |_| Stage::Backoff { until: now })
    }

    fn all(item: &ReplicaAssignment, role: AuxiliaryRole, stage: impl Fn(&Container) -> Stage) -> Vec<Self> {
        let auxiliaries = auxiliaries(item).into_iter().enumerate();
        let auxiliaries = auxiliaries.filter(|(_, one)| role_of(one) == role);
        let supervisor = |(index, auxiliary)| Self {
            index,
            stage: stage(auxiliary),
            restarts: RestartTracker::default(),
        };
        auxiliaries.map(supervisor).collect()
    }

    /// Returns why the replica is not ready yet although this container is running.
    pub(super) fn unready_reason(&self, item: &ReplicaAssignment) -> Option<String> {
        let is_checked = matches!(
            &self.stage,
            Stage::Running {
                health: HealthSource::Monitored(_),
                ..
            }
        );
        let auxiliary = auxiliaries(item).get(self.index).copied().filter(|_| is_checked)?;
        Some(format!("{} is waiting for its first health check", describe(auxiliary)))
    }

    /// Waits for the container's next state change. Returns why it is not serving, or `None` once it serves again.
    pub(super) async fn next(
        mut self,
        shared: &Arc<Shared>,
        item: &ReplicaAssignment,
        starts: &StartTracker,
    ) -> (Self, Option<String>) {
        let Some(auxiliary) = auxiliaries(item).get(self.index).copied() else {
            return std::future::pending().await;
        };
        let (reason, failed, ran) = match &mut self.stage {
            Stage::Running { since, health } => {
                let id = item.spec.template.container_id(item.id, &auxiliary.name);
                let next = tokio::select! {
                    exited = shared.drivers.runtime.wait(id, ATTEMPT) => Next::Exited(exited),
                    change = next_health_change(shared, auxiliary, id, health) => Next::Health(change),
                };
                match next {
                    Next::Health(HealthChange::Healthy) => return (self, None),
                    Next::Health(HealthChange::Unhealthy(reason)) => {
                        stop(shared, id, &auxiliary.spec).await;
                        (reason, true, shared.clock.now().since(*since))
                    }
                    Next::Exited(Ok(exit)) => (describe_exit(exit), exit.code != 0, exit.at.since(*since)),
                    // The container was missing when the agent restarted.
                    Next::Exited(Err(problem)) => (problem.to_string(), true, DurationMs::ZERO),
                }
            }
            Stage::Backoff { until } => {
                shared.clock.sleep_until(Some(*until)).await;
                // A previous agent may have started it.
                let is_running = matches!(
                    find(shared, item, auxiliary).await,
                    Ok(RecoveredContainer::Running { .. })
                );
                let started = match is_running {
                    true => Ok(()),
                    false => starts.launch(shared, item, auxiliary).await,
                };
                match started {
                    Ok(()) => {
                        let monitor = starts.monitors().get(&auxiliary.name).cloned();
                        self.stage = Stage::Running {
                            since: shared.clock.now(),
                            health: monitor.map_or(HealthSource::Unknown, HealthSource::of),
                        };
                        let unready_reason = self.unready_reason(item);
                        return (self, unready_reason);
                    }
                    Err(failure) => (failure.reason, true, DurationMs::ZERO),
                }
            }
        };
        let (now, policy) = (shared.clock.now(), RestartPolicy::default());
        let delay = self
            .restarts
            .decide(&policy, failed, ran, now)
            .unwrap_or(policy.delay_max);
        self.stage = Stage::Backoff {
            until: now.after(delay),
        };
        let text = format!("{}: {reason}; restarting in {delay}", describe(auxiliary));
        (self, Some(text))
    }
}

/// The next event of a running container.
enum Next {
    Exited(Result<Exit, ApiError>),
    Health(HealthChange),
}

/// Resolves when the container's health changes. Never resolves if it has no check.
async fn next_health_change(
    shared: &Arc<Shared>,
    auxiliary: &Container,
    id: ReplicaId,
    health: &mut HealthSource,
) -> HealthChange {
    if let HealthSource::Unknown = health {
        let image = shared.drivers.images.ensure(&auxiliary.spec).await;
        // The image is only missing if it was force-removed, in which case the check cannot be determined.
        let monitor = image.map(|image| HealthMonitor::of(&auxiliary.spec, &image.config, shared.clock.now()));
        *health = monitor.map_or(HealthSource::Unchecked, HealthSource::of);
    }
    match health {
        HealthSource::Monitored(monitor) => monitor.next_change(shared, id).await,
        HealthSource::Unchecked | HealthSource::Unknown => std::future::pending().await,
    }
}

/// Stops a container before a restart: sends the stop signal, waits for the grace period, then sends SIGKILL.
async fn stop(shared: &Shared, id: ReplicaId, container: &ContainerSpec) {
    let runtime = &shared.drivers.runtime;
    let grace = container.stop_grace();
    let number = container.stop_signal.as_deref().and_then(signal::number);
    let graceful = async {
        runtime.signal(id, ATTEMPT, number.unwrap_or(libc::SIGTERM)).await?;
        runtime.wait(id, ATTEMPT).await
    };
    if grace > DurationMs::ZERO && matches!(tokio::time::timeout(grace.to_std(), graceful).await, Ok(Ok(_))) {
        return;
    }
    if let Err(problem) = runtime.kill(id, ATTEMPT).await {
        tracing::warn!(%problem, container = %id, "failed to kill container before restarting it");
    }
    let _ = runtime.wait(id, ATTEMPT).await;
}

/// Stops all auxiliary containers. Sidecars get their stop signal and grace period; anything left is killed.
pub(super) async fn stop_all(shared: &Shared, item: &ReplicaAssignment, starts: &StartTracker) -> Result<(), ApiError> {
    starts.close().await;
    let stops = auxiliaries(item)
        .into_iter()
        .map(|one| stop_one(shared, item.spec.template.container_id(item.id, &one.name), one));
    join_all(stops).await.into_iter().collect()
}

async fn stop_one(shared: &Shared, id: ReplicaId, auxiliary: &Container) -> Result<(), ApiError> {
    let (runtime, container) = (&shared.drivers.runtime, &auxiliary.spec);
    let is_running = matches!(runtime.find(id, ATTEMPT).await, Ok(RecoveredContainer::Running { .. }));
    let grace = container.stop_grace();
    if is_running && role_of(auxiliary) != AuxiliaryRole::Init && grace > DurationMs::ZERO {
        let number = container.stop_signal.as_deref().and_then(signal::number);
        runtime.signal(id, ATTEMPT, number.unwrap_or(libc::SIGTERM)).await?;
        // A container that does not exit in time is killed by the release.
        let _ = tokio::time::timeout(grace.to_std(), runtime.wait(id, ATTEMPT)).await;
    }
    runtime.release(id).await
}

/// Removes the logs and anonymous volumes of released auxiliary containers.
pub(super) async fn remove(shared: &Arc<Shared>, item: &ReplicaAssignment) -> Result<(), ApiError> {
    for auxiliary in auxiliaries(item) {
        let id = item.spec.template.container_id(item.id, &auxiliary.name);
        shared.drivers.volumes.remove(id).await?;
        let disk = Arc::clone(shared);
        crate::drivers::blocking(move || disk.disk.remove_replica(id)).await?;
    }
    Ok(())
}
