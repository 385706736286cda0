//! Decides when a replica that has left all endpoints may get its stop signal: when no request is in flight, no more are to be expected
//! from proxies, or the drain timeout has passed.

use std::net::IpAddr;

use gantry_datapath::Connections;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::{DurationMs, ReplicaId, ServiceId, Timestamp, plural};
use gantry_netplan::unmapped_ipv4;

use super::connections::{PERSISTENT_AFTER, Tracker, Usage};
use crate::limits::{
    CONNECTIONS_POLL_INTERVAL, CONNECTIONS_QUIET_PERIOD, DRAIN_REPORT_DELAY, EVICTION_QUIET_PERIOD, EXCHANGE_WAIT_MAX,
    PROXY_DELAY_MAX, PROXY_DELAY_MIN, PROXY_QUIET_PERIOD,
};
use crate::node::cluster_view::ClusterView;
use crate::node::context::Shared;

/// The drain of one replica.
#[derive(Debug)]
pub(super) struct Drain {
    replica: ReplicaId,
    service: ServiceId,
    began_at: Timestamp,
    until: Timestamp,
    /// Whether proxies outside Gantry may still send it requests.
    is_watched: bool,
    /// Until this time, new requests are taken to come from clients that are about to learn of the removal.
    clients_leave_by: Timestamp,
    quiet_period: DurationMs,
    tracker: Tracker,
    /// Since when no connection has been in use.
    quiet_since: Option<Timestamp>,
    /// The number of accepted connections, and when it last changed.
    accepted: (u64, Timestamp),
    reported: Option<Obstacle>,
}

/// What a drain waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    /// This many connections are in use.
    Requests(usize),
    /// Proxies may not have applied the removal yet.
    Proxies,
    /// A moment without a request, which is too brief a wait to report.
    Quiet,
}

impl Drain {
    /// Begins a drain that lasts at most until `until`.
    pub(super) fn new(item: &ReplicaAssignment, now: Timestamp, until: Timestamp) -> Self {
        let delay = match (item.is_watched, item.spec.stateful) {
            (false, _) => PERSISTENT_AFTER,
            // Its persistent connections are those of pools, and its successor waits for it.
            (true, Some(_)) => PROXY_DELAY_MIN,
            (true, None) => PROXY_DELAY_MAX,
        };
        Self {
            replica: item.id,
            service: item.service,
            began_at: now,
            until,
            is_watched: item.is_watched,
            clients_leave_by: now.after(delay),
            quiet_period: CONNECTIONS_QUIET_PERIOD,
            tracker: Tracker::new(now.after(delay)),
            quiet_since: None,
            accepted: (0, now),
            reported: None,
        }
    }

    /// Polls the connections. Returns `None` when the replica may be signalled, or a new status message, after which it must be called
    /// again.
    pub(super) async fn wait(&mut self, shared: &Shared) -> Option<String> {
        if shared.evictions.borrow().contains_key(&self.replica) {
            self.quiet_period = EVICTION_QUIET_PERIOD;
        }
        loop {
            let now = shared.clock.now();
            let connections = self.connections(shared).await?;
            let view = shared.cluster_view.load_full();
            let service = self.service;
            let was_quiet = self.quiet_since.is_some();
            let usage = self
                .tracker
                .observe(&connections.open, &|address| is_member(&view, service, address), now);
            let obstacle = self.obstacle(usage, connections.accepted, now)?;
            if now >= self.until {
                if usage.in_use > 0 {
                    tracing::info!(replica = %self.replica, in_use = usage.in_use, "drain timed out; stopping with active connections");
                }
                return None;
            }
            if obstacle == Obstacle::Quiet && !was_quiet && !is_listening(shared, self.replica).await {
                return None;
            }
            if now >= self.began_at.after(DRAIN_REPORT_DELAY)
                && let Some(message) = describe(obstacle, usage)
                && self.reported.replace(obstacle) != Some(obstacle)
            {
                return Some(message);
            }
            tokio::time::sleep(CONNECTIONS_POLL_INTERVAL.to_std()).await;
        }
    }

    /// Returns `None` if they are unknown, as on the host's network, and there is nothing else to wait for.
    async fn connections(&self, shared: &Shared) -> Option<Connections> {
        let listed = shared.drivers.network.connections(self.replica).await;
        let listed = listed.unwrap_or_else(|error| {
            tracing::warn!(%error, replica = %self.replica, "failed to list the replica's connections");
            None
        });
        listed.or_else(|| self.is_watched.then(Connections::default))
    }

