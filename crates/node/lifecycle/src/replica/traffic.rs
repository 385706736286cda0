//! Port readiness and connection draining of a replica.
//!
//! A replica without a readiness check is ready once it listens on its published ports. When a replica is asked to stop,
//! it is no longer an endpoint on any node, because the leader waits for their acknowledgements. Existing connections
//! continue, and the stop is delayed for them by up to the drain timeout. The grace period begins afterwards.

use std::collections::BTreeSet;

use gantry_model::phase::Desired;
use gantry_model::{DurationMs, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Action, ListenPhase, Machine};
use crate::container::{Attempt, ContainerMachine};

/// A program that has not bound its published ports by this time is assumed ready, as other orchestrators would assume
/// immediately.
pub const LISTEN_TIMEOUT: DurationMs = DurationMs(10_000);

/// Port-based readiness. It is not persisted.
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
    Assumed(String),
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

    /// Returns the first main container if it is running and the ports decide its readiness.
    fn listener(&self) -> Option<&ContainerMachine> {
        let first = self.mains().next().filter(|_| !self.policy.ports.is_empty());
        first.filter(|first| first.is_running() && !first.has_readiness_check())
    }

    pub(super) fn resume_listening(&mut self, now: Timestamp) {
        let started_at = self.listener().and_then(ContainerMachine::started_at);
        let is_recent = started_at.is_some_and(|at| now < at.after(LISTEN_TIMEOUT));
        self.listening = if is_recent { Listening::Unknown } else { Listening::Yes };
    }

    pub(super) fn withholds_reports(&self) -> bool {
        self.listening == Listening::Unknown && self.listener().is_some()
    }

    /// Starts checking the ports after the first main container was started or adopted.
    pub(super) fn watch_ports(&mut self, is_adopted: bool) -> Option<Action> {
        let Some(attempt) = self.listener().map(ContainerMachine::attempt) else {
            self.listening = Listening::Yes;
            return None;
        };
        if !is_adopted {
            self.listening = Listening::NotYet;
        }
        let phase = match self.listening {
            Listening::NotYet | Listening::Unknown => ListenPhase::Starting,
            // The status reported by the previous agent may be out of date.
            Listening::Yes | Listening::Assumed(_) => ListenPhase::AssumedReady(None),
        };
        Some(Action::WatchPorts(attempt, phase))
    }

    pub(super) fn on_listening(&mut self, attempt: Attempt, warning: Option<String>) -> Vec<Action> {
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
        self.listener()?;
        match &self.listening {
            Listening::NotYet => Some(format!("not listening on {} yet", list_ports(&self.policy.ports))),
            Listening::Assumed(warning) => Some(warning.clone()),
            Listening::Yes | Listening::Unknown => None,
        }
    }

    /// Returns whether a stop must wait for connections.
    pub(super) fn should_drain(&self) -> bool {
        let is_serving = self.mains().any(ContainerMachine::is_ready) && self.listening != Listening::NotYet;
        self.drain.is_some() || (is_serving && self.policy.drain_timeout > DurationMs::ZERO)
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
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    let noun = if ports.len() == 1 { "port" } else { "ports" };
    format!("{noun} {}", ports.join(", "))
}
