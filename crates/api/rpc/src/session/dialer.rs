//! Chooses the server for each attempt to open a session.

use std::collections::VecDeque;
use std::time::Duration;

use gantry_env::{Backoff, Env, System};
use gantry_model::DurationMs;
use gantry_proto::internal::Hello;
use tokio::net::TcpStream;
use tonic::{Code, Status};

use super::link::{LossReason, SessionLink};
use crate::{ServerPool, status};

/// The delay between rounds over all servers. It is random, so that agents do not all hit a restarted leader at once.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2)).with_full_jitter();

/// After a session that lasted this long, the next one is opened without a delay.
const STABLE_AFTER: DurationMs = DurationMs(1_000);

/// Maximum number of leader redirects that are followed in one round.
const REDIRECTS_MAX: u32 = 3;

/// After a connection breaks, its server is considered down unless it accepts a new one within this time.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(300);

/// Opens one session after another. A round tries each server once.
pub struct SessionDialer {
    servers: ServerPool,
    /// The servers that remain in this round.
    candidates: VecDeque<String>,
    /// The servers that could not be reached in this round.
    unreachable: Vec<String>,
    redirects: u32,
    backoff: Backoff,
}

impl SessionDialer {
    /// Starts a round over the servers of the pool.
    #[must_use]
    pub fn new(servers: ServerPool) -> Self {
        Self {
            candidates: servers.addresses().iter().cloned().collect(),
            servers,
            unreachable: Vec::new(),
            redirects: 0,
            backoff: BACKOFF,
        }
    }

    /// Returns the next server to try, or `None` at the end of the round.
    pub fn next_server(&mut self) -> Option<String> {
        self.candidates.pop_front()
    }

    /// Returns the number of rounds that have failed since the last session.
    #[must_use]
    pub const fn failed_rounds(&self) -> u32 {
        self.backoff.failures()
    }

    /// Waits, and starts another round.
    pub async fn back_off(&mut self) {
        tokio::time::sleep(self.backoff.next_delay(&System)).await;
        self.start_round(self.servers.addresses().iter().cloned().collect(), Vec::new());
    }

    /// Opens a session at a server, and updates the pool's addresses from the welcome.
    ///
    /// # Errors
    /// Returns the status with which the attempt failed. If it names the leader, that server is tried next.
    pub async fn open(&mut self, address: &str, hello: Hello) -> Result<SessionLink, Status> {
        let opened = SessionLink::open(&self.servers, address, &self.unreachable, hello).await;
        match &opened {
            Ok(link) => link.update_servers(&self.servers, link.welcome()),
            Err(failure) => match status::leader(failure).filter(|leader| leader != address) {
                Some(leader) if self.redirects < REDIRECTS_MAX => {
                    self.redirects += 1;
                    self.candidates.retain(|other| *other != leader);
                    self.candidates.push_front(leader);
                }
                None if failure.code() == Code::Unavailable => self.unreachable.push(address.to_string()),
                Some(_) | None => {}
            },
        }
        opened
    }

    /// Closes a session and starts the round for the next one.
    pub async fn close(&mut self, link: SessionLink, reason: LossReason) {
        let (address, welcome, standby) = (link.address.clone(), link.welcome.clone(), link.standby());
        let is_stable = System.monotonic() >= link.opened_at + STABLE_AFTER;
        drop(link);
        let is_lost = match reason {
            LossReason::Unresponsive => true,
            // Without a relay, the other servers would wait for an election although only this connection was closed.
            LossReason::Broken => !welcome.relays.is_empty() || !is_accepting(&address).await,
            LossReason::Closed | LossReason::Rerouted => false,
        };
        self.backoff = BACKOFF;
        if !is_stable {
            let delay = self.backoff.clone().next_delay(&System);
            tokio::time::sleep(delay).await;
        }
        // A server that closed the session on a leader change still has the connection, and relays.
        let same = (reason != LossReason::Rerouted).then(|| address.clone());
        let known = self.servers.addresses();
        let preferred = same.into_iter().chain(standby).chain(welcome.relays);
        let candidates = preferred.chain(known.iter().cloned()).collect();
        self.start_round(candidates, is_lost.then_some(address).into_iter().collect());
    }

    fn start_round(&mut self, mut candidates: Vec<String>, unreachable: Vec<String>) {
        // Try a lost server last: a host that is down does not even refuse the connection.
        candidates.sort_by_key(|address| unreachable.contains(address));
        self.candidates.clear();
        for address in candidates {
            if !self.candidates.contains(&address) {
                self.candidates.push_back(address);
            }
        }
        (self.unreachable, self.redirects) = (unreachable, 0);
    }
}

/// Returns whether the server still accepts connections, meaning that it only closed ours, e.g. because of its age.
async fn is_accepting(address: &str) -> bool {
    let connected = tokio::time::timeout(ACCEPT_TIMEOUT, TcpStream::connect(address));
    matches!(connected.await, Ok(Ok(_)))
}
