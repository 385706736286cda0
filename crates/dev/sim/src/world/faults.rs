//! Fault injection and the final repair phase, after which the cluster must converge within a bounded time.

use std::collections::BTreeSet;

use gantry_model::explain::{Filter, WaitReason};
use gantry_model::object::{Availability, NodeStatus, Replica};
use gantry_model::{DurationMs, NodeId};

use crate::kubernetes::{self, Workload};
use crate::script::{Fault, Feature, Host, LATE_NODE, ScriptAction};
use crate::specs;
use crate::world::client::TaskRequest;
use crate::world::node::Node;
use crate::world::{Event, World};

/// Delay between the end of the faults and the repair phase.
const REPAIR_DELAY_MS: u64 = 9_000;
/// Delay between the repair phase and the arrival of one more node, in some runs.
const LATE_JOIN_MS: u64 = 15_000;
/// Interval between convergence checks.
const CHECK_INTERVAL_MS: u64 = 1_000;
/// Interval at which an operator looks for pods that only a deletion repairs.
const OPERATOR_INTERVAL_MS: u64 = 15 * CHECK_INTERVAL_MS;
/// Deadline for convergence after the repair phase starts.
const CONVERGENCE_TIMEOUT_MS: u64 = 240_000;
/// How long the cluster must stay converged without writes.
const IDLE_MS: u64 = 4_000;
/// The same with features. It outlasts the delays of sleep, of relief from a lack of memory, of autoscaling and of the machine pool.
const REST_MS: u64 = 20_000;
/// The time that features add to the deadline. A provider's call may take effect after 150 s, and its pool then backs off.
const FEATURES_TIMEOUT_MS: u64 = 180_000;

impl World {
    pub(crate) fn start_fault(&mut self, index: usize, fault: Fault) {
        // The machine of a pool may not exist yet.
        let lacks_host = matches!(fault.stopped_host(), Some(Host::Node(node)) if node >= self.nodes.len());
        if self.healed || lacks_host {
            return;
        }
        self.trace.log(self.now, || format!("fault: {fault:?}"));
        match &fault {
            Fault::ServerDown(server) => self.crash_server(*server),
            Fault::NodeDown(node) => self.crash_node(*node),
            Fault::AgentDown(node) => self.crash_agent(*node),
            Fault::LogDamage(server, entries) => self.damage_log(*server, *entries),
            Fault::AgentFileDamage(node) => self.damage_agent_files(*node),
            Fault::ServerRollback(server) => _ = self.disk_snapshots.insert(index, self.snapshot_server(*server)),
            Fault::NodeRollback(node) => _ = self.disk_snapshots.insert(index, self.snapshot_node(*node)),
            Fault::Skew(server, by) => self.servers[*server].skew = *by,
            Fault::Stall(_)
            | Fault::Cut(..)
            | Fault::Isolate(_)
            | Fault::Loss(_)
            | Fault::Slow(_)
            | Fault::SlowDisk(..)
            | Fault::MemoryHog(..)
            | Fault::Provider(_) => {}
        }
        self.faults.insert(index, fault);
    }

    pub(crate) fn end_fault(&mut self, index: usize) {
        let Some(fault) = self.faults.remove(&index) else {
            return;
        };
        if let Some(snapshot) = self.disk_snapshots.remove(&index) {
            self.trace.log(self.now, || format!("disk rolled back: {fault:?}"));
            self.roll_back(snapshot);
        }
        let is_stopped = |host| self.faults.values().any(|active| active.stopped_host() == Some(host));
        match fault {
            Fault::ServerDown(server) | Fault::LogDamage(server, _) | Fault::ServerRollback(server) => {
                if !is_stopped(Host::Server(server)) && !self.servers[server].up {
                    self.start_server(server);
                }
            }
            Fault::NodeDown(node)
            | Fault::AgentDown(node)
            | Fault::AgentFileDamage(node)
            | Fault::NodeRollback(node) => {
                if !is_stopped(Host::Node(node)) && self.nodes[node].incarnation > 0 {
                    self.start_agent(node);
                }
            }
            Fault::Skew(server, _) => self.servers[server].skew = 0,
            Fault::Stall(_) => self.resume_servers(),
            Fault::Cut(..)
            | Fault::Isolate(_)
            | Fault::Loss(_)
            | Fault::Slow(_)
            | Fault::SlowDisk(..)
            | Fault::MemoryHog(..)
            | Fault::Provider(_) => {}
        }
    }

    fn end_reservations(&mut self) {
        let state = &self.check.state;
        let is_reserved = |node: &&Node| state.node(node.id).is_some_and(|record| record.is_reserved());
        let reserved: Vec<usize> = self.nodes.iter().filter(is_reserved).map(|node| node.number).collect();
        let until = self.now + CONVERGENCE_TIMEOUT_MS / 2;
        for node in reserved {
            let namespaces = Vec::new();
            let request = TaskRequest::Client(ScriptAction::Reserve { node, namespaces });
            self.begin_task(request, None, until, None);
        }
    }

