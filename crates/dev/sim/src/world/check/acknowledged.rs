//! Acknowledged writes are never lost, and all responses are linearizable.

use super::Checker;

impl Checker {
    pub(crate) fn acknowledged(&mut self, revision: u64) {
        if revision as usize > self.entries.len() {
            self.violation(
                0,
                "acknowledged",
                format!("entry {revision} was acknowledged before it was committed"),
            );
        }
    }

    /// Describes the operations on a register that cannot be linearized, if any.
    pub(super) fn linearizability_violation(&self) -> Option<String> {
        let (register, operations) = self.history.find_violation()?;
        Some(format!("register {register}: {operations:#?}"))
    }
}
