//! Decides which node answers ARP for each floating address, among the nodes on one link and without the control plane.
//!
//! As in VRRP (RFC 9568), only holders send [heartbeats](Heartbeat). When those of an address stop, its candidates take it in the order
//! that the leader has given them. Each takeover increments the address's epoch, and of two holders the one with the lower epoch yields.
//! While the machine of a silent holder answers ARP, its agent is probably restarting and its rules still serve. The candidates then wait
//! for up to [`RESTART_TIMEOUT`], and answer ARP on its behalf.
//! The new holder passes the packets of connections that it does not know to its predecessor, for as long as that machine answers.
//!
//! **Invariant:** a node listens for [`HOLDER_TIMEOUT`] before it takes an address without a known holder, so one that returns
//! takes nothing back.
//! **Invariant:** a holder that is no longer a candidate keeps the address until it receives its successor's heartbeat.

mod frames;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use gantry_model::NodeId;
use gantry_model::floating_pool::FloatingAddress;

pub use frames::{ARP_ETHER_TYPE, Arp, HEARTBEAT_ETHER_TYPE, Heartbeat, Mac, Station};

/// Interval between heartbeats, and between the calls of [`Election::tick`].
pub const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// The silence after which the first candidate takes over. It spans several heartbeats, because broadcasts get lost.
pub const HOLDER_TIMEOUT: Duration = Duration::from_secs(1);
/// The silence after which a holder's machine is asked whether it is alive. Three requests fit before [`HOLDER_TIMEOUT`].
const HOLDER_PROBE_AFTER: Duration = Duration::from_millis(400);
/// The silence after which the first candidate takes over although that machine answers.
pub const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// How much longer each further candidate waits. It exceeds a tick, so that the heartbeat of the one before arrives in time.
const RANK_DELAY: Duration = Duration::from_millis(300);
/// How long a session must have lasted before the candidates count as current. Its first assignments take time to arrive and apply.
const SESSION_AGE_MIN: Duration = Duration::from_secs(2);
/// Number of ticks for which a takeover is announced by gratuitous ARP.
const ANNOUNCEMENTS: u8 = 5;
/// The silence after which a predecessor is asked whether it is alive.
const PROBE_AFTER: Duration = Duration::from_secs(1);
/// The silence after which it counts as dead. Its connections are then reset, so that their clients reconnect.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(2);
/// How long packets are passed to a predecessor at most.
const FORWARDING_MAX: Duration = Duration::from_secs(3600);

/// One node's view of the floating addresses of one link. Times are those of a monotonic clock.
#[derive(Debug)]
pub struct Election {
    own: Station,
    /// The time since the Unix epoch at which the monotonic clock was zero.
    origin: Duration,
    /// The addresses that the node holds or is a candidate for.
    addresses: BTreeMap<Ipv4Addr, Contest>,
    /// By floating address. An entry outlasts the node's own tenure, because its successor passes packets to this node.
    predecessors: BTreeMap<Ipv4Addr, Predecessor>,
    /// The first tick of the current session with the leader.
    session_since: Option<Duration>,
}

#[derive(Debug)]
struct Contest {
    candidates: Vec<NodeId>,
    /// The highest epoch seen.
    epoch: u32,
    role: Role,
    /// The highest sequence number from each node.
    sequences: BTreeMap<NodeId, u64>,
}

#[derive(Debug)]
enum Role {
    Holder {
        /// The remaining gratuitous ARP requests.
        announcements: u8,
    },
    Backup {
        /// The sender of the last heartbeat.
        holder: Option<Station>,
        /// When that arrived, or when listening began.
        received_at: Duration,
        /// When its machine last sent anything.
        seen_at: Duration,
        /// Since when that holder has not been a candidate.
        replaceable_since: Option<Duration>,
    },
}

#[derive(Debug)]
struct Predecessor {
    source: Ipv4Addr,
    since: Duration,
    seen_at: Duration,
}

/// What to send after a tick, once [`Election::predecessors`] is in effect.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Messages {
    /// The heartbeat, if the node holds an address.
    pub heartbeat: Option<Heartbeat>,
    /// The addresses to announce by gratuitous ARP.
    pub announced: Vec<Ipv4Addr>,
    /// The predecessors and silent holders to send an ARP request to. Their kernel answers it even while their agent restarts.
    pub probed: BTreeSet<Ipv4Addr>,
}

impl Role {
    const fn backup(holder: Option<Station>, now: Duration) -> Self {
        Self::Backup {
            holder,
            received_at: now,
            seen_at: now,
            replaceable_since: None,
        }
    }
}

