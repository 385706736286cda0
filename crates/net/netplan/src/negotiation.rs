//! Switches the traffic between two nodes to and from encryption, without losing a packet to the peer's filter.
//!
//! Each node chooses its transport alone, and the two learn of a change at different times, or disagree for good about whether a router
//! lies between them. So a step that could cut the peer off waits until a probe through WireGuard has confirmed it:
//!
//! | This node wants | It does at once | It then waits to | until |
//! |---|---|---|---|
//! | encryption | send encrypted | refuse plain packets | the peer replies through WireGuard |
//! | none | accept plain packets | send plain | the peer accepts that |
//! | none, and sends plain | | send encrypted | the peer replies only through WireGuard |
//!
//! **Invariant:** nothing that happens on the network makes a node accept plain packets again, also not the silence of the peer.

use crate::PeerTransport;

/// A change that waits for the result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EncryptionStep {
    /// Drop the peer's plain packets.
    RefusePlain,
    /// Stop encrypting.
    SendPlain,
    /// Encrypt because the peer demands it.
    SendEncrypted,
}

/// What a node knows about its traffic with one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerState {
    /// Both nodes have a WireGuard key.
    pub can_encrypt: bool,
    /// The route to the peer leads into WireGuard.
    pub sends_encrypted: bool,
    /// The rules admit the peer's plain packets. They do not for a new peer.
    pub accepts_plain: bool,
    /// The step that the probes have confirmed.
    pub confirmed: Option<EncryptionStep>,
}

/// How a node exchanges packets with one peer from now on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerDecision {
    /// The transport to the peer.
    pub transport: PeerTransport,
    /// Whether the peer's plain packets are admitted.
    pub accepts_plain: bool,
    /// The step that the probes are to confirm.
    pub awaited: Option<EncryptionStep>,
}

impl PeerState {
    /// Returns the next state on the way to the transport that this node has chosen.
    #[must_use]
    pub fn towards(self, wanted: PeerTransport) -> PeerDecision {
        if matches!(wanted, PeerTransport::WireGuard | PeerTransport::Blocked) {
            let accepts_plain = self.accepts_plain && self.confirmed != Some(EncryptionStep::RefusePlain);
            return PeerDecision {
                transport: wanted,
                accepts_plain,
                awaited: accepts_plain.then_some(EncryptionStep::RefusePlain),
            };
        }
        let encrypts = match self.confirmed {
            Some(EncryptionStep::SendPlain) => false,
            Some(EncryptionStep::SendEncrypted) => true,
            Some(EncryptionStep::RefusePlain) | None => self.sends_encrypted,
        };
        let (transport, awaited) = match (self.can_encrypt, encrypts) {
            (true, true) => (PeerTransport::WireGuard, Some(EncryptionStep::SendPlain)),
            (true, false) => (wanted, Some(EncryptionStep::SendEncrypted)),
            (false, _) => (wanted, None),
        };
        PeerDecision {
            transport,
            accepts_plain: true,
            awaited,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::EncryptionStep::{RefusePlain, SendEncrypted, SendPlain};
    use super::PeerTransport::{Direct, WireGuard};
    use super::*;

    /// Returns a node's next state, after a round of probes if `has_probed`.
    fn advance(own: PeerDecision, peer: PeerDecision, wanted: PeerTransport, has_probed: bool) -> PeerDecision {
        let is_confirmed = |step: &EncryptionStep| match step {
            RefusePlain => peer.transport == WireGuard,
            SendPlain => peer.accepts_plain,
            SendEncrypted => !peer.accepts_plain,
        };
        let state = PeerState {
            can_encrypt: true,
            sends_encrypted: own.transport == WireGuard,
            accepts_plain: own.accepts_plain,
            confirmed: own.awaited.filter(|step| has_probed && is_confirmed(step)),
        };
        state.towards(wanted)
    }

    fn first_contact(wanted: PeerTransport) -> PeerDecision {
        let state = PeerState {
            can_encrypt: true,
            sends_encrypted: false,
            accepts_plain: false,
            confirmed: None,
        };
        state.towards(wanted)
    }

    fn is_connected([left, right]: [PeerDecision; 2]) -> bool {
        (left.transport == WireGuard || right.accepts_plain) && (right.transport == WireGuard || left.accepts_plain)
    }

    #[test]
    fn no_order_of_changes_and_probes_cuts_a_node_off() {
        let mut reached = vec![[first_contact(Direct); 2], [first_contact(WireGuard); 2]];
        let mut next = 0;
        while let Some(pair) = reached.get(next).copied() {
            next += 1;
            assert!(is_connected(pair), "{pair:?}");
            let [left, right] = pair;
            for (wanted, has_probed) in [(Direct, false), (Direct, true), (WireGuard, false), (WireGuard, true)] {
                let left = advance(left, right, wanted, has_probed);
                for pair in [[left, right], [right, left]] {
                    if !reached.contains(&pair) {
                        reached.push(pair);
                    }
                }
            }
        }
        assert!(reached.len() > 8, "{reached:?}");
    }

    #[test]
    fn a_node_follows_a_new_peer_that_demands_encryption() {
        let strict = first_contact(WireGuard);
        let follower = first_contact(Direct);
        assert!(!strict.accepts_plain && !is_connected([strict, follower]));
        let follower = advance(follower, strict, Direct, true);
        assert!(is_connected([strict, follower]));
        assert_eq!(advance(follower, strict, Direct, true), follower);
    }
}
