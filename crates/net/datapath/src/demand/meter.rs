//! Counts the connections that this node has translated: new ones from counters in the rules, and open ones from conntrack.
//!
//! Only the entry node translates a connection, so each is counted once, and none that goes directly to a replica's address.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::demand::Flow;
use gantry_model::spec::Protocol;
use gantry_model::{DurationMs, ReplicaId, ServiceId};
use gantry_netplan::{ARRIVALS_SET, LocalClients, METER_TIMEOUT_S, UDP_TIMEOUTS_S, as_ipv4};
use rtnetlink::packet_core::NLM_F_DUMP;
use rtnetlink::sys::Socket;

use super::thread_cpu_time;
use crate::netlink::{self, attribute};
use crate::nft_netlink::{Attributes, REQUEST};
use crate::set_counters;

/// The pause between two scans of the conntrack table, as a multiple of the CPU time of the first: they take 2 % of a core.
const SCAN_PAUSE_FACTOR: u32 = 50;
/// The longest such pause.
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(10);
/// A UDP flow is in use if it has had a packet since the previous scan, or this recently.
const UDP_RECENT: Duration = Duration::from_secs(2);

// linux/netfilter/nfnetlink_conntrack.h and nf_conntrack_common.h.
const CONNTRACK_GET: u16 = 1 << 8 | 1;
const STATUS: u16 = 3;
const STATUS_MASK: u16 = 26;
const STATUS_DNAT: u32 = 1 << 5;
/// The TCP states from `ESTABLISHED` to `CLOSE_WAIT`, in which one side can still send.
const TCP_OPEN: std::ops::RangeInclusive<u8> = 3..=5;

/// The counters of [`ARRIVALS_SET`], by client and endpoint.
type Counters = BTreeMap<(IpAddr, IpAddr), u64>;

/// The replicas and clients of one measurement.
pub(super) struct Scope {
    /// The frontend of each replica whose connections count.
    pub(super) replicas: BTreeMap<Ipv4Addr, ServiceId>,
    pub(super) clients: LocalClients,
    /// Whether the count of open connections has to be a new one.
    pub(super) needs_scan: bool,
}

/// What one measurement needs to know of the previous ones.
#[derive(Default)]
pub(super) struct Meter {
    /// The last two readings, the later one first. A dump can miss an element while others expire.
    counters: [Counters; 2],
    read_at: Option<DurationMs>,
    active: BTreeMap<ServiceId, u32>,
    scanned_at: DurationMs,
    scan_pause: Duration,
    /// Whether the last scan has found no connection, and none has arrived since.
    is_quiet: bool,
    /// The local replica that has opened each connection, by conntrack ID.
    openers: BTreeMap<u32, ReplicaId>,
}

/// A conntrack entry with a translated destination.
struct Entry {
    id: u32,
    client: IpAddr,
    endpoint: IpAddr,
    protocol: Protocol,
    tcp_state: Option<u8>,
    /// The time until it expires.
    remaining_s: u32,
}

impl Scope {
    /// Returns the frontend for which a connection is demand.
    fn frontend(&self, client: Option<Ipv4Addr>, endpoint: IpAddr) -> Option<ServiceId> {
        let frontend = self.replicas.get(&as_ipv4(endpoint)?)?;
        let is_own = client.is_some_and(|client| self.replicas.get(&client) == Some(frontend));
        (!is_own).then_some(*frontend)
    }
}

impl Meter {
    /// Returns the connections that have arrived since the previous call, and those that are open.
    pub(super) fn measure(
        &mut self,
        socket: &Socket,
        table: &str,
        scope: &Scope,
    ) -> io::Result<BTreeMap<ServiceId, Flow>> {
        let now = System.monotonic();
        let mut flows = self.count_arrivals(read_counters(socket, table)?, scope, now);
        self.is_quiet &= flows.is_empty() && !scope.needs_scan;
        let elapsed = Duration::from_millis(now.0.saturating_sub(self.scanned_at.0));
        if scope.needs_scan || (!self.is_quiet && elapsed >= self.scan_pause) {
            let started = thread_cpu_time();
            self.scan(socket, scope, elapsed.clamp(UDP_RECENT, SCAN_PAUSE_MAX + UDP_RECENT))?;
            self.scanned_at = now;
            self.scan_pause = (thread_cpu_time().saturating_sub(started) * SCAN_PAUSE_FACTOR).min(SCAN_PAUSE_MAX);
        }
        for (frontend, active) in &self.active {
            flows.entry(*frontend).or_default().active = *active;
        }
        Ok(flows)
    }

    /// Records a connection that the rules do not count.
    pub(super) const fn expect_connections(&mut self) {
        self.is_quiet = false;
    }

