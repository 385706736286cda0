//! The other nodes as one agent knows them. Each agent is told of all, which is the square of their number in a process that plays them
//! all: so it reads each item once, and an agent keeps a number for it.

use gantry_model::ServiceId;
use gantry_model::assignment::ItemKey;
use gantry_model::id_map::IdMap;

/// The nodes that any agent of the process was told of.
#[derive(Debug, Default)]
pub struct Directory {
    keys: Vec<ItemKey>,
    places: IdMap<ItemKey, usize>,
    by_print: IdMap<u64, usize>,
    /// Services, too, are the same for many agents: by the prints of their items.
    pub services: IdMap<u64, ServiceId>,
}

impl Directory {
    /// The place and key of the node whose item has this print, if one has.
    pub fn find(&self, print: u64) -> Option<(usize, ItemKey)> {
        self.by_print.get(&print).map(|place| (*place, self.keys[*place]))
    }

    /// The place of a node, whose item has this print if there is one.
    pub fn enter(&mut self, key: ItemKey, print: Option<u64>) -> usize {
        let place = *self.places.entry(key).or_insert(self.keys.len());
        if place == self.keys.len() {
            self.keys.push(key);
        }
        self.by_print.extend(print.map(|print| (print, place)));
        place
    }

    /// By place.
    pub fn keys(&self) -> &[ItemKey] {
        &self.keys
    }
}

/// The prints that one agent holds, by place; 0 for none.
#[derive(Debug, Default)]
pub struct Peers(Vec<u64>);

impl Peers {
    /// Returns what was held there before.
    pub fn hold(&mut self, place: usize, print: Option<u64>) -> Option<u64> {
        self.0.resize(self.0.len().max(place + 1), 0);
        Some(std::mem::replace(&mut self.0[place], print.unwrap_or(0))).filter(|former| *former != 0)
    }
}
