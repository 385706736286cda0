//! The WireGuard sessions of one link: maps packets to peers and drives their timers. `boringtun` implements the
//! handshake and ciphers.
//!
//! **Invariant:** a packet is delivered only if its source address belongs to the peer whose key decrypted it.
//! Out of scope: sockets (`daemon`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use gantry_env::{Env, System};
use gantry_model::TunnelKey;

use super::{KEEPALIVE_SECONDS, Peer};

/// Maximum IP packet size.
pub(super) const PACKET_BYTES_MAX: usize = 1 << 16;
/// WireGuard's overhead per packet.
const OVERHEAD_BYTES: usize = 32;
/// Above this many handshakes per second, senders must first prove their address with a cookie. A handshake costs about
/// 0.3 ms.
const HANDSHAKES_MAX: u64 = 200;
/// An active session is rekeyed after 120 s, and every session expires after 180 s. Idle sessions are rekeyed in
/// between, so that no packet hits an expired session.
const IDLE_REKEY_AFTER: Duration = Duration::from_secs(150);
/// `boringtun` uses this many bits of the 32-bit receiver index as a session counter. The remaining bits are the peer's
/// number.
const SESSION_BITS: u32 = 8;
/// Maximum number of unknown addresses that get handshake initiations between two ticks. It bounds what forged datagrams can reflect.
const INVITED_MAX: usize = 16;

/// The destinations of processed packets.
pub(super) trait PacketSink {
    /// Sends an encrypted datagram to another node.
    fn transmit(&self, datagram: &[u8], to: SocketAddr);
    /// Delivers a decrypted packet to this node.
    fn deliver(&self, packet: &[u8]);
}

/// The sessions with all peers of a link.
pub(super) struct Sessions {
    secret: StaticSecret,
    public: PublicKey,
    limiter: RateLimiter,
    by_number: BTreeMap<u32, Session>,
    by_key: BTreeMap<TunnelKey, u32>,
    /// Keyed by the first address of each subnet. Subnets do not overlap.
    by_address: BTreeMap<Ipv4Addr, u32>,
    /// The unknown addresses that have got handshake initiations since the last tick.
    invited: BTreeSet<SocketAddr>,
    scratch: Vec<u8>,
}

struct Session {
    peer: Peer,
    tunnel: Tunn,
    has_handshake: bool,
    /// The latest handshake initiation, until the first handshake has completed.
    initiation: Option<Vec<u8>>,
}

impl Session {
    /// Sends a datagram that a timer has caused. Before the first handshake, that is an initiation.
    fn transmit_due(&mut self, datagram: &[u8], sink: &impl PacketSink) {
        if !self.has_handshake {
            self.initiation = Some(datagram.to_vec());
        }
        sink.transmit(datagram, self.peer.endpoint);
    }
}

impl Sessions {
    pub(super) fn new(secret: [u8; 32]) -> Self {
        let secret = StaticSecret::from(secret);
        let public = PublicKey::from(&secret);
        Self {
            limiter: RateLimiter::new(&public, HANDSHAKES_MAX),
            secret,
            public,
            by_number: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_address: BTreeMap::new(),
            invited: BTreeSet::new(),
            scratch: vec![0; PACKET_BYTES_MAX + OVERHEAD_BYTES],
        }
    }

    /// Replaces the peer list and starts handshakes with new peers.
    pub(super) fn set_peers(&mut self, peers: &BTreeSet<Peer>, sink: &impl PacketSink) {
        let desired: BTreeMap<TunnelKey, Peer> = peers.iter().map(|peer| (peer.key, *peer)).collect();
        self.by_number
            .retain(|_, session| desired.contains_key(&session.peer.key));
        let before = std::mem::take(&mut self.by_key);
        self.by_address.clear();
        for (key, peer) in desired {
            let number = before.get(&key).copied().unwrap_or_else(|| self.free_number());
            let session = self.by_number.entry(number).or_insert_with(|| Session {
                peer,
                tunnel: Tunn::new(
                    self.secret.clone(),
                    key.0.into(),
                    None,
                    Some(KEEPALIVE_SECONDS),
                    number,
                    None,
                ),
                has_handshake: false,
                initiation: None,
            });
            session.peer = peer;
            self.by_key.insert(key, number);
            self.by_address.insert(peer.subnet.base(), number);
        }
        self.tick(sink);
    }

    fn free_number(&self) -> u32 {
        loop {
            let number = System.random_u64() as u32 >> SESSION_BITS;
            if !self.by_number.contains_key(&number) {
                return number;
            }
        }
    }

    /// Returns the keys of the peers that have completed a handshake since they were added.
    pub(super) fn handshaken_peers(&self) -> BTreeSet<TunnelKey> {
        let handshaken_peers = self.by_number.values().filter(|session| session.has_handshake);
        handshaken_peers.map(|session| session.peer.key).collect()
    }