    fn count_arrivals(&mut self, counters: Counters, scope: &Scope, now: DurationMs) -> BTreeMap<ServiceId, Flow> {
        let is_recent = |read_at: DurationMs| now.0.saturating_sub(read_at.0) < DurationMs::secs(METER_TIMEOUT_S).0;
        let has_baseline = self.read_at.replace(now).is_some_and(is_recent);
        let mut flows: BTreeMap<ServiceId, Flow> = BTreeMap::new();
        for (key @ (client, endpoint), count) in &counters {
            let before = self.counters.iter().find_map(|earlier| earlier.get(key));
            let arrived = match has_baseline {
                // A counter starts again when the table is replaced.
                true => count.checked_sub(before.copied().unwrap_or(0)).unwrap_or(*count),
                // It may have been counting for days.
                false => 1,
            };
            let client = as_ipv4(*client).filter(|_| client != endpoint);
            if let Some(frontend) = scope.frontend(client, *endpoint).filter(|_| arrived > 0) {
                flows.entry(frontend).or_default().arrived += arrived;
            }
        }
        self.counters.swap(0, 1);
        self.counters[0] = counters;
        flows
    }

    fn scan(&mut self, socket: &Socket, scope: &Scope, udp_recent: Duration) -> io::Result<()> {
        let mut active = BTreeMap::new();
        let mut openers = BTreeMap::new();
        let mut is_quiet = true;
        // Kernels before 5.15 ignore the filter.
        let filter = Attributes::default()
            .number(STATUS, STATUS_DNAT)
            .number(STATUS_MASK, STATUS_DNAT);
        let request = filter.message(CONNTRACK_GET, REQUEST | NLM_F_DUMP, (0, 0));
        netlink::dump(socket, &request, |attributes| {
            let Some(entry) = Entry::parse(attributes) else { return };
            let client = as_ipv4(entry.client);
            let Some(frontend) = scope.frontend(client, entry.endpoint) else {
                return;
            };
            let gateway = scope.clients.gateway;
            // The entries of a replica that was removed without closing its connections stay for days, and its address is reused.
            if let Some(client) = client.filter(|client| gateway.subnet.contains(*client) && *client != gateway.address)
            {
                let owner = scope.clients.replicas.get(&client);
                let opener = self.openers.get(&entry.id).or(owner);
                openers.extend(opener.map(|opener| (entry.id, *opener)));
                if owner.is_none() || owner != opener {
                    return;
                }
            }
            is_quiet = false;
            if entry.is_open(udp_recent) {
                *active.entry(frontend).or_default() += 1;
            }
        })?;
        self.active = active;
        self.openers = openers;
        self.is_quiet = is_quiet;
        Ok(())
    }
}

impl Entry {
    fn parse(attributes: &[u8]) -> Option<Self> {
        const ORIGINAL: u16 = 1;
        const REPLY: u16 = 2;
        const PROTOCOL_INFO: u16 = 4;
        const TIMEOUT: u16 = 7;
        const ID: u16 = 12;
        if netlink::number(attributes, STATUS)? & STATUS_DNAT == 0 {
            return None;
        }
        let source = |direction| {
            let addresses = netlink::nested(attributes, &[direction, 1])?;
            netlink::address(attribute(addresses, 1).or_else(|| attribute(addresses, 3))?)
        };
        Some(Self {
            id: netlink::number(attributes, ID)?,
            client: source(ORIGINAL)?,
            endpoint: source(REPLY)?,
            protocol: netlink::protocol(*netlink::nested(attributes, &[ORIGINAL, 2, 1])?.first()?)?,
            tcp_state: netlink::nested(attributes, &[PROTOCOL_INFO, 1, 1]).and_then(|state| state.first().copied()),
            remaining_s: netlink::number(attributes, TIMEOUT)?,
        })
    }

    fn is_open(&self, udp_recent: Duration) -> bool {
        match self.protocol {
            Protocol::Tcp => self.tcp_state.is_some_and(|state| TCP_OPEN.contains(&state)),
            // Each packet restarts the timeout.
            Protocol::Udp => UDP_TIMEOUTS_S
                .iter()
                .find_map(|timeout| timeout.checked_sub(self.remaining_s))
                .is_some_and(|idle_s| u64::from(idle_s) <= udp_recent.as_secs() + 1),
        }
    }
}

fn read_counters(socket: &Socket, table: &str) -> io::Result<Counters> {
    let mut counters = Counters::new();
    set_counters::read(socket, table, ARRIVALS_SET, |key, packets| {
        let (client, endpoint) = key.split_at(key.len() / 2);
        let addresses = netlink::address(client).zip(netlink::address(endpoint));
        counters.extend(addresses.map(|addresses| (addresses, packets)));
    })?;
    Ok(counters)
}
