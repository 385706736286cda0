//! An ordered map for uniformly distributed keys such as ids. It branches on four bits of the key at a time, down to a
//! short sorted list (a burst trie; Heinz, Zobel, Williams 2002). A comparison tree reads several memory locations at
//! each of its six levels and leaves a third of its space unused.
//!
//! Clones are cheap and independent: a write copies the shared nodes on the path to its entry.
//!
//! **Invariant:** lists are sorted, and no list or branch is empty. Any keys are supported: no path has more than 15
//! branches.

use std::fmt;
use std::hint::black_box;
use std::sync::Arc;

const BITS: u32 = 4;
const FANOUT: usize = 1 << BITS;

/// Longer lists are split. At this size, the replicas of most services fit in one list.
const LIST_MAX: usize = 64;

/// The number of keys that [`Trie::get_many`] looks up together: about as many cache misses as a core can have outstanding.
const BATCH: usize = 16;

/// A persistent burst trie with `u64` keys.
#[derive(Clone)]
pub struct Trie<V>(TrieNode<V>);

#[derive(Clone)]
enum TrieNode<V> {
    Empty,
    List(Arc<Vec<(u64, V)>>),
    Branch(Arc<[TrieNode<V>; FANOUT]>),
}

const fn child_index(key: u64, depth: u32) -> usize {
    (key << (depth * BITS) >> (u64::BITS - BITS)) as usize
}

/// Searches in two rounds of independent reads. Lists are rarely cached, and a binary search would stall on memory at
/// each step.
fn search<V>(list: &[(u64, V)], key: u64) -> Result<usize, usize> {
    const STRIDE: usize = LIST_MAX.isqrt();
    let (nodes, _) = list.as_chunks::<STRIDE>();
    let from = STRIDE * nodes.iter().filter(|node| node[STRIDE - 1].0 < key).count();
    let index = from + list[from..].iter().take(STRIDE).filter(|(own, _)| *own < key).count();
    if list.get(index).is_some_and(|(own, _)| *own == key) {
        Ok(index)
    } else {
        Err(index)
    }
}

/// Reserves space for one more element, rounded up to the size class of an allocator with four classes per doubling
/// (jemalloc(3)).
pub(crate) fn reserve_size_class<T>(list: &mut Vec<T>) {
    if list.len() == list.capacity() {
        let bytes = (list.len() + 1) * size_of::<T>();
        let step = bytes.next_power_of_two().div_ceil(8);
        list.reserve_exact(bytes.next_multiple_of(step) / size_of::<T>() - list.len());
    }
}

impl<V> Trie<V> {
    /// Returns the value for the key.
    #[must_use]
    pub fn get(&self, key: u64) -> Option<&V> {
        let mut node = &self.0;
        let mut depth = 0;
        loop {
            match node {
                TrieNode::Empty => return None,
                TrieNode::List(list) => return Some(&list[search(list, key).ok()?].1),
                TrieNode::Branch(children) => {
                    node = &children[child_index(key, depth)];
                    depth += 1;
                }
            }
        }
    }

    /// Like [`Self::get`] for each key. A lookup in a large trie waits for memory at every level, so this descends for all keys
    /// together, and the waits overlap (group prefetching; Chen, Ailamaki, Gibbons, Mowry 2004).
    pub(crate) fn get_many(&self, keys: [Option<u64>; BATCH]) -> [Option<&V>; BATCH] {
        let mut nodes = keys.map(|key| key.map(|key| (&self.0, key)));
        for depth in 0.. {
            let is_branch = |(node, _): &&(&TrieNode<V>, u64)| matches!(node, TrieNode::Branch(_));
            // Counting reads every node before any jump depends on one.
            if black_box(nodes.iter().flatten().filter(is_branch).count()) == 0 {
                break;
            }
            for (node, key) in nodes.iter_mut().flatten() {
                if let TrieNode::Branch(children) = node {
                    *node = &children[child_index(*key, depth)];
                }
            }
        }
        let lists = nodes.map(|node| match node? {
            (TrieNode::List(list), key) => Some((list.as_slice(), key)),
            (TrieNode::Empty | TrieNode::Branch(_), _) => None,
        });
        let entries = lists.iter().flatten().flat_map(|(list, _)| list.iter().step_by(2));
        black_box(entries.fold(0, |all, (key, _)| all ^ key));
        lists.map(|list| list.and_then(|(list, key)| Some(&list[search(list, key).ok()?].1)))
    }

    /// All entries in order of key.
    pub fn iter(&self) -> impl Iterator<Item = &(u64, V)> {
        self.range(0, u64::MAX)
    }

    /// All values in order of key.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// The entries from `first` to `last`, both included, in order of key.
    pub fn range(&self, first: u64, last: u64) -> impl Iterator<Item = &(u64, V)> {
        let mut next = Some(first);
        let lists = std::iter::from_fn(move || {
            let (list, end) = self.list_at(next.filter(|next| *next <= last)?);
            next = end.checked_add(1);
            Some(list)
        });
        lists.flatten().filter(move |(key, _)| (first..=last).contains(key))
    }

    /// Returns the list that a write to this key would copy.
    pub(crate) fn leaf_of(&self, key: u64) -> &[(u64, V)] {
        self.list_at(key).0
    }

