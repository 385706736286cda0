//! Counts the instructions and the allocations of this thread, and other work that a workload reports.

use std::iter::Sum;
use std::ops::{Index, IndexMut};

use crate::callgrind;

/// Something that is counted.
#[derive(Debug, Clone, Copy)]
pub enum Quantity {
    /// Instructions outside the C library.
    Instructions,
    /// Calls of the allocator, including reallocations.
    Allocations,
    AllocatedBytes,
    /// Transactions in the Raft log.
    LogEntries,
    LogBytes,
    /// Assignment deltas for agents.
    Messages,
    /// Assignments, changes and removals in those deltas.
    Items,
    /// Heap memory that a value keeps alive.
    RetainedBytes,
}

/// The name of each [`Quantity`].
pub const QUANTITIES: [&str; 8] = [
    "Instructions",
    "Allocations",
    "Allocated bytes",
    "Log entries",
    "Log bytes",
    "Messages",
    "Message items",
    "Retained bytes",
];

/// A count for each [`Quantity`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost(pub [u64; QUANTITIES.len()]);

impl Cost {
    /// Runs `work`, and counts its instructions and allocations.
    pub fn of<T>(work: impl FnOnce() -> T) -> (T, Self) {
        callgrind::take();
        let (result, mut cost) = Self::of_allocations(work);
        cost[Quantity::Instructions] = callgrind::take();
        (result, cost)
    }

    /// Runs `work`, and leaves its instructions to the next [`callgrind::take`].
    fn of_allocations<T>(work: impl FnOnce() -> T) -> (T, Self) {
        let mut work = Some(work);
        let mut result = None;
        let counted = allocation_counter::measure(|| callgrind::count(&mut || result = work.take().map(|work| work())));
        let mut cost = Self::default();
        cost[Quantity::Allocations] = counted.count_total;
        cost[Quantity::AllocatedBytes] = counted.bytes_total;
        (result.expect("the closure has run"), cost)
    }

    /// Drops a value and counts the memory that this frees.
    pub fn of_keeping<T>(value: T) -> Self {
        let mut cost = Self::default();
        cost[Quantity::RetainedBytes] = allocation_counter::measure(|| drop(value)).bytes_current.unsigned_abs();
        cost
    }
}

impl Index<Quantity> for Cost {
    type Output = u64;

    fn index(&self, quantity: Quantity) -> &u64 {
        &self.0[quantity as usize]
    }
}

impl IndexMut<Quantity> for Cost {
    fn index_mut(&mut self, quantity: Quantity) -> &mut u64 {
        &mut self.0[quantity as usize]
    }
}

impl Sum for Cost {
    fn sum<I: Iterator<Item = Self>>(costs: I) -> Self {
        costs.fold(Self::default(), |sum, cost| {
            Self(std::array::from_fn(|index| sum.0[index] + cost.0[index]))
        })
    }
}

/// The costs of named steps, in the order in which they first ran.
#[derive(Debug, Default)]
pub struct Meter {
    pub steps: Vec<(&'static str, Cost)>,
    detail: Detail,
}

/// Whose instructions a [`Meter`] reports.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Only their sum is correct, which is much faster to count.
    #[default]
    Total,
    /// Those of each step.
    Steps,
}

impl Meter {
    /// Starts to measure, and discards the instructions that no meter has taken.
    pub fn start(detail: Detail) -> Self {
        callgrind::take();
        Self {
            steps: Vec::new(),
            detail,
        }
    }

    /// Charges the instructions that are not charged yet to the last step.
    pub fn finish(mut self) -> Self {
        let (_, last) = self.steps.last_mut().expect("a step has run");
        last[Quantity::Instructions] += callgrind::take();
        self
    }

    /// Runs `work` and charges its cost to `step`.
    pub fn count<T>(&mut self, step: &'static str, work: impl FnOnce() -> T) -> T {
        let (result, mut cost) = Cost::of_allocations(work);
        if self.detail == Detail::Steps {
            cost[Quantity::Instructions] = callgrind::take();
        }
        let total = self.step(step);
        *total = [*total, cost].into_iter().sum();
        result
    }

    pub fn add(&mut self, step: &'static str, quantity: Quantity, count: usize) {
        self.step(step)[quantity] += count as u64;
    }

    pub fn total(&self) -> Cost {
        self.steps.iter().map(|(_, cost)| *cost).sum()
    }

    fn step(&mut self, step: &'static str) -> &mut Cost {
        let known = self.steps.iter().position(|(name, _)| *name == step);
        let index = known.unwrap_or_else(|| {
            self.steps.push((step, Cost::default()));
            self.steps.len() - 1
        });
        &mut self.steps[index].1
    }
}
