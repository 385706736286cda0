//! Decides which established connections a node resets, because their clients would otherwise wait for minutes or use the wrong replica.
//!
//! For example, `db.1` is the primary, and its machine loses power.
//! 1. The lease expires, and `db.1` is listed as lost. Nothing is reset, because the node may return.
//! 2. `db.2` becomes the primary. The connections to `db.1` through the virtual IP and the published ports are reset at once. The others,
//!    such as those to the address of its slot, are reset as soon as its node is found silent.
//! 3. Had `db` had no roles, all connections would have been reset with the replacement of `db.1`, or else after [`LOSS_GRACE`].
//!
//! **Invariant:** a connection to a replica whose node has its lease is reset only if it was meant for the primary.
//!
//! Out of scope: the connections that a lost replica has opened. Ending them would release its locks while it may still run.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::{DurationMs, ServiceId};

use crate::address_counts::claimed_addresses;
use crate::{Plan, as_ipv4};

/// How long after the expiry of its node's lease a replica without a successor keeps its connections. TCP recovers from a shorter
/// partition by itself.
pub const LOSS_GRACE: DurationMs = DurationMs::secs(10);

/// What a node does about a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResetAction {
    /// Ends it at both sides.
    Reset,
    /// Makes the client send a segment, which the server resets if it has forgotten the connection.
    Verify,
}

/// The connections that are due.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResetFilter {
    /// The members of services with a primary, other than that.
    secondaries: BTreeMap<Ipv4Addr, Arc<FrontendAssignment>>,
    /// The replicas that lose all their connections.
    abandoned: BTreeSet<Ipv4Addr>,
    /// The replicas whose node is back, possibly from a reboot.
    returned: BTreeSet<Ipv4Addr>,
}

/// Remembers what earlier plans have caused. A new one catches up on everything that its first plan shows.
#[derive(Debug, Default)]
pub struct ResetSchedule {
    primaries: BTreeMap<ServiceId, Ipv4Addr>,
    /// The last primary of each service that has none now.
    interrupted: BTreeMap<ServiceId, Ipv4Addr>,
    lost: BTreeMap<Ipv4Addr, Loss>,
}

/// The state of the connections to a lost replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// They are reset if its node is silent at this time.
    Awaited { until: DurationMs },
    /// The same, after the wait was cut short because its service has a primary elsewhere.
    Superseded { until: DurationMs },
    /// They have been reset.
    Abandoned,
}

fn primary(frontend: &FrontendAssignment) -> Option<Ipv4Addr> {
    frontend.roles.as_ref()?;
    Some(frontend.endpoints.first()?.address)
}

impl ResetSchedule {
    /// Follows a plan whose rules are in effect, and returns the connections that are due with it.
    pub fn follow(&mut self, plan: &Plan, now: DurationMs) -> ResetFilter {
        let mut filter = ResetFilter::default();
        self.follow_primaries(plan, &mut filter);
        self.follow_losses(plan, now, &mut filter);
        filter
    }

    fn follow_primaries(&mut self, plan: &Plan, filter: &mut ResetFilter) {
        let before = std::mem::take(&mut self.primaries);
        let interrupted = std::mem::take(&mut self.interrupted);
        for frontend in plan.watched.values() {
            let Some(primary) = primary(frontend) else {
                let last = before.get(&frontend.id).or_else(|| interrupted.get(&frontend.id));
                self.interrupted.extend(last.map(|address| (frontend.id, *address)));
                continue;
            };
            // Its machine may have rebooted within its lease, and so without having been lost.
            if interrupted.get(&frontend.id) == Some(&primary) {
                filter.returned.insert(primary);
            }
            self.primaries.insert(frontend.id, primary);
            if before.get(&frontend.id) != Some(&primary) {
                let others = claimed_addresses(frontend)
                    .into_iter()
                    .filter(|address| *address != primary);
                filter
                    .secondaries
                    .extend(others.map(|address| (address, Arc::clone(frontend))));
            }
        }
    }

