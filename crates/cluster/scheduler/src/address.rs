//! Allocates replica addresses from a node's subnet.
//!
//! The search starts at an offset derived from the replica ID, so a freed address is rarely reused soon: caches and
//! connection tables elsewhere may still refer to its previous owner.
//!
//! **Invariant:** `allocate` followed by `release` of the same address restores the allocator exactly.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use gantry_model::ReplicaId;
use gantry_model::id_map::mix;
use gantry_model::net::Ipv4Net;

/// The first index for replicas: 0 names the network, 1 is the gateway.
const FIRST_INDEX: u64 = 2;

/// Addresses per page: one bit each.
const PAGE_BITS: u32 = u64::BITS;

/// The addresses allocated on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AddressAllocator {
    /// Non-empty pages, sorted by number.
    pages: Vec<Page>,
    /// Duplicate claims: the state may give two replicas the same address.
    duplicates: BTreeMap<(Ipv4Addr, bool), u32>,
    held: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Page {
    number: u32,
    /// Held by replicas.
    held: u64,
    /// Still recorded for terminated replicas. Reused only as a last resort, since caches may refer to them.
    cooling: u64,
}

impl Page {
    fn bits(&mut self, holds: bool) -> &mut u64 {
        if holds { &mut self.held } else { &mut self.cooling }
    }
}

impl AddressAllocator {
    /// Returns the number of distinct addresses that replicas hold.
    pub(crate) const fn held(&self) -> u64 {
        self.held
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Adds a claim, either held or cooling down.
    pub(crate) fn allocate(&mut self, address: Ipv4Addr, holds: bool) {
        let number = u32::from(address) / PAGE_BITS;
        let index = match self.pages.binary_search_by_key(&number, |page| page.number) {
            Ok(index) => index,
            Err(index) => {
                let page = Page {
                    number,
                    ..Page::default()
                };
                self.pages.insert(index, page);
                index
            }
        };
        let bits = self.pages[index].bits(holds);
        let bit = bit_of(address);
        if *bits & bit != 0 {
            *self.duplicates.entry((address, holds)).or_default() += 1;
        } else {
            *bits |= bit;
            self.held += u64::from(holds);
        }
    }

    /// Removes a claim.
    pub(crate) fn release(&mut self, address: Ipv4Addr, holds: bool) {
        if let Some(duplicates) = self.duplicates.get_mut(&(address, holds)) {
            *duplicates -= 1;
            if *duplicates == 0 {
                self.duplicates.remove(&(address, holds));
            }
            return;
        }
        let number = u32::from(address) / PAGE_BITS;
        let Ok(index) = self.pages.binary_search_by_key(&number, |page| page.number) else {
            return;
        };
        let bits = self.pages[index].bits(holds);
        let bit = bit_of(address);
        if *bits & bit != 0 {
            *bits &= !bit;
            self.held -= u64::from(holds);
        }
        if self.pages[index].held == 0 && self.pages[index].cooling == 0 {
            self.pages.remove(index);
        }
    }

    /// Finds a free address, preferring an unreferenced address to that of a terminated replica.
    pub(crate) fn find_free(&self, subnet: Ipv4Net, replica: ReplicaId) -> Option<Ipv4Addr> {
        let count = subnet.replica_addresses();
        if count == 0 {
            return None;
        }
        let address = |index| subnet.address(FIRST_INDEX + index).map(u32::from);
        let first = address(0)?;
        let last = address(count - 1)?;
        let start = address(mix(replica.0) % count)?;
        let search = |taken: fn(&Page) -> u64| {
            self.first_free(start, last, taken)
                .or_else(|| self.first_free(first, start, taken))
        };
        search(|page| page.held | page.cooling)
            .or_else(|| search(|page| page.held))
            .map(Ipv4Addr::from)
    }

    /// The first address from `first` to `last` that is not taken.
    fn first_free(&self, first: u32, last: u32, taken: fn(&Page) -> u64) -> Option<u32> {
        let mut number = first / PAGE_BITS;
        let mut index = self.pages.partition_point(|page| page.number < number);
        while number <= last / PAGE_BITS {
            let page = self.pages.get(index).filter(|page| page.number == number);
            let mut free = !page.map_or(0, taken);
            if number == first / PAGE_BITS {
                free &= u64::MAX << (first % PAGE_BITS);
            }
            if free != 0 {
                let found = number * PAGE_BITS + free.trailing_zeros();
                return (found <= last).then_some(found);
            }
            index += usize::from(page.is_some());
            number += 1;
        }
        None
    }
}

fn bit_of(address: Ipv4Addr) -> u64 {
    1 << (u32::from(address) % PAGE_BITS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> Ipv4Net {
        text.parse().expect("a valid network")
    }

    #[test]
    fn allocates_each_address_once() {
        for subnet in ["10.0.0.0/29", "10.0.3.0/24", "10.0.4.0/22", "10.0.0.64/26"].map(net) {
            let mut allocator = AddressAllocator::default();
            for replica in 0..subnet.replica_addresses() {
                let address = allocator.find_free(subnet, ReplicaId(replica)).expect("one is free");
                let edges = [subnet.address(0), subnet.address(1), subnet.address(subnet.size() - 1)];
                assert!(subnet.contains(address) && !edges.contains(&Some(address)), "{address}");
                allocator.allocate(address, true);
                assert_eq!(allocator.held(), replica + 1, "{address} was free");
            }
            assert_eq!(allocator.find_free(subnet, ReplicaId(7)), None);
        }
    }

    #[test]
    fn claims_are_reference_counted() {
        let subnet = net("10.0.0.0/30");
        let address = subnet.address(2).expect("it has one");
        let mut allocator = AddressAllocator::default();
        allocator.allocate(address, true);
        allocator.allocate(address, true);
        allocator.release(address, true);
        assert_eq!(
            allocator.find_free(subnet, ReplicaId(1)),
            None,
            "the second claim is left"
        );
        allocator.allocate(address, false);
        allocator.release(address, true);
        assert_eq!(
            allocator.find_free(subnet, ReplicaId(1)),
            Some(address),
            "a cooling address is the last resort"
        );
        allocator.release(address, false);
        assert_eq!(allocator, AddressAllocator::default());
    }
}
