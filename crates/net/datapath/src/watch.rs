//! Detects external changes to the kernel state that the datapath created.
//!
//! Two netlink sockets subscribe to nftables events and to link, address, route and sysctl events. An event only causes a check,
//! which compares the kernel's state with the desired one and writes what differs. The datapath's own changes to its tables are
//! recognized by their ruleset generation, which is recorded on commit, and need no check.
//!
//! **Invariant:** a lost event causes a check, like any other, and never a repair by itself.
//! **Invariant:** a check that finds no drift causes no event, so repairs end when external changes do.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_env::{Env, System};
use gantry_model::DurationMs;
use rtnetlink::packet_core::NLM_F_REQUEST;
use rtnetlink::sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, Socket, TokioSocket};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::NetworkError;
use crate::link_events::LinkFilter;
use crate::netfilter::Netfilter;
use crate::netlink::{attribute, encode, messages};
use crate::node::is_foreign;
use crate::repair_backoff::RepairBackoff;

// linux/rtnetlink.h, linux/netfilter/nfnetlink.h, linux/netfilter/nf_tables.h.
const GROUP_LINK: u32 = 1;
const GROUP_IPV4_ADDRESS: u32 = 5;
const GROUP_IPV4_ROUTE: u32 = 7;
const GROUP_IPV4_RULE: u32 = 8;
const GROUP_IPV6_ADDRESS: u32 = 9;
const GROUP_IPV6_ROUTE: u32 = 11;
const GROUP_IPV6_RULE: u32 = 19;
const GROUP_IPV4_SYSCTL: u32 = 24;
const GROUP_NFTABLES: u32 = 7;
/// `nfgenmsg`
const NETFILTER_HEADER_LENGTH: usize = 4;
const SUBSYSTEM_NFTABLES: u16 = 10;
/// Message types for tables, chains and rules. Those for sets follow.
const RULE_MESSAGES: std::ops::RangeInclusive<u16> = SUBSYSTEM_NFTABLES << 8..=SUBSYSTEM_NFTABLES << 8 | 8;
const GENERATION_NEW: u16 = SUBSYSTEM_NFTABLES << 8 | 15;
const GENERATION_GET: u16 = SUBSYSTEM_NFTABLES << 8 | 16;
/// The attribute that holds the table name in every table, chain, rule, set and element message.
const TABLE_NAME: u16 = 1;
const GENERATION_ID: u16 = 1;

/// Number of own generations to remember. Events for older ones have long been processed.
const OWN_GENERATIONS_MAX: usize = 256;
/// Number of restored objects that a log message names.
const LOGGED_OBJECTS_MAX: usize = 8;

/// The kinds of kernel state that may have drifted from the applied plan.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Drift {
    /// Rules in the datapath's tables.
    pub rules: bool,
    /// Links, addresses, routes, neighbor entries or sysctls.
    pub links: bool,
    /// The host firewall.
    pub firewall: bool,
}

impl Drift {
    /// Every kind. Some changes cause no event, so callers check for all of them periodically.
    pub const ALL: Self = Self {
        rules: true,
        links: true,
        firewall: true,
    };
}

/// One field of [`Drift`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DriftKind {
    Rules,
    Links,
    Firewall,
}

impl DriftKind {
    const ALL: [Self; 3] = [Self::Rules, Self::Links, Self::Firewall];

    /// Describes repairs that keep being undone, with a hint.
    const fn conflict(self) -> &'static str {
        match self {
            Self::Rules => {
                "another program keeps modifying Gantry's nftables tables, so repairs are delayed: find it with `nft monitor`, and make \
                 it leave these tables alone"
            }
            Self::Links => {
                "another program keeps modifying Gantry's links, routes or sysctls, so repairs are delayed: watch it with `ip monitor`, \
                 and make it leave them alone"
            }
            Self::Firewall => {
                "another program keeps removing Gantry's accept rules from the host firewall, so repairs are delayed: find it with \
                 `nft monitor`, and make it leave these rules alone"
            }
        }
    }
}

/// Watches the kernel for drift.
pub(crate) struct DriftWatcher {
    seen: Arc<PendingChecks>,
    tracked: Arc<OwnChanges>,
    netfilter: Arc<Netfilter>,
    tasks: [JoinHandle<()>; 3],
}

/// Signals that links or the transports to other nodes need to be checked.
#[derive(Clone)]
pub(crate) struct LinkNotifier(Arc<PendingChecks>);

impl LinkNotifier {
    pub(crate) fn notify(&self) {
        self.0.raise(DriftKind::Links);
    }
}

