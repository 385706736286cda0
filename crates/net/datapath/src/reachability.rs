//! Tracks peer reachability by periodically probing every other node through its tunnel, and also directly if it uses
//! the direct transport or WireGuard. Further probes confirm the steps to and from encryption ([`EncryptionStep`]).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use gantry_model::net::Ipv4Net;
use gantry_netplan::{EncryptionStep, PeerTransport, TunnelEnd};
use tokio::sync::watch;

use crate::ping;
use crate::watch::LinkNotifier;

/// Probe interval while all nodes reply. Costs two packets in each direction per node.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Probe interval while a node does not reply, because it has just joined or is down, and while encryption is switched.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A transport counts as broken after this many consecutive missed replies.
const MISSED_MAX: u32 = 3;

/// The nodes to probe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ProbeTargets {
    /// The VXLAN link.
    pub(crate) link: String,
    /// This node's gateway address.
    pub(crate) gateway: Option<Ipv4Addr>,
    /// The other nodes and the transport used to reach their replicas.
    pub(crate) transports: BTreeMap<TunnelEnd, PeerTransport>,
    /// The MTU of the outgoing link for each node.
    pub(crate) link_mtus: Vec<(TunnelEnd, u32)>,
    /// The active WireGuard link.
    pub(crate) wireguard_link: String,
    /// The steps that wait for a confirmation.
    pub(crate) awaited: BTreeMap<TunnelEnd, EncryptionStep>,
}

impl ProbeTargets {
    fn awaiting(&self, step: EncryptionStep) -> impl Iterator<Item = TunnelEnd> {
        let ends = self.awaited.iter().filter(move |(_, awaited)| **awaited == step);
        ends.map(|(end, _)| *end)
    }
}

/// The reachability of other nodes, by subnet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PeerReachability {
    /// Nodes that reply through the tunnel.
    pub(crate) by_tunnel: BTreeSet<Ipv4Net>,
    /// Nodes that reply through the tunnel but not to direct packets.
    pub(crate) direct_broken: BTreeSet<Ipv4Net>,
    /// Nodes that reply through WireGuard, but not through the VXLAN tunnel inside it.
    pub(crate) wireguard_only: BTreeSet<Ipv4Net>,
    /// The awaited steps that may be taken.
    pub(crate) confirmed: BTreeMap<Ipv4Net, EncryptionStep>,
}

/// Probes until the target channel is closed, and notifies when reachability changes.
pub(crate) async fn probe(
    mut targets: watch::Receiver<ProbeTargets>,
    known: Arc<ArcSwapOption<PeerReachability>>,
    notifier: LinkNotifier,
) {
    let mut history = ProbeHistory::default();
    loop {
        let now = targets.borrow_and_update().clone();
        let pause = async {
            if now.transports.is_empty() {
                return std::future::pending().await;
            }
            let round = Round::probe(&now, &history).await.unwrap_or_else(|error| {
                tracing::debug!(%error, link = now.link, "failed to probe other nodes");
                Round::default()
            });
            let reachability = PeerReachability {
                confirmed: history.confirm(&now.awaited, &round),
                ..history.record(&now.transports, &round)
            };
            if known.load().as_deref() != Some(&reachability) {
                known.store(Some(Arc::new(reachability)));
                notifier.notify();
            }
            let is_switching = now.awaited.values().any(|step| *step != EncryptionStep::SendEncrypted);
            let is_settled = round.by_tunnel.len() == now.transports.len() && !is_switching;
            tokio::time::sleep(if is_settled { PROBE_INTERVAL } else { RETRY_INTERVAL }).await;
        };
        tokio::select! {
            changed = targets.changed() => if changed.is_err() { return },
            () = pause => {}
        }
    }
}

/// The gateway addresses that replied in one round.
#[derive(Debug, Default)]
struct Round {
    by_tunnel: BTreeSet<Ipv4Addr>,
    direct: BTreeSet<Ipv4Addr>,
    /// Those whose reply came out of WireGuard.
    encrypted: BTreeSet<Ipv4Addr>,
    /// Those that accept plain packets.
    accepting_plain: BTreeSet<Ipv4Addr>,
}

