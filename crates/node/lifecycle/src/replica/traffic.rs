//! Port readiness and connection draining of a replica.
//!
//! A replica without a readiness check is ready once it listens on its published ports. With a check, they are only
//! examined for a warning. When a replica is asked to stop,
//! it is no longer an endpoint on any node, because the leader waits for their acknowledgements. Existing connections
//! continue, and the stop is delayed for them by up to the drain timeout. The grace period begins afterwards.

use std::collections::BTreeSet;

use gantry_model::phase::{Desired, StateReason};
use gantry_model::{DurationMs, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Action, ListenPhase, Machine, PortWarning};
use crate::container::{Attempt, ContainerMachine};

/// A program that has not bound its published ports by this time is assumed ready, as other orchestrators would assume
/// immediately.
pub const LISTEN_TIMEOUT: DurationMs = DurationMs(10_000);

/// In a set of ports to wait for, stands for whichever port the program chooses.
pub const ANY_PORT: u16 = 0;

/// Port-based readiness. It is not persisted, but the status that it has caused is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Listening {
    /// Ports do not block readiness.
    #[default]
    Yes,
    /// The program is running but not listening yet.
    NotYet,
    /// The previous agent started the program recently, and its ports have not been checked yet. Reports are withheld
    /// until then, since it may already be serving.
    Unknown,
    /// Published ports are unreachable, as this warning describes, but the replica is assumed ready.
    Assumed(PortWarning),
    /// A check decides the readiness, and the ports are examined once it has passed.
    Deferred,
}

/// A stop that is waiting for connections to drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Drain {
    /// The leader's desired state.
    pub(super) then: Desired,
    until: Timestamp,
    /// Describes the remaining connections.
    pub(super) message: String,
}

impl Machine {
    /// Returns the deadline of the drain in progress.
    #[must_use]
    pub fn drains_until(&self) -> Option<Timestamp> {
        self.drain.as_ref().map(|drain| drain.until)
    }

    /// Returns the first main container if it is running and has ports.
    fn listener(&self) -> Option<&ContainerMachine> {
        let first = self.mains().next().filter(|_| !self.policy.ports.is_empty());
        first.filter(|first| first.is_running())
    }

    pub(super) fn resume_listening(&mut self, now: Timestamp) {
        // A report without the warning would let the replica replace one that listens.
        if self.observed.has_closed_ports() {
            self.listening = Listening::Assumed(PortWarning {
                message: self.observed.message.to_string(),
                reason: self.observed.reason,
            });
            return;
        }
        let unchecked = self.listener().filter(|first| !first.has_readiness_check());
        let started_at = unchecked.and_then(ContainerMachine::started_at);
        let is_recent = started_at.is_some_and(|at| now < at.after(LISTEN_TIMEOUT));
        self.listening = if is_recent { Listening::Unknown } else { Listening::Yes };
    }

    pub(super) fn withholds_reports(&self) -> bool {
        self.is_unverified || (self.listening == Listening::Unknown && self.listener().is_some())
    }

    /// Starts checking the ports after the first main container was started or adopted.
    pub(super) fn watch_ports(&mut self, is_adopted: bool) -> Option<Action> {
        let Some(attempt) = self.listener().map(ContainerMachine::attempt) else {
            self.listening = Listening::Yes;
            return None;
        };
        if self.listener().is_some_and(ContainerMachine::has_readiness_check) {
            // An adopted container may be serving, so its readiness must not wait for the result.
            if !is_adopted {
                self.listening = Listening::Deferred;
            } else if !matches!(self.listening, Listening::Assumed(_)) {
                self.listening = Listening::Yes;
            }
            return is_adopted.then_some(Action::WatchPorts(attempt, ListenPhase::AssumedReady(None)));
        }
        if !is_adopted {
            self.listening = Listening::NotYet;
        }
        let phase = match self.listening {
            Listening::NotYet | Listening::Unknown => ListenPhase::Starting,
            // The status reported by the previous agent may be out of date.
            Listening::Yes | Listening::Assumed(_) | Listening::Deferred => ListenPhase::AssumedReady(None),
        };
        Some(Action::WatchPorts(attempt, phase))
    }