#[derive(Default)]
struct PendingChecks {
    /// Indexed by [`DriftKind`], so that a conflict over one kind does not delay the others.
    checks: Mutex<[Check; 3]>,
    changed: Notify,
}

#[derive(Default)]
struct Check {
    is_pending: bool,
    backoff: RepairBackoff,
}

/// The datapath's own transactions. `committing` is held during a transaction, so that its events are classified only after its
/// generation is recorded.
#[derive(Default)]
struct OwnChanges {
    generations: Mutex<Generations>,
    committing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Generations {
    /// The ruleset generations that the datapath created.
    own: VecDeque<u32>,
    /// The last generation in which the tables are known to have been as the datapath wrote them.
    verified: Option<u32>,
}

impl Generations {
    fn record_own(&mut self, generation: u32) {
        if self.own.len() == OWN_GENERATIONS_MAX {
            self.own.pop_front();
        }
        self.own.push_back(generation);
        if self.verified == Some(generation.wrapping_sub(1)) {
            self.verified = Some(generation);
        }
    }

    /// Marks `generation` as verified, and with it the own generations that directly follow it.
    fn verify(&mut self, mut generation: u32) {
        while self.own.contains(&generation.wrapping_add(1)) {
            generation = generation.wrapping_add(1);
        }
        self.verified = Some(generation);
    }
}

impl DriftWatcher {
    /// Watches the calling thread's namespace for changes to `tables` and to what `filter` selects. `poll_firewall` reports the
    /// changes for which the kernel sends no events.
    pub(crate) fn start<F: Future<Output = ()> + Send + 'static>(
        tables: Vec<String>,
        filter: LinkFilter,
        netfilter: Arc<Netfilter>,
        poll_firewall: impl FnOnce(Box<dyn Fn() + Send + Sync>) -> F,
    ) -> Result<Self, NetworkError> {
        let open = |family, groups: &[u32]| listen(family, groups).map_err(|source| NetworkError::Socket { source });
        let rules = open(NETLINK_NETFILTER, &[GROUP_NFTABLES])?;
        let ipv4 = [
            GROUP_LINK,
            GROUP_IPV4_ADDRESS,
            GROUP_IPV4_ROUTE,
            GROUP_IPV4_RULE,
            GROUP_IPV4_SYSCTL,
        ];
        let links = open(
            NETLINK_ROUTE,
            &[&ipv4[..], &[GROUP_IPV6_ADDRESS, GROUP_IPV6_ROUTE, GROUP_IPV6_RULE]].concat(),
        )?;
        let seen = Arc::new(PendingChecks::default());
        let tracked = Arc::new(OwnChanges::default());
        let legacy_seen = Arc::clone(&seen);
        let tasks = [
            tokio::spawn(poll_firewall(Box::new(move || legacy_seen.raise(DriftKind::Firewall)))),
            tokio::spawn(watch_rules(rules, tables, Arc::clone(&tracked), Arc::clone(&seen))),
            tokio::spawn(watch_links(links, filter, Arc::clone(&seen))),
        ];
        Ok(Self {
            seen,
            tracked,
            netfilter,
            tasks,
        })
    }

    /// Runs exactly one transaction and records its generation as the datapath's own. If the future commits nothing, an
    /// external change could be mistaken for it.
    ///
    /// If rules were changed concurrently, the generations cannot be attributed. None is recorded then, which causes
    /// one extra check.
    pub(crate) async fn tracked<T, E>(&self, transaction: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let _committing = self.tracked.committing.lock().await;
        let before = self.generation();
        let value = transaction.await?;
        let after = self.generation();
        if after == before.wrapping_add(1) {
            self.tracked.generations().record_own(after);
        }
        Ok(value)
    }

    /// Returns the current ruleset generation, or 0, which the kernel never uses, if it cannot be read.
    pub(crate) fn generation(&self) -> u32 {
        self.netfilter.exchange(generation).unwrap_or_default()
    }

    /// Returns the current generation if the tables must be compared, because there has been a foreign transaction since the last
    /// comparison. Pass it to [`set_verified`](Self::set_verified) once they are intact.
    pub(crate) fn unverified_generation(&self) -> Option<u32> {
        let current = self.generation();
        (current == 0 || self.tracked.generations().verified != Some(current)).then_some(current)
    }

    /// Records that everything that was modified up to `generation` has been restored.
    pub(crate) fn set_verified(&self, generation: u32) {
        self.tracked.generations().verify(generation);
    }

    /// Logs the objects that a check has restored, if any, and counts that as one repair.
    pub(crate) fn record_restored(&self, kind: DriftKind, objects: &[String]) {
        if !objects.is_empty() {
            let names = objects[..objects.len().min(LOGGED_OBJECTS_MAX)].join(", ");
            tracing::warn!(
                count = objects.len(),
                objects = names,
                "restored network state that was modified externally"
            );
            self.record_repair(kind);
        }
    }