    pub(crate) fn heal(&mut self) {
        if !self.healed {
            self.healed = true;
            let faults: Vec<usize> = self.faults.keys().copied().collect();
            faults.into_iter().for_each(|index| self.end_fault(index));
            self.trace.log(self.now, || "all faults healed".to_string());
            // This precedes the repairs, since the update of a service that is pinned to a reserved node is refused.
            self.end_reservations();
            return self.schedule(REPAIR_DELAY_MS, Event::Heal);
        }
        self.trace.log(self.now, || "repair phase started".to_string());
        let wall = self.start_time.after(DurationMs(self.now));
        self.check.check_stopping_moves(self.now, wall, &self.nodes);
        let until = self.now + CONVERGENCE_TIMEOUT_MS / 2;
        let state = &self.check.state;
        let inactive: Vec<usize> = self
            .nodes
            .iter()
            .filter(|node| {
                let record = state.node(node.id);
                record.is_some_and(|record| record.availability != Availability::Active)
            })
            .map(|node| node.number)
            .collect();
        // An operator removes the nodes of lost machines once they are down.
        let removed: Vec<usize> = self
            .nodes
            .iter()
            .filter(|node| {
                let record = state.node(node.id);
                node.removed && record.is_some_and(|record| record.status == NodeStatus::Down)
            })
            .map(|node| node.number)
            .collect();
        // Cron job runs finish on their own.
        let long_running = state
            .services()
            .filter(|service| service.owner.is_none() && Workload::of(&service.spec).is_none());
        let mut names: Vec<String> = long_running.map(|service| service.name.to_string()).collect();
        names.retain(|name| !specs::LASTING.contains(&name.as_str()));
        let requests = kubernetes::repairs(state);
        let is_tainted = |node: &&Node| state.node(node.id).is_some_and(|record| !record.taints().is_empty());
        let tainted: Vec<usize> = self.nodes.iter().filter(is_tainted).map(|node| node.number).collect();
        self.end_reservations();
        for node in tainted {
            self.begin_task(
                TaskRequest::Client(ScriptAction::Taint { node, effect: None }),
                None,
                until,
                None,
            );
        }
        for node in inactive {
            let act = ScriptAction::Availability {
                node,
                to: "active".to_string(),
            };
            self.begin_task(TaskRequest::Client(act), None, until, None);
        }
        for node in removed {
            self.begin_task(
                TaskRequest::Client(ScriptAction::RemoveNode { node }),
                None,
                until,
                None,
            );
        }
        for name in names {
            self.begin_task(TaskRequest::Repair(name), None, until, None);
        }
        if self.script.uses_kubernetes() {
            // The repaired DaemonSet needs a node that matches its selector.
            let zone = kubernetes::ZONE.to_string();
            self.run_client_action(ScriptAction::Label { node: 0, zone });
        }
        for request in requests {
            self.begin_task(TaskRequest::RepairObject(request), None, until, None);
        }
        for node in 0..2 {
            self.run_client_action(ScriptAction::Read { node });
        }
        if self.script.idle_phase_ms() > 0 {
            self.schedule(LATE_JOIN_MS, Event::AgentStarts(LATE_NODE));
        }
        self.check.repaired_at = Some(self.now);
        self.schedule(CHECK_INTERVAL_MS, Event::CheckConvergence);
    }

    /// Ends the run once the cluster has stayed converged, or has missed the deadline.
    pub(crate) fn check_convergence(&mut self) {
        self.schedule(CHECK_INTERVAL_MS, Event::CheckConvergence);
        let unconverged = self.unconverged();
        let entries = self.check.committed();
        let since = self.check.repaired_at.unwrap_or(self.now);
        if (self.now - since).is_multiple_of(OPERATOR_INTERVAL_MS) {
            for request in kubernetes::forced_rollback(&self.check.state) {
                self.run_client_action(ScriptAction::Kubernetes(request));
            }
            self.promote_orphaned_copies();
            self.make_room_for_pinned_replicas();
        }
        let (quiet_ms, timeout_ms) = match self.script.features.is_empty() {
            true => (IDLE_MS, CONVERGENCE_TIMEOUT_MS),
            false => (REST_MS, CONVERGENCE_TIMEOUT_MS + FEATURES_TIMEOUT_MS),
        };
        match unconverged {
            None => {
                let (idle_since, length) = *self.check.idle_since.get_or_insert((self.now, entries));
                if length != entries {
                    self.check.idle_since = Some((self.now, entries));
                } else if self.now >= (idle_since + quiet_ms).max(since + self.script.idle_phase_ms()) {
                    self.final_checks();
                    self.check.finished = true;
                }
                if self.now > since + timeout_ms {
                    self.check
                        .violation(self.now, "idle", "a converged cluster keeps writing".to_string());
                }
            }
            Some(reason) => {
                self.check.idle_since = None;
                if self.now > since + timeout_ms {
                    self.check.violation(self.now, "convergence", reason);
                }
            }
        }
    }

