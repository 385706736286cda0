//! A worker's view of the routing table: each route's upstreams and the load balancing among them.

use std::cell::Cell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use gantry_dialer::Dialer;
use gantry_model::ReplicaId;
use gantry_model::spec::UpstreamProtocol;

use crate::stats::RouteStats;
use crate::table::{Route, Table};
use crate::upstream::Upstream;

/// Identifies an upstream.
pub(crate) type UpstreamKey = (ReplicaId, SocketAddr, UpstreamProtocol, Option<String>);

/// A table with the counters of its routes, in the same order.
#[derive(Debug, Clone, Default)]
pub(crate) struct TableWithStats {
    pub(crate) table: Arc<Table>,
    pub(crate) stats: Arc<Vec<Arc<RouteStats>>>,
}

/// The routing state of one worker.
#[derive(Default)]
pub(crate) struct Routing {
    table: TableWithStats,
    balancers: Vec<Balancer>,
}

/// A matched route.
#[derive(Clone, Copy)]
pub(crate) struct MatchedRoute<'a> {
    pub(crate) route: &'a Route,
    pub(crate) balancer: &'a Balancer,
    pub(crate) stats: &'a Arc<RouteStats>,
}

/// The load balancer of a route.
pub(crate) struct Balancer {
    upstreams: Vec<(Rc<Upstream>, bool)>,
    canary_percent: Option<u32>,
    /// The round-robin position.
    cursor: Cell<usize>,
    /// Accumulated canary credit, in percent of a request.
    canary_credit: Cell<u32>,
}

/// The input of backend selection.
#[derive(Default, Clone, Copy)]
pub(crate) struct BackendHint<'a> {
    /// The replica from the client's sticky cookie.
    pub(crate) sticky: Option<ReplicaId>,
    /// Replicas that have already been tried.
    pub(crate) tried: &'a [ReplicaId],
    pub(crate) now_us: u64,
}

impl Routing {
    /// Builds the routing state for a table, reusing existing upstreams. Upstreams that are not in the table are
    /// retired.
    pub(crate) fn new(table: TableWithStats, upstreams: &mut HashMap<UpstreamKey, Rc<Upstream>>) -> Self {
        let mut kept = HashMap::new();
        let policy = Arc::new(table.table.address_policy.clone());
        let balancers = table.table.routes().iter().map(|route| {
            let of_route = route.backends.iter().map(|backend| {
                let key = (
                    backend.replica,
                    backend.address,
                    route.rule.protocol,
                    route.external_name.clone(),
                );
                let upstream = kept.entry(key).or_insert_with_key(|key| {
                    let fresh = || Rc::new(Upstream::new(*backend, route.rule.protocol));
                    upstreams.remove(key).unwrap_or_else(fresh)
                });
                if let Some(name) = &route.external_name {
                    let policy = Arc::clone(&policy);
                    upstream.set_external(name, Dialer::restricted(move || Option::clone(&policy)));
                }
                (Rc::clone(upstream), backend.is_canary)
            });
            Balancer {
                upstreams: of_route.collect(),
                canary_percent: route.canary_percent,
                cursor: Cell::new(0),
                canary_credit: Cell::new(0),
            }
        });
        let balancers = balancers.collect();
        upstreams.drain().for_each(|(_, upstream)| upstream.retire());
        *upstreams = kept;
        Self { table, balancers }
    }

    /// Returns the response to an ACME challenge request.
    pub(crate) fn challenge(&self, host: &str, path: &str) -> Option<&str> {
        self.table.table.challenge(host, path)
    }

    /// Finds the route for a host and path.
    pub(crate) fn find(&self, host: &str, path: &str) -> Option<MatchedRoute<'_>> {
        let index = self.table.table.find(host, path)?;
        Some(MatchedRoute {
            route: self.table.table.routes().get(index)?,
            balancer: self.balancers.get(index)?,
            stats: self.table.stats.get(index)?,
        })
    }
}

impl Balancer {
    /// Picks the client's sticky replica, or else the less loaded of the next two in round-robin order. Replicas that
    /// were already tried are skipped, and those in cooldown come last.
    pub(crate) fn pick(&self, hint: BackendHint<'_>) -> Option<Rc<Upstream>> {
        let untried = |upstream: &Upstream| !hint.tried.contains(&upstream.replica());
        if let Some(sticky) = hint.sticky {
            let own = self.upstreams.iter().find(|(upstream, _)| upstream.replica() == sticky);
            if let Some((own, _)) = own.filter(|(own, _)| untried(own) && !own.is_cooling_down(hint.now_us)) {
                return Some(Rc::clone(own));
            }
        }
        let group = if hint.tried.is_empty() { self.group() } else { None };
        let first = self.cursor.get();
        self.cursor.set(first.wrapping_add(1));
        let mut best: Option<(bool, u32, &Rc<Upstream>)> = None;
        let mut available = 0;
        for offset in 0..self.upstreams.len() {
            let index = first.wrapping_add(offset) % self.upstreams.len();
            let Some((upstream, is_canary)) = self.upstreams.get(index) else {
                break;
            };
            if group.is_some_and(|group| group != *is_canary) || !untried(upstream) {
                continue;
            }
            let rank = (upstream.is_cooling_down(hint.now_us), upstream.in_flight());
            if best.is_none_or(|(cooling_down, in_flight, _)| rank < (cooling_down, in_flight)) {
                best = Some((rank.0, rank.1, upstream));
            }
            available += u32::from(!rank.0);
            if available == 2 {
                break;
            }
        }
        best.map(|(_, _, upstream)| Rc::clone(upstream))
    }