    /// Counts a repair towards the backoff of its kind.
    pub(crate) fn record_repair(&self, kind: DriftKind) {
        let starts_backoff = self.seen.checks()[kind as usize].backoff.record(System.monotonic());
        if starts_backoff {
            tracing::error!("{}", kind.conflict());
        }
    }

    /// Describes the rules that another program keeps undoing, each with a hint.
    pub(crate) fn rule_conflicts(&self) -> Vec<String> {
        let now = System.monotonic();
        let checks = self.seen.checks();
        let kinds = [DriftKind::Rules, DriftKind::Firewall].into_iter();
        let active = kinds.filter(|kind| checks[*kind as usize].backoff.is_active(now));
        active.map(|kind| kind.conflict().to_string()).collect()
    }

    /// Returns a handle for reporting changes that only other components can detect.
    pub(crate) fn link_notifier(&self) -> LinkNotifier {
        LinkNotifier(Arc::clone(&self.seen))
    }

    /// Waits until drift may have occurred, and its repair is not delayed by a backoff. Cancel-safe.
    pub(crate) async fn wait_for_drift(&self) -> Drift {
        loop {
            let changed = self.seen.changed.notified();
            let now = System.monotonic();
            let drift = self.seen.take_due(now);
            if drift != Drift::default() {
                return drift;
            }
            match self.seen.next_due_in(now) {
                Some(delay) => {
                    let _ = tokio::time::timeout(delay.to_std(), changed).await;
                }
                None => changed.await,
            }
        }
    }
}

impl Drop for DriftWatcher {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl PendingChecks {
    fn raise(&self, kind: DriftKind) {
        self.checks()[kind as usize].is_pending = true;
        self.changed.notify_one();
    }

    fn take_due(&self, now: DurationMs) -> Drift {
        let mut checks = self.checks();
        let [rules, links, firewall] = DriftKind::ALL.map(|kind| {
            let check = &mut checks[kind as usize];
            check.backoff.remaining(now) == DurationMs(0) && std::mem::take(&mut check.is_pending)
        });
        Drift { rules, links, firewall }
    }

    fn next_due_in(&self, now: DurationMs) -> Option<DurationMs> {
        let checks = self.checks();
        let pending = checks.iter().filter(|check| check.is_pending);
        pending.map(|check| check.backoff.remaining(now)).min()
    }

    fn checks(&self) -> MutexGuard<'_, [Check; 3]> {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OwnChanges {
    /// Events carry only the low 16 bits of a generation.
    async fn contains(&self, generation: u16) -> bool {
        let _committing = self.committing.lock().await;
        self.generations().own.iter().any(|own| *own as u16 == generation)
    }