    fn follow_losses(&mut self, plan: &Plan, now: DurationMs, filter: &mut ResetFilter) {
        let mut listed = BTreeSet::new();
        for frontend in plan.watched.values() {
            for replica in &frontend.lost {
                let address = replica.host.address;
                listed.insert(address);
                let until = now + LOSS_GRACE;
                let loss = self.lost.entry(address).or_insert(Loss::Awaited { until });
                if replica.is_replaced && *loss != Loss::Abandoned {
                    *loss = Loss::Abandoned;
                    filter.abandoned.insert(address);
                } else if matches!(loss, Loss::Awaited { .. }) && primary(frontend).is_some() {
                    *loss = Loss::Superseded { until: now };
                }
            }
        }
        for (address, loss) in self.lost.extract_if(.., |address, _| !listed.contains(address)) {
            if plan.address_ref_counts.get(address) > 0 || plan.ruleset.lb_table.has_target(address) {
                filter.returned.insert(address);
            } else if loss != Loss::Abandoned {
                // It has ended without a report, for example with the removal of its node.
                filter.abandoned.insert(address);
            }
        }
    }

    /// Returns when the next lost replica becomes [overdue](Self::overdue).
    #[must_use]
    pub fn next_deadline(&self) -> Option<DurationMs> {
        self.lost.values().filter_map(|loss| loss.deadline()).min()
    }

    /// Returns the lost replicas whose connections are to be reset if their nodes are silent.
    #[must_use]
    pub fn overdue(&self, now: DurationMs) -> Vec<Ipv4Addr> {
        let is_due = |loss: &Loss| loss.deadline().is_some_and(|until| until <= now);
        let overdue = self.lost.iter().filter(|(_, loss)| is_due(loss));
        overdue.map(|(address, _)| *address).collect()
    }

    /// Gives up the overdue replicas that are silent, and returns their connections. The others still serve, as they do while only the
    /// agent is down, and get another [`LOSS_GRACE`].
    pub fn give_up(&mut self, now: DurationMs, is_silent: impl Fn(Ipv4Addr) -> bool) -> ResetFilter {
        let mut filter = ResetFilter::default();
        for (address, loss) in &mut self.lost {
            match loss {
                Loss::Awaited { until } | Loss::Superseded { until } if *until <= now => {
                    if is_silent(*address) {
                        *loss = Loss::Abandoned;
                        filter.abandoned.insert(*address);
                    } else {
                        *until = now + LOSS_GRACE;
                    }
                }
                Loss::Awaited { .. } | Loss::Superseded { .. } | Loss::Abandoned => {}
            }
        }
        filter
    }
}

impl Loss {
    const fn deadline(self) -> Option<DurationMs> {
        match self {
            Self::Awaited { until } | Self::Superseded { until } => Some(until),
            Self::Abandoned => None,
        }
    }
}

impl ResetFilter {
    /// Returns whether no connection can match.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.secondaries.is_empty() && self.abandoned.is_empty() && self.returned.is_empty()
    }

    /// Returns what to do about a connection that was opened to `destination` and leads to `server`.
    #[must_use]
    pub fn action(&self, plan: &Plan, destination: SocketAddr, server: IpAddr) -> Option<ResetAction> {
        let replica = as_ipv4(server)?;
        let frontend = self.secondaries.get(&replica).filter(|_| destination.ip() != server);
        let is_misdirected = frontend.is_some_and(|frontend| is_entrance(plan, frontend, destination));
        if is_misdirected || self.abandoned.contains(&replica) {
            return Some(ResetAction::Reset);
        }
        self.returned.contains(&replica).then_some(ResetAction::Verify)
    }
}

/// Returns whether a translated destination is a virtual IP or a published port of the frontend.
fn is_entrance(plan: &Plan, frontend: &FrontendAssignment, destination: SocketAddr) -> bool {
    let mut networks = frontend.networks.values();
    let is_virtual = |address: &Ipv4Addr| {
        plan.fixed.contains(address) || plan.vip_ranges.iter().any(|range| range.contains(*address))
    };
    // A slot's address, or the virtual IP of another frontend, may be used with the number of a published port.
    if let Some(address) = as_ipv4(destination.ip()).filter(is_virtual) {
        return networks.any(|network| network.vip == Some(address));
    }
    let mut ports = frontend.ports.iter().chain(frontend.retained_ports());
    networks.any(|network| network.vip_ipv6.map(IpAddr::V6) == Some(destination.ip()))
        || ports.any(|port| port.published == Some(destination.port()))
}
