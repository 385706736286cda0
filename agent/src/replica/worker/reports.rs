//! What a worker finds out about its containers: their state after an agent restart, their termination messages, and the outcomes
//! of probes and hooks that the status would not keep.

use std::sync::Arc;

use gantry_lifecycle::{
    Attempt, CheckKind, ContainerEvent, Event, HookKind, Operation, RecoveredContainer, Stage, StopCause,
};
use gantry_model::event::EventKind;
use gantry_model::phase::{Exit, OomCause};
use gantry_model::spec::{ProbeAction, TerminationMessage};
use gantry_model::{ApiError, DurationMs, ReplicaId, Timestamp};

use super::{Outcome, Wake, Worker};
use crate::container::process;
use crate::drivers::Runtime;
use crate::limits::WORKER_RECOVERY_WAIT;

/// Reads the termination message of the current run of a container.
pub(super) struct MessageReader {
    runtime: Arc<dyn Runtime>,
    index: usize,
    id: ReplicaId,
    settings: Option<Box<TerminationMessage>>,
    /// The exit of the run before.
    last_exit: Option<Exit>,
}

/// The outcome of a probe or hook that may deserve an event.
pub(super) struct CheckOutcome {
    index: usize,
    kind: EventKind,
    /// `None` if there is an event only if the container is stopped as a result.
    message: Option<String>,
}

impl MessageReader {
    /// Returns the result of waiting for the container, after the event for its message.
    pub(super) async fn precede(self, event: Option<Event>) -> Vec<Event> {
        let message = match &event {
            Some(Event::Container(_, ContainerEvent::Exited { exit, .. })) => self.read(*exit).await,
            _ => None,
        };
        message.into_iter().chain(event).collect()
    }

    async fn read(&self, exit: Exit) -> Option<Event> {
        let settings = self.settings.as_ref().filter(|_| self.last_exit != Some(exit))?;
        // The recorded start of a run may be later than its first output.
        let since = self.last_exit.map_or(Timestamp(0), |exit| exit.at.after(DurationMs(1)));
        let log_since = (settings.falls_back_to_log && exit.code != 0).then_some(since);
        let message = self.runtime.termination_message(self.id, log_since).await;
        Some(Event::Container(self.index, ContainerEvent::LeftMessage(message)))
    }
}

impl Worker {
    pub(super) fn message_reader(&self, index: usize) -> MessageReader {
        let (container, id) = self.record.container(index);
        MessageReader {
            runtime: Arc::clone(&self.shared.drivers.runtime),
            index,
            id,
            settings: container.termination_message.clone(),
            last_exit: self.record.machine.containers()[index].last_exit(),
        }
    }

    /// Applies the command in the inbox before the containers are looked up, so that a stop precedes any restart.
    pub(crate) fn apply_pending_command(&mut self) {
        let command = self.inbox.borrow_and_update().clone();
        self.apply(Wake::Command(command));
    }

    /// Looks up the last attempt of each container. With `delay`, waits first, since the previous lookup may have been
    /// what crashed. While a lookup fails, the replica is not ready.
    pub(super) fn find_containers(&mut self, delay: bool) {
        let shared = Arc::clone(&self.shared);
        let containers = self.record.machine.containers().iter().enumerate();
        let wanted: Vec<_> = containers
            .map(|(index, container)| {
                (
                    self.message_reader(index),
                    container.attempt(),
                    self.reruns_after_reboot(index),
                    self.record.machine.policy().members[index]
                        .policy
                        .restart
                        .restarts_interrupted,
                )
            })
            .collect();
        let replica = self.id();
        let mut unknown = self.record.machine.observed().clone();
        unknown.ready = false;
        self.current = Some(Box::pin(async move {
            let mut unknown = Some(unknown);
            if delay {
                tokio::time::sleep(WORKER_RECOVERY_WAIT.to_std()).await;
            }
            let mut events = Vec::new();
            let mut found = Vec::new();
            let mut reboots = Vec::new();
            for (reader, attempt, reruns, ignores_code) in wanted {
                let id = reader.id;
                let report_failure = |error: &ApiError| {
                    if let Some(mut observed) = unknown.take() {
                        observed.message = format!("failed to look up its container: {}", error.reason).into();
                        shared.outbox.report(replica, observed);
                    }
                };
                let process = process::find(shared.drivers.runtime.as_ref(), id, attempt, report_failure).await;
                if let RecoveredContainer::Exited(exit) = process {
                    events.extend(reader.read(exit).await);
                    if shared.drivers.runtime.is_of_earlier_boot(id).await {
                        reboots.push(Event::Container(reader.index, ContainerEvent::HostRebooted));
                    }
                }
                let is_final = matches!(process, RecoveredContainer::Exited(exit) if exit.code == 0 || ignores_code);
                let is_stale =
                    reruns && is_final && shared.on_disk(move |disk| disk.has_rebooted_since_start(id)).await;
                found.push(if is_stale { RecoveredContainer::Missing } else { process });
            }
            events.push(Event::Recovered(found));
            events.extend(reboots);
            Outcome::Events(events)
        }));
    }

