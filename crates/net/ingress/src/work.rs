//! Bounds the work of rules for each request, and divides a worker's time for it among namespaces.
//!
//! Steps are a worst case that ordinary expressions stay far below, so a namespace is charged the measured time instead.
//!
//! **Invariant:** a cheap request neither reads the clock nor depends on a share, so a flood of expensive ones does not refuse it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use gantry_model::Name;
use gantry_model::spec::{Meter, REQUEST_STEPS_MAX, StepBudget, WorkError};

/// The steps of a cheap request: five expressions of 40 states with a path of 100 bytes.
const CHEAP_STEPS: u64 = 20_000;
/// A namespace may take this fraction of a worker's time.
const SHARE_DIVISOR: u64 = 4;
/// How far a namespace may be ahead of its share, in microseconds: 100 ms of work.
const AHEAD_US_MAX: u64 = 100_000 * SHARE_DIVISOR;

/// What the namespaces have used of one worker's time.
pub(crate) struct Shares {
    clock: Rc<dyn Fn() -> u64>,
    /// When the share of each will have covered its work.
    covered_at_us: RefCell<BTreeMap<Name, u64>>,
}

impl Shares {
    pub(crate) fn new(clock: Rc<dyn Fn() -> u64>) -> Self {
        Self {
            clock,
            covered_at_us: RefCell::default(),
        }
    }

    /// Forgets the namespaces whose work is covered.
    pub(crate) fn sweep(&self) {
        let now_us = (self.clock)();
        self.covered_at_us.borrow_mut().retain(|_, at_us| *at_us > now_us);
    }

    fn run<T>(&self, namespace: &Name, work: impl FnOnce() -> T) -> Result<T, WorkError> {
        let started_us = (self.clock)();
        let mut all = self.covered_at_us.borrow_mut();
        let at_us = all.entry(namespace.clone()).or_default();
        if *at_us > started_us + AHEAD_US_MAX {
            return Err(WorkError::Share);
        }
        let result = work();
        *at_us = started_us.max(*at_us) + SHARE_DIVISOR * (self.clock)().saturating_sub(started_us);
        Ok(result)
    }
}

/// The work for one request. The default counts against no share.
#[derive(Default)]
pub(crate) struct Work<'a> {
    steps: StepBudget,
    shares: Option<&'a Shares>,
}

impl<'a> Work<'a> {
    pub(crate) fn new(shares: &'a Shares) -> Self {
        Self {
            steps: StepBudget::default(),
            shares: Some(shares),
        }
    }

    /// Returns the meter for the rules of a namespace.
    pub(crate) const fn meter(&'a self, namespace: &'a Name) -> NamespaceMeter<'a> {
        NamespaceMeter {
            request: self,
            namespace,
        }
    }
}

/// Charges both a request and a namespace.
pub(crate) struct NamespaceMeter<'a> {
    request: &'a Work<'a>,
    namespace: &'a Name,
}

impl Meter for NamespaceMeter<'_> {
    fn run<T>(&self, steps: u64, work: impl FnOnce() -> T) -> Result<T, WorkError> {
        let budget = &self.request.steps;
        let is_cheap = REQUEST_STEPS_MAX - budget.remaining() + steps <= CHEAP_STEPS;
        match self.request.shares {
            Some(shares) if !is_cheap => shares.run(self.namespace, || budget.run(steps, work))?,
            Some(_) | None => budget.run(steps, work),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn request(shares: &Shares, namespace: &str, steps: u64, work: impl FnOnce()) -> Result<(), WorkError> {
        let namespace = Name::new(namespace).unwrap();
        Work::new(shares).meter(&namespace).run(steps, work)
    }

    #[test]
    fn a_used_share_refuses_only_the_expensive_requests_of_its_namespace() {
        let now_us = Rc::new(Cell::new(0_u64));
        let clock = Rc::clone(&now_us);
        let shares = Shares::new(Rc::new(move || clock.get()));
        let many = CHEAP_STEPS + 1;
        assert_eq!(request(&shares, "busy", many, || now_us.set(200_000)), Ok(()));
        shares.sweep();
        assert_eq!(request(&shares, "busy", many, || ()), Err(WorkError::Share));
        assert_eq!(request(&shares, "busy", CHEAP_STEPS, || ()), Ok(()));
        assert_eq!(request(&shares, "other", many, || ()), Ok(()));
        now_us.set(400_000);
        assert_eq!(request(&shares, "busy", many, || ()), Ok(()));
    }
}