    /// Returns what the drain waits for at `now`, given the number of connections that the replica has ever accepted.
    fn obstacle(&mut self, usage: Usage, accepted: u64, now: Timestamp) -> Option<Obstacle> {
        if accepted != self.accepted.0 {
            self.accepted = (accepted, now);
        }
        if usage.in_use > 0 {
            self.quiet_since = None;
            return Some(Obstacle::Requests(usage.in_use));
        }
        let quiet_since = *self.quiet_since.get_or_insert(now);
        // The count also has the connections that are too short to be seen by a poll.
        let arrivals_end_at = self.accepted.1.after(PROXY_QUIET_PERIOD).min(self.clients_leave_by);
        if self.is_watched && now < arrivals_end_at.max(self.began_at.after(PROXY_DELAY_MIN)) {
            return Some(Obstacle::Proxies);
        }
        let awaits_response = usage.is_responding && now < quiet_since.after(EXCHANGE_WAIT_MAX);
        (awaits_response || now < quiet_since.after(self.quiet_period)).then_some(Obstacle::Quiet)
    }
}

/// Returns the part of the status message that names what a drain waits for.
fn describe(obstacle: Obstacle, usage: Usage) -> Option<String> {
    match obstacle {
        Obstacle::Requests(count) if usage.ignored == 0 => Some(format!("{} in use", plural(count, "connection"))),
        Obstacle::Requests(count) => Some(format!(
            "{} in use ({} idle or persistent ignored)",
            plural(count, "connection"),
            usage.ignored
        )),
        Obstacle::Proxies => Some("proxies that watch its endpoints may still send requests".to_string()),
        Obstacle::Quiet => None,
    }
}

/// Returns whether an address is that of a replica of the service.
fn is_member(view: &ClusterView, service: ServiceId, address: IpAddr) -> bool {
    let address = match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(address) => unmapped_ipv4(address),
    };
    let (Some(address), Some(frontend)) = (address, view.services.get(&service)) else {
        return false;
    };
    let mut networks = frontend.members.values();
    let mut slots = frontend.stable_replicas.iter();
    networks.any(|members| members.binary_search(&address).is_ok())
        || slots.any(|replica| replica.slot_address == Some(address))
}

/// Returns whether the replica has a reachable listener, and so could still get a new connection.
async fn is_listening(shared: &Shared, id: ReplicaId) -> bool {
    matches!(shared.drivers.network.listening(id).await, Ok(Some(listening)) if !listening.reachable.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{exclusive, replica};

    /// Returns how many milliseconds the drain takes if short connections arrive until `last_arrival_ms`.
    fn duration_ms(item: &ReplicaAssignment, usage: Usage, last_arrival_ms: u64) -> Option<u64> {
        let mut drain = Drain::new(item, Timestamp(0), Timestamp(u64::MAX));
        let mut polls = (0..20_000).step_by(50);
        polls.find(|now: &u64| {
            let accepted = last_arrival_ms.min(*now) / 500;
            drain.obstacle(usage, accepted, Timestamp(*now)).is_none()
        })
    }

    #[test]
    fn a_watched_replica_serves_until_proxies_stop_sending_within_a_bound() {
        let watched = |item: ReplicaAssignment| ReplicaAssignment {
            is_watched: true,
            ..item
        };
        let unused = Usage::default();
        assert_eq!(duration_ms(&replica(1), unused, u64::MAX), Some(100));
        assert_eq!(duration_ms(&watched(replica(1)), unused, 0), Some(3_000));
        assert_eq!(duration_ms(&watched(replica(1)), unused, 6_000), Some(6_750));
        assert_eq!(duration_ms(&watched(replica(1)), unused, u64::MAX), Some(10_000));
        assert_eq!(duration_ms(&watched(exclusive(1)), unused, u64::MAX), Some(3_000));
    }

    #[test]
    fn a_persistent_connection_is_given_time_to_finish_an_exchange() {
        let responding = Usage {
            is_responding: true,
            ..Usage::default()
        };
        assert_eq!(duration_ms(&replica(1), responding, 0), Some(1_000));
    }
}
