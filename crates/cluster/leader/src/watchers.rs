//! Tracks the clients that watch endpoints through the Kubernetes API or a Docker socket on any server, and the state revision that each has been sent.
//!
//! Such a client may be a proxy that connects to replicas directly, so a drain waits for it as it does for the nodes.
//!
//! **Invariant:** a client is remembered for a while after its watch or its server has gone, because it keeps routing to what it knew
//! until it has reconnected. This is not stored; the leader passes it on to the other servers, for the case of a failover.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::Replica;
use gantry_model::spec::EndpointMode;
use gantry_model::{DurationMs, ServerId};
use gantry_reconcile::WatchStatus;
use gantry_state::{Key, State};

use crate::dispatch::targets;

/// How long a client is remembered after its watch has ended. client-go opens the next at once, or within 2 s after an error.
const ENDED_RETENTION: DurationMs = DurationMs::secs(5);

/// The same while its server does not respond. client-go notices a connection that is silently lost after 45 s.
const UNREACHABLE_RETENTION: DurationMs = DurationMs::secs(60);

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
}

/// The known watches of the cluster.
#[derive(Debug, Default)]
pub struct Watchers {
    /// Each with the monotonic time at which it was last reported.
    watches: Vec<(Watch, DurationMs)>,
    /// The lowest revision of the watches of each namespace, and of those of all namespaces under the empty name.
    revisions: BTreeMap<String, u64>,
}

impl Watchers {
    /// Creates the table from the watches that the leader knows at the monotonic time `now`.
    #[must_use]
    pub fn inherited(watches: Vec<Watch>, now: DurationMs) -> Self {
        Self::of(watches.into_iter().map(|watch| (watch, now)).collect())
    }

    fn of(watches: Vec<(Watch, DurationMs)>) -> Self {
        let mut revisions = BTreeMap::new();
        for (watch, _) in &watches {
            let lowest = revisions.entry(watch.namespace.clone()).or_insert(u64::MAX);
            *lowest = watch.revision.min(*lowest);
        }
        Self { watches, revisions }
    }

    /// Returns the table after the servers in `responded` have reported the watches in `open`, at the monotonic time `now`.
    #[must_use]
    pub fn updated(&self, responded: &BTreeSet<ServerId>, open: &[Watch], now: DurationMs) -> Self {
        let connected: BTreeSet<_> = open.iter().map(|watch| (&watch.client, &watch.namespace)).collect();
        let may_return = |(watch, reported_at): &&(Watch, DurationMs)| {
            let retention = match responded.contains(&watch.server) {
                true => ENDED_RETENTION,
                false => UNREACHABLE_RETENTION,
            };
            now < *reported_at + retention && !connected.contains(&(&watch.client, &watch.namespace))
        };
        let remembered = self.watches.iter().filter(may_return).cloned();
        let reported = open.iter().map(|watch| (watch.clone(), now));
        Self::of(remembered.chain(reported).collect())
    }

    /// Iterates over the watches.
    pub fn watches(&self) -> impl Iterator<Item = &Watch> {
        self.watches.iter().map(|(watch, _)| watch)
    }

    /// Returns whether the watchers of a draining replica have been sent its removal.
    #[must_use]
    pub fn status(&self, state: &State, replica: &Replica) -> WatchStatus {
        let revision = self.revision(replica.namespace.as_str());
        match revision.filter(|_| has_successor(state, replica)) {
            None => WatchStatus::Unwatched,
            Some(revision) if revision < state.modified(&Key::Replica(replica.id)) => WatchStatus::Pending,
            Some(_) => WatchStatus::Sent,
        }
    }

    /// Returns the clients that have not been sent the removal of a draining replica.
    #[must_use]
    pub fn pending_clients(&self, state: &State, replica: &Replica) -> BTreeSet<&str> {
        let removal = state.modified(&Key::Replica(replica.id));
        let covers = |watch: &&Watch| watch.namespace.is_empty() || watch.namespace == replica.namespace.as_str();
        let pending = self.watches().filter(covers).filter(|watch| watch.revision < removal);
        pending.map(|watch| watch.client.as_str()).collect()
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
    let revision = state.revision_of(replica.service, replica.revision);
    let has_no_frontend = revision.is_some_and(|revision| revision.spec.endpoint_mode == EndpointMode::None);
    if has_no_frontend && frontends.is_empty() {
        return false;
    }
    let has_endpoint = |frontend| targets(state, frontend).iter().any(|target| target.is_served);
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
        }
    }

    #[test]
    fn a_namespace_waits_for_its_slowest_watcher_only() {
        let open = [watch(1, "proxy", "shop", 7), watch(2, "other", "shop", 5)];
        let watchers = Watchers::default().updated(&BOTH.into(), &open, DurationMs::ZERO);
        assert_eq!((watchers.revision("shop"), watchers.revision("blog")), (Some(5), None));
        let watchers = watchers.updated(&BOTH.into(), &[watch(1, "all", "", 6)], DurationMs(1));
        assert_eq!(watchers.revision("shop"), Some(5));
        assert_eq!(watchers.revision("blog"), Some(6));
    }

    #[test]
    fn a_client_is_remembered_until_it_reconnects_or_expires() {
        let watchers = Watchers::inherited(vec![watch(1, "proxy", "", 5)], DurationMs::ZERO);
        let after = |responded: &[ServerId], open: &[Watch], seconds| {
            let responded = responded.iter().copied().collect();
            let updated = watchers.updated(&responded, open, DurationMs::secs(seconds));
            updated.revision("shop")
        };
        assert_eq!((after(&BOTH, &[], 4), after(&BOTH, &[], 5)), (Some(5), None));
        let survivor = &BOTH[1..];
        assert_eq!((after(survivor, &[], 59), after(survivor, &[], 60)), (Some(5), None));
        assert_eq!(after(survivor, &[watch(2, "proxy", "", 9)], 1), Some(9));
        assert_eq!(after(survivor, &[watch(2, "other", "", 9)], 1), Some(5));
    }
}