    /// Does what a volume waits for after the removal of its node, if it has a standby copy.
    fn promote_orphaned_copies(&mut self) {
        let state = self.check.state.clone();
        for record in state.volumes("") {
            if state.node(record.node).is_none() && state.standby_of(&record.key).is_some() {
                let volume = record.key.clone();
                self.run_client_action(ScriptAction::Promote { volume });
            }
        }
    }

    /// Follows the hint of a replica whose data is on a pool's machine without room for it. Those machines are small, and the replicas
    /// that fill them may fit nowhere else.
    fn make_room_for_pinned_replicas(&mut self) {
        let state = self.check.state.clone();
        let names: BTreeSet<&str> = state.replicas().filter_map(full_node_with_data_of).collect();
        let full: BTreeSet<NodeId> = state
            .machines()
            .filter_map(|machine| state.node(machine.id))
            .filter(|node| names.contains(node.name.as_str()))
            .map(|node| node.id)
            .collect();
        if full.is_empty() {
            return;
        }
        // The nodes move data only with this feature.
        if !self.script.has(Feature::Volumes) {
            let service = specs::BURST.to_string();
            return self.run_client_action(ScriptAction::Delete { service });
        }
        let volumes = Vec::from_iter(state.volumes(""));
        for (choice, record) in volumes.into_iter().rev().enumerate() {
            if full.contains(&record.node) {
                self.run_client_action(ScriptAction::MoveVolume { choice, node: 0 });
            }
        }
    }

    /// Describes why the cluster has not converged, or returns `None` if it has.
    fn unconverged(&self) -> Option<String> {
        if !self.tasks.is_empty() {
            return Some(format!("a task is still pending: {:?}", self.tasks.values().next()));
        }
        let state = &self.check.state;
        if let Some(run) = state
            .cluster()
            .and_then(|cluster| cluster.config.consolidation.active_run())
        {
            return Some(format!("consolidation does not end: {run:?}"));
        }
        let divergence = self.check.divergence(&self.nodes);
        for service in state.services() {
            let progress = gantry_reconcile::converged(state, service.id);
            // These jobs are not repaired, so they may have failed.
            let is_final = service.owner.is_some() || Workload::of(&service.spec) == Some(Workload::Job);
            let has_ended = is_final && service.job.ended.is_some();
            let is_exempt = has_ended || self.check.exceeds_pool(service, &self.provider.pool);
            if !is_exempt && (!progress.done || progress.failed) {
                return Some(format!(
                    "{}: {progress:?} {divergence:?}\n{}",
                    service.object(),
                    self.check.describe()
                ));
            }
        }
        if let Some(record) = state.volume_moves().find(|record| record.phase.is_running()) {
            return Some(format!("a move of volumes does not end: {record:?}"));
        }
        if self.script.has(Feature::Pools)
            && let Some(reason) = self.check.unsettled_pool(&self.provider, &self.nodes)
        {
            return Some(reason);
        }
        let newest = self.check.committed();
        for (number, server) in self.servers.iter().enumerate() {
            if server.state.revision() as usize != newest {
                return Some(format!(
                    "server {number} has applied {} of {newest}",
                    server.state.revision()
                ));
            }
        }
        // Rendering the pods is slow, and depends only on the state.
        if self.check.idle_since.is_some_and(|(_, entries)| entries == newest) {
            return divergence;
        }
        divergence.or_else(|| kubernetes::unfulfilled_workload(state))
    }

    fn final_checks(&mut self) {
        let states: Vec<Vec<u8>> = self
            .servers
            .iter()
            .map(|server| rmp_serde::to_vec_named(&server.state).expect("state is serializable"))
            .collect();
        if states.windows(2).any(|pair| pair[0] != pair[1]) {
            self.check.violation(
                self.now,
                "equal-states",
                "servers that applied the same entries differ".to_string(),
            );
        }
        self.check.final_checks(self.now);
    }
}

/// Returns the name of the node that a pending replica is pinned to, if that lacks CPU or memory for it.
fn full_node_with_data_of(replica: &Replica) -> Option<&str> {
    let explanation = replica.explanation.as_deref().filter(|_| replica.node.is_none())?;
    let Some(WaitReason::Pinned { node, .. }) = &explanation.reason else {
        return None;
    };
    let mut filters = explanation.rejections.iter().map(|rejection| rejection.filter);
    let lacks_room = filters.any(|filter| matches!(filter, Filter::Cpu | Filter::Memory));
    (lacks_room && replica.is_active()).then_some(node)
}
