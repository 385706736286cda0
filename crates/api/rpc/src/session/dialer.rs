//! Chooses the server for each attempt to open a session.

use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use gantry_env::{Backoff, Env, System};
use gantry_model::DurationMs;
use gantry_proto::internal::Hello;
use tonic::Status;

use super::link::{LossReason, SessionLink};
use crate::ServerPool;
use crate::status::is_outdated_hello;

/// The delay between rounds over all servers. It is random, so that agents do not all hit a restarted leader at once.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2)).with_full_jitter();

/// After a session that lasted this long, the next one is opened without a delay.
const STABLE_AFTER: DurationMs = DurationMs(1_000);

/// How long the first connection to a server gets before the next server is tried beside it. RFC 8305 recommends this value.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Opens one session after another. A round tries each server once.
pub struct SessionDialer {
    servers: ServerPool,
    /// The servers that remain in this round.
    candidates: VecDeque<String>,
    /// Whether a server was tried twice in this round.
    has_repeated: bool,
    backoff: Backoff,
}

impl SessionDialer {
    /// Starts a round over the servers of the pool.
    #[must_use]
    pub fn new(servers: ServerPool) -> Self {
        Self {
            candidates: servers.addresses().iter().cloned().collect(),
            servers,
            has_repeated: false,
            backoff: BACKOFF,
        }
    }

    /// Connects to the first server that responds, and begins this and the following rounds with it. Call it before the first session.
    ///
    /// An agent that restarts has used up about half of its lease. Waiting for a server that hangs or is off would take the rest.
    pub async fn prefer_responsive_server(&mut self) {
        let attempts = FuturesUnordered::new();
        for (position, address) in (0..).zip(&self.candidates) {
            attempts.push(connect_in_turn(&self.servers, address, position));
        }
        let Some(first) = attempts.filter_map(std::future::ready).next().await else {
            return;
        };
        // A recovered cluster may have replaced the addresses meanwhile.
        let mut addresses = self.servers.addresses().to_vec();
        let position = addresses.iter().position(|address| *address == first);
        addresses.rotate_left(position.unwrap_or_default());
        self.servers.set_addresses(addresses.clone());
        self.start_round(addresses, None);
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
        self.start_round(self.servers.addresses().iter().cloned().collect(), None);
    }

    /// Opens a session at a server, and updates the pool's addresses from the welcome.
    ///
    /// # Errors
    /// Returns the status with which the attempt failed.
    pub async fn open(&mut self, address: &str, hello: Hello) -> Result<SessionLink, Status> {
        let opened = SessionLink::open(&self.servers, address, hello).await;
        let link = opened.inspect_err(|status| self.repeat_if_outdated(address, status))?;
        link.update_servers(&self.servers, link.welcome());
        Ok(link)
    }

    /// Tries a server again at once if it has taken the hello for an old one, once per round. The leader recognizes a clock that was set
    /// back by a retry that takes as long to arrive, which is likeliest on the same connection.
    fn repeat_if_outdated(&mut self, address: &str, status: &Status) {
        if is_outdated_hello(status) && !std::mem::replace(&mut self.has_repeated, true) {
            self.candidates.push_front(address.to_string());
        }
    }

    /// Closes a session and starts the round for the next one.
    pub async fn close(&mut self, link: SessionLink, reason: LossReason) {
        let address = link.address.clone();
        let welcome = link.welcome.clone();
        let spare = link.spare();
        let is_stable = System.monotonic() >= link.opened_at + STABLE_AFTER;
        drop(link);
        let is_lost = match reason {
            LossReason::Unresponsive | LossReason::Broken => true,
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
        let preferred = same.into_iter().chain(spare).chain(welcome.relays);
        let candidates = preferred.chain(known.iter().cloned()).collect();
        self.start_round(candidates, is_lost.then_some(&address));
    }

    fn start_round(&mut self, mut candidates: Vec<String>, lost: Option<&String>) {
        // Try a lost server last: a host that is down does not even refuse the connection.
        candidates.sort_by_key(|address| Some(address) == lost);
        self.candidates.clear();
        self.has_repeated = false;
        for address in candidates {
            if !self.candidates.contains(&address) {
                self.candidates.push_back(address);
            }
        }
    }
}

/// Opens a spare connection to the server at this position in a round, and returns its address if that succeeds.
async fn connect_in_turn(servers: &ServerPool, address: &str, position: u32) -> Option<String> {
    tokio::time::sleep(ATTEMPT_DELAY * position).await;
    servers.channels().keep_spare(address).await.ok()?;
    Some(address.to_string())
}