    fn generations(&self) -> MutexGuard<'_, Generations> {
        self.generations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn listen(family: isize, groups: &[u32]) -> io::Result<TokioSocket> {
    let mut socket = TokioSocket::new(family)?;
    socket.socket_mut().bind_auto()?;
    for group in groups {
        socket.socket_mut().add_membership(*group)?;
    }
    Ok(socket)
}

/// Receives the next datagram. Returns `None` if messages were lost.
async fn receive(socket: &mut TokioSocket) -> io::Result<Option<Vec<u8>>> {
    match socket.recv_from_full().await {
        Ok((bytes, _)) => Ok(Some(bytes)),
        Err(error) if is_overflow(&error) => {
            // Until the queue is empty, the kernel drops further events without an error, so the check must come after that.
            while socket
                .socket_mut()
                .recv_from_full()
                .err()
                .is_none_or(|error| is_overflow(&error))
            {}
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn is_overflow(error: &io::Error) -> bool {
    error.raw_os_error() == Some(nix::libc::ENOBUFS)
}

async fn watch_rules(mut socket: TokioSocket, tables: Vec<String>, own: Arc<OwnChanges>, seen: Arc<PendingChecks>) {
    loop {
        match receive(&mut socket).await {
            Ok(Some(bytes)) => {
                if let Some(generation) = change_of(&bytes, &tables)
                    && !own.contains(generation).await
                {
                    seen.raise(DriftKind::Rules);
                }
                // This includes the rules that Gantry adds there, after which the check finds nothing missing.
                if concerns_firewall(&bytes, &tables) {
                    seen.raise(DriftKind::Firewall);
                }
            }
            Ok(None) => {
                seen.raise(DriftKind::Rules);
                seen.raise(DriftKind::Firewall);
            }
            Err(error) => {
                tracing::error!(%error, "failed to watch nftables; external rule changes will be detected late");
                return;
            }
        }
    }
}

async fn watch_links(mut socket: TokioSocket, filter: LinkFilter, seen: Arc<PendingChecks>) {
    loop {
        match receive(&mut socket).await {
            Ok(Some(bytes)) => {
                if messages(&bytes).any(|(kind, body)| filter.needs_check(kind, body)) {
                    seen.raise(DriftKind::Links);
                }
            }
            Ok(None) => seen.raise(DriftKind::Links),
            Err(error) => {
                tracing::error!(%error, "failed to watch links; external link changes will be detected late");
                return;
            }
        }
    }
}

/// Returns whether a firewall's rules changed. A firewall reload removes Gantry's accept rules. Changes to its sets,
/// which may be frequent, do not.
fn concerns_firewall(bytes: &[u8], tables: &[String]) -> bool {
    let about_rules = messages(bytes).filter(|(kind, _)| RULE_MESSAGES.contains(kind));
    let mut changed = about_rules.filter_map(|(_, body)| table_of(body));
    changed.any(|table| tables.iter().all(|own| is_foreign(table, own)))
}

fn table_of(body: &[u8]) -> Option<&str> {
    let name = attribute(body.get(NETFILTER_HEADER_LENGTH..)?, TABLE_NAME)?;
    str::from_utf8(name.split(|byte| *byte == 0).next()?).ok()
}

/// Returns the generation of the first message that refers to one of the tables.
fn change_of(bytes: &[u8], tables: &[String]) -> Option<u16> {
    messages(bytes).find_map(|(kind, body)| {
        let is_about_rules = kind >> 8 == SUBSYSTEM_NFTABLES && kind != GENERATION_NEW;
        let generation = u16::from_be_bytes(*body.get(2..)?.first_chunk()?);
        let name = table_of(body)?;
        let is_ours = tables.iter().any(|table| name == table);
        (is_about_rules && is_ours).then_some(generation)
    })
}

/// Returns the current ruleset generation.
fn generation(socket: &mut Socket) -> io::Result<u32> {
    socket.send(&encode(GENERATION_GET, NLM_F_REQUEST, &[0; NETFILTER_HEADER_LENGTH]), 0)?;
    let (bytes, _) = socket.recv_from_full()?;
    let found = messages(&bytes).find_map(|(kind, body)| {
        let id = attribute(body.get(NETFILTER_HEADER_LENGTH..)?, GENERATION_ID)?;
        (kind == GENERATION_NEW).then_some(u32::from_be_bytes(*id.first_chunk()?))
    });
    found.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "missing generation in netlink response"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::HEADER_LENGTH;

    fn message(kind: u16, body: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::from(((HEADER_LENGTH + body.len()) as u32).to_ne_bytes());
        bytes.extend_from_slice(&kind.to_ne_bytes());
        bytes.resize(HEADER_LENGTH, 0);
        bytes.extend_from_slice(body);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn rule_of(table: &str, generation: u16) -> Vec<u8> {
        let mut body = vec![2, 0];
        body.extend_from_slice(&generation.to_be_bytes());
        body.extend_from_slice(&(table.len() as u16 + 5).to_ne_bytes());
        body.extend_from_slice(&TABLE_NAME.to_ne_bytes());
        body.extend_from_slice(table.as_bytes());
        body.push(0);
        message(SUBSYSTEM_NFTABLES << 8 | 6, &body)
    }

    #[test]
    fn only_changes_to_own_tables_count() {
        let tables = ["gantry".to_string()];
        let ours = rule_of("gantry", 7);
        let other = rule_of("gantry_local", 8);
        assert_eq!(change_of(&[other.clone(), ours].concat(), &tables), Some(7));
        assert_eq!(change_of(&other, &tables), None);
        assert!(concerns_firewall(&rule_of("firewalld", 9), &tables) && !concerns_firewall(&other, &tables));
        let unpadded = HEADER_LENGTH + NETFILTER_HEADER_LENGTH + 4 + "gantry_local".len() + 1;
        for length in 0..unpadded {
            assert_eq!(
                change_of(&other[..length], &["gantry_local".to_string()]),
                None,
                "truncated at {length}"
            );
        }
    }

    #[test]
    fn own_transactions_keep_the_tables_verified_until_a_foreign_one() {
        let mut generations = Generations::default();
        generations.record_own(6);
        assert_eq!(generations.verified, None);
        generations.verify(5);
        generations.record_own(7);
        assert_eq!(generations.verified, Some(7));
        generations.record_own(9);
        assert_eq!(generations.verified, Some(7), "generation 8 is foreign");
    }
}
