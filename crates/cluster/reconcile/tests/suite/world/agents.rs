//! Nodes and their agents.

use std::collections::BTreeMap;

use gantry_model::net::Ipv4Net;
use gantry_model::object::{Availability, Node, NodeFacts, NodeStatus, Replica};
use gantry_model::phase::{Desired, Exit, Health, Observed, Phase};
use gantry_model::{ByteSize, MilliCpu, NodeId, ReplicaId};
use gantry_state::{Key, Op};

use super::World;

/// A node's capacity.
pub struct NodeSize {
    pub cpu: MilliCpu,
    pub memory: ByteSize,
    pub prefix: u8,
}

impl Default for NodeSize {
    fn default() -> Self {
        Self {
            cpu: MilliCpu::cores(4),
            memory: ByteSize::mib(4096),
            prefix: 26,
        }
    }
}

impl World {
    pub fn join(&mut self, name: &str, shape: &NodeSize) -> NodeId {
        let id = NodeId(self.fresh_id());
        let pool: Ipv4Net = "10.128.0.0/10".parse().expect("a valid network");
        let node = Node {
            id,
            name: name.to_string(),
            address: format!("192.0.2.{}:7420", id.0 % 250),
            subnet: pool.subnet(shape.prefix, id.0).expect("ids stay small"),
            labels: BTreeMap::from([(
                "zone".to_string(),
                if id.0.is_multiple_of(2) { "a" } else { "b" }.to_string(),
            )]),
            availability: Availability::Active,
            status: NodeStatus::Ready,
            status_since: self.now,
            facts: NodeFacts {
                os: "linux".to_string(),
                arch: "amd64".to_string(),
                cpu: shape.cpu,
                memory: shape.memory,
                fences: true,
                ..NodeFacts::default()
            },
            metadata: Default::default(),
            joined_at: self.now,
            keeps_volumes: false,
            ingress_draining_since: None,
        };
        self.write(vec![Op::put(node)]);
        id
    }

    pub fn edit_node(&mut self, id: NodeId, edit: impl FnOnce(&mut Node)) {
        let Some(node) = self.state.node(id) else { return };
        let mut node = node.clone();
        let before = node.status;
        edit(&mut node);
        match (before, node.status) {
            (NodeStatus::Ready, NodeStatus::Down) => {
                self.partitioned_since.insert(id, self.now);
                self.acks.lease_ended.insert(id, self.now);
            }
            (NodeStatus::Down, NodeStatus::Ready) => self.reconnect(id),
            (NodeStatus::Ready, NodeStatus::Ready) | (NodeStatus::Down, NodeStatus::Down) => {}
        }
        self.write(vec![Op::put(node)]);
    }

    /// Reconnects a node, which has self-fenced its exclusive replicas.
    fn reconnect(&mut self, id: NodeId) {
        self.partitioned_since.remove(&id);
        self.acks.lease_ended.remove(&id);
        let replicas = self.state.replicas_on(id);
        let ended = replicas.filter(|replica| replica.holds_resources() && self.self_fences(replica));
        let ended: Vec<ReplicaId> = ended.map(|replica| replica.id).collect();
        self.fenced.extend(ended);
    }

    fn self_fences(&self, replica: &Replica) -> bool {
        let revision = self.state.revision_of(replica.service, replica.revision);
        let fences = replica.node.and_then(|node| self.state.node(node));
        fences.is_some_and(|node| node.facts.fences) && revision.is_some_and(|revision| revision.spec.is_leased())
    }

    /// Whether the replica's container may actually be running, regardless of the stored state.
    pub fn may_run(&self, replica: &Replica) -> bool {
        let cut_since = replica.node.and_then(|node| self.partitioned_since.get(&node));
        let is_over = cut_since.is_some_and(|since| {
            let revision = self.state.revision_of(replica.service, replica.revision);
            let ending = revision
                .map(|revision| revision.spec.shutdown_time())
                .unwrap_or_default();
            self.self_fences(replica) && self.now >= since.after(ending)
        });
        replica.holds_resources() && !is_over && !self.fenced.contains(&replica.id)
    }

    pub fn remove_node(&mut self, id: NodeId) {
        let ops = match self.kubernetes_seed {
            Some(_) => gantry_reconcile::remove_node(&self.state, id),
            None => vec![Op::Delete(Key::Node(id))],
        };
        self.write(ops);
    }

