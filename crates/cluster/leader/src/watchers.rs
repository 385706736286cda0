//! Tracks the clients that watch endpoints through the Kubernetes API or a Docker socket on any server, and the state revision that each has been sent.
//!
//! Such a client may be a proxy that connects to replicas directly, so a drain waits for it as it does for the nodes.
//!
//! **Invariant:** a client is remembered for a while after its watch or its server has gone, because it keeps routing to what it knew
//! until it has reconnected. This is not stored; the leader passes it on to the other servers, for the case of a failover.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{NodeStatus, Replica};
use gantry_model::spec::EndpointMode;
use gantry_model::{DurationMs, ReplicaId, ServerId};
use gantry_reconcile::WatchStatus;
use gantry_state::{Key, State};

use crate::dispatch::targets;

/// How long a client is remembered after its watch has ended. client-go opens the next at once, or within 2 s after an error.
const ENDED_RETENTION: DurationMs = DurationMs::secs(5);

/// The same while its server does not respond. client-go notices a connection that is silently lost after 45 s.
const UNREACHABLE_RETENTION: DurationMs = DurationMs::secs(60);

/// How long the client of a Docker socket is expected back once its agent is. Traefik retries with a delay that grows to about 45 s.
const RECONNECT_WAIT_MAX: DurationMs = DurationMs::secs(60);

/// One watch of endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watch {
    /// The server that serves it.
    pub server: ServerId,
    /// The client's user, address and credential ID, by which it is recognized on another server.
    pub client: String,
    /// The namespace that it covers; empty for all.
    pub namespace: String,
    /// The client has been sent every change up to this state revision.
    pub revision: u64,
    /// The replica whose Docker socket the client uses.
    pub replica: Option<ReplicaId>,
}

#[derive(Debug, Clone)]
struct Entry {
    watch: Watch,
    /// The monotonic time at which it was last reported.
    reported_at: DurationMs,
    /// Until when its client is expected back, if the watch has ended during an outage of the agent that serves its socket.
    expected_until: Option<DurationMs>,
}

/// The known watches of the cluster.
#[derive(Debug, Default)]
pub struct Watchers {
    entries: Vec<Entry>,
    /// The lowest revision of the watches of each namespace, and of those of all namespaces under the empty name.
    revisions: BTreeMap<String, u64>,
}

impl Entry {
    const fn new(watch: Watch, reported_at: DurationMs) -> Self {
        Self {
            watch,
            reported_at,
            expected_until: None,
        }
    }

    /// Returns whether the client may still send requests to a draining replica.
    fn lacks_removal(&self, state: &State, replica: &Replica) -> bool {
        let Watch {
            namespace, revision, ..
        } = &self.watch;
        let covers = namespace.is_empty() || namespace == replica.namespace.as_str();
        // A client that has ended, or whose node is down, delays no drain.
        let may_return = || {
            let client = self.watch.replica.and_then(|id| state.replica(id));
            let client = client.filter(|client| client.holds_resources());
            let node = client.and_then(|client| state.node(client.node?));
            node.is_some_and(|node| node.status == NodeStatus::Ready)
        };
        covers
            && *revision < state.modified(&Key::Replica(replica.id))
            && (self.expected_until.is_none() || may_return())
    }
}

impl Watchers {
    /// Creates the table from the watches that the leader knows at the monotonic time `now`.
    #[must_use]
    pub fn inherited(watches: Vec<Watch>, now: DurationMs) -> Self {
        Self::of(watches.into_iter().map(|watch| Entry::new(watch, now)).collect())
    }

    fn of(entries: Vec<Entry>) -> Self {
        let mut revisions = BTreeMap::new();
        for Entry { watch, .. } in entries.iter().filter(|entry| entry.expected_until.is_none()) {
            let lowest = revisions.entry(watch.namespace.clone()).or_insert(u64::MAX);
            *lowest = watch.revision.min(*lowest);
        }
        Self { entries, revisions }
    }

    /// Returns the table after the servers in `responded` have reported the watches in `open`, at the monotonic time `now`.
    /// `is_cut_off` returns whether a replica may still run while its agent is out of contact.
    #[must_use]
    pub fn updated(
        &self,
        responded: &BTreeSet<ServerId>,
        open: &[Watch],
        is_cut_off: &dyn Fn(ReplicaId) -> bool,
        now: DurationMs,
    ) -> Self {
        let connected: BTreeSet<_> = open.iter().map(|watch| (&watch.client, &watch.namespace)).collect();
        let mut entries: Vec<Entry> = open.iter().map(|watch| Entry::new(watch.clone(), now)).collect();
        for entry in &self.entries {
            let watch = &entry.watch;
            if connected.contains(&(&watch.client, &watch.namespace)) {
                continue;
            }
            let retention = match responded.contains(&watch.server) {
                true => ENDED_RETENTION,
                false => UNREACHABLE_RETENTION,
            };
            let expected_until = match watch.replica.is_some_and(is_cut_off) {
                true => Some(now + RECONNECT_WAIT_MAX),
                false => entry.expected_until.filter(|until| now < *until),
            };
            if expected_until.is_some() || now < entry.reported_at + retention {
                entries.push(Entry {
                    expected_until,
                    ..entry.clone()
                });
            }
        }
        Self::of(entries)
    }

