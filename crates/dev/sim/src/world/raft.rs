//! A model of a correct consensus log, with leader terms, lagging followers, late writes of deposed leaders, loss of
//! unsynced data, and snapshots.
//!
//! Production uses a library, so only its guarantees are modelled: an entry synced by a majority is never lost, all
//! servers apply the same entries in the same order, and a leader acts as leader only after applying an entry of its
//! own term and while a majority responds. Elections are instantaneous among the servers that can reach each other. All
//! other messages may be delayed, lost, duplicated or reordered.

use std::sync::Arc;

use gantry_state::{Outcome, Transaction};
use imbl::Vector;

use crate::script::{Fault, Host, SERVERS};
use crate::world::{Event, TaskId, World};

/// The leader lease and minimum election timeout, in milliseconds. Production's `election_max_ms`.
pub const LEASE_MS: u64 = 750;
/// Timeout of a proposal.
const PROPOSAL_MS: u64 = 2_000;
/// A follower that lags by more entries than this receives a snapshot.
const SNAPSHOT_BEHIND: usize = 60;

/// Identifies a proposal.
pub type ProposalId = u64;

/// A log entry.
#[derive(Debug)]
pub struct Entry {
    /// The term of the leader that appended it.
    pub term: u64,
    /// The write, or `None` in a leader's initial blank entry.
    pub write: Option<(ProposalId, Transaction)>,
}

/// A log that is cheap to clone. The entry with index n is at position n − 1.
pub type Log = Vector<Arc<Entry>>;

/// A message between servers.
#[derive(Debug, Clone)]
pub enum Message {
    /// Replicates the leader's log.
    Append {
        /// The leader's term.
        term: u64,
        /// The leader's entire log.
        log: Log,
        /// The commit index.
        commit: usize,
        /// Send time.
        sent: u64,
    },
    /// A follower's response to an append.
    AppendResponse {
        /// The follower's term.
        term: u64,
        /// Number of synced entries that match the leader's log.
        length: usize,
        /// Send time of the append.
        sent: u64,
    },
    /// Rejects an append because the follower knows a later term.
    StaleTerm(u64),
    /// A proposal forwarded to the leader.
    Forward(ProposalId, Box<Transaction>),
    /// The outcome of a forwarded proposal.
    ForwardResponse(ProposalId, Outcome),
}

/// A leader's replication progress.
#[derive(Debug, Clone)]
pub struct LeaderProgress {
    /// Number of entries that each server has synced.
    pub stored: [usize; SERVERS],
    /// Send time of the latest append that each server acknowledged.
    pub acked_at: [u64; SERVERS],
    /// Index of the leader's first entry.
    pub first: usize,
}

/// An in-flight write.
#[derive(Debug, Clone)]
pub struct Proposal {
    /// The originator.
    pub origin: Origin,
    /// The waiting server and its incarnation.
    pub server: (usize, u32),
}

/// The originator of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The controller of a leadership tenure.
    Controller(u64),
    /// A task.
    Task(TaskId),
    /// Both: the controller added replicas to the task's write on the fast path.
    FastPath(u64, TaskId),
    /// The scaler of a leadership tenure.
    Scaler(u64),
}

/// Returns the term and the index of the last entry.
pub fn last(log: &Log) -> (u64, usize) {
    (log.last().map_or(0, |entry| entry.term), log.len())
}

impl World {
    pub(crate) fn send_raft(&mut self, from: usize, to: usize, message: Message) {
        if self.is_cut(Host::Server(from), Host::Server(to)) {
            return;
        }
        let loss = self.faults.values().find_map(|fault| match fault {
            Fault::Loss(part) => Some(*part),
            _ => None,
        });
        if let Some(part) = loss {
            if self.rng.permille(part) {
                return;
            }
            if self.rng.permille(part) {
                let delay = self.delay() + self.rng.below(300);
                self.schedule(delay, Event::Raft(from, to, message.clone()));
            }
        }
        let delay = self.delay();
        self.schedule(delay, Event::Raft(from, to, message));
    }

    /// Sends the leader's log to all followers.
    pub(crate) fn replicate(&mut self, leader: usize) {
        let server = &self.servers[leader];
        let message = Message::Append {
            term: server.term,
            log: server.log.clone(),
            commit: server.commit,
            sent: self.now,
        };
        for to in (0..SERVERS).filter(|to| *to != leader) {
            self.send_raft(leader, to, message.clone());
        }
    }

