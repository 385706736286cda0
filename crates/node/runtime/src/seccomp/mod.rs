//! The seccomp filter: Docker's default profile, adapted to a container's capabilities.
//!
//! `allowed.txt` lists the allowed system calls, and one table per architecture maps names to numbers. Three calls are
//! filtered by argument: `clone` (no new namespaces), `socket` (no vsock) and `personality` (only harmless values).

mod profile;
mod program;

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use gantry_model::ApiError;
use gantry_shim::plan::SeccompPlan;
use gantry_sys::seccomp::pack;

use crate::capability;
pub use profile::plan as seccomp_plan;
use program::{ALLOW, Architecture, Comparison, Condition, DENY, NO_SUCH_CALL, Rule, Verdict};

const ALLOWED: &str = include_str!("allowed.txt");

/// `linux/audit.h`.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURES: [(u32, &str); 2] = [
    (0xc000_003e, include_str!("x86_64.txt")),
    (0x4000_0003, include_str!("i386.txt")),
];
#[cfg(target_arch = "aarch64")]
const ARCHITECTURES: [(u32, &str); 2] = [
    (0xc000_00b7, include_str!("aarch64.txt")),
    (0x4000_0028, include_str!("arm.txt")),
];

/// The `clone(2)` flags that create namespaces: ipc, mount, net, pid, user, uts and cgroup.
const CLONE_NAMESPACES: u32 = 0x7e02_0000;
/// `AF_VSOCK`, which reaches the hypervisor regardless of the network namespace.
const VSOCK: u32 = 40;
/// `PER_LINUX` and `PER_LINUX32`, each with and without `UNAME26`, and the value that queries the current personality.
const PERSONALITIES: &[u32] = &[0x0, 0x0008, 0x2_0000, 0x2_0008, 0xffff_ffff];

/// Returns a container's filter, from its custom profile or Docker's default.
pub(crate) fn plan(profile: Option<&str>, capabilities: u64) -> Result<SeccompPlan, ApiError> {
    match profile {
        Some(text) => profile::plan(text, capabilities),
        None => Ok(SeccompPlan {
            program: filter(capabilities),
            flags: 0,
        }),
    }
}

/// Returns the packed default filter for a set of capabilities. Compiled once per set.
#[must_use]
pub fn filter(capabilities: u64) -> Vec<u64> {
    static COMPILED: Mutex<BTreeMap<u64, Vec<u64>>> = Mutex::new(BTreeMap::new());
    let mut compiled = COMPILED.lock().unwrap_or_else(PoisonError::into_inner);
    compiled
        .entry(capabilities)
        .or_insert_with(|| compile(capabilities))
        .clone()
}

fn compile(capabilities: u64) -> Vec<u64> {
    let architectures: Vec<Architecture> = ARCHITECTURES
        .iter()
        .map(|(audit, table)| Architecture {
            audit: *audit,
            verdicts: verdicts(&numbers(table), capabilities),
            unknown: NO_SUCH_CALL,
        })
        .collect();
    program::assemble(&architectures).into_iter().map(pack).collect()
}

fn numbers(table: &str) -> BTreeMap<&str, u32> {
    table
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter_map(|(name, number)| Some((name, number.parse().ok()?)))
        .collect()
}

/// Returns the same verdict for each system call in the table.
fn uniform_verdicts(numbers: &BTreeMap<&str, u32>, outcome: u32) -> BTreeMap<u32, Verdict> {
    numbers
        .values()
        .map(|number| (*number, Verdict::always(outcome)))
        .collect()
}

/// Returns `outcome` if the first argument, masked, is one of `values`. The system calls that are filtered this way
/// ignore its high 32 bits.
fn by_first_argument(mask: u32, values: &[u32], outcome: u32, otherwise: u32) -> Verdict {
    let rule = |value: &u32| Rule {
        conditions: vec![Condition {
            index: 0,
            comparison: Comparison::MaskedEqual(mask.into()),
            value: (*value).into(),
        }],
        outcome,
    };
    Verdict {
        rules: values.iter().map(rule).collect(),
        otherwise,
    }
}

/// Returns the verdict of the default profile for each system call in the table.
fn verdicts(numbers: &BTreeMap<&str, u32>, capabilities: u64) -> BTreeMap<u32, Verdict> {
    let mut verdicts = uniform_verdicts(numbers, DENY);
    let mut set = |name: &str, verdict: Verdict| {
        if let Some(number) = numbers.get(name) {
            verdicts.insert(*number, verdict);
        }
    };
    set("clone", by_first_argument(CLONE_NAMESPACES, &[0], ALLOW, DENY));
    // ENOSYS makes libc assume an old kernel and fall back to clone, whose flags can be filtered.
    set("clone3", Verdict::always(NO_SUCH_CALL));
    set("socket", by_first_argument(u32::MAX, &[VSOCK], DENY, ALLOW));
    set("personality", by_first_argument(u32::MAX, PERSONALITIES, ALLOW, DENY));
    let mut applies = false;
    for line in ALLOWED.lines().filter(|line| !line.starts_with('#')) {
        if let Some(section) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            applies = section == "ALWAYS" || capability::bit(section).is_some_and(|bit| capabilities & bit != 0);
        } else if applies {
            line.split_whitespace()
                .for_each(|name| set(name, Verdict::always(ALLOW)));
        }
    }
    verdicts
}