    /// Returns what an event reports about a probe or hook. Must be called before the machine handles the event.
    pub(super) fn check_outcome(&self, event: &Event) -> Option<CheckOutcome> {
        let Event::Container(index, event) = event else {
            return None;
        };
        let index = *index;
        let has_kinds = self.record.item.spec.behavior.reports_each_container();
        let is_watched = || has_kinds && self.record.machine.containers()[index].is_running();
        let (kind, message) = match event {
            ContainerEvent::HooksFinished {
                kind: HookKind::PreStop,
                error: Some(error),
                ..
            } => {
                let name = &self.record.container(index).0.name;
                let kind = if has_kinds {
                    EventKind::PreStopFailed
                } else {
                    EventKind::Warning
                };
                (kind, Some(format!("pre-stop hook of container {name} failed: {error}")))
            }
            ContainerEvent::OomKilled(cause) if self.record.machine.containers().get(index)?.is_running() => {
                let name = &self.record.container(index).0.name;
                let message = format!(
                    "a process of container {name} was killed for lack of memory{}: {}",
                    OomCause::remark(*cause),
                    OomCause::remedy(*cause)
                );
                (EventKind::Warning, Some(message))
            }
            ContainerEvent::HooksFinished { error: Some(_), .. } if is_watched() => (EventKind::PostStartFailed, None),
            ContainerEvent::Checked { result, .. } if result.exit_code != 0 && is_watched() => {
                (EventKind::ProbeFailed, None)
            }
            ContainerEvent::Checked { kind, result, .. }
                if !result.output.is_empty() && is_watched() && self.is_request(index, *kind) =>
            {
                let name = &self.record.container(index).0.name;
                (
                    EventKind::ProbeWarning,
                    Some(format!("a probe of container {name} {}", result.output)),
                )
            }
            _ => return None,
        };
        Some(CheckOutcome { index, kind, message })
    }

    /// Records the event of an outcome, once the machine has handled it.
    pub(super) fn report_outcome(&self, outcome: CheckOutcome) {
        let container = &self.record.machine.containers()[outcome.index];
        let is_stopped = matches!(
            container.stage(),
            Stage::Stopping {
                cause: StopCause::Unhealthy,
                ..
            }
        );
        let name = &self.record.container(outcome.index).0.name;
        let failure = || is_stopped.then(|| format!("container {name}: {}", container.message()));
        if let Some(message) = outcome.message.or_else(failure) {
            self.shared.outbox.warn_as(self.id(), outcome.kind, message);
        }
    }

    /// Records an event if an operation kills a container that has had its whole grace period.
    pub(super) fn report_late_kill(&mut self, index: usize, attempt: Attempt, operation: &Operation) {
        let now = self.shared.clock.now();
        let start = self.stop_starts.get(&index).filter(|(stopped, _)| *stopped == attempt);
        match (operation, start) {
            (Operation::Hooks(HookKind::PreStop, ..) | Operation::Signal { .. }, None) => {
                self.stop_starts.insert(index, (attempt, now));
            }
            (Operation::Kill, Some((_, start))) => {
                let container = self.record.container(index).0;
                let grace = container.spec.stop_grace();
                // The stop began a save of the record earlier. One that a user has cut short is not reported.
                if grace > DurationMs::ZERO && now.since(*start).0 >= grace.0 * 3 / 4 {
                    let message = format!(
                        "container {} was killed after its grace period of {grace}",
                        container.name
                    );
                    self.shared.outbox.warn_as(self.id(), EventKind::Killed, message);
                }
                self.stop_starts.remove(&index);
            }
            (_, _) => {}
        }
    }

    /// Returns whether a check is an HTTP request, whose output after a success is a warning.
    fn is_request(&self, index: usize, kind: CheckKind) -> bool {
        let probes = &self.record.container(index).0.probes;
        let probe = match kind {
            CheckKind::Health => None,
            CheckKind::Startup => probes.startup.as_ref(),
            CheckKind::Readiness => probes.readiness.as_ref(),
            CheckKind::Liveness => probes.liveness.as_ref(),
        };
        probe.is_some_and(|probe| matches!(probe.action, ProbeAction::Http(_)))
    }
}
