//! Restarts, signals, pauses, stops and starts a container of a replica that is named as `NAMESPACE/ID` or `NAMESPACE/ID/CONTAINER`.
//!
//! **Invariant:** a container is recorded as paused for as long as it is frozen, so that it gets no traffic, no probe fails it, and a
//! stop thaws it, also after a restart of the agent.

use gantry_lifecycle::{ContainerEvent, ContainerMachine, Event, Role, Stage, State, StopOptions};
use gantry_model::container::Container;
use gantry_model::phase::Desired;
use gantry_model::{ApiError, DurationMs, ErrorCode, ReplicaId};

use super::super::{NodeService, split_container};
use crate::data_dir::Record;

/// How long a worker may take for a request, besides a grace period.
const REQUEST_TIMEOUT: DurationMs = DurationMs::secs(20);

/// How long a pause waits for the leader to take the replica out of the endpoints. Without a leader, nothing does.
const ENDPOINT_TIMEOUT: DurationMs = DurationMs::secs(2);

const POLL_INTERVAL: DurationMs = DurationMs(25);

/// Returns whether a name has a namespace, which no standalone container has.
pub(super) fn is_qualified(name: &str) -> bool {
    name.find('/').is_some_and(|at| at > 0)
}

/// One container of a replica, as last read.
struct Member<'a> {
    service: &'a NodeService,
    record: Record,
    index: usize,
}

impl<'a> Member<'a> {
    async fn find(service: &'a NodeService, name: &str) -> Result<Self, ApiError> {
        let (replica, container) = split_container(name);
        let record = service.record(replica).await?;
        let index = record.index_of(container)?;
        Ok(Self { service, record, index })
    }

    fn id(&self) -> ReplicaId {
        self.record.container(self.index).1
    }

    fn machine(&self) -> &ContainerMachine {
        &self.record.machine.containers()[self.index]
    }

    fn object(&self) -> String {
        format!("replica {}/{}", self.record.item.namespace, self.record.item.name())
    }

    fn describe(&self) -> Result<Container, ApiError> {
        self.service.inspect(&self.record.item.id.to_string())
    }

    /// Fencing relies on the grace period of the spec, and a lost lease does not shorten a stop in progress.
    fn grace(&self, options: StopOptions) -> DurationMs {
        let own = self.record.container(self.index).0.spec.stop_grace();
        let is_leased = self.record.item.spec.is_leased();
        options.grace.filter(|grace| !is_leased || *grace < own).unwrap_or(own)
    }

    /// Fails unless the replica can do without the container. The leader stops and starts the others, with their replica.
    fn require_dependent(&self) -> Result<(), ApiError> {
        if matches!(
            self.record.machine.policy().members[self.index].policy.role,
            Role::Dependent(_)
        ) {
            return Ok(());
        }
        let error = ApiError::invalid(self.object(), "starts and stops that container only as a whole");
        Err(error.hint("name the replica as `gantry ps` shows it"))
    }

    /// Sends an event to the replica's worker, and waits until the record shows its effect.
    async fn request(
        &mut self,
        event: ContainerEvent,
        timeout: DurationMs,
        is_done: impl Fn(&ContainerMachine) -> bool,
    ) -> Result<(), ApiError> {
        let shared = &self.service.shared;
        let id = self.record.item.id;
        let until = shared.clock.now().after(timeout);
        drop(shared.requests.send((id, Event::Container(self.index, event))));
        while shared.clock.now() < until {
            self.record = self.service.record(&id.to_string()).await?;
            if is_done(self.machine()) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL.to_std()).await;
        }
        let reason = format!("did not reach the requested state within {timeout}");
        Err(ApiError::new(ErrorCode::Timeout, self.object(), reason).hint("run `gantry ps` to see its state"))
    }

    async fn leave_endpoints(&self) {
        let shared = &self.service.shared;
        let id = self.record.item.id;
        let until = shared.clock.now().after(ENDPOINT_TIMEOUT);
        let is_endpoint = || {
            let view = shared.cluster_view.load();
            let mut endpoints = view.services.values().flat_map(|frontend| &frontend.endpoints);
            endpoints.any(|endpoint| endpoint.replica == id)
        };
        while is_endpoint() && shared.clock.now() < until {
            tokio::time::sleep(POLL_INTERVAL.to_std()).await;
        }
    }
}