impl Contest {
    const fn is_held(&self) -> bool {
        matches!(self.role, Role::Holder { .. })
    }
}

impl Election {
    /// Creates the view of a node. `origin` is the time since the Unix epoch at which the monotonic clock was zero.
    #[must_use]
    pub const fn new(own: Station, origin: Duration) -> Self {
        Self {
            own,
            origin,
            addresses: BTreeMap::new(),
            predecessors: BTreeMap::new(),
            session_since: None,
        }
    }

    /// Sets the floating addresses of the link. Any other is released at once.
    pub fn assign<'a>(&mut self, assigned: impl IntoIterator<Item = &'a FloatingAddress>, now: Duration) {
        let mut known = std::mem::take(&mut self.addresses);
        let mut predecessors = std::mem::take(&mut self.predecessors);
        for floating in assigned {
            let address = floating.address;
            self.predecessors.extend(predecessors.remove_entry(&address));
            let mut contest = known.remove(&address).unwrap_or_else(|| Contest {
                candidates: Vec::new(),
                epoch: 0,
                role: Role::backup(None, now),
                sequences: BTreeMap::new(),
            });
            contest.candidates.clone_from(&floating.candidates);
            if contest.is_held() || contest.candidates.contains(&self.own.node) {
                self.addresses.insert(address, contest);
            }
        }
    }

    /// Processes an authenticated heartbeat.
    pub fn receive(&mut self, heartbeat: &Heartbeat, now: Duration) {
        let sender = heartbeat.sender;
        if sender.node == self.own.node {
            return;
        }
        for (address, epoch) in &heartbeat.held {
            let Some(contest) = self.addresses.get_mut(address) else {
                continue;
            };
            let latest = contest.sequences.entry(sender.node).or_default();
            if heartbeat.sequence <= *latest {
                continue;
            }
            *latest = heartbeat.sequence;
            let is_outranked = (*epoch, sender.node) > (contest.epoch, self.own.node);
            contest.epoch = contest.epoch.max(*epoch);
            match &mut contest.role {
                // Some clients may have resolved the address to the rival, and some may have connected to it.
                Role::Holder { announcements } if !is_outranked => {
                    *announcements = ANNOUNCEMENTS;
                    self.predecessors.entry(*address).or_insert(Predecessor {
                        source: sender.source,
                        since: now,
                        seen_at: now,
                    });
                }
                Role::Backup {
                    holder,
                    received_at,
                    seen_at,
                    ..
                } if *holder == Some(sender) => {
                    *received_at = now;
                    *seen_at = now;
                }
                Role::Holder { .. } | Role::Backup { .. } => {
                    contest.role = Role::backup(Some(sender), now);
                    // The two would pass unknown packets back and forth.
                    self.predecessors
                        .retain(|other, predecessor| other != address || predecessor.source != sender.source);
                }
            }
        }
    }

    /// Records that the machine with this address has sent an ARP packet.
    pub fn see(&mut self, source: Ipv4Addr, now: Duration) {
        for predecessor in self
            .predecessors
            .values_mut()
            .filter(|predecessor| predecessor.source == source)
        {
            predecessor.seen_at = now;
        }
        for contest in self.addresses.values_mut() {
            if let Role::Backup {
                holder: Some(holder),
                seen_at,
                ..
            } = &mut contest.role
                && holder.source == source
            {
                *seen_at = now;
            }
        }
    }

    /// Takes the addresses that are due. Only a node that `has_session` with the leader replaces a live holder, because the candidates
    /// that any other knows may be outdated.
    pub fn tick(&mut self, now: Duration, has_session: bool) -> Messages {
        self.predecessors.retain(|_, predecessor| {
            now < predecessor.seen_at + PREDECESSOR_TIMEOUT && now < predecessor.since + FORWARDING_MAX
        });
        self.session_since = has_session.then_some(self.session_since.unwrap_or(now));
        self.take_due(now);
        let mut messages = Messages::default();
        let mut held = Vec::new();
        for (address, contest) in &mut self.addresses {
            match &mut contest.role {
                Role::Holder { announcements } => {
                    held.push((*address, contest.epoch));
                    messages.announced.extend((*announcements > 0).then_some(*address));
                    *announcements = announcements.saturating_sub(1);
                }
                Role::Backup {
                    holder, received_at, ..
                } => {
                    let silent = holder.filter(|_| now >= *received_at + HOLDER_PROBE_AFTER);
                    messages.probed.extend(silent.map(|holder| holder.source));
                }
            }
        }
        messages.heartbeat = (!held.is_empty()).then_some(Heartbeat {
            sender: self.own,
            sequence: (self.origin + now).as_millis() as u64,
            held,
        });
        let silent = self
            .predecessors
            .values()
            .filter(|predecessor| now >= predecessor.seen_at + PROBE_AFTER);
        messages.probed.extend(silent.map(|predecessor| predecessor.source));
        messages
    }

    fn take_due(&mut self, now: Duration) {
        let node = self.own.node;
        let is_current = self.session_since.is_some_and(|since| now >= since + SESSION_AGE_MIN);
        for (address, contest) in &mut self.addresses {
            let Role::Backup {
                holder,
                received_at,
                seen_at,
                replaceable_since,
            } = &mut contest.role
            else {
                continue;
            };
            let current = holder.map(|holder| holder.node);
            let mut others = contest.candidates.iter().filter(|id| Some(**id) != current);
            let Some(rank) = others.position(|id| *id == node) else {
                continue;
            };
            let is_replaceable = is_current && current.is_some_and(|id| !contest.candidates.contains(&id));
            *replaceable_since = is_replaceable.then_some(replaceable_since.unwrap_or(now));
            let timeout_at = (*seen_at + HOLDER_TIMEOUT).min(*received_at + RESTART_TIMEOUT);
            let due_at = replaceable_since.map_or(timeout_at, |since| since.min(timeout_at));
            if now < due_at + RANK_DELAY * rank as u32 {
                continue;
            }
            if let Some(Station { source, .. }) = *holder {
                // A holder that has timed out is probed at once.
                let seen_at = now.saturating_sub(PROBE_AFTER).max(*seen_at);
                self.predecessors.insert(
                    *address,
                    Predecessor {
                        source,
                        since: now,
                        seen_at,
                    },
                );
            }
            contest.epoch = contest.epoch.saturating_add(1);
            contest.role = Role::Holder {
                announcements: ANNOUNCEMENTS,
            };
        }
    }

    /// Returns the Ethernet address with which the node answers ARP for an address: its own, or that of a holder whose agent is silent.
    #[must_use]
    pub fn answer(&self, address: Ipv4Addr) -> Option<Mac> {
        match self.addresses.get(&address)?.role {
            Role::Holder { .. } => Some(self.own.mac),
            Role::Backup {
                holder,
                received_at,
                seen_at,
                ..
            } => holder
                .filter(|_| seen_at >= received_at + HOLDER_PROBE_AFTER)
                .map(|holder| holder.mac),
        }
    }

    /// Returns whether the node has the address.
    #[must_use]
    pub fn holds(&self, address: Ipv4Addr) -> bool {
        self.addresses.get(&address).is_some_and(Contest::is_held)
    }

    /// Iterates over the addresses that the node holds.
    pub fn held(&self) -> impl Iterator<Item = Ipv4Addr> + '_ {
        self.addresses.keys().copied().filter(|address| self.holds(*address))
    }

    /// Iterates over the floating addresses whose unknown connections belong to another node, each with that node's address.
    pub fn predecessors(&self) -> impl Iterator<Item = (Ipv4Addr, Ipv4Addr)> + '_ {
        self.predecessors
            .iter()
            .map(|(address, predecessor)| (*address, predecessor.source))
    }

    /// Returns whether the node has no part in any address.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.addresses.is_empty() && self.predecessors.is_empty()
    }
}

