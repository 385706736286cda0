//! A linearizability checker for client-observed reads and writes of registers.
//!
//! A register's history is linearizable if every call can be assigned an instant between its invocation and its
//! response such that each read returns the value of the latest preceding write (Herlihy and Wing 1990). The search is
//! that of Wing and Gong (1993) with Lowe's memoization (2017), as in Knossos and Porcupine. A write with an unknown
//! outcome may take effect at any later time, or never.
//!
//! The simulator and the tests of real servers record histories, each with its own clock; only the order of responses
//! and invocations matters. Registers are checked independently: a history is linearizable if each register's history
//! is.

use std::collections::{BTreeMap, BTreeSet};

/// Identifies a call.
pub type Call = usize;

/// One read or write.
#[derive(Debug, Clone)]
pub struct Operation {
    /// The register.
    pub register: usize,
    /// Invocation time.
    pub invoked_at: u64,
    /// Response time; `None` if the outcome is unknown.
    pub completed_at: Option<u64>,
    /// The value written, for a write.
    pub written: Option<u64>,
    /// The value read, for a completed read.
    pub read: Option<u64>,
    /// Whether the call is known to have had no effect.
    pub failed: bool,
}

/// All calls of a run.
#[derive(Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
}

impl History {
    /// Records the invocation of a write of `written`, or of a read if that is `None`.
    pub fn invoke(&mut self, now: u64, register: usize, written: Option<u64>) -> Call {
        self.operations.push(Operation {
            register,
            invoked_at: now,
            completed_at: None,
            written,
            read: None,
            failed: false,
        });
        self.operations.len() - 1
    }

    /// Records a call's response, with the value read.
    pub fn complete(&mut self, now: u64, call: Call, read: Option<u64>) {
        let operation = &mut self.operations[call];
        operation.completed_at = Some(now);
        operation.read = read;
    }

    /// Records that a call definitely had no effect.
    pub fn fail(&mut self, call: Call) {
        self.operations[call].failed = true;
    }

    /// Returns a register whose history is not linearizable, if there is one.
    #[must_use]
    pub fn find_violation(&self) -> Option<(usize, Vec<Operation>)> {
        let mut registers: BTreeMap<usize, Vec<Operation>> = BTreeMap::new();
        for operation in self.operations.iter().filter(|operation| !operation.failed) {
            // A read without a response constrains nothing.
            if operation.written.is_some() || operation.completed_at.is_some() {
                registers.entry(operation.register).or_default().push(operation.clone());
            }
        }
        registers
            .into_iter()
            .find(|(_, operations)| !is_linearizable(operations))
    }
}

/// Returns whether the calls on one initially empty register are linearizable. Supports at most 128 calls.
#[must_use]
pub fn is_linearizable(operations: &[Operation]) -> bool {
    assert!(operations.len() <= 128, "sets of calls are 128-bit masks");
    let needed = operations
        .iter()
        .enumerate()
        .filter(|(_, operation)| operation.completed_at.is_some());
    let needed = needed.fold(0u128, |set, (index, _)| set | 1u128 << index);
    let mut visited = BTreeSet::new();
    search(operations, needed, 0, None, &mut visited)
}

fn search(
    operations: &[Operation],
    needed: u128,
    done: u128,
    value: Option<u64>,
    visited: &mut BTreeSet<(u128, Option<u64>)>,
) -> bool {
    if done & needed == needed {
        return true;
    }
    if !visited.insert((done, value)) {
        return false;
    }
    let open = |index: &usize| done & (1u128 << index) == 0;
    let ends = (0..operations.len())
        .filter(open)
        .filter_map(|index| operations[index].completed_at);
    // A call cannot be ordered before one that completed before its invocation.
    let horizon = ends.min().unwrap_or(u64::MAX);
    for index in (0..operations.len()).filter(open) {
        let operation = &operations[index];
        let fits = operation.written.is_some() || operation.read == value;
        if operation.invoked_at <= horizon && fits {
            let next = operation.written.or(value);
            if search(operations, needed, done | 1u128 << index, next, visited) {
                return true;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(invoked_at: u64, completed_at: Option<u64>, value: u64) -> Operation {
        Operation {
            register: 0,
            invoked_at,
            completed_at,
            written: Some(value),
            read: None,
            failed: false,
        }
    }

    fn read(invoked_at: u64, ends: u64, value: Option<u64>) -> Operation {
        Operation {
            register: 0,
            invoked_at,
            completed_at: Some(ends),
            written: None,
            read: value,
            failed: false,
        }
    }

    #[test]
    fn histories_are_classified() {
        let cases = [
            (vec![], true),
            (vec![write(0, Some(2), 1), read(3, 4, Some(1))], true),
            (vec![write(0, Some(2), 1), read(3, 4, None)], false),
            (vec![write(0, Some(5), 1), read(1, 2, None), read(3, 4, Some(1))], true),
            (vec![write(0, Some(5), 1), read(1, 2, Some(1)), read(3, 4, None)], false),
            (vec![write(0, None, 1), read(9, 10, None), read(11, 12, Some(1))], true),
            (vec![write(0, None, 1), read(9, 10, Some(1)), read(11, 12, None)], false),
            (
                vec![write(0, Some(1), 1), write(2, Some(3), 2), read(4, 5, Some(1))],
                false,
            ),
            (
                vec![
                    write(0, Some(9), 1),
                    write(0, Some(9), 2),
                    read(10, 11, Some(1)),
                    read(12, 13, Some(1)),
                ],
                true,
            ),
            (
                vec![
                    write(0, Some(9), 1),
                    write(0, Some(9), 2),
                    read(10, 11, Some(1)),
                    read(12, 13, Some(2)),
                ],
                false,
            ),
        ];
        for (operations, expected) in cases {
            assert_eq!(is_linearizable(&operations), expected, "{operations:?}");
        }
    }
}