#[cfg(test)]
mod tests {
    use super::program::run;
    use super::*;
    use gantry_sys::seccomp::unpack;

    const ALLOW: u32 = 0x7fff_0000;
    const EPERM: u32 = 0x0005_0001;
    const ENOSYS: u32 = 0x0005_0026;
    const KILL: u32 = 0x8000_0000;

    fn outcome(capabilities: u64, architecture: usize, name: &str, argument: u32) -> u32 {
        let (audit, table) = ARCHITECTURES[architecture];
        let number = numbers(table)[name];
        let program: Vec<_> = compile(capabilities).into_iter().map(unpack).collect();
        run(&program, number, audit, [argument.into(), 0, 0, 0, 0, 0])
    }

    #[test]
    fn default_capabilities_get_dockers_profile() {
        let default = capability::resolve(&[], &[]).expect("empty lists are valid");
        for architecture in 0..ARCHITECTURES.len() {
            for (name, argument, expected) in [
                ("read", 0, ALLOW),
                ("chroot", 0, ALLOW),
                ("ptrace", 0, ALLOW),
                ("mount", 0, EPERM),
                ("unshare", 0, EPERM),
                ("io_uring_setup", 0, EPERM),
                ("keyctl", 0, EPERM),
                ("reboot", 0, EPERM),
                ("clone", 0x11, ALLOW),
                ("clone", 0x1000_0011, EPERM),
                ("clone3", 0, ENOSYS),
                ("personality", 0xffff_ffff, ALLOW),
                ("personality", 4, EPERM),
                ("socket", 2, ALLOW),
                ("socket", 40, EPERM),
            ] {
                assert_eq!(
                    outcome(default, architecture, name, argument),
                    expected,
                    "{name} {argument:#x}"
                );
            }
        }
    }

    #[test]
    fn high_bits_of_an_argument_do_not_get_past_the_default_filter() {
        let (audit, table) = ARCHITECTURES[0];
        let program: Vec<_> = compile(0).into_iter().map(unpack).collect();
        let vsock = (1 << 32) | u64::from(VSOCK);
        assert_eq!(
            run(&program, numbers(table)["socket"], audit, [vsock, 0, 0, 0, 0, 0]),
            EPERM
        );
    }

    #[test]
    fn capabilities_allow_their_system_calls() {
        for (name, argument) in [("mount", 0), ("clone", 0x1000_0011), ("clone3", 0), ("reboot", 0)] {
            assert_eq!(outcome(capability::ALL, 0, name, argument), ALLOW, "{name}");
        }
    }

    #[test]
    fn every_call_gets_its_own_verdict() {
        let default = capability::resolve(&[], &[]).expect("empty lists are valid");
        let program: Vec<_> = compile(default).into_iter().map(unpack).collect();
        for (audit, table) in ARCHITECTURES {
            let verdicts = verdicts(&numbers(table), default);
            for (number, verdict) in verdicts.iter().filter(|(_, verdict)| verdict.rules.is_empty()) {
                let expected = verdict.otherwise;
                assert_eq!(run(&program, *number, audit, [0; 6]), expected, "call {number}");
            }
            let highest = verdicts.keys().last().expect("the table is not empty");
            assert_eq!(
                run(&program, highest + 1, audit, [0; 6]),
                ENOSYS,
                "a system call of a newer kernel"
            );
            assert_eq!(run(&program, 0x4000_0000, audit, [0; 6]), ENOSYS, "x32");
        }
        assert_eq!(run(&program, 0, 0x1234, [0; 6]), KILL, "a foreign architecture");
        assert!(program.len() < 2000, "{} instructions", program.len());
    }

    #[test]
    fn the_private_calls_of_32_bit_arm_have_verdicts_beyond_a_gap() {
        let audit = 0x4000_0028;
        let numbers = numbers(include_str!("arm.txt"));
        let program = program::assemble(&[Architecture {
            audit,
            verdicts: verdicts(&numbers, 0),
            unknown: NO_SUCH_CALL,
        }]);
        assert_eq!(run(&program, numbers["set_tls"], audit, [0; 6]), ALLOW);
        assert_eq!(run(&program, numbers["usr26"], audit, [0; 6]), EPERM);
        assert_eq!(run(&program, 1000, audit, [0; 6]), ENOSYS);
    }

    #[test]
    fn every_syscall_in_the_profile_exists_on_some_architecture() {
        let tables = [
            include_str!("x86_64.txt"),
            include_str!("i386.txt"),
            include_str!("aarch64.txt"),
            include_str!("arm.txt"),
        ]
        .map(numbers);
        let lines = ALLOWED.lines().filter(|line| !line.starts_with(['#', '[']));
        for name in lines.flat_map(str::split_whitespace) {
            assert!(tables.iter().any(|table| table.contains_key(name)), "{name}");
        }
    }
}