    /// Returns the list that would hold the key, and the greatest key that the list covers.
    fn list_at(&self, key: u64) -> (&[(u64, V)], u64) {
        let mut node = &self.0;
        let mut depth = 0;
        let list = loop {
            match node {
                TrieNode::Empty => break &[][..],
                TrieNode::List(list) => break list,
                TrieNode::Branch(children) => {
                    node = &children[child_index(key, depth)];
                    depth += 1;
                }
            }
        };
        (list, key | u64::MAX >> (depth * BITS))
    }
}

impl<V: Clone> Trie<V> {
    /// Returns a mutable reference to the value for the key.
    pub fn get_mut(&mut self, key: u64) -> Option<&mut V> {
        let mut node = &mut self.0;
        let mut depth = 0;
        loop {
            match node {
                TrieNode::Empty => return None,
                TrieNode::List(list) => return search(list, key).ok().map(|index| &mut Arc::make_mut(list)[index].1),
                TrieNode::Branch(children) => {
                    node = &mut Arc::make_mut(children)[child_index(key, depth)];
                    depth += 1;
                }
            }
        }
    }

    /// Inserts an entry and returns the previous value.
    pub fn insert(&mut self, key: u64, value: V) -> Option<V> {
        self.0.insert(key, value, 0)
    }

    /// Removes and returns the value for the key.
    pub fn remove(&mut self, key: u64) -> Option<V> {
        self.get(key)?;
        self.0.remove(key, 0)
    }
}

impl<V: Clone> TrieNode<V> {
    fn insert(&mut self, key: u64, value: V, depth: u32) -> Option<V> {
        let list = match self {
            Self::Branch(children) => {
                return Arc::make_mut(children)[child_index(key, depth)].insert(key, value, depth + 1);
            }
            Self::List(list) => Arc::make_mut(list),
            Self::Empty => {
                *self = Self::List(Arc::new(vec![(key, value)]));
                return None;
            }
        };
        let index = match search(list, key) {
            Ok(index) => return Some(std::mem::replace(&mut list[index].1, value)),
            Err(index) => index,
        };
        reserve_size_class(list);
        list.insert(index, (key, value));
        if list.len() > LIST_MAX {
            let all = std::mem::take(list);
            *self = Self::Branch(Arc::new([const { Self::Empty }; FANOUT]));
            for (key, value) in all {
                self.insert(key, value, depth);
            }
        }
        None
    }

    fn remove(&mut self, key: u64, depth: u32) -> Option<V> {
        let (value, is_empty) = match self {
            Self::Empty => return None,
            Self::List(list) => {
                let index = search(list, key).ok()?;
                (Arc::make_mut(list).remove(index).1, list.is_empty())
            }
            Self::Branch(children) => {
                let value = Arc::make_mut(children)[child_index(key, depth)].remove(key, depth + 1)?;
                (value, children.iter().all(|branch| matches!(branch, Self::Empty)))
            }
        };
        if is_empty {
            *self = Self::Empty;
        }
        Some(value)
    }
}

impl<V> Default for Trie<V> {
    fn default() -> Self {
        Self(TrieNode::Empty)
    }
}

impl<V: fmt::Debug> fmt::Debug for Trie<V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// Generates keys that are uniform, clustered at either end, or non-zero in a single byte.
    fn key() -> impl Strategy<Value = u64> {
        prop_oneof![
            any::<u64>(),
            0..200u64,
            u64::MAX - 200..,
            (0..256u64, 0..8u32).prop_map(|(byte, index)| byte << (8 * index))
        ]
    }

    proptest! {
        #[test]
        fn behaves_like_a_btree_map_and_clones_are_independent(
            steps in prop::collection::vec((key(), 0..6u8), 0..1200), bound in key(), other in key(),
        ) {
            let mut trie = Trie::default();
            let mut tree = BTreeMap::new();
            let mut snapshots = Vec::new();
            for (number, (key, action)) in steps.into_iter().enumerate() {
                prop_assert_eq!(trie.get(key), tree.get(&key));
                match action {
                    0 => prop_assert_eq!(trie.remove(key), tree.remove(&key)),
                    1 => prop_assert_eq!(trie.get_mut(key).map(std::mem::take), tree.get_mut(&key).map(std::mem::take)),
                    _ => prop_assert_eq!(trie.insert(key, number), tree.insert(key, number)),
                }
                if number % 150 == 0 {
                    snapshots.push((trie.clone(), tree.clone()));
                }
            }
            for (key, value) in tree {
                prop_assert_eq!(trie.remove(key), Some(value));
            }
            prop_assert!(matches!(trie.0, TrieNode::Empty));
            let first = bound.min(other);
            let last = bound.max(other);
            for (trie, tree) in snapshots {
                let mut wanted = [first, last].into_iter().chain(tree.keys().copied().step_by(30));
                let keys = std::array::from_fn(|_| wanted.next());
                prop_assert_eq!(trie.get_many(keys), keys.map(|key| tree.get(&key?)));
                prop_assert!(trie.range(first, last).map(|(key, value)| (key, value)).eq(tree.range(first..=last)));
                prop_assert!(trie.iter().copied().eq(tree));
            }
        }
    }
}
