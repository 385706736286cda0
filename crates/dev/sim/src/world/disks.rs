//! Disks that lose what was synced: damaged files, and rollbacks to a snapshot.
//!
//! A server that has lost entries or its term takes no part in consensus until it has asked both other servers how far their logs
//! reach, and then votes only for a log that reaches as far. This models the guarantee of the production log; the tests of
//! `gantry-raft` check how it detects the loss.
//!
//! **Invariant:** at most one server lacks entries that it has acknowledged, since no protocol survives that on a majority.

use std::collections::{BTreeMap, BTreeSet};

use gantry_lifecycle::Machine;
use gantry_model::ReplicaId;
use gantry_model::assignment::{Assignment, ReplicaAssignment};

use crate::bugs::InjectedBug;
use crate::script::{Host, SERVERS};
use crate::world::World;
use crate::world::node::ContainerKey;
use crate::world::raft::{Log, last};

/// The contents of a disk at the start of a fault.
pub enum DiskSnapshot {
    /// The disk of the server with this index.
    Server(usize, ServerFiles),
    /// The disk of the node with this index, apart from its volumes, whose rollback [`crate::data`] covers.
    Node(usize, NodeFiles),
}

/// What a server stores.
pub struct ServerFiles {
    term: u64,
    log: Log,
    snapshot: Box<gantry_state::State>,
}

/// What an agent stores.
pub struct NodeFiles {
    records: BTreeMap<ReplicaId, (ReplicaAssignment, Machine)>,
    completed: BTreeSet<ContainerKey>,
    saved: Vec<Assignment>,
}

impl World {
    pub(crate) fn snapshot_server(&self, server: usize) -> DiskSnapshot {
        let machine = &self.servers[server];
        let files = ServerFiles {
            term: machine.term,
            log: machine.synced.clone(),
            snapshot: Box::new(machine.snapshot.clone()),
        };
        DiskSnapshot::Server(server, files)
    }

    pub(crate) fn snapshot_node(&self, node: usize) -> DiskSnapshot {
        let machine = &self.nodes[node];
        let files = NodeFiles {
            records: machine.records.clone(),
            completed: machine.completed.clone(),
            saved: machine.saved.clone(),
        };
        DiskSnapshot::Node(node, files)
    }

    /// Cuts a machine's power, and puts the snapshot in place of its disk.
    pub(crate) fn roll_back(&mut self, snapshot: DiskSnapshot) {
        match snapshot {
            DiskSnapshot::Server(server, files) => {
                if self.crash_with_loss(server) {
                    let machine = &mut self.servers[server];
                    machine.term = files.term;
                    machine.synced = files.log;
                    machine.snapshot = *files.snapshot;
                }
            }
            DiskSnapshot::Node(node, files) => {
                self.crash_node(node);
                let machine = &mut self.nodes[node];
                for (item, _) in files.records.values() {
                    self.check.record_restored(machine, item);
                }
                machine.records = files.records;
                machine.completed = files.completed;
                machine.saved = files.saved;
            }
        }
    }

    /// Cuts a server's power, and removes entries from the end of its synced log.
    pub(crate) fn damage_log(&mut self, server: usize, entries: usize) {
        if self.crash_with_loss(server) {
            let synced = &mut self.servers[server].synced;
            synced.truncate(synced.len().saturating_sub(entries));
        }
    }

    /// Cuts a node's power, and makes each file of its agent unreadable with a probability of one half.
    pub(crate) fn damage_agent_files(&mut self, node: usize) {
        self.crash_node(node);
        let machine = &mut self.nodes[node];
        machine.records.retain(|_, _| self.rng.one_in(2));
        if self.rng.one_in(2) {
            machine.saved.clear();
        }
    }

    /// Crashes a server, and returns whether it may lose synced data, because all others have theirs.
    fn crash_with_loss(&mut self, server: usize) -> bool {
        self.crash_server(server);
        let mut others = others(server).map(|other| &self.servers[other]);
        if others.any(|other| other.is_recovering || last(&other.synced) < other.vote_floor) {
            return false;
        }
        self.servers[server].is_recovering = self.bug != Some(InjectedBug::DamagedVoter);
        self.forget_replication_to(server);
        true
    }

    /// Ends the recovery of a server once all others respond, and have synced their logs.
    pub(crate) fn recover_log(&mut self, server: usize) {
        let responds = |other: usize| {
            let machine = &self.servers[other];
            let is_cut = self.is_cut(Host::Server(server), Host::Server(other))
                || self.is_cut(Host::Server(other), Host::Server(server));
            machine.up && !is_cut && last(&machine.log) == last(&machine.synced)
        };
        if !others(server).all(responds) {
            return;
        }
        for other in others(server) {
            let term = self.servers[other].term;
            let end = last(&self.servers[other].synced);
            let machine = &mut self.servers[server];
            machine.term = machine.term.max(term);
            machine.vote_floor = machine.vote_floor.max(end);
        }
        self.servers[server].is_recovering = false;
        self.trace.log(self.now, || {
            format!("server {server} has asked the others for their logs")
        });
    }

    fn forget_replication_to(&mut self, server: usize) {
        for progress in self.servers.iter_mut().filter_map(|other| other.progress.as_mut()) {
            progress.stored[server] = 0;
        }
    }
}

fn others(server: usize) -> impl Iterator<Item = usize> {
    (0..SERVERS).filter(move |other| *other != server)
}