    /// Starts an election if the election timeout has elapsed. Votes are counted immediately.
    pub(crate) fn campaign(&mut self, candidate: usize) {
        let election_timeout = self.servers[candidate].election_timeout;
        if self.servers[candidate].progress.is_some()
            || self.now < self.servers[candidate].leader_seen_at + election_timeout
        {
            return;
        }
        self.servers[candidate].election_timeout = LEASE_MS + self.rng.between(100, 700);
        let own = last(&self.servers[candidate].log);
        let reachable = |other: &usize| {
            let candidate_host = Host::Server(candidate);
            let two = Host::Server(*other);
            *other == candidate || !(self.is_cut(candidate_host, two) || self.is_cut(two, candidate_host))
        };
        let grants_vote = |other: &usize| {
            let voter = &self.servers[*other];
            let follows_leader = *other != candidate && self.now < voter.leader_seen_at + LEASE_MS;
            let leads = voter.progress.is_some() && voter.holds_lease(*other, self.now);
            let is_complete = last(&voter.log).max(voter.vote_floor) <= own;
            voter.up && !self.is_stalled(*other) && !voter.is_recovering && !follows_leader && !leads && is_complete
        };
        let voters: Vec<usize> = (0..SERVERS)
            .filter(|voter| reachable(voter) && grants_vote(voter))
            .collect();
        if voters.len() * 2 <= SERVERS {
            return;
        }
        let term = voters.iter().map(|voter| self.servers[*voter].term).max().unwrap_or(0) + 1;
        for voter in voters {
            self.step_down(voter);
            self.servers[voter].term = term;
            self.servers[voter].leader_seen_at = self.now;
        }
        self.trace
            .log(self.now, || format!("server {candidate} elected in term {term}"));
        self.become_leader(candidate, term);
    }

    fn become_leader(&mut self, leader: usize, term: u64) {
        let now = self.now;
        let server = &mut self.servers[leader];
        server.log.push_back(Arc::new(Entry { term, write: None }));
        let mut acked_at = [0; SERVERS];
        acked_at[leader] = u64::MAX;
        server.progress = Some(LeaderProgress {
            stored: [0; SERVERS],
            acked_at: acked_at.map(|at| if at == 0 { now } else { at }),
            first: server.log.len(),
        });
        server.leader_hint = Some(leader);
        self.schedule_sync(leader);
        self.replicate(leader);
    }

    /// Gives up Raft leadership. The controller and sessions notice slightly later.
    pub(crate) fn step_down(&mut self, server: usize) {
        self.servers[server].progress = None;
    }

    /// Schedules a sync of the log. A crash before then loses the unsynced entries.
    pub(crate) fn schedule_sync(&mut self, server: usize) {
        let slow = self.faults.values().find_map(|fault| match fault {
            Fault::SlowDisk(which, by) if *which == server => Some(*by),
            _ => None,
        });
        let delay = 1 + self.rng.below(3 + slow.unwrap_or(0));
        let incarnation = self.servers[server].incarnation;
        let log = self.servers[server].log.clone();
        self.schedule(delay, Event::Synced(server, incarnation, log));
    }

    pub(crate) fn synced(&mut self, server: usize, incarnation: u32, log: Log) {
        let machine = &mut self.servers[server];
        if machine.incarnation != incarnation || !machine.up {
            return;
        }
        if last(&log) > last(&machine.synced) {
            machine.synced = log;
        }
        if let Some(progress) = &mut machine.progress {
            progress.stored[server] = machine.synced.len();
            self.advance_commit(server);
        } else if let (Some(leader), Some(sent)) = (machine.leader_hint, machine.last_append_sent) {
            self.send_append_response(server, leader, sent);
        }
    }

    fn send_append_response(&mut self, server: usize, leader: usize, sent: u64) {
        let machine = &self.servers[server];
        let term = machine.term;
        // Only entries of the leader's log count. A log that ends in the leader's term is a prefix of it.
        let agrees = last(&machine.synced).0 == term;
        let length = if agrees { machine.synced.len() } else { 0 };
        self.send_raft(server, leader, Message::AppendResponse { term, length, sent });
    }

    pub(crate) fn raft_message(&mut self, from: usize, to: usize, message: Message) {
        if !self.servers[to].up || self.servers[to].is_recovering {
            return;
        }
        match message {
            Message::Append {
                term,
                log,
                commit,
                sent,
            } => self.on_append(from, to, (term, log, commit, sent)),
            Message::AppendResponse { term, length, sent } => self.stored(from, to, term, (length, sent)),
            Message::StaleTerm(term) => {
                if term > self.servers[to].term {
                    self.servers[to].term = term;
                    self.step_down(to);
                }
            }
            Message::Forward(id, write) => {
                if self.servers[to].progress.is_some() {
                    self.append_proposal(to, id, *write);
                }
            }
            Message::ForwardResponse(id, outcome) => self.finish_proposal(id, Some(outcome)),
        }
    }

