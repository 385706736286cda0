//! The BPF program that enforces a device policy on cgroup v2.

use gantry_sys::bpf::Instruction;

use super::{Access, DeviceKind, DevicePolicy, DeviceRule};

/// The eBPF opcodes from `linux/bpf.h` that the program uses.
mod op {
    pub(super) const LOAD_WORD: u8 = 0x61;
    pub(super) const MOVE_REGISTER: u8 = 0xbc;
    pub(super) const MOVE_CONSTANT: u8 = 0xb4;
    pub(super) const AND_CONSTANT: u8 = 0x54;
    pub(super) const SHIFT_RIGHT: u8 = 0x74;
    pub(super) const JUMP_EQUAL: u8 = 0x16;
    pub(super) const JUMP_NOT_EQUAL: u8 = 0x56;
    pub(super) const EXIT: u8 = 0x95;
}

fn register_insn(code: u8, to: u8, from: u8, offset: i16) -> Instruction {
    Instruction {
        code,
        registers: to | from << 4,
        offset,
        immediate: 0,
    }
}

fn immediate_insn(code: u8, to: u8, immediate: i32) -> Instruction {
    Instruction {
        code,
        registers: to,
        offset: 0,
        immediate,
    }
}

/// Compiles a policy. The context is `struct bpf_cgroup_dev_ctx`, with one word each for access type (access << 16 |
/// kind), major and minor. Each exception is a sequence of comparisons that jump to the next exception on a mismatch;
/// falling through returns the opposite of the default.
pub(crate) fn compile(policy: &DevicePolicy) -> Vec<Instruction> {
    let verdict = |allow: bool| {
        [
            immediate_insn(op::MOVE_CONSTANT, 0, i32::from(allow)),
            immediate_insn(op::EXIT, 0, 0),
        ]
    };
    // r2 = kind, r3 = access, r4 = major, r5 = minor; r1 is the context.
    let mut program = vec![
        register_insn(op::LOAD_WORD, 2, 1, 0),
        immediate_insn(op::AND_CONSTANT, 2, 0xffff),
        register_insn(op::LOAD_WORD, 3, 1, 0),
        immediate_insn(op::SHIFT_RIGHT, 3, 16),
        register_insn(op::LOAD_WORD, 4, 1, 4),
        register_insn(op::LOAD_WORD, 5, 1, 8),
    ];
    for rule in policy.exceptions() {
        let mut tests = compare(rule, policy.allows_by_default());
        let length = tests.len();
        for (index, test) in tests.iter_mut().enumerate() {
            if matches!(test.code, op::JUMP_NOT_EQUAL | op::JUMP_EQUAL) {
                // Skip the remaining tests and the two verdict instructions. A rule has at most six tests.
                test.offset = (length - index - 1 + 2) as i16;
            }
        }
        program.append(&mut tests);
        program.extend(verdict(!policy.allows_by_default()));
    }
    program.extend(verdict(policy.allows_by_default()));
    program
}

/// Emits jumps that are taken if the rule does not match the request. An allow rule must cover all requested access; a
/// deny rule matches any part of it.
fn compare(rule: DeviceRule, denies: bool) -> Vec<Instruction> {
    let mut tests = Vec::new();
    match rule.kind {
        DeviceKind::Any => {}
        DeviceKind::Block => tests.push(immediate_insn(op::JUMP_NOT_EQUAL, 2, 1)),
        DeviceKind::Character => tests.push(immediate_insn(op::JUMP_NOT_EQUAL, 2, 2)),
    }
    if rule.access != Access::ALL {
        let (mask, jump) = if denies {
            (rule.access.bits(), op::JUMP_EQUAL)
        } else {
            (!rule.access.bits(), op::JUMP_NOT_EQUAL)
        };
        tests.push(register_insn(op::MOVE_REGISTER, 6, 3, 0));
        tests.push(immediate_insn(op::AND_CONSTANT, 6, mask as i32));
        tests.push(immediate_insn(jump, 6, 0));
    }
    tests.extend(
        rule.major
            .map(|major| immediate_insn(op::JUMP_NOT_EQUAL, 4, major as i32)),
    );
    tests.extend(
        rule.minor
            .map(|minor| immediate_insn(op::JUMP_NOT_EQUAL, 5, minor as i32)),
    );
    tests
}

