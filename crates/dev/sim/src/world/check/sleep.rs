//! No service falls asleep while a ready node has a connection to it, and none stays asleep while one is reported as waiting.

use gantry_leader::MetricSample;
use gantry_model::object::{Service, Suspension};
use gantry_state::Key;

use super::Checker;
use crate::world::node::{Client, Node};

/// The reports of one node, at least one a second, that a leader may receive without a wake-up. It may have lost its quorum.
const IGNORED_REPORTS_MAX: u32 = 30;

impl Checker {
    /// Checks the connections of a service that has just fallen asleep.
    pub(super) fn check_sleep(&mut self, now: u64, before: &Service, after: &Service, nodes: &[Node]) {
        let [was_asleep, is_asleep] = [before, after].map(|service| service.suspension == Some(Suspension::Asleep));
        self.wake_ups += usize::from(was_asleep && !is_asleep && self.repaired_at.is_none());
        if was_asleep || !is_asleep {
            return;
        }
        // A node that was down a moment ago was not waited for.
        let is_awaited = |node: &&Node| {
            let changed_at = self.nodes_changed.get(&node.id).copied().unwrap_or(0);
            self.state.is_ready(node.id) && now > changed_at + super::RACE_MS
        };
        let is_connected =
            |node: &&Node| matches!(node.clients.get(&after.id), Some(Client::Open(until)) if *until > now);
        if let Some(node) = nodes.iter().filter(is_awaited).find(is_connected) {
            let message = format!(
                "{} fell asleep while node {} had a connection to it",
                after.object(),
                node.number
            );
            self.violation(now, "sleep", message);
        }
    }

    /// Checks a sample that a leader has received.
    pub(crate) fn check_demand(&mut self, now: u64, sample: &MetricSample) {
        let MetricSample::Demand { frontend, node, sample } = sample else {
            return;
        };
        let is_wakeable = |service: &&Service| service.is_asleep() && !service.deleting;
        let Some(service) = self.state.service(*frontend).filter(is_wakeable) else {
            return;
        };
        let since = self.state.modified(&Key::Service(service.id));
        let ignored = self.ignored_demand.entry((*node, service.id, since)).or_default();
        *ignored += sample.waiting();
        if *ignored > IGNORED_REPORTS_MAX {
            let message = format!("{} stays asleep although a connection waits for it", service.object());
            self.violation(now, "wake-up", message);
        }
    }
}