    /// Returns whether the next request goes to a canary, or `None` if there is no traffic split.
    fn group(&self) -> Option<bool> {
        let percent = self.canary_percent?;
        let canaries = self.upstreams.iter().filter(|(_, is_canary)| *is_canary).count();
        if canaries == 0 || canaries == self.upstreams.len() {
            return None;
        }
        let canary_credit = self.canary_credit.get() + percent.min(100);
        self.canary_credit.set(canary_credit % 100);
        Some(canary_credit >= 100)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Backend;

    fn balancer(canary_percent: Option<u32>, backends: &[(u64, bool)]) -> Balancer {
        let upstream = |(id, is_canary): &(u64, bool)| {
            let backend = Backend {
                replica: ReplicaId(*id),
                address: ([10, 0, 0, 1], 80).into(),
                is_canary: *is_canary,
            };
            (Rc::new(Upstream::new(backend, UpstreamProtocol::Http)), *is_canary)
        };
        Balancer {
            upstreams: backends.iter().map(upstream).collect(),
            canary_percent,
            cursor: Cell::new(0),
            canary_credit: Cell::new(0),
        }
    }

    fn picks(balancer: &Balancer, hint: BackendHint<'_>, times: usize) -> HashMap<u64, usize> {
        let mut counts = HashMap::new();
        for _ in 0..times {
            if let Some(upstream) = balancer.pick(hint) {
                *counts.entry(upstream.replica().0).or_default() += 1;
            }
        }
        counts
    }

    #[test]
    fn requests_are_spread_evenly() {
        let counts = picks(
            &balancer(None, &[(1, false), (2, false), (3, false)]),
            BackendHint::default(),
            30,
        );
        assert_eq!(counts, HashMap::from([(1, 10), (2, 10), (3, 10)]));
    }

    #[test]
    fn canary_share_is_independent_of_replica_count() {
        let half = balancer(Some(5), &[(1, false), (2, true)]);
        assert_eq!(
            picks(&half, BackendHint::default(), 200),
            HashMap::from([(1, 190), (2, 10)])
        );
        let only_canary = balancer(Some(5), &[(2, true)]);
        assert_eq!(
            picks(&only_canary, BackendHint::default(), 10),
            HashMap::from([(2, 10)])
        );
        let none = balancer(Some(5), &[(1, false)]);
        assert_eq!(picks(&none, BackendHint::default(), 10), HashMap::from([(1, 10)]));
    }

    #[test]
    fn sticky_replica_is_used_while_available() {
        let three = balancer(None, &[(1, false), (2, false), (3, false)]);
        let hint = BackendHint {
            sticky: Some(ReplicaId(2)),
            ..BackendHint::default()
        };
        assert_eq!(picks(&three, hint, 9), HashMap::from([(2, 9)]));
        let tried = [ReplicaId(2)];
        assert!(!picks(&three, BackendHint { tried: &tried, ..hint }, 9).contains_key(&2));
        let gone = BackendHint {
            sticky: Some(ReplicaId(9)),
            ..BackendHint::default()
        };
        assert_eq!(picks(&three, gone, 9).len(), 3);
    }

    #[test]
    fn prefers_idle_over_busy_over_cooling_down() {
        let three = balancer(None, &[(1, false), (2, false), (3, false)]);
        three.upstreams[0].0.cool_down_until(10);
        assert!(!picks(&three, BackendHint::default(), 9).contains_key(&1));
        for (upstream, _) in &three.upstreams {
            upstream.cool_down_until(10);
        }
        assert_eq!(
            picks(&three, BackendHint::default(), 9).values().sum::<usize>(),
            9,
            "a replica in cooldown is better than none"
        );
        let lease = crate::upstream::Lease::new(Rc::clone(&three.upstreams[1].0), Rc::new(|| 0), 1);
        let now = BackendHint {
            now_us: 10,
            ..BackendHint::default()
        };
        assert!(!picks(&three, now, 9).contains_key(&2));
        drop(lease);
        assert!(picks(&three, now, 9).contains_key(&2));
        let tried = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];
        assert!(three.pick(BackendHint { tried: &tried, ..now }).is_none());
    }
}