    fn on_append(&mut self, from: usize, to: usize, (term, log, commit, sent): (u64, Log, usize, u64)) {
        let own = self.servers[to].term;
        if term < own {
            return self.send_raft(to, from, Message::StaleTerm(own));
        }
        if term > own || self.servers[to].progress.is_some() {
            self.step_down(to);
        }
        let now = self.now;
        let server = &mut self.servers[to];
        server.term = term;
        server.leader_seen_at = now;
        server.leader_hint = Some(from);
        server.last_append_sent = Some(sent);
        let is_newer = last(&log) > last(&server.log);
        if is_newer {
            server.log = log;
        }
        let agrees = last(&server.log).0 == term;
        if agrees {
            server.commit = server.commit.max(commit.min(server.log.len()));
        }
        if is_newer {
            self.schedule_sync(to);
        } else {
            self.send_append_response(to, from, sent);
        }
        let behind = self.servers[to].commit.saturating_sub(self.applied(to));
        if behind > SNAPSHOT_BEHIND
            && self.applied(from) > self.applied(to)
            && self.applied(from) <= self.servers[to].commit
        {
            self.install_snapshot(from, to);
        }
        self.apply_committed(to);
    }

    fn stored(&mut self, from: usize, to: usize, term: u64, (length, sent): (usize, u64)) {
        let server = &mut self.servers[to];
        let own = server.term;
        let now = self.now;
        let Some(progress) = server.progress.as_mut().filter(|_| term == own) else {
            return;
        };
        progress.stored[from] = progress.stored[from].max(length);
        progress.acked_at[from] = progress.acked_at[from].max(sent.min(now));
        self.advance_commit(to);
    }

    fn advance_commit(&mut self, leader: usize) {
        let server = &mut self.servers[leader];
        let Some(progress) = &server.progress else { return };
        let mut stored = progress.stored;
        stored.sort_unstable();
        // The highest index stored by a majority.
        let common = stored[SERVERS - (SERVERS / 2 + 1)];
        if common >= progress.first && common > server.commit {
            server.commit = common;
            self.apply_committed(leader);
            self.replicate(leader);
        }
    }

    /// Proposes a write through a server. The outcome is delivered as an event.
    pub(crate) fn propose(&mut self, server: usize, origin: Origin, write: Transaction) -> ProposalId {
        let id = self.sequential_id();
        let incarnation = self.servers[server].incarnation;
        self.proposals.insert(
            id,
            Proposal {
                origin,
                server: (server, incarnation),
            },
        );
        self.schedule(PROPOSAL_MS, Event::ProposalTimeout(id));
        if self.servers[server].progress.is_some() {
            self.append_proposal(server, id, write);
        } else if let Some(leader) = self.servers[server].leader_hint.filter(|leader| *leader != server) {
            self.send_raft(server, leader, Message::Forward(id, Box::new(write)));
        }
        id
    }

    fn append_proposal(&mut self, leader: usize, id: ProposalId, write: Transaction) {
        let term = self.servers[leader].term;
        // A duplicated message is appended twice, so preconditions must reject one of the copies.
        let entry = Entry {
            term,
            write: Some((id, write)),
        };
        self.servers[leader].log.push_back(Arc::new(entry));
        self.schedule_sync(leader);
        self.replicate(leader);
    }

    pub(crate) fn finish_proposal(&mut self, id: ProposalId, outcome: Option<Outcome>) {
        let Some(proposal) = self.proposals.remove(&id) else {
            return;
        };
        let (server, incarnation) = proposal.server;
        if self.servers[server].incarnation != incarnation || !self.servers[server].up {
            return self.task_lost(proposal.origin);
        }
        match proposal.origin {
            Origin::Controller(tenure) => self.on_controller_outcome(server, tenure, outcome),
            Origin::Task(task) => self.on_task_outcome(task, outcome),
            Origin::Scaler(tenure) => self.on_scaler_outcome(server, tenure, outcome),
            Origin::FastPath(tenure, task) => {
                self.on_controller_outcome(server, tenure, outcome.clone());
                self.on_task_outcome(task, outcome);
            }
        }
    }

    /// Returns whether a server may serve linearizable reads: a majority confirms that no later term has started.
    pub(crate) fn can_serve_reads(&self, server: usize) -> bool {
        let machine = &self.servers[server];
        let Some(progress) = machine.progress.as_ref().filter(|_| !self.is_stalled(server)) else {
            return false;
        };
        let agrees = |other: &usize| {
            let here = Host::Server(server);
            let there = Host::Server(*other);
            let other_server = &self.servers[*other];
            *other == server
                || (other_server.up
                    && !self.is_stalled(*other)
                    && !other_server.is_recovering
                    && other_server.term <= machine.term
                    && !self.is_cut(here, there)
                    && !self.is_cut(there, here))
        };
        let agreeing = (0..SERVERS).filter(agrees).count();
        agreeing * 2 > SERVERS && machine.commit >= progress.first && self.applied(server) >= machine.commit
    }
}
