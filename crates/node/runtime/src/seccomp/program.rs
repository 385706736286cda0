//! Compiles per-syscall verdicts to classic BPF: a binary search over runs of equal verdicts, so that no system call
//! needs more than a dozen comparisons.

use std::collections::BTreeMap;

use gantry_sys::seccomp::Instruction;

/// `SECCOMP_RET_*`.
pub(super) const ALLOW: u32 = 0x7fff_0000;
pub(super) const ERRNO: u32 = 0x0005_0000;
pub(super) const KILL_PROCESS: u32 = 0x8000_0000;
/// Fails the call with EPERM.
pub(super) const DENY: u32 = ERRNO | 1;
/// Fails the call with ENOSYS.
pub(super) const NO_SUCH_CALL: u32 = ERRNO | 0x26;

/// The action for a system call: the outcome of the first rule whose conditions all hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) rules: Vec<Rule>,
    /// The return value if no rule matches.
    pub(super) otherwise: u32,
}

impl Verdict {
    pub(super) const fn always(outcome: u32) -> Self {
        Self {
            rules: Vec::new(),
            otherwise: outcome,
        }
    }
}

/// The verdicts of one architecture.
#[derive(Debug)]
pub(super) struct Architecture {
    pub(super) audit: u32,
    /// The verdicts by system call number.
    pub(super) verdicts: BTreeMap<u32, Verdict>,
    /// The return value for all other numbers.
    pub(super) unknown: u32,
}

/// A return value and the conditions under which it applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) conditions: Vec<Condition>,
    pub(super) outcome: u32,
}

/// A condition on all 64 bits of one argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Condition {
    /// 0 to 5.
    pub(super) index: u32,
    pub(super) comparison: Comparison,
    pub(super) value: u64,
}

/// A comparison of the argument with a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    /// The argument, masked with these bits, equals the value.
    MaskedEqual(u64),
}

/// Operation codes of `linux/bpf_common.h`.
mod op {
    pub(super) const LOAD: u16 = 0x20;
    pub(super) const JUMP: u16 = 0x05;
    pub(super) const JUMP_EQUAL: u16 = 0x15;
    pub(super) const JUMP_AT_LEAST: u16 = 0x35;
    pub(super) const JUMP_GREATER: u16 = 0x25;
    pub(super) const AND: u16 = 0x54;
    pub(super) const RETURN: u16 = 0x06;
}

/// Offsets in `struct seccomp_data`; all supported architectures are little-endian.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;
const FIRST_ARGUMENT: u32 = 16;

const fn plain(code: u16, k: u32) -> Instruction {
    Instruction { code, jt: 0, jf: 0, k }
}

const fn branch(code: u16, k: u32, jt: u8, jf: u8) -> Instruction {
    Instruction { code, jt, jf, k }
}

/// Assembles the whole filter.
pub(super) fn assemble(architectures: &[Architecture]) -> Vec<Instruction> {
    let mut program = vec![plain(op::LOAD, ARCHITECTURE)];
    for architecture in architectures {
        let mut section = vec![plain(op::LOAD, NUMBER)];
        section.extend(search(&runs(architecture)));
        // For another architecture, skip this section. That needs a jump, because it is out of range for a branch.
        program.push(branch(op::JUMP_EQUAL, architecture.audit, 1, 0));
        program.push(plain(op::JUMP, section.len() as u32));
        program.append(&mut section);
    }
    program.push(plain(op::RETURN, KILL_PROCESS));
    program
}

/// Returns the first number and the verdict of each run of equal verdicts.
fn runs(architecture: &Architecture) -> Vec<(u32, Verdict)> {
    let mut starts = BTreeMap::from([(0, Verdict::always(architecture.unknown))]);
    for (number, verdict) in &architecture.verdicts {
        starts.insert(*number, verdict.clone());
        starts.insert(number + 1, Verdict::always(architecture.unknown));
    }
    let mut runs: Vec<(u32, Verdict)> = starts.into_iter().collect();
    runs.dedup_by(|next, previous| next.1 == previous.1);
    runs
}

fn search(runs: &[(u32, Verdict)]) -> Vec<Instruction> {
    let [_, .., _] = runs else {
        return runs.first().map_or_else(Vec::new, |(_, verdict)| leaf(verdict));
    };
    let (below, from) = runs.split_at(runs.len() / 2);
    let mut left = search(below);
    let right = search(from);
    let first = from[0].0;
    let mut program = match u8::try_from(left.len()) {
        Ok(over) => vec![branch(op::JUMP_AT_LEAST, first, over, 0)],
        Err(_) => vec![
            branch(op::JUMP_AT_LEAST, first, 0, 1),
            plain(op::JUMP, left.len() as u32),
        ],
    };
    program.append(&mut left);
    program.extend(right);
    program
}