    /// The agent of a replica on a live node takes one step.
    pub fn agent_step(&mut self, id: ReplicaId) {
        let Some(replica) = self.state.replica(id).cloned() else {
            return;
        };
        let Some(node) = replica.node.and_then(|node| self.state.node(node)) else {
            return;
        };
        if node.status == NodeStatus::Down {
            return;
        }
        if replica.observed.phase.is_terminal() {
            if replica.desired == Desired::Remove {
                self.delete_replica(id);
            }
            return;
        }
        let mut observed = match replica.desired {
            _ if self.fenced.remove(&id) => ended(&replica, Phase::Stopped),
            Desired::Stop | Desired::Remove => ended(&replica, Phase::Stopped),
            Desired::Run | Desired::Drain => self.progress(&replica),
        };
        observed.sequence += 1;
        observed.at = self.now;
        if observed.ready && observed.ready_since.is_none() {
            observed.ready_since = self.now.into();
        }
        self.write(vec![Op::Observe { replica: id, observed }]);
    }

    fn progress(&mut self, replica: &Replica) -> Observed {
        let broken = self.broken.contains(&(replica.service, replica.revision));
        let rejects = replica.node.is_some_and(|node| self.rejecting.contains(&node));
        let fails = self.chaos && self.rng.one_in(12);
        let mut next = replica.observed.clone();
        match replica.observed.phase {
            Phase::Pending | Phase::Assigned => next.phase = Phase::Preparing,
            Phase::Preparing if fails || rejects || (broken && replica.id.0.is_multiple_of(2)) => {
                return ended(replica, Phase::Rejected);
            }
            Phase::Preparing => next.phase = Phase::Starting,
            Phase::Starting => {
                next.phase = Phase::Running;
                next.started_at = self.now.into();
            }
            Phase::Running if self.kubernetes_seed.is_some() && (broken || fails) => return self.crash_pod(replica),
            Phase::Running if broken || (fails && self.rng.one_in(3)) => return ended(replica, Phase::Failed),
            Phase::Running if fails || self.crashes(replica) => self.restart(&mut next),
            Phase::Running if self.is_job(replica) => return ended(replica, Phase::Completed),
            Phase::Running => {
                next.ready = true;
                next.health = Health::Healthy;
            }
            Phase::Completed | Phase::Stopped | Phase::Failed | Phase::Rejected | Phase::Lost => {}
        }
        next
    }

    /// The generated Jobs have the restart policy `Never`, and all other pods `Always`.
    fn crash_pod(&mut self, replica: &Replica) -> Observed {
        let mut next = replica.observed.clone();
        self.restart(&mut next);
        if self.is_job(replica) {
            next.phase = Phase::Failed;
            next.restarts = 0;
        }
        next
    }

    /// Crashes on every other step, and serves in between.
    fn crashes(&self, replica: &Replica) -> bool {
        self.crashing.contains(&(replica.service, replica.revision)) && replica.observed.ready
    }

    fn is_job(&self, replica: &Replica) -> bool {
        let service = self.state.service(replica.service);
        service.is_some_and(|service| service.spec.mode.is_job())
    }

    fn restart(&mut self, next: &mut Observed) {
        next.restarts += 1;
        next.ready = false;
        *next.last_exit = Some(Exit {
            code: 1,
            oom_killed: false,
            oom_cause: None,
            vanished: false,
            at: self.now,
        });
    }

    /// Steps each agent with a probability of two thirds.
    pub fn agents_step(&mut self) {
        let replicas: Vec<ReplicaId> = self.state.replicas().map(|replica| replica.id).collect();
        for replica in replicas {
            if !self.rng.one_in(3) {
                self.agent_step(replica);
            }
        }
    }

    /// Acknowledges all drains on behalf of all nodes.
    pub fn acknowledge_all(&mut self) {
        let draining = self
            .state
            .replicas()
            .filter(|replica| replica.desired == Desired::Drain);
        let ids: Vec<ReplicaId> = draining.map(|replica| replica.id).collect();
        self.acks.drained.extend(ids);
    }
}

fn ended(replica: &Replica, phase: Phase) -> Observed {
    Observed {
        phase,
        ready: false,
        message: format!("it is {phase}").into(),
        ..replica.observed.clone()
    }
}