    /// Examines the ports of a replica whose checks have just passed. It is reported as ready together with the result.
    pub(super) fn verify_ports(&mut self) -> Option<Action> {
        if self.listening != Listening::Deferred || !self.has_ready_containers() {
            return None;
        }
        let attempt = self.listener()?.attempt();
        self.listening = Listening::NotYet;
        Some(Action::WatchPorts(attempt, ListenPhase::AssumedReady(None)))
    }

    pub(super) fn on_listening(&mut self, attempt: Attempt, warning: Option<PortWarning>) -> Vec<Action> {
        if self.listener().map(ContainerMachine::attempt) != Some(attempt) {
            return vec![];
        }
        self.listening = warning.clone().map_or(Listening::Yes, Listening::Assumed);
        match warning {
            Some(_) => vec![Action::WatchPorts(attempt, ListenPhase::AssumedReady(warning))],
            None => vec![],
        }
    }

    /// Returns why the ports are not reachable.
    pub(super) fn listening_message(&self) -> Option<String> {
        let is_checked = self.listener()?.has_readiness_check();
        match &self.listening {
            Listening::NotYet => Some(format!("not listening on {} yet", list_ports(&self.policy.ports))),
            // A failing check matters more.
            Listening::Assumed(_) if is_checked && !self.has_ready_containers() => None,
            Listening::Assumed(warning) => Some(warning.message.clone()),
            Listening::Yes | Listening::Unknown | Listening::Deferred => None,
        }
    }

    /// Returns why a ready replica is not reached on any of its ports.
    pub(super) fn listening_reason(&self) -> Option<StateReason> {
        let Listening::Assumed(warning) = &self.listening else {
            return None;
        };
        warning
            .reason
            .filter(|_| self.listener().is_some() && self.has_ready_containers())
    }

    /// Returns whether a stop must wait for connections.
    pub(super) fn should_drain(&self) -> bool {
        let is_serving = self.mains().any(ContainerMachine::is_ready) && self.listening != Listening::NotYet;
        // An unhealthy replica gets the traffic while no other is ready.
        let is_fallback = self.policy.members.iter().all(|member| member.policy.keeps_unhealthy)
            && self.observed.is_unhealthy()
            && !self.observed.is_paused()
            && self.mains().any(ContainerMachine::is_running);
        self.drain.is_some() || ((is_serving || is_fallback) && self.policy.drain_timeout > DurationMs::ZERO)
    }

    pub(super) fn begin_drain(&mut self, then: Desired, now: Timestamp) -> Vec<Action> {
        if let Some(drain) = &mut self.drain {
            drain.then = drain.then.max(then);
            return vec![];
        }
        self.desire(Desired::Drain);
        let until = now.after(self.policy.drain_timeout);
        let message = String::new();
        self.drain = Some(Drain { then, until, message });
        vec![Action::Drain(until)]
    }

    pub(super) fn resume_drain(&mut self, now: Timestamp) -> Option<Action> {
        let drain = self.drain.as_mut()?;
        drain.until = drain.until.min(now.after(self.policy.drain_timeout));
        Some(Action::Drain(drain.until))
    }

    pub(super) fn on_draining(&mut self, message: String) {
        if let Some(drain) = &mut self.drain {
            drain.message = message;
        }
    }

    /// Applies the delayed desired state, if any, and at least `desired`.
    pub(super) fn end_drain(&mut self, desired: Desired) {
        let delayed = self.drain.take().map_or(desired, |drain| drain.then);
        self.desire(delayed.max(desired));
    }
}

/// Formats ports as `port 80` or `ports 80, 443`.
#[must_use]
pub fn list_ports(ports: &BTreeSet<u16>) -> String {
    if ports.contains(&ANY_PORT) {
        return "any port".to_string();
    }
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    let noun = if ports.len() == 1 { "port" } else { "ports" };
    format!("{noun} {}", ports.join(", "))
}
