//! Bounds the work of rules for each request, and divides a worker's time for it among namespaces.
//!
//! Steps are a worst case that ordinary expressions stay far below, so a namespace is charged the measured time instead.
//!
//! **Invariant:** a cheap request neither reads the clock nor depends on a share, so a flood of expensive ones does not refuse it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use gantry_model::Name;
use gantry_model::spec::{HttpRequest, Matcher, Meter, REQUEST_STEPS_MAX, StepBudget, WorkError};

/// The steps of a cheap request: about five expressions of 40 states with a path of 100 bytes.
const CHEAP_STEPS: u64 = 20_000;
/// The steps for comparing a rule's host, path and method. Any number of rules can differ only in the method.
const RULE_STEPS: u64 = 16;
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

impl NamespaceMeter<'_> {
    /// Returns whether a request matches a rule.
    pub(crate) fn matches(&self, matcher: &Matcher, request: &impl HttpRequest) -> Result<bool, WorkError> {
        if self.is_cheap(RULE_STEPS) {
            return self.run(RULE_STEPS, || matcher.matches(request, self))?;
        }
        // The whole comparison is timed, so its parts are not.
        self.run(RULE_STEPS, || matcher.matches(request, &self.request.steps))?
    }

    fn is_cheap(&self, steps: u64) -> bool {
        REQUEST_STEPS_MAX - self.request.steps.remaining() + steps <= CHEAP_STEPS
    }
}

impl Meter for NamespaceMeter<'_> {
    fn run<T>(&self, steps: u64, work: impl FnOnce() -> T) -> Result<T, WorkError> {
        let budget = &self.request.steps;
        match self.request.shares {
            Some(shares) if !self.is_cheap(steps) => shares.run(self.namespace, || budget.run(steps, work))?,
            Some(_) | None => budget.run(steps, work),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use gantry_model::spec::{HostPattern, IngressRule, PathPattern, PlainRequest};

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

    #[test]
    fn a_long_scan_of_plain_rules_needs_the_share() {
        let namespace = Name::new("busy").unwrap();
        let shares = Shares::new(Rc::new(|| 0_u64));
        shares.covered_at_us.borrow_mut().insert(namespace.clone(), u64::MAX);
        let matcher = IngressRule::new(HostPattern::Any, PathPattern::all(), None)
            .matcher()
            .unwrap();
        let work = Work::new(&shares);
        let meter = work.meter(&namespace);
        let refused = (0..CHEAP_STEPS).find(|_| meter.matches(&matcher, &PlainRequest::default()).is_err());
        assert_eq!(refused, Some(CHEAP_STEPS / RULE_STEPS));
    }
}