impl Round {
    async fn probe(targets: &ProbeTargets, history: &ProbeHistory) -> io::Result<Self> {
        let all: BTreeSet<TunnelEnd> = targets.transports.keys().copied().collect();
        let direct = targets
            .transports
            .iter()
            .filter(|(_, transport)| matches!(transport, PeerTransport::Direct | PeerTransport::WireGuard));
        let direct: BTreeSet<TunnelEnd> = direct.map(|(end, _)| *end).collect();
        // A node that replies to plain packets demands no encryption.
        let silent = targets.awaiting(EncryptionStep::SendEncrypted);
        let silent = silent.filter(|end| history.silent.contains_key(end));
        let encrypted = targets.awaiting(EncryptionStep::RefusePlain).chain(silent).collect();
        let queried = targets.awaiting(EncryptionStep::SendPlain).collect();
        let (by_tunnel, direct, encrypted, accepting_plain) = tokio::join!(
            ping::via_tunnel(&targets.link, &all),
            ping::direct(targets.gateway, &direct),
            ping::via_wireguard(&targets.wireguard_link, &encrypted),
            ping::plain_query(targets.gateway, &queried)
        );
        Ok(Self {
            by_tunnel: by_tunnel?,
            direct: direct?,
            // A node without keys has no such link.
            encrypted: encrypted.unwrap_or_default(),
            accepting_plain: accepting_plain?,
        })
    }
}

/// The results of previous rounds.
#[derive(Default)]
struct ProbeHistory {
    /// Missed tunnel probes since the last reply, for nodes that have replied at least once.
    by_tunnel: BTreeMap<TunnelEnd, u32>,
    /// Missed direct probes since the last reply, counted while the tunnel works.
    direct: BTreeMap<TunnelEnd, u32>,
    /// The awaited step of each node that has not replied over its transport, and the number of such rounds.
    silent: BTreeMap<TunnelEnd, (EncryptionStep, u32)>,
}

impl ProbeHistory {
    /// Returns the awaited steps that this round confirms. A node that stays silent has no traffic that a step could interrupt.
    fn confirm(
        &mut self,
        awaited: &BTreeMap<TunnelEnd, EncryptionStep>,
        round: &Round,
    ) -> BTreeMap<Ipv4Net, EncryptionStep> {
        let before = std::mem::take(&mut self.silent);
        let mut confirmed = BTreeMap::new();
        for (end, step) in awaited {
            let has_replied = round.by_tunnel.contains(&end.gateway) || round.direct.contains(&end.gateway);
            let mut missed = 0;
            if !has_replied {
                let earlier = before.get(end).filter(|(earlier, _)| earlier == step);
                missed = earlier.map_or(1, |(_, missed)| missed.saturating_add(1));
                self.silent.insert(*end, (*step, missed));
            }
            let is_confirmed = match step {
                EncryptionStep::RefusePlain => round.encrypted.contains(&end.gateway) || missed >= MISSED_MAX,
                EncryptionStep::SendPlain => round.accepting_plain.contains(&end.gateway) || missed >= MISSED_MAX,
                EncryptionStep::SendEncrypted => round.encrypted.contains(&end.gateway) && !has_replied,
            };
            if is_confirmed {
                confirmed.insert(end.subnet, *step);
            }
        }
        confirmed
    }