/// Renders the table that passes TCP packets without a conntrack entry to the predecessor, which replies to the client directly. It
/// replaces any table of that name. The entries also expire without an agent.
#[must_use]
pub fn render_handover(predecessors: &BTreeMap<Ipv4Addr, Ipv4Addr>, table: &str) -> String {
    let removal = format!("add table ip {table}\ndelete table ip {table}\n");
    if predecessors.is_empty() {
        return removal;
    }
    let timeout_s = FORWARDING_MAX.as_secs();
    let elements = predecessors
        .iter()
        .map(|(address, source)| format!("{address} timeout {timeout_s}s : {source}"));
    let elements = elements.collect::<Vec<_>>().join(", ");
    // The chain is between conntrack and NAT. `dup` decrements the TTL without checking it.
    format!(
        "{removal}add table ip {table}\n\
         add map ip {table} predecessors {{ type ipv4_addr : ipv4_addr; flags timeout; }}\n\
         add element ip {table} predecessors {{ {elements} }}\n\
         add chain ip {table} unknown {{ type filter hook prerouting priority -160; policy accept; }}\n\
         add rule ip {table} unknown ct state new,invalid tcp flags & syn == 0 ip ttl > 1 iifname != \"gv*\" iifname != \"gl*\" \
         dup to ip daddr map @predecessors drop\n"
    )
}