    /// Encrypts an outgoing packet for the peer that owns its destination. A few packets are queued while a handshake
    /// is pending.
    pub(super) fn send(&mut self, packet: &[u8], sink: &impl PacketSink) {
        if let Some(IpAddr::V4(to)) = Tunn::dst_address(packet)
            && let Some((_, number)) = self.by_address.range(..=to).next_back()
            && let Some(session) = self.by_number.get_mut(number)
            && session.peer.subnet.contains(to)
            && let TunnResult::WriteToNetwork(datagram) = session.tunnel.encapsulate(packet, &mut self.scratch)
        {
            sink.transmit(datagram, session.peer.endpoint);
        }
    }

    /// Handles an untrusted datagram from the UDP port.
    pub(super) fn receive(&mut self, datagram: &[u8], from: SocketAddr, sink: &impl PacketSink) {
        let packet = match self.limiter.verify_packet(Some(from.ip()), datagram, &mut self.scratch) {
            Ok(packet) => packet,
            Err(TunnResult::WriteToNetwork(cookie)) => return sink.transmit(cookie, from),
            Err(_) => return,
        };
        let Some(session) = self.sender(&packet).and_then(|number| self.by_number.get_mut(&number)) else {
            if matches!(packet, Packet::PacketData(_)) {
                self.invite(from, sink);
            }
            return;
        };
        match session.tunnel.decapsulate(Some(from.ip()), datagram, &mut self.scratch) {
            TunnResult::Err(_) => return,
            TunnResult::WriteToNetwork(response) => sink.transmit(response, from),
            TunnResult::WriteToTunnelV4(inner, source) if session.peer.subnet.contains(source) => sink.deliver(inner),
            TunnResult::Done | TunnResult::WriteToTunnelV4(..) | TunnResult::WriteToTunnelV6(..) => {}
        }
        if matches!(packet, Packet::PacketData(_)) {
            // The packet is authenticated and not a replay, so its source is the peer's current endpoint, which matters
            // behind NAT.
            session.peer.endpoint = from;
        }
        if session.tunnel.time_since_last_handshake().is_some() {
            session.has_handshake = true;
            session.initiation = None;
            while let TunnResult::WriteToNetwork(queued) = session.tunnel.decapsulate(None, &[], &mut self.scratch) {
                sink.transmit(queued, session.peer.endpoint);
            }
        }
    }

    /// Repeats the unanswered initiations to an address that sends data of an unknown session. It may be a peer behind NAT, whose
    /// address only the previous daemon knew, and which would start a handshake only after 15 seconds of silence.
    fn invite(&mut self, address: SocketAddr, sink: &impl PacketSink) {
        if self.invited.len() >= INVITED_MAX || !self.invited.insert(address) {
            return;
        }
        for session in self.by_number.values() {
            if let Some(initiation) = &session.initiation {
                sink.transmit(initiation, address);
            }
        }
    }

    /// Returns the number of the peer that a packet claims to be from.
    fn sender(&self, packet: &Packet<'_>) -> Option<u32> {
        match packet {
            Packet::HandshakeInit(initiation) => {
                let half = parse_handshake_anon(&self.secret, &self.public, initiation).ok()?;
                self.by_key.get(&TunnelKey(half.peer_static_public)).copied()
            }
            Packet::HandshakeResponse(response) => Some(response.receiver_idx >> SESSION_BITS),
            Packet::PacketCookieReply(cookie) => Some(cookie.receiver_idx >> SESSION_BITS),
            Packet::PacketData(data) => Some(data.receiver_idx >> SESSION_BITS),
        }
    }

