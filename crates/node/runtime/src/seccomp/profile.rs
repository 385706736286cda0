//! JSON seccomp profiles: Docker's format, which has rules conditional on capabilities, kernel version and
//! architecture, and the OCI runtime specification's, which is the same without those conditions.

use std::collections::BTreeMap;

use gantry_model::ApiError;
use gantry_shim::plan::SeccompPlan;
use gantry_sys::seccomp::pack;
use serde::Deserialize;

use super::program::{
    ALLOW, Architecture, Comparison, Condition, ERRNO, KILL_PROCESS, NO_SUCH_CALL, Rule, Verdict, assemble,
};
use super::{ARCHITECTURES, numbers, uniform_verdicts};
use crate::capability;

/// `BPF_MAXINSNS`, the kernel's limit on program length.
const INSTRUCTIONS_MAX: usize = 4096;

/// EPERM, the default errno.
const ERRNO_DEFAULT: u32 = 1;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Profile {
    default_action: String,
    default_errno_ret: Option<u32>,
    #[serde(default)]
    architectures: Vec<String>,
    #[serde(default)]
    arch_map: Vec<ArchitectureMap>,
    #[serde(default)]
    flags: Vec<String>,
    #[serde(default)]
    syscalls: Vec<SyscallRule>,
    listener_path: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ArchitectureMap {
    architecture: String,
    #[serde(default)]
    sub_architectures: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SyscallRule {
    #[serde(default)]
    names: Vec<String>,
    name: Option<String>,
    action: String,
    errno_ret: Option<u32>,
    args: Option<Vec<Argument>>,
    includes: Option<Filter>,
    excludes: Option<Filter>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Argument {
    index: u32,
    value: u64,
    #[serde(default)]
    value_two: u64,
    op: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Filter {
    #[serde(default)]
    caps: Vec<String>,
    #[serde(default)]
    arches: Vec<String>,
    min_kernel: Option<String>,
}

/// Name in profiles, name in Docker's `arches`, value in `linux/audit.h`.
const NAMES: &[(&str, &str, u32)] = &[
    ("SCMP_ARCH_X86_64", "amd64", 0xc000_003e),
    ("SCMP_ARCH_X86", "x86", 0x4000_0003),
    ("SCMP_ARCH_AARCH64", "arm64", 0xc000_00b7),
    ("SCMP_ARCH_ARM", "arm", 0x4000_0028),
];

/// `SECCOMP_FILTER_FLAG_*` of `linux/seccomp.h`.
const FLAGS: &[(&str, u32)] = &[
    ("SECCOMP_FILTER_FLAG_TSYNC", 1),
    ("SECCOMP_FILTER_FLAG_LOG", 2),
    ("SECCOMP_FILTER_FLAG_SPEC_ALLOW", 4),
    ("SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV", 32),
];

/// Compiles a profile for a process with the given capabilities.
///
/// # Errors
/// Fails if the profile is invalid or uses an unsupported feature.
pub fn plan(text: &str, capabilities: u64) -> Result<SeccompPlan, ApiError> {
    let profile: Profile =
        serde_json::from_str(text).map_err(|error| invalid(format!("invalid seccomp profile: {error}")))?;
    if profile.listener_path.is_some() {
        return Err(invalid(
            "seccomp listeners (`listenerPath`) are not supported".to_string(),
        ));
    }
    let native = ARCHITECTURES[0].0;
    let mut wanted = selected_architectures(&profile, native);
    wanted.push(native);
    let architectures = ARCHITECTURES
        .iter()
        .filter(|(audit, _)| wanted.contains(audit))
        .map(|(audit, table)| architecture(&profile, *audit, table, capabilities))
        .collect::<Result<Vec<_>, _>>()?;
    let program: Vec<u64> = assemble(&architectures).into_iter().map(pack).collect();
    if program.len() > INSTRUCTIONS_MAX {
        let reason = format!(
            "seccomp profile is too large: {} instructions, but the kernel allows {INSTRUCTIONS_MAX}",
            program.len()
        );
        return Err(invalid(reason));
    }
    Ok(SeccompPlan {
        program,
        flags: flags(&profile.flags)?,
    })
}

fn invalid(reason: String) -> ApiError {
    ApiError::invalid("", reason).hint("compare it with Docker's default profile")
}

fn flags(names: &[String]) -> Result<u32, ApiError> {
    names.iter().try_fold(0, |all, name| {
        let known = FLAGS.iter().find(|(known, _)| known == name);
        known
            .map(|(_, flag)| all | flag)
            .ok_or_else(|| invalid(format!("unknown seccomp flag '{name}'")))
    })
}

fn selected_architectures(profile: &Profile, native: u32) -> Vec<u32> {
    let audit = |name: &String| NAMES.iter().find(|(known, ..)| known == name).map(|(.., audit)| *audit);
    let mut selected_architectures: Vec<u32> = profile.architectures.iter().filter_map(audit).collect();
    for map in &profile.arch_map {
        if audit(&map.architecture) == Some(native) {
            selected_architectures.extend(map.sub_architectures.iter().flatten().filter_map(audit));
        }
    }
    selected_architectures
}

fn architecture(profile: &Profile, audit: u32, table: &str, capabilities: u64) -> Result<Architecture, ApiError> {
    let default = outcome(&profile.default_action, profile.default_errno_ret)?;
    let numbers = numbers(table);
    let mut by_number: BTreeMap<u32, Vec<Rule>> = BTreeMap::new();
    for calls in &profile.syscalls {
        if !applies(calls, capabilities) {
            continue;
        }
        let outcome = outcome(&calls.action, calls.errno_ret)?;
        let rules = rules(calls, outcome)?;
        // As in runc, ignore names from other architectures and newer kernels.
        for number in calls
            .names
            .iter()
            .chain(&calls.name)
            .filter_map(|name| numbers.get(name.as_str()))
        {
            by_number.entry(*number).or_default().extend(rules.iter().cloned());
        }
    }
    let mut verdicts = uniform_verdicts(&numbers, default);
    for (number, rules) in by_number {
        verdicts.insert(number, verdict(rules, default));
    }
    Ok(Architecture {
        audit,
        verdicts,
        // A system call that is newer than the profile returns ENOSYS instead of being denied, so that programs fall
        // back.
        unknown: if default >> 16 == ERRNO >> 16 {
            NO_SUCH_CALL
        } else {
            default
        },
    })
}

/// An unconditional rule takes precedence over conditional ones.
fn verdict(rules: Vec<Rule>, default: u32) -> Verdict {
    if let Some(rule) = rules.iter().rfind(|rule| rule.conditions.is_empty()) {
        return Verdict::always(rule.outcome);
    }
    Verdict {
        rules,
        otherwise: default,
    }
}

/// Several conditions on the same argument are alternatives, because libseccomp cannot combine them in one rule.
fn rules(calls: &SyscallRule, outcome: u32) -> Result<Vec<Rule>, ApiError> {
    let arguments = calls.args.as_deref().unwrap_or_default();
    let conditions = arguments.iter().map(condition).collect::<Result<Vec<_>, _>>()?;
    let is_repeated =
        |condition: &Condition| conditions.iter().filter(|other| other.index == condition.index).count() > 1;
    if conditions.iter().any(is_repeated) {
        let single = |condition| Rule {
            conditions: vec![condition],
            outcome,
        };
        return Ok(conditions.into_iter().map(single).collect());
    }
    Ok(vec![Rule { conditions, outcome }])
}

fn condition(argument: &Argument) -> Result<Condition, ApiError> {
    if argument.index > 5 {
        return Err(invalid(format!(
            "invalid system call argument index {}",
            argument.index
        )));
    }
    let (comparison, value) = match argument.op.as_str() {
        "SCMP_CMP_EQ" => (Comparison::Equal, argument.value),
        "SCMP_CMP_NE" => (Comparison::NotEqual, argument.value),
        "SCMP_CMP_LT" => (Comparison::Less, argument.value),
        "SCMP_CMP_LE" => (Comparison::LessOrEqual, argument.value),
        "SCMP_CMP_GT" => (Comparison::Greater, argument.value),
        "SCMP_CMP_GE" => (Comparison::GreaterOrEqual, argument.value),
        "SCMP_CMP_MASKED_EQ" => (Comparison::MaskedEqual(argument.value), argument.value_two),
        other => return Err(invalid(format!("unknown seccomp comparison '{other}'"))),
    };
    Ok(Condition {
        index: argument.index,
        comparison,
        value,
    })
}

/// Returns the filter's return value for an action.
fn outcome(action: &str, errno: Option<u32>) -> Result<u32, ApiError> {
    let data = || errno.unwrap_or(ERRNO_DEFAULT) & 0xffff;
    Ok(match action {
        "SCMP_ACT_ALLOW" => ALLOW,
        "SCMP_ACT_ERRNO" => ERRNO | data(),
        "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" => 0,
        "SCMP_ACT_KILL_PROCESS" => KILL_PROCESS,
        "SCMP_ACT_TRAP" => 0x0003_0000,
        "SCMP_ACT_TRACE" => 0x7ff0_0000 | data(),
        "SCMP_ACT_LOG" => 0x7ffc_0000,
        "SCMP_ACT_NOTIFY" => {
            return Err(invalid(
                "the seccomp action SCMP_ACT_NOTIFY is not supported".to_string(),
            ));
        }
        other => return Err(invalid(format!("unknown seccomp action '{other}'"))),
    })
}

/// Returns whether a rule applies, as in Docker: all capabilities of `includes` and none of `excludes` must be present,
/// and likewise for the kernel version and architecture.
fn applies(calls: &SyscallRule, capabilities: u64) -> bool {
    let has = |name: &String| capability::bit(name).is_some_and(|bit| capabilities & bit != 0);
    let native = NAMES
        .iter()
        .find(|(.., audit)| *audit == ARCHITECTURES[0].0)
        .map_or("", |(_, name, _)| *name);
    let is_native = |names: &[String]| names.iter().any(|name| name == native);
    let is_included = calls.includes.as_ref().is_none_or(|filter| {
        filter.caps.iter().all(has)
            && (filter.arches.is_empty() || is_native(&filter.arches))
            && filter.min_kernel.as_deref().is_none_or(runs_at_least)
    });
    let is_excluded = calls.excludes.as_ref().is_some_and(|filter| {
        filter.caps.iter().any(has)
            || is_native(&filter.arches)
            || filter.min_kernel.as_deref().is_some_and(runs_at_least)
    });
    is_included && !is_excluded
}

fn runs_at_least(version: &str) -> bool {
    let release = nix::sys::utsname::uname().map(|name| name.release().to_string_lossy().into_owned());
    kernel_version(&release.unwrap_or_default()) >= kernel_version(version)
}

/// Parses the major and minor version.
fn kernel_version(text: &str) -> (u32, u32) {
    let mut numbers = text
        .split(|letter: char| !letter.is_ascii_digit())
        .map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::super::program::run;
    use super::*;
    use gantry_sys::seccomp::unpack;

    fn evaluate(profile: &str, capabilities: u64, call: &str, arguments: [u64; 6]) -> u32 {
        let plan = plan(profile, capabilities).unwrap_or_else(|error| panic!("{error:?}"));
        let program: Vec<_> = plan.program.into_iter().map(unpack).collect();
        let (audit, table) = ARCHITECTURES[0];
        run(&program, numbers(table)[call], audit, arguments)
    }

    fn with_argument(op: &str, value: u64, value_two: u64) -> String {
        format!(
            r#"{{"defaultAction":"SCMP_ACT_ERRNO","defaultErrnoRet":38,"syscalls":[{{"names":["read"],
            "action":"SCMP_ACT_ALLOW","args":[{{"index":2,"value":{value},"valueTwo":{value_two},"op":"{op}"}}]}}]}}"#
        )
    }

    #[test]
    fn comparisons_use_all_64_bits() {
        let edge = 0x1_0000_0005_u64;
        let values = [0, 5, 0xffff_ffff, edge - 1, edge, edge + 1, 0x2_0000_0000, u64::MAX];
        for value in values {
            let holds = [
                ("SCMP_CMP_EQ", value == edge),
                ("SCMP_CMP_NE", value != edge),
                ("SCMP_CMP_LT", value < edge),
                ("SCMP_CMP_LE", value <= edge),
                ("SCMP_CMP_GT", value > edge),
                ("SCMP_CMP_GE", value >= edge),
            ];
            for (op, holds) in holds {
                let expected = if holds { ALLOW } else { ERRNO | 38 };
                let profile = with_argument(op, edge, 0);
                assert_eq!(
                    evaluate(&profile, 0, "read", [0, 0, value, 0, 0, 0]),
                    expected,
                    "{value:#x} {op}"
                );
            }
            let masked = with_argument("SCMP_CMP_MASKED_EQ", 0x1_0000_0001, 0x1_0000_0000);
            let expected = if value & 0x1_0000_0001 == 0x1_0000_0000 {
                ALLOW
            } else {
                ERRNO | 38
            };
            assert_eq!(
                evaluate(&masked, 0, "read", [0, 0, value, 0, 0, 0]),
                expected,
                "{value:#x} masked"
            );
        }
    }

    #[test]
    fn rules_depend_on_capabilities_and_kernel() {
        let profile = r#"{"defaultAction":"SCMP_ACT_ERRNO","archMap":[{"architecture":"SCMP_ARCH_X86_64",
            "subArchitectures":["SCMP_ARCH_X86"]}],"syscalls":[
            {"names":["mount","nonsense"],"action":"SCMP_ACT_ALLOW","includes":{"caps":["CAP_SYS_ADMIN"]}},
            {"names":["clone"],"action":"SCMP_ACT_KILL_PROCESS","excludes":{"caps":["CAP_SYS_ADMIN"]}},
            {"names":["ptrace"],"action":"SCMP_ACT_TRACE","errnoRet":7,"includes":{"minKernel":"4.8"}},
            {"names":["bpf"],"action":"SCMP_ACT_ALLOW","includes":{"minKernel":"99.1"}},
            {"name":"write","action":"SCMP_ACT_LOG","args":null}]}"#;
        let admin = 1 << 21;
        assert_eq!(evaluate(profile, admin, "mount", [0; 6]), ALLOW);
        assert_eq!(evaluate(profile, 0, "mount", [0; 6]), ERRNO | 1);
        assert_eq!(evaluate(profile, 0, "clone", [0; 6]), 0x8000_0000);
        assert_eq!(evaluate(profile, admin, "clone", [0; 6]), ERRNO | 1);
        assert_eq!(evaluate(profile, 0, "ptrace", [0; 6]), 0x7ff0_0007);
        assert_eq!(evaluate(profile, 0, "bpf", [0; 6]), ERRNO | 1);
        assert_eq!(evaluate(profile, 0, "write", [0; 6]), 0x7ffc_0000);
    }

    #[test]
    fn repeated_argument_conditions_are_alternatives() {
        let profile = r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[{"names":["personality"],"action":"SCMP_ACT_ERRNO",
            "args":[{"index":0,"value":1,"op":"SCMP_CMP_EQ"},{"index":0,"value":2,"op":"SCMP_CMP_EQ"}]}]}"#;
        for (value, expected) in [(1, ERRNO | 1), (2, ERRNO | 1), (3, ALLOW)] {
            assert_eq!(evaluate(profile, 0, "personality", [value, 0, 0, 0, 0, 0]), expected);
        }
    }

    #[test]
    fn invalid_and_unsupported_profiles_are_rejected() {
        for (profile, word) in [
            ("{", "invalid seccomp profile"),
            (r#"{"defaultAction":"SCMP_ACT_NOTIFY"}"#, "NOTIFY"),
            (r#"{"defaultAction":"SCMP_ACT_FLY"}"#, "FLY"),
            (r#"{"defaultAction":"SCMP_ACT_ALLOW","flags":["X"]}"#, "'X'"),
            (
                r#"{"defaultAction":"SCMP_ACT_ALLOW","listenerPath":"/x"}"#,
                "listenerPath",
            ),
        ] {
            let refused = plan(profile, 0).expect_err(profile);
            assert!(refused.reason.contains(word), "{}", refused.reason);
        }
    }

    #[test]
    fn versions_compare_by_number() {
        assert!(kernel_version("6.18.44-fc") > kernel_version("6.1"));
        assert!(kernel_version("4.8") >= kernel_version("4.8.0-rc1"));
    }
}
