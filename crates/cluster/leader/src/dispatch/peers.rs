//! The peer assignments of all nodes, in join order. Every node receives all of them, which is quadratic, so:
//!
//! - No session is woken for a new node, which runs no replica yet. It is sent with the session's next update, at the
//!   latest when one of its replicas affects that session; the remaining sessions are updated periodically.
//! - Consecutive peers form a [`Page`], which is encoded once and sent as is.
//!
//! **Invariant:** a node keeps its position in the order, and positions are never reused.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use gantry_model::NodeId;
use gantry_model::assignment::{AssignmentKey, PeerAssignment};
use gantry_model::assignment_digest::AssignmentDigest;
use gantry_model::id_map::IdMap;
use gantry_model::object::{IngressRole, Node};
use gantry_state::{Change, Object, State};

use super::ingress;
use super::sent::HashedAssignment;

/// Positions per page. Small, because the peers of a partially needed page are sent individually.
const PAGE_SIZE: u64 = 64;

/// The paged list of peer assignments.
#[derive(Debug, Default)]
pub struct Peers {
    /// Non-empty pages by number.
    pages: BTreeMap<u64, Arc<Page>>,
    positions: IdMap<NodeId, u64>,
    end: u64,
    digest: AssignmentDigest,
}

/// The assignments of consecutively joined peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    number: u64,
    entries: Vec<Entry>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    position: u64,
    node: NodeId,
    hashed: HashedAssignment,
}

impl Page {
    /// Returns the page number, which is stable when its nodes change or leave.
    #[must_use]
    pub const fn number(&self) -> u64 {
        self.number
    }

    /// Iterates over the page's assignments.
    pub fn assignments(&self) -> impl Iterator<Item = &HashedAssignment> {
        self.entries.iter().map(|entry| &entry.hashed)
    }
}

impl Peers {
    /// Returns the position after the last peer.
    pub const fn end(&self) -> u64 {
        self.end
    }

    /// Returns a node's peer assignment.
    pub fn get(&self, node: NodeId) -> Option<&HashedAssignment> {
        let page = self.pages.get(&(self.positions.get(&node)? / PAGE_SIZE))?;
        page.entries
            .iter()
            .find(|entry| entry.node == node)
            .map(|entry| &entry.hashed)
    }

    /// Inserts, updates or removes a peer.
    pub fn set(&mut self, node: NodeId, hashed: Option<HashedAssignment>) {
        let position = self.positions.remove(&node).unwrap_or(self.end);
        let key = AssignmentKey::Peer(node);
        let number = position / PAGE_SIZE;
        let page = self.pages.remove(&number).map(Arc::unwrap_or_clone);
        let mut entries = page.map(|page| page.entries).unwrap_or_default();
        if let Some(at) = entries.iter().position(|entry| entry.node == node) {
            self.digest.remove(&key, entries.swap_remove(at).hashed.hash);
        }
        if let Some(hashed) = hashed {
            self.digest.add(&key, hashed.hash);
            self.positions.insert(node, position);
            self.end = self.end.max(position + 1);
            entries.push(Entry { position, node, hashed });
        }
        if !entries.is_empty() {
            self.pages.insert(number, Arc::new(Page { number, entries }));
        }
    }

    /// Returns the digest of all peers except `node`.
    pub fn digest_without(&self, node: NodeId) -> AssignmentDigest {
        let mut digest = self.digest.clone();
        if let Some(own) = self.get(node) {
            digest.remove(&AssignmentKey::Peer(node), own.hash);
        }
        digest
    }

    /// Returns the wanted peers from position `position` on: whole pages where possible, and the rest individually,
    /// including those of the last, incomplete page.
    pub fn since(&self, position: u64, is_wanted: impl Fn(NodeId) -> bool) -> (Vec<Arc<Page>>, Vec<HashedAssignment>) {
        let mut pages = Vec::new();
        let mut rest = Vec::new();
        let is_wanted = |entry: &Entry| entry.position >= position && is_wanted(entry.node);
        for (number, page) in self.pages.range(position / PAGE_SIZE..) {
            if *number < self.end / PAGE_SIZE && page.entries.iter().all(is_wanted) {
                pages.push(page.clone());
            } else {
                rest.extend(
                    page.entries
                        .iter()
                        .filter(|entry| is_wanted(entry))
                        .map(|entry| entry.hashed.clone()),
                );
            }
        }
        (pages, rest)
    }
}

/// Whether a node's change is visible to its peers.
pub fn changes_peer(state: &State, change: &Change) -> bool {
    let peer = |object: &Option<Arc<Object>>| match object.as_deref() {
        Some(Object::Node(node)) => peer_assignment(state, node),
        _ => None,
    };
    peer(&change.before) != peer(&change.after)
}

/// Returns what the other nodes need to know of a node.
pub fn peer_assignment(state: &State, node: &Node) -> Option<PeerAssignment> {
    let address: SocketAddr = node.address.parse().ok()?;
    Some(PeerAssignment {
        id: node.id,
        name: node.name.clone(),
        subnet: node.subnet,
        address: address.ip(),
        port: address.port(),
        tunnel_key: node.facts.tunnel_key,
        second_tunnel_key: node.facts.second_tunnel_key,
        has_kernel_wireguard: node.facts.has_kernel_wireguard,
        zone: node.zone().cloned(),
        attached: node.facts.attached.clone(),
        runs_ingress: ingress::selection(state).includes(node),
        is_ingress_draining: ingress::selection(state).role_of(node) == IngressRole::Draining,
    })
}