    /// Sends the handshakes and keepalives that are due. Handshakes are retried forever.
    pub(super) fn tick(&mut self, sink: &impl PacketSink) {
        self.limiter.reset_count();
        self.invited.clear();
        for session in self.by_number.values_mut() {
            if let TunnResult::WriteToNetwork(due) = session.tunnel.update_timers(&mut self.scratch) {
                session.transmit_due(due, sink);
            }
            let age = session.tunnel.time_since_last_handshake();
            if age.is_none_or(|age| age > IDLE_REKEY_AFTER)
                && let TunnResult::WriteToNetwork(initiation) =
                    session.tunnel.format_handshake_initiation(&mut self.scratch, false)
            {
                session.transmit_due(initiation, sink);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use gantry_model::net::Ipv4Net;

    use super::*;

    #[derive(Default)]
    struct Wire {
        in_flight: RefCell<Vec<(Vec<u8>, SocketAddr)>>,
        delivered: RefCell<Vec<Vec<u8>>>,
    }

    impl PacketSink for Wire {
        fn transmit(&self, datagram: &[u8], to: SocketAddr) {
            self.in_flight.borrow_mut().push((datagram.to_vec(), to));
        }

        fn deliver(&self, packet: &[u8]) {
            self.delivered.borrow_mut().push(packet.to_vec());
        }
    }

    fn peer(node: u8) -> Peer {
        Peer {
            key: TunnelKey(Sessions::new([node; 32]).public.to_bytes()),
            endpoint: SocketAddr::from(([192, 0, 2, node], 7603)),
            subnet: Ipv4Net::new(Ipv4Addr::new(10, 128, node, 0), 24),
        }
    }

    fn packet(from: u8, to: u8) -> Vec<u8> {
        vec![
            0x45, 0, 0, 20, 0, 0, 0, 0, 64, 17, 0, 0, 10, 128, from, 2, 10, 128, to, 2,
        ]
    }

    /// Connects nodes 0 and 1, which initiate handshakes simultaneously.
    fn pair(wire: &Wire) -> [Sessions; 2] {
        [0, 1].map(|node| {
            let mut sessions = Sessions::new([node; 32]);
            sessions.set_peers(&BTreeSet::from([peer(1 - node)]), wire);
            sessions
        })
    }

    /// Exchanges datagrams until none are in flight, and returns the delivered packets.
    fn settle(nodes: &mut [Sessions; 2], wire: &Wire) -> Vec<Vec<u8>> {
        while !wire.in_flight.borrow().is_empty() {
            for (datagram, to) in wire.in_flight.take() {
                let node = u8::from(to == peer(1).endpoint);
                nodes[usize::from(node)].receive(&datagram, peer(1 - node).endpoint, wire);
            }
        }
        wire.delivered.take()
    }

    #[test]
    fn packets_wait_for_handshake_and_are_limited_to_peer_subnets() {
        let wire = Wire::default();
        let mut nodes = pair(&wire);
        assert_eq!(nodes[0].handshaken_peers(), BTreeSet::new());
        for (from, to) in [(7, 1), (0, 7), (0, 1)] {
            nodes[0].send(&packet(from, to), &wire);
        }
        assert_eq!(settle(&mut nodes, &wire), [packet(0, 1)]);
        assert_eq!(nodes[0].handshaken_peers(), BTreeSet::from([peer(1).key]));
        nodes[1].set_peers(&BTreeSet::new(), &wire);
        nodes[0].send(&packet(0, 1), &wire);
        assert!(settle(&mut nodes, &wire).is_empty(), "the peer was removed");
    }

    #[test]
    fn a_new_daemon_finds_a_peer_behind_nat_by_its_next_packet() {
        let wire = Wire::default();
        let mut nodes = pair(&wire);
        settle(&mut nodes, &wire);
        let unreachable = Peer {
            endpoint: peer(9).endpoint,
            ..peer(1)
        };
        nodes[0] = Sessions::new([0; 32]);
        nodes[0].set_peers(&BTreeSet::from([unreachable]), &wire);
        wire.in_flight.take();
        nodes[1].send(&packet(1, 0), &wire);
        let (stale, _) = wire.in_flight.borrow()[0].clone();
        for port in 1..100 {
            nodes[0].receive(&stale, SocketAddr::from(([192, 0, 2, 8], port)), &wire);
        }
        assert_eq!(wire.in_flight.take().len(), 1 + INVITED_MAX);

        nodes[0].tick(&wire);
        for expected in [vec![], vec![packet(1, 0)]] {
            nodes[1].send(&packet(1, 0), &wire);
            assert_eq!(settle(&mut nodes, &wire), expected);
        }
        nodes[0].send(&packet(0, 1), &wire);
        assert_eq!(settle(&mut nodes, &wire), [packet(0, 1)]);
    }

    #[test]
    fn truncated_modified_or_replayed_packets_are_ignored() {
        let wire = Wire::default();
        let mut nodes = pair(&wire);
        let initiations = wire.in_flight.borrow().clone();
        settle(&mut nodes, &wire);
        nodes[0].send(&packet(0, 1), &wire);
        let data = wire.in_flight.borrow().clone();
        assert_eq!(settle(&mut nodes, &wire), [packet(0, 1)]);
        let attacker = peer(9).endpoint;
        for (datagram, _) in initiations.iter().chain(&data) {
            for position in 0..datagram.len() {
                let mut changed = datagram.clone();
                changed[position] ^= 1;
                nodes[1].receive(&changed, attacker, &wire);
                nodes[1].receive(&datagram[..=position], attacker, &wire);
            }
        }
        wire.in_flight.take();
        nodes[1].send(&packet(1, 0), &wire);
        assert_eq!(wire.in_flight.borrow()[0].1, peer(0).endpoint);
        assert_eq!(settle(&mut nodes, &wire), [packet(1, 0)]);
    }
}
