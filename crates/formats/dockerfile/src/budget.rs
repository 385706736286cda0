//! The memory and CPU budget of a build. Limits on single values do not suffice, because steps, stages and platforms multiply them.

use std::fmt::{self, Debug, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::diagnostic::Diagnostic;
use crate::limits::{BUILD_BYTES_MAX, BUILD_COMPARISONS_MAX};

/// Bytes added per token of a value's `Debug` form. They stand for pointers and allocator overhead.
const TOKEN_BYTES: usize = 8;
/// Cost of comparing two variable names, in character comparisons.
const NAME_COMPARISONS: usize = 4;
/// Shared memory is reserved in steps of this size, so that most charges take no lock.
const RESERVATION_STEP_BYTES: usize = 64 << 10;

/// One budget's part of the memory that concurrent builds share.
pub trait MemoryShare: Debug + Send + Sync {
    /// Reserves further bytes until this is dropped. Returns whether they were available.
    fn reserve(&self, bytes: usize) -> bool;
}

/// A build has used up its [`Budget`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BudgetError {
    /// Too many bytes.
    #[error("the build expands to more than {0} bytes: use shorter variables, or fewer steps, stages or platforms")]
    Bytes(usize),
    /// Too many comparisons.
    #[error("the build's variables take too long to expand: use fewer variables and pattern substitutions")]
    Comparisons,
    /// Its [`MemoryShare`] cannot grow.
    #[error("the memory that concurrent builds share is used up: run fewer builds at a time")]
    SharedMemory,
}

impl From<BudgetError> for Diagnostic {
    fn from(error: BudgetError) -> Self {
        Self::error(None, error.to_string())
    }
}

/// What a build may spend. Clones share the counters, and after one charge has failed, all do.
#[derive(Debug, Clone)]
pub struct Budget {
    bytes_max: usize,
    comparisons_max: usize,
    bytes: Arc<AtomicUsize>,
    comparisons: Arc<AtomicUsize>,
    share: Option<Arc<dyn MemoryShare>>,
    is_share_exhausted: Arc<AtomicBool>,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(BUILD_BYTES_MAX, BUILD_COMPARISONS_MAX)
    }
}

impl Budget {
    fn new(bytes_max: usize, comparisons_max: usize) -> Self {
        Self {
            bytes_max,
            comparisons_max,
            bytes: Arc::default(),
            comparisons: Arc::default(),
            share: None,
            is_share_exhausted: Arc::default(),
        }
    }

    /// Returns the default budget, whose bytes also count against `share`.
    #[must_use]
    pub fn within(share: Arc<dyn MemoryShare>) -> Self {
        Self {
            share: Some(share),
            ..Self::default()
        }
    }

    /// Charges for a copy of `value`. Its size is estimated from its `Debug` form, which covers fields that are added later.
    ///
    /// # Errors
    /// Fails if the budget is used up.
    pub fn charge_copy(&self, value: &impl Debug) -> Result<(), BudgetError> {
        write!(Meter(self), "{value:?}").or_else(|_| self.check())
    }

    pub(crate) fn charge_bytes(&self, bytes: usize) -> Result<(), BudgetError> {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.check()?;
        let steps = (before + bytes) / RESERVATION_STEP_BYTES - before / RESERVATION_STEP_BYTES;
        if steps > 0
            && let Some(share) = &self.share
            && !share.reserve(steps * RESERVATION_STEP_BYTES)
        {
            self.is_share_exhausted.store(true, Ordering::Relaxed);
        }
        self.check()
    }

    pub(crate) fn charge_comparisons(&self, count: usize) -> Result<(), BudgetError> {
        self.comparisons.fetch_add(count, Ordering::Relaxed);
        self.check()
    }

    /// Charges for a linear search among `names` variables.
    pub(crate) fn charge_search(&self, names: usize) -> Result<(), BudgetError> {
        self.charge_comparisons(names * NAME_COMPARISONS)
    }

    /// Charges for the edit distances between `name` and `names` candidates of similar length.
    pub(crate) fn charge_suggestion(&self, name: &str, names: usize) -> Result<(), BudgetError> {
        self.charge_search(names * name.len().clamp(4, 64).pow(2))
    }

    pub(crate) fn check(&self) -> Result<(), BudgetError> {
        if self.bytes.load(Ordering::Relaxed) > self.bytes_max {
            return Err(BudgetError::Bytes(self.bytes_max));
        }
        if self.comparisons.load(Ordering::Relaxed) > self.comparisons_max {
            return Err(BudgetError::Comparisons);
        }
        if self.is_share_exhausted.load(Ordering::Relaxed) {
            return Err(BudgetError::SharedMemory);
        }
        Ok(())
    }
}

/// Charges for text and discards it.
struct Meter<'a>(&'a Budget);

impl Write for Meter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.charge_bytes(text.len() + TOKEN_BYTES).map_err(|_| fmt::Error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PlanOptions, Platform};

    const LIMIT: usize = 1 << 20;

    /// Returns whether `rest`, after a variable of 20 kB, is reported with `error`.
    fn fails_with(rest: &str, budget: &Budget, error: BudgetError) -> bool {
        let text = format!("FROM scratch AS base\nENV A={}\n{rest}\n", "a".repeat(20_000));
        let mut options = PlanOptions::new(Platform::new("linux", "amd64", ""));
        options.budget = budget.clone();
        let found = crate::check(&crate::parse(&text).expect("valid"), options);
        found.iter().any(|found| found.message == error.to_string())
    }

    #[test]
    fn repeated_instructions_use_up_the_budget() {
        let bytes = BudgetError::Bytes(LIMIT);
        for (line, error) in [
            ("RUN true\n", bytes),
            ("LABEL b=$A\n", bytes),
            ("FROM base\n", bytes),
            ("EXPOSE 1-1000\n", bytes),
            ("LABEL b=${A##*a*a*a}\n", BudgetError::Comparisons),
        ] {
            assert!(!fails_with(line, &Budget::new(LIMIT, LIMIT), error), "{line}");
            assert!(
                fails_with(&line.repeat(60), &Budget::new(LIMIT, LIMIT), error),
                "{line}"
            );
        }
    }

    #[test]
    fn plans_share_a_budget() {
        let budget = Budget::new(LIMIT, LIMIT);
        assert!((0..60).any(|_| fails_with("", &budget, BudgetError::Bytes(LIMIT))));
    }

    #[test]
    fn references_to_stages_use_up_the_budget() {
        let inherited = "ONBUILD COPY --from=$a a /\n".repeat(60) + &"FROM base\n".repeat(100);
        assert!(fails_with(
            &inherited,
            &Budget::new(LIMIT, LIMIT),
            BudgetError::Bytes(LIMIT)
        ));
        let copies = "COPY --from=later a /\n".repeat(80);
        let forward = format!("{copies}FROM scratch AS later\n{copies}");
        assert!(fails_with(
            &forward,
            &Budget::new(LIMIT, LIMIT),
            BudgetError::Comparisons
        ));
    }

    #[test]
    fn the_parser_limits_what_precedes_the_budget() {
        for (rest, message) in [
            ("\nUSER a".repeat(20_000), "20000 instructions"),
            (" <<a".repeat(257), "256 here-documents"),
        ] {
            let errors = crate::parse(&format!("FROM a\nRUN a{rest}")).expect_err("too many");
            assert!(errors[0].message.contains(message), "{errors:?}");
        }
    }
}
