//! Configures kernel WireGuard over generic netlink, in the calling thread's network namespace.
//!
//! **Invariant:** only the kernel stores the private key. A new agent reuses the existing link, and a rebooted host
//! gets a new key.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use gantry_model::TunnelKey;
use netlink_packet_generic::GenlMessage;
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute, WireguardCmd,
    WireguardDeviceFlags, WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};
use rtnetlink::sys::protocols::NETLINK_GENERIC;

use super::{KEEPALIVE_SECONDS, Peer};
use crate::netlink;

const FAMILY: &str = "wireguard";
/// Peers per message. The kernel accepts 64 KiB and a peer takes about 120 bytes.
const PEERS_MAX: usize = 256;

/// Sets the link's private key and port unless it already has them. Returns the public key.
pub(super) fn ensure_key(link: &str, secret: [u8; 32], port: u16) -> io::Result<TunnelKey> {
    if let Some(key) = key_of(link)? {
        return Ok(key);
    }
    set_key(link, secret, WireguardAttribute::ListenPort(port))
}

/// Sets a new private key and removes all peers. Returns the public key.
pub(super) fn rotate_key(link: &str, secret: [u8; 32]) -> io::Result<TunnelKey> {
    set_key(
        link,
        secret,
        WireguardAttribute::Flags(WireguardDeviceFlags::ReplacePeers),
    )
}

/// Sets the private key together with another attribute. Returns the public key.
fn set_key(link: &str, secret: [u8; 32], other: WireguardAttribute) -> io::Result<TunnelKey> {
    set(link, vec![WireguardAttribute::PrivateKey(secret), other])?;
    let reason = "the link has no public key after setting a private key";
    key_of(link)?.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, reason))
}

/// Returns the keys of the peers that have completed a handshake since they were added.
pub(super) fn handshaken_peers(link: &str) -> io::Result<BTreeSet<TunnelKey>> {
    let has_handshake = |attribute: &WireguardPeerAttribute| matches!(attribute, WireguardPeerAttribute::LastHandshake(at) if (at.seconds, at.nano_seconds) != (0, 0));
    let handshaken_peers = peers_of(link)?
        .into_iter()
        .filter(|peer| peer.0.iter().any(has_handshake));
    Ok(handshaken_peers.filter_map(|peer| public_key(&peer)).collect())
}

/// Replaces the link's peer list. Remaining peers keep their sessions.
pub(super) fn set_peers(link: &str, peers: &BTreeSet<Peer>) -> io::Result<()> {
    let known = peers_of(link)?;
    let removals = known
        .iter()
        .filter_map(public_key)
        .filter(|key| peers.iter().all(|peer| peer.key != *key))
        .map(|key| {
            WireguardPeer(vec![
                WireguardPeerAttribute::PublicKey(key.0),
                WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe),
            ])
        });
    let changes: Vec<WireguardPeer> = removals.chain(peers.iter().map(describe)).collect();
    for chunk in changes.chunks(PEERS_MAX) {
        set(link, vec![WireguardAttribute::Peers(chunk.to_vec())])?;
    }
    Ok(())
}

fn peers_of(link: &str) -> io::Result<Vec<WireguardPeer>> {
    let peers = get(link)?.into_iter().filter_map(|attribute| match attribute {
        WireguardAttribute::Peers(peers) => Some(peers),
        _ => None,
    });
    Ok(peers.flatten().collect())
}

fn public_key(peer: &WireguardPeer) -> Option<TunnelKey> {
    peer.0.iter().find_map(|attribute| match attribute {
        WireguardPeerAttribute::PublicKey(key) => Some(TunnelKey(*key)),
        _ => None,
    })
}

fn describe(peer: &Peer) -> WireguardPeer {
    let allowed = WireguardAllowedIp(vec![
        WireguardAllowedIpAttr::Family(WireguardAddressFamily::Ipv4),
        WireguardAllowedIpAttr::IpAddr(IpAddr::V4(peer.subnet.base())),
        WireguardAllowedIpAttr::Cidr(peer.subnet.prefix()),
    ]);
    WireguardPeer(vec![
        WireguardPeerAttribute::PublicKey(peer.key.0),
        WireguardPeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
        WireguardPeerAttribute::Endpoint(peer.endpoint),
        WireguardPeerAttribute::PersistentKeepalive(KEEPALIVE_SECONDS),
        WireguardPeerAttribute::AllowedIps(vec![allowed]),
    ])
}

fn key_of(link: &str) -> io::Result<Option<TunnelKey>> {
    let attributes = get(link)?.into_iter();
    Ok(attributes
        .filter_map(|attribute| match attribute {
            WireguardAttribute::PublicKey(key) => Some(TunnelKey(key)),
            _ => None,
        })
        .find(|key| key.0 != [0; 32]))
}

fn get(link: &str) -> io::Result<Vec<WireguardAttribute>> {
    request(WireguardCmd::GetDevice, link, Vec::new(), NLM_F_REQUEST | NLM_F_DUMP)
}

fn set(link: &str, attributes: Vec<WireguardAttribute>) -> io::Result<()> {
    request(WireguardCmd::SetDevice, link, attributes, NLM_F_REQUEST | NLM_F_ACK).map(|_| ())
}

fn request(
    cmd: WireguardCmd,
    link: &str,
    mut attributes: Vec<WireguardAttribute>,
    flags: u16,
) -> io::Result<Vec<WireguardAttribute>> {
    attributes.insert(0, WireguardAttribute::IfName(link.to_string()));
    let socket = netlink::open(NETLINK_GENERIC)?;
    let family = GenlCtrl {
        cmd: GenlCtrlCmd::GetFamily,
        nlas: vec![GenlCtrlAttrs::FamilyName(FAMILY.to_string())],
    };
    let mut known = Vec::new();
    let lookup = GenlMessage::from_payload(family);
    netlink::exchange(&socket, lookup, NLM_F_REQUEST | NLM_F_ACK, |response| {
        known.extend(response.payload.nlas);
    })?;
    let id = known.into_iter().find_map(|attribute| match attribute {
        GenlCtrlAttrs::FamilyId(id) => Some(id),
        _ => None,
    });
    let id = id.ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, "the kernel does not support WireGuard"))?;
    let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
    message.set_resolved_family_id(id);
    let mut received = Vec::new();
    netlink::exchange(&socket, message, flags, |response| {
        received.extend(response.payload.attributes);
    })?;
    Ok(received)
}