    fn record(&mut self, transports: &BTreeMap<TunnelEnd, PeerTransport>, round: &Round) -> PeerReachability {
        for (end, transport) in transports {
            if !round.by_tunnel.contains(&end.gateway) {
                // An unreachable node gives no information about the underlay.
                if let Some(missed) = self.by_tunnel.get_mut(end) {
                    *missed += 1;
                }
                continue;
            }
            self.by_tunnel.insert(*end, 0);
            if round.direct.contains(&end.gateway) {
                self.direct.remove(end);
            } else if *transport == PeerTransport::Direct {
                *self.direct.entry(*end).or_default() += 1;
            }
        }
        self.by_tunnel
            .retain(|end, missed| *missed < MISSED_MAX && transports.contains_key(end));
        // A direct path stays marked as broken while the tunnel works, because it is no longer probed.
        self.direct.retain(|end, _| self.by_tunnel.contains_key(end));
        let lossy = self.direct.iter().filter(|(_, missed)| **missed >= MISSED_MAX);
        let wireguard_only = transports.iter().filter(|(end, transport)| {
            **transport == PeerTransport::WireGuard
                && round.direct.contains(&end.gateway)
                && !self.by_tunnel.contains_key(*end)
        });
        PeerReachability {
            wireguard_only: wireguard_only.map(|(end, _)| end.subnet).collect(),
            direct_broken: lossy.map(|(end, _)| end.subnet).collect(),
            by_tunnel: self.by_tunnel.keys().map(|end| end.subnet).collect(),
            confirmed: BTreeMap::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn end(number: u8) -> TunnelEnd {
        TunnelEnd {
            subnet: Ipv4Net::new(Ipv4Addr::new(10, 128, number, 0), 24),
            gateway: Ipv4Addr::new(10, 128, number, 1),
            node: IpAddr::from([10, 77, 0, number]),
        }
    }

    /// Returns, after each round, whether node 1's tunnel works and whether its direct path is broken.
    fn after(rounds: &[(bool, bool)], transport: PeerTransport) -> Vec<(bool, bool)> {
        let transports = BTreeMap::from([(end(1), transport), (end(2), transport)]);
        let mut history = ProbeHistory::default();
        let rounds = rounds.iter().map(|(by_tunnel, direct)| {
            let replied = |replied: bool| replied.then_some(end(1).gateway).into_iter().collect();
            let round = Round {
                by_tunnel: replied(*by_tunnel),
                direct: replied(*direct),
                ..Round::default()
            };
            let reachability = history.record(&transports, &round);
            let is_one = |subnets: BTreeSet<Ipv4Net>| subnets == BTreeSet::from([end(1).subnet]);
            (is_one(reachability.by_tunnel), is_one(reachability.direct_broken))
        });
        rounds.collect()
    }

    #[test]
    fn silence_confirms_a_step_only_after_three_rounds_and_never_starts_encryption() {
        use EncryptionStep::{RefusePlain, SendEncrypted, SendPlain};
        let awaited = BTreeMap::from([(end(1), RefusePlain), (end(2), SendPlain), (end(3), SendEncrypted)]);
        let replies = Round {
            direct: awaited.keys().map(|end| end.gateway).collect(),
            ..Round::default()
        };
        let silence = Round::default();
        let mut history = ProbeHistory::default();
        for round in [&silence, &silence, &replies, &replies, &replies, &silence, &silence] {
            assert_eq!(history.confirm(&awaited, round), BTreeMap::new());
        }
        let confirmed = history.confirm(&awaited, &silence);
        assert_eq!(Vec::from_iter(confirmed.into_values()), [RefusePlain, SendPlain]);
    }

    #[test]
    fn wireguard_is_known_to_work_without_vxlan() {
        let transports = BTreeMap::from([1, 2, 3].map(|number| (end(number), PeerTransport::WireGuard)));
        let round = Round {
            by_tunnel: [end(1).gateway].into(),
            direct: [end(1).gateway, end(2).gateway].into(),
            ..Round::default()
        };
        let reachability = ProbeHistory::default().record(&transports, &round);
        assert_eq!(reachability.wireguard_only, BTreeSet::from([end(2).subnet]));
    }

    #[test]
    fn tunnel_works_from_first_reply_until_three_misses() {
        let rounds = [false, true, false, false, true, false, false, false].map(|replied| (replied, replied));
        let works = [false, true, true, true, true, true, true, false].map(|works| (works, false));
        assert_eq!(after(&rounds, PeerTransport::Direct), works);
    }

    #[test]
    fn direct_path_is_broken_after_three_tunnel_only_replies() {
        let lost = [(true, false); 4];
        let known = [(true, false), (true, false), (true, true), (true, true)];
        assert_eq!(after(&lost, PeerTransport::Direct), known);
        assert_eq!(
            after(&lost, PeerTransport::Vxlan),
            [(true, false); 4],
            "no direct probes were sent"
        );
        assert_eq!(
            after(&[(false, false); 4], PeerTransport::Direct),
            [(false, false); 4],
            "the node is unreachable"
        );
    }
}
