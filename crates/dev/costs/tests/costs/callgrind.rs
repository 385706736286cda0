//! Counts the instructions of the workloads with Callgrind, whose counts do not depend on the load of the machine.
//!
//! A program cannot read Callgrind's counters, so the workloads run twice. The first run is under Callgrind, which writes one part of a
//! profile for each call of [`take`]. The workloads are deterministic, so the second run makes the same calls, and takes their counts
//! from the profile in order.
//!
//! Out of scope: instructions in the C library, which depend on its version and on the CPU. Allocations are counted instead.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Command;

/// Set in the process that runs under Callgrind.
const PROFILED_VARIABLE: &str = "GANTRY_COSTS_PROFILED";

/// The names of [`count`] and [`take`] in a profile.
const COUNT: &str = "costs::callgrind::count";
const TAKE: &str = "costs::callgrind::take";

thread_local! {
    /// The results of the calls of [`take`] that this thread has yet to make.
    static PENDING: RefCell<VecDeque<u64>> = RefCell::default();
}

/// Runs `work`. Callgrind counts only inside this function.
#[inline(never)]
pub fn count(work: &mut dyn FnMut()) {
    work();
}

/// Returns the instructions that were counted since the last call; 0 outside of [`with_instructions`].
/// Each call costs Callgrind tens of milliseconds.
#[inline(never)]
pub fn take() -> u64 {
    PENDING.with_borrow_mut(VecDeque::pop_front).unwrap_or_default()
}

/// Runs the test of this name under Callgrind, and then runs its `workloads` with the counts. Returns `None` in the process under
/// Callgrind, where the test has nothing else to do.
///
/// # Panics
/// Panics if Valgrind is missing, or if the two runs differ.
pub fn with_instructions<T>(test: &str, workloads: fn() -> T) -> Option<T> {
    if std::env::var_os(PROFILED_VARIABLE).is_some() {
        workloads();
        return None;
    }
    let counts = profile(test);
    assert!(counts.len() > 1, "Callgrind has not found {TAKE}");
    PENDING.set(counts);
    let result = workloads();
    // The last part is the exit of the program. Only that is left if both runs have made the same calls.
    assert_eq!(PENDING.take().len(), 1, "the workloads are not deterministic");
    Some(result)
}

/// Runs a test of this program under Callgrind, and returns the instructions in each part of its profile.
fn profile(test: &str) -> VecDeque<u64> {
    let program = std::env::current_exe().expect("find the test program");
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("profile");
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--collect-atstart=no", "--combine-dumps=yes"])
        .arg(format!("--toggle-collect={COUNT}"))
        .arg(format!("--dump-after={TAKE}"))
        .arg(format!("--callgrind-out-file={}", path.display()))
        .arg(&program)
        .args(["--exact", test])
        .env(PROFILED_VARIABLE, "1")
        .output()
        .expect("run valgrind, which deploy/setup installs");
    assert!(output.status.success(), "{output:?}");
    parse(BufReader::new(File::open(path).expect("open the profile")), &program)
}

/// Returns the instructions that `program` has executed in its own code, for each part of a profile.
/// The format is described in <https://valgrind.org/docs/manual/cl-format.html>.
fn parse(profile: impl BufRead, program: &Path) -> VecDeque<u64> {
    let mut parts = VecDeque::new();
    let mut program_id = None;
    let mut is_in_program = false;
    let mut lines = profile.lines().map(|line| line.expect("read the profile"));
    while let Some(line) = lines.next() {
        if let Some(object) = line.strip_prefix("ob=").or_else(|| line.strip_prefix("cob=")) {
            // Only the first mention of an object has its path, and that may be as the target of a call.
            let (id, path) = object.split_once(' ').unwrap_or((object, ""));
            if Path::new(path) == program {
                program_id = Some(id.to_string());
            }
            if line.starts_with("ob=") {
                is_in_program = program_id.as_deref() == Some(id);
            }
        } else if line.starts_with("part:") {
            parts.push_back(0);
        } else if line.starts_with("calls=") {
            // The next line repeats the cost of the callee.
            lines.next();
        } else if is_in_program && let Some(instructions) = cost_of(&line) {
            *parts.back_mut().expect("costs follow the header of a part") += instructions;
        }
    }
    parts
}

/// Returns the count in a line of costs, which begins with an absolute or a relative position.
fn cost_of(line: &str) -> Option<u64> {
    let (position, count) = line.split_once(' ')?;
    let is_position = position.starts_with(|first: char| first.is_ascii_digit() || "+-*".contains(first));
    is_position.then(|| count.parse().expect("a count of instructions"))
}

#[test]
fn a_profile_counts_each_instruction_of_the_program_once() {
    let profile = "\
part: 1
ob=(1) /lib/libc.so.6
fn=(1) qsort
0 500
cob=(2) /bin/program
calls=1 0
0 30
ob=(2)
fn=(2) compare
7 20
+1 10
totals: 530
part: 2
ob=(2)
fn=(3) main
* 4
cob=(1)
calls=1 0
* 100
part: 3
";
    assert_eq!(parse(profile.as_bytes(), Path::new("/bin/program")), [30, 4, 0]);
}
