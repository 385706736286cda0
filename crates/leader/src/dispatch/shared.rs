//! Items that many nodes have alike, made once.
//!
//! **Invariant:** an item that is kept was made from the state that is asked with, or nothing has changed in it since.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use gantry_model::assignment::{Item, ItemKey, ServiceChange};
use gantry_model::object::Service;
use gantry_model::{NodeId, ServiceId};
use gantry_state::{Change, Key, Object, State};

use super::cache::Cache;
use super::items::{changes_peer, common_item, is_routed_everywhere};
use super::members::{Members, Networks};
use super::peers::Peers;
use super::sent::Made;

/// Nodes are told at different times, and of a service that changes without a pause each may know another state.
const FORMER_MAX: usize = 8;

/// With fewer replicas the item of a service is hardly longer than what is different about it.
const RECALLED_MIN: usize = 8;

/// See the module.
#[derive(Debug, Default)]
pub struct Shared {
    items: Cache<ItemKey, Made>,
    /// Services as they were told of before, the latest last.
    former: Cache<ServiceId, VecDeque<Made>>,
    /// What made one state of a service of another, by their prints; none where the whole item is shorter.
    changes: Cache<(ServiceId, u64, u64), Option<Arc<ServiceChange>>>,
    /// All nodes as others see them: every complete set has them.
    pub peers: Peers,
    everywhere: BTreeSet<ServiceId>,
    /// Which nodes are on which networks; kept by [`super::Routes`], which tells them of changes.
    pub members: Members,
}

impl Shared {
    /// The services of a state.
    pub fn of(state: &State) -> Self {
        let mut shared = Self {
            members: Members::of(state),
            ..Self::default()
        };
        state.services().for_each(|service| shared.insert(service));
        state.nodes().for_each(|node| shared.meet(state, node.id));
        shared
    }

    /// Whether a node that takes part in `networks` can get traffic for the service: it publishes a port, or shares one of them.
    pub fn is_routed_from(&self, networks: &Networks, service: ServiceId) -> bool {
        self.is_routed_everywhere(service)
            || self
                .members
                .of_service(service)
                .iter()
                .any(|one| networks.contains_key(one))
    }

    /// Whether every node can.
    pub fn is_routed_everywhere(&self, service: ServiceId) -> bool {
        self.everywhere.contains(&service)
    }

    /// The services that every node routes to.
    pub fn everywhere(&self) -> impl Iterator<Item = ServiceId> + '_ {
        self.everywhere.iter().copied()
    }

    /// An item that is the same for all nodes that have it, as the state has it.
    pub fn item(&mut self, state: &State, key: &ItemKey) -> Option<Made> {
        if let ItemKey::Peer(id) = key {
            return self.peers.get(*id).cloned();
        }
        if let Some(item) = self.items.get(key) {
            return Some(item.clone());
        }
        let item = Made::new(common_item(state, key)?);
        self.items.insert(*key, item.clone());
        Some(item)
    }

    /// Forgets items that were not asked for since the last time; they are made again when they are.
    pub fn forget_unused(&mut self) {
        self.items.forget_unused();
        self.former.forget_unused();
        self.changes.forget_unused();
    }

    /// The state went on: `state` is that after the change, and maybe after further ones. Whoever knows which services it concerns has them forgotten.
    pub fn changed(&mut self, state: &State, change: &Change) {
        if let Some(Object::Service(before)) = change.before.as_deref() {
            self.everywhere.remove(&before.id);
        }
        if let Some(Object::Service(after)) = change.after.as_deref() {
            self.insert(after);
        }
        if let Key::Node(id) = change.key
            && changes_peer(change)
        {
            self.meet(state, id);
        }
        if let Key::Data(id) = change.key {
            self.forget(&ItemKey::Data(id));
        }
    }

    /// A node is new, has changed, or is gone.
    fn meet(&mut self, state: &State, node: NodeId) {
        self.peers
            .set(node, common_item(state, &ItemKey::Peer(node)).map(Made::new));
    }

    /// A service is about to change that may have been at rest for so long that its item was forgotten. Nodes have it as this state does,
    /// and without that each would be sent all its endpoints for the one that is different.
    pub fn recall(&mut self, state: &State, service: ServiceId) {
        if self.former.get(&service).is_none()
            && self.items.get(&ItemKey::Service(service)).is_none()
            && state.replicas_of(service).nth(RECALLED_MIN - 1).is_some()
        {
            self.item(state, &ItemKey::Service(service));
        }
    }

    /// What was made under the key is out of date.
    pub fn forget(&mut self, key: &ItemKey) {
        let (Some(made), ItemKey::Service(id)) = (self.items.remove(key), key) else {
            return;
        };
        let mut former = self.former.remove(id).unwrap_or_default();
        if former.len() == FORMER_MAX {
            former.pop_front();
        }
        former.push_back(made);
        self.former.insert(*id, former);
    }

    /// What makes an item of a service of the one of another print, if that is known and worth it.
    pub fn change(&mut self, from: u64, made: &Made) -> Option<Arc<ServiceChange>> {
        let Item::Service(after) = made.item.as_ref() else {
            return None;
        };
        let key = (after.id, from, made.print);
        if let Some(known) = self.changes.get(&key) {
            return known.clone();
        }
        let former = self.former.get(&after.id)?.iter().find(|former| former.print == from)?;
        let Item::Service(before) = former.item.as_ref() else {
            return None;
        };
        let change = before.change_to(after).map(Arc::new);
        self.changes.insert(key, change.clone());
        change
    }

    fn insert(&mut self, service: &Service) {
        if is_routed_everywhere(service) {
            self.everywhere.insert(service.id);
        }
    }
}