/// Restarts a container in place, so that it keeps its writable layer. Its connections are not drained.
pub(super) async fn restart(service: &NodeService, name: &str, options: StopOptions) -> Result<Container, ApiError> {
    let mut member = Member::find(service, name).await?;
    if member.record.item.spec.mode.is_job() {
        let error = ApiError::invalid(member.object(), "belongs to a job, which never runs twice by itself");
        return Err(error.hint("run the job again with `gantry service restart`"));
    }
    if matches!(member.machine().stage(), Stage::Ended(_)) {
        return Err(ApiError::conflict(member.object(), "is not running").hint("start it with `gantry start`"));
    }
    let grace = member.grace(options);
    let event = ContainerEvent::RestartWith(StopOptions {
        grace: Some(grace),
        ..options
    });
    let before = member.machine().started_at();
    let is_done =
        |machine: &ContainerMachine| machine.started_at() != before || matches!(machine.stage(), Stage::Ended(_));
    member.request(event, grace + REQUEST_TIMEOUT, is_done).await?;
    member.describe()
}

/// Stops a container that shares the network of the first one. It stays stopped until it is started, or its replica is replaced.
pub(super) async fn stop(service: &NodeService, name: &str, options: StopOptions) -> Result<Container, ApiError> {
    let mut member = Member::find(service, name).await?;
    member.require_dependent()?;
    let grace = member.grace(options);
    let event = ContainerEvent::Stop(StopOptions {
        grace: Some(grace),
        ..options
    });
    let is_done = |machine: &ContainerMachine| matches!(machine.stage(), Stage::Ended(_));
    member.request(event, grace + REQUEST_TIMEOUT, is_done).await?;
    member.describe()
}

/// Undoes [`stop`], unless the replica is being stopped.
pub(super) async fn start(service: &NodeService, name: &str) -> Result<Container, ApiError> {
    let mut member = Member::find(service, name).await?;
    member.require_dependent()?;
    let machine = &member.record.machine;
    let is_active = *machine.state() == State::Active && machine.desired() == Desired::Run;
    if is_active && matches!(member.machine().stage(), Stage::Ended(_)) {
        let before = member.machine().started_at();
        let is_done = |machine: &ContainerMachine| {
            machine.started_at() != before || matches!(machine.stage(), Stage::Backoff { .. })
        };
        member.request(ContainerEvent::Start, REQUEST_TIMEOUT, is_done).await?;
    }
    member.describe()
}

/// Signals a container. If that exits, the service's restart policy applies.
pub(super) async fn signal(service: &NodeService, name: &str, signal: i32) -> Result<Container, ApiError> {
    let member = Member::find(service, name).await?;
    if !member.machine().has_process() {
        return Err(ApiError::conflict(member.object(), "is not running"));
    }
    // The replica may be gone after the signal.
    let reply = member.describe()?;
    let runtime = &service.shared.drivers.runtime;
    match member.machine().is_paused() && signal == nix::libc::SIGKILL {
        true => runtime.kill(member.id()).await?,
        false => runtime.signal(member.id(), signal).await?,
    }
    Ok(reply)
}

/// Freezes a container once its replica gets no new connections, or thaws it.
pub(super) async fn pause(service: &NodeService, name: &str, is_paused: bool) -> Result<Container, ApiError> {
    let mut member = Member::find(service, name).await?;
    let conflict = match (member.machine().is_running(), member.machine().is_paused(), is_paused) {
        (false, _, _) => Some("is not running"),
        (true, true, true) => Some("is already paused"),
        (true, false, false) => Some("is not paused"),
        (true, _, _) => None,
    };
    if let Some(reason) = conflict {
        return Err(ApiError::conflict(member.object(), reason));
    }
    let runtime = &service.shared.drivers.runtime;
    let mut outcome = Ok(());
    if is_paused {
        let is_marked = |machine: &ContainerMachine| machine.is_paused() || !machine.is_running();
        member
            .request(ContainerEvent::Paused(true), REQUEST_TIMEOUT, is_marked)
            .await?;
        member.leave_endpoints().await;
        outcome = runtime.freeze(member.id(), true).await;
        // It may have been stopped, restarted or unpaused meanwhile.
        member = Member::find(service, name).await?;
        if outcome.is_ok() && member.machine().is_paused() && member.machine().is_running() {
            return member.describe();
        }
        let reason = "was stopped or restarted while it was being paused";
        outcome = outcome.and(Err(ApiError::conflict(member.object(), reason)));
    }
    if let Err(error) = runtime.freeze(member.id(), false).await {
        return outcome.and(Err(error));
    }
    let is_unmarked = |machine: &ContainerMachine| !machine.is_paused();
    member
        .request(ContainerEvent::Paused(false), REQUEST_TIMEOUT, is_unmarked)
        .await?;
    outcome.and_then(|()| member.describe())
}