    /// Iterates over the watches.
    pub fn watches(&self) -> impl Iterator<Item = &Watch> {
        self.entries.iter().map(|entry| &entry.watch)
    }

    /// Returns whether the watchers of a draining replica have been sent its removal.
    #[must_use]
    pub fn status(&self, state: &State, replica: &Replica) -> WatchStatus {
        let is_awaited = |entry: &Entry| entry.expected_until.is_some() && entry.lacks_removal(state, replica);
        let status = match self.revision(replica.namespace.as_str()) {
            _ if self.entries.iter().any(is_awaited) => WatchStatus::Reconnecting,
            None => return WatchStatus::Unwatched,
            Some(revision) if revision < state.modified(&Key::Replica(replica.id)) => WatchStatus::Pending,
            Some(_) => WatchStatus::Sent,
        };
        if has_successor(state, replica) {
            status
        } else {
            WatchStatus::Unwatched
        }
    }

    /// Returns the clients that have not been sent the removal of a draining replica.
    #[must_use]
    pub fn pending_clients(&self, state: &State, replica: &Replica) -> BTreeSet<&str> {
        let pending = self.entries.iter().filter(|entry| entry.lacks_removal(state, replica));
        pending.map(|entry| entry.watch.client.as_str()).collect()
    }

    /// Returns the revision that all watchers of a namespace have been sent, if it has any.
    fn revision(&self, namespace: &str) -> Option<u64> {
        let scopes = ["", namespace].into_iter();
        scopes.filter_map(|scope| self.revisions.get(scope).copied()).min()
    }
}

/// Returns whether a frontend of the replica has an endpoint left. If not, a proxy fails its requests once it knows, and waiting for
/// that would only prolong the outage.
fn has_successor(state: &State, replica: &Replica) -> bool {
    let frontends = state.frontends_of(replica);
    let spec = state.effective_spec(replica);
    let has_no_frontend = spec.is_some_and(|spec| spec.endpoint_mode == EndpointMode::None);
    if has_no_frontend && frontends.is_empty() {
        return false;
    }
    let has_endpoint = |frontend| {
        let mut all = targets(state, frontend).into_iter();
        all.any(|target| target.is_served && target.replica.is_none_or(|other| other.id != replica.id))
    };
    state.replicas_of(replica.service).any(Replica::is_endpoint) || frontends.into_iter().any(has_endpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOTH: [ServerId; 2] = [ServerId(1), ServerId(2)];

    fn watch(server: u64, client: &str, namespace: &str, revision: u64) -> Watch {
        Watch {
            server: ServerId(server),
            client: client.to_string(),
            namespace: namespace.to_string(),
            revision,
            replica: None,
        }
    }

    #[test]
    fn a_namespace_waits_for_its_slowest_watcher_only() {
        let open = [watch(1, "proxy", "shop", 7), watch(2, "other", "shop", 5)];
        let watchers = Watchers::default().updated(&BOTH.into(), &open, &|_| false, DurationMs::ZERO);
        assert_eq!((watchers.revision("shop"), watchers.revision("blog")), (Some(5), None));
        let watchers = watchers.updated(&BOTH.into(), &[watch(1, "all", "", 6)], &|_| false, DurationMs(1));
        assert_eq!(watchers.revision("shop"), Some(5));
        assert_eq!(watchers.revision("blog"), Some(6));
    }

    #[test]
    fn a_client_is_remembered_until_it_reconnects_or_expires() {
        let watchers = Watchers::inherited(vec![watch(1, "proxy", "", 5)], DurationMs::ZERO);
        let after = |responded: &[ServerId], open: &[Watch], seconds| {
            let responded = responded.iter().copied().collect();
            let updated = watchers.updated(&responded, open, &|_| false, DurationMs::secs(seconds));
            updated.revision("shop")
        };
        assert_eq!((after(&BOTH, &[], 4), after(&BOTH, &[], 5)), (Some(5), None));
        let survivor = &BOTH[1..];
        assert_eq!((after(survivor, &[], 59), after(survivor, &[], 60)), (Some(5), None));
        assert_eq!(after(survivor, &[watch(2, "proxy", "", 9)], 1), Some(9));
        assert_eq!(after(survivor, &[watch(2, "other", "", 9)], 1), Some(5));
    }

    #[test]
    fn the_client_of_a_socket_is_expected_for_a_minute_after_its_agent_has_returned() {
        let socket = [Watch {
            replica: Some(ReplicaId(1)),
            ..watch(1, "proxy", "shop", 5)
        }];
        let after = |watchers: &Watchers, open: &[Watch], is_cut_off: bool, seconds| {
            watchers.updated(&BOTH.into(), open, &|_| is_cut_off, DurationMs::secs(seconds))
        };
        let expected = |watchers: Watchers| Vec::from_iter(watchers.entries.iter().map(|entry| entry.expected_until));
        let connected = after(&Watchers::default(), &socket, false, 0);
        assert_eq!(expected(after(&connected, &[], false, 5)), []);
        let cut_off = after(&after(&connected, &[], true, 1), &[], true, 600);
        assert_eq!(cut_off.revision("shop"), None);
        assert_eq!(
            expected(after(&cut_off, &[], false, 659)),
            [Some(DurationMs::secs(660))]
        );
        assert_eq!(expected(after(&cut_off, &[], false, 660)), []);
        assert_eq!(expected(after(&cut_off, &socket, false, 601)), [None]);
    }
}
