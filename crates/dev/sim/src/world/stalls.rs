//! Servers whose process is suspended, as by `SIGSTOP`, swapping or the migration of a virtual machine.
//!
//! A stall begins between any two events of its server, so also between a report, the decision on it, and its proposal. Unlike a
//! partition it loses nothing: the server handles the old messages of its agents afterwards, before or after it learns of a new leader.

use crate::script::Fault;
use crate::world::{Event, World};

/// How long an agent keeps a session whose leader does not respond.
const SESSION_TIMEOUT_MS: u64 = 4_000;

/// The time over which a server handles its backlog.
const RESUME_MS: u64 = 200;

/// An event that waits for its server.
pub struct Deferred {
    server: usize,
    since: u64,
    event: Event,
}

impl World {
    pub(crate) fn is_stalled(&self, server: usize) -> bool {
        self.faults.values().any(|fault| *fault == Fault::Stall(server))
    }

    /// Keeps an event if its server is stalled, and otherwise returns it.
    pub(crate) fn unless_stalled(&mut self, event: Event) -> Option<Event> {
        let Some(server) = self.server_of(&event).filter(|server| self.is_stalled(*server)) else {
            return Some(event);
        };
        let first = self.deferred.iter().find(|deferred| deferred.server == server);
        let is_overdue = first.is_some_and(|first| self.now > first.since + SESSION_TIMEOUT_MS);
        if is_overdue && let Event::Delivered(connection, _) = event {
            self.break_connection(connection);
        }
        let since = self.now;
        self.deferred.push(Deferred { server, since, event });
        None
    }

    /// Schedules the events of the servers that are no longer stalled.
    pub(crate) fn resume_servers(&mut self) {
        for deferred in std::mem::take(&mut self.deferred) {
            if self.is_stalled(deferred.server) {
                self.deferred.push(deferred);
            } else {
                let delay = self.rng.below(RESUME_MS);
                self.schedule(delay, deferred.event);
            }
        }
    }

    /// Returns the server whose process handles an event.
    fn server_of(&self, event: &Event) -> Option<usize> {
        match event {
            Event::ServerTick(server, _)
            | Event::Raft(_, server, _)
            | Event::Synced(server, ..)
            | Event::ControllerFeed(server, _)
            | Event::FanoutFeed(server, _)
            | Event::Hello(_, _, server, _) => Some(*server),
            Event::ProposalOutcome(id, _) | Event::ProposalTimeout(id) => Some(self.proposals.get(id)?.server.0),
            Event::SessionFeed(id) | Event::Delivered(id, true) | Event::CloseDetected(id, true) => {
                Some(self.connections.get(id)?.server.0)
            }
            // A task retries while its server serves no reads.
            Event::Task(_)
            | Event::Delivered(_, false)
            | Event::CloseDetected(_, false)
            | Event::Step(_)
            | Event::FaultEnds(_)
            | Event::Heal
            | Event::ProviderTick
            | Event::CheckConvergence
            | Event::AgentTick(..)
            | Event::AgentStarts(_)
            | Event::Worker(..)
            | Event::ContainerExits(..)
            | Event::LeaseCheck(..)
            | Event::DatapathDone(..)
            | Event::CollectGarbage(..) => None,
        }
    }
}
