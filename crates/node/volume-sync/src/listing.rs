//! The names of a directory in byte order, in bounded memory.

use std::collections::BinaryHeap;
use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use rustix::fs::Dir;
use rustix::io::Errno;

use crate::Result;
use crate::error::Context;
use crate::limits::{LISTING_BYTES_MIN, LISTINGS_BYTES};

/// A position in a directory. Holds the next names that fit its budget, and reads the directory again for the rest.
pub struct Listing {
    /// In descending order.
    names: Vec<CString>,
    /// The first name that did not fit. Empty before the first read, and `None` if all remaining names are loaded.
    rest: Option<CString>,
    loaded_bytes: usize,
    budget_bytes: usize,
}

impl Listing {
    /// Starts a listing with half of the memory that those of its ancestors have left.
    pub fn below<'a>(ancestors: impl IntoIterator<Item = &'a Self>) -> Self {
        let used: usize = ancestors.into_iter().map(|listing| listing.loaded_bytes).sum();
        Self {
            names: Vec::new(),
            rest: Some(CString::default()),
            loaded_bytes: 0,
            budget_bytes: (LISTINGS_BYTES.saturating_sub(used) / 2).max(LISTING_BYTES_MIN),
        }
    }

    /// Returns the next name, unless it is greater than `bound`. Once this has returned `None`, names up to `bound`
    /// can be created without appearing in the listing.
    pub fn next(&mut self, directory: impl AsFd, path: &Path, bound: Option<&CStr>) -> Result<Option<CString>> {
        if self.names.is_empty()
            && let Some(first) = self.rest.take()
        {
            match self.load(directory.as_fd(), &first) {
                // The directory was removed.
                Err(Errno::NOENT) => self.rest = None,
                result => result.context("list", path)?,
            }
        }
        Ok(self
            .names
            .pop_if(|name| bound.is_none_or(|bound| name.as_c_str() <= bound)))
    }

    fn load(&mut self, directory: BorrowedFd<'_>, first: &CStr) -> rustix::io::Result<()> {
        // The pointer, the length and the allocator's overhead.
        let cost = |name: &CStr| name.count_bytes() + 48;
        let mut smallest = BinaryHeap::new();
        self.loaded_bytes = 0;
        self.names = Vec::new();
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." || name < first || self.rest.as_deref().is_some_and(|rest| name >= rest) {
                continue;
            }
            self.loaded_bytes += cost(name);
            smallest.push(name.to_owned());
            while self.loaded_bytes > self.budget_bytes {
                let largest = smallest.pop().expect("the counted bytes belong to names");
                self.loaded_bytes -= cost(&largest);
                self.rest = Some(largest);
            }
        }
        self.names = smallest.into_vec();
        self.names.sort_unstable_by(|left, right| right.cmp(left));
        // A name that is removed and created during the read can appear twice.
        self.names.dedup();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    fn small_listing() -> Listing {
        let mut listing = Listing::below([]);
        listing.budget_bytes = 700;
        listing
    }

    #[test]
    fn a_directory_larger_than_the_budget_is_listed_completely_and_in_order() {
        let top = tempfile::tempdir().unwrap();
        let mut expected: Vec<_> = (0..300).map(|n| format!("{n}{}", "x".repeat(n * 37 % 200))).collect();
        for name in &expected {
            File::create(top.path().join(name)).unwrap();
        }
        expected.sort();
        let directory = File::open(top.path()).unwrap();
        let mut listing = small_listing();
        let mut names = Vec::new();
        while let Some(name) = listing.next(&directory, top.path(), None).unwrap() {
            assert!(listing.names.len() < 14);
            names.push(name.into_string().unwrap());
        }
        assert_eq!(names, expected);
    }

    #[test]
    fn names_created_up_to_the_bound_are_not_listed() {
        let top = tempfile::tempdir().unwrap();
        let name = |number: u32| format!("{number:03}");
        for even in (0..200).step_by(2) {
            File::create(top.path().join(name(even))).unwrap();
        }
        let directory = File::open(top.path()).unwrap();
        let mut listing = small_listing();
        for odd in (1..200).step_by(2) {
            let bound = CString::new(name(odd)).unwrap();
            let mut next = || listing.next(&directory, top.path(), Some(&bound)).unwrap();
            assert_eq!((next(), next()), (CString::new(name(odd - 1)).ok(), None));
            File::create(top.path().join(name(odd))).unwrap();
        }
        assert_eq!(listing.next(&directory, top.path(), None).unwrap(), None);
    }
}