#[cfg(test)]
mod tests {
    use gantry_sys::bpf::load_device_program;

    use super::*;

    const BLOCK: u32 = 1;
    const CHARACTER: u32 = 2;
    const MKNOD: u32 = 1;
    const READ: u32 = 2;
    const WRITE: u32 = 4;

    fn policy(start: DevicePolicy, rules: &[(&str, bool)]) -> DevicePolicy {
        rules.iter().fold(start, |policy, (text, allowed)| {
            policy
                .then(DeviceRule::parse(text).expect("rule"), *allowed)
                .expect("no conflict")
        })
    }

    fn closed() -> DevicePolicy {
        policy(DevicePolicy::nothing(), &[("c *:* m", true), ("c 1:3 rwm", true)])
    }

    /// Runs the instructions that [`compile`] emits.
    fn allows(program: &[Instruction], kind: u32, access: u32, major: u32, minor: u32) -> bool {
        let context = [access << 16 | kind, major, minor];
        let mut registers = [0u32; 7];
        let mut pc = 0usize;
        loop {
            let instruction = program[pc];
            let to = usize::from(instruction.registers & 15);
            let from = usize::from(instruction.registers >> 4);
            let constant = instruction.immediate as u32;
            pc += 1;
            match instruction.code {
                op::LOAD_WORD => registers[to] = context[instruction.offset as usize / 4],
                op::MOVE_REGISTER => registers[to] = registers[from],
                op::MOVE_CONSTANT => registers[to] = constant,
                op::AND_CONSTANT => registers[to] &= constant,
                op::SHIFT_RIGHT => registers[to] >>= constant,
                op::JUMP_NOT_EQUAL if registers[to] != constant => pc += instruction.offset as usize,
                op::JUMP_EQUAL if registers[to] == constant => pc += instruction.offset as usize,
                op::JUMP_NOT_EQUAL | op::JUMP_EQUAL => {}
                op::EXIT => return registers[0] == 1,
                other => panic!("unknown operation {other:#x}"),
            }
        }
    }

    #[test]
    fn program_allows_exactly_what_the_rules_allow() {
        let program = compile(&closed());
        assert!(allows(&program, CHARACTER, MKNOD, 9, 9));
        assert!(allows(&program, CHARACTER, READ, 1, 3));
        assert!(!allows(&program, CHARACTER, READ, 1, 5));
        assert!(!allows(&program, CHARACTER, MKNOD | READ, 9, 9));
        assert!(!allows(&program, BLOCK, MKNOD, 1, 3));
        assert!(!allows(&compile(&DevicePolicy::nothing()), BLOCK, READ, 8, 0));
    }

    #[test]
    fn deny_rule_matches_partial_access() {
        let program = compile(&policy(
            DevicePolicy::everything(),
            &[("b 8:* w", false), ("c 10:229 rwm", false)],
        ));
        assert!(allows(&program, BLOCK, READ | MKNOD, 8, 1));
        assert!(!allows(&program, BLOCK, READ | WRITE, 8, 1));
        assert!(!allows(&program, CHARACTER, READ, 10, 229));
        assert!(allows(&program, CHARACTER, READ, 10, 228));
        assert!(allows(&compile(&DevicePolicy::everything()), BLOCK, WRITE, 8, 0));
    }

    #[test]
    fn verifier_accepts_the_program() {
        if !nix::unistd::geteuid().is_root() {
            eprintln!("SKIP: loading a BPF program needs root");
            return;
        }
        for policy in [closed(), DevicePolicy::everything(), DevicePolicy::nothing()] {
            load_device_program(&compile(&policy)).expect("the verifier accepts the program");
        }
    }
}