fn leaf(verdict: &Verdict) -> Vec<Instruction> {
    let mut program = Vec::new();
    for rule in &verdict.rules {
        let mut block: Vec<Step> = rule.conditions.iter().flat_map(condition).collect();
        block.push(Step::Plain(plain(op::RETURN, rule.outcome)));
        let length = block.len();
        program.extend(
            block
                .into_iter()
                .enumerate()
                .map(|(at, step)| step.resolve(length - at - 1)),
        );
    }
    program.push(plain(op::RETURN, verdict.otherwise));
    program
}

/// An instruction of a rule whose offset to the next rule is not yet known.
enum Step {
    Plain(Instruction),
    /// Opcode, operand, and the targets for true and false.
    Branch(u16, u32, JumpTarget, JumpTarget),
}

#[derive(Clone, Copy)]
enum JumpTarget {
    /// Skip this many steps.
    Over(u8),
    /// Jump to the next rule.
    Fail,
}

impl Step {
    /// Resolves the jump offsets, given that `rest` steps of the rule follow. A rule has at most six conditions of six
    /// steps each.
    fn resolve(self, rest: usize) -> Instruction {
        let distance = |target| match target {
            JumpTarget::Over(steps) => steps,
            JumpTarget::Fail => rest as u8,
        };
        match self {
            Self::Plain(instruction) => instruction,
            Self::Branch(code, operand, holds, fails) => branch(code, operand, distance(holds), distance(fails)),
        }
    }
}

/// Compares the high word first, and skips the low word if that is decisive.
fn condition(condition: &Condition) -> Vec<Step> {
    use JumpTarget::{Fail, Over};
    let low_at = FIRST_ARGUMENT + condition.index * 8;
    let high = (condition.value >> 32) as u32;
    let low = condition.value as u32;
    let load = |at| Step::Plain(plain(op::LOAD, at));
    let ordered = |code, yes: JumpTarget, no: JumpTarget| {
        // If the high words differ, they determine the result.
        vec![
            load(low_at + 4),
            Step::Branch(op::JUMP_GREATER, high, skip(yes, 3), Over(0)),
            Step::Branch(op::JUMP_EQUAL, high, Over(0), skip(no, 2)),
            load(low_at),
            Step::Branch(code, low, yes, no),
        ]
    };
    match condition.comparison {
        Comparison::Equal => vec![
            load(low_at + 4),
            Step::Branch(op::JUMP_EQUAL, high, Over(0), Fail),
            load(low_at),
            Step::Branch(op::JUMP_EQUAL, low, Over(0), Fail),
        ],
        Comparison::NotEqual => vec![
            load(low_at + 4),
            Step::Branch(op::JUMP_EQUAL, high, Over(0), Over(2)),
            load(low_at),
            Step::Branch(op::JUMP_EQUAL, low, Fail, Over(0)),
        ],
        Comparison::Greater => ordered(op::JUMP_GREATER, Over(0), Fail),
        Comparison::GreaterOrEqual => ordered(op::JUMP_AT_LEAST, Over(0), Fail),
        Comparison::Less => ordered(op::JUMP_AT_LEAST, Fail, Over(0)),
        Comparison::LessOrEqual => ordered(op::JUMP_GREATER, Fail, Over(0)),
        Comparison::MaskedEqual(mask) => vec![
            load(low_at + 4),
            Step::Plain(plain(op::AND, (mask >> 32) as u32)),
            Step::Branch(op::JUMP_EQUAL, high, Over(0), Fail),
            load(low_at),
            Step::Plain(plain(op::AND, mask as u32)),
            Step::Branch(op::JUMP_EQUAL, low, Over(0), Fail),
        ],
    }
}

/// Adjusts a target to skip the comparison of the low word, unless the rule fails anyway.
fn skip(target: JumpTarget, steps: u8) -> JumpTarget {
    match target {
        JumpTarget::Over(_) => JumpTarget::Over(steps),
        JumpTarget::Fail => JumpTarget::Fail,
    }
}

/// Interprets a program as the kernel would, and returns its result for a system call.
#[cfg(test)]
pub(super) fn run(program: &[Instruction], number: u32, architecture: u32, arguments: [u64; 6]) -> u32 {
    let mut accumulator = 0;
    let mut at = 0usize;
    loop {
        let instruction = program[at];
        at += 1;
        let mut take = |condition: bool| at += usize::from(if condition { instruction.jt } else { instruction.jf });
        match instruction.code {
            op::LOAD => {
                accumulator = match instruction.k {
                    NUMBER => number,
                    ARCHITECTURE => architecture,
                    field @ FIRST_ARGUMENT.. => {
                        let word = (field - FIRST_ARGUMENT) / 4;
                        (arguments[word as usize / 2] >> (32 * (word % 2))) as u32
                    }
                    other => panic!("no field at {other}"),
                };
            }
            op::AND => accumulator &= instruction.k,
            op::JUMP => at += instruction.k as usize,
            op::JUMP_EQUAL => take(accumulator == instruction.k),
            op::JUMP_AT_LEAST => take(accumulator >= instruction.k),
            op::JUMP_GREATER => take(accumulator > instruction.k),
            op::RETURN => return instruction.k,
            other => panic!("unknown operation {other:#x}"),
        }
    }
}
