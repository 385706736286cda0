//! Counts the work of core operations, and fails if a count is 3 % away from its budget in `budgets.md`.
//!
//! The workloads run the production code in one thread, with a seeded clock and seeded IDs, so every run has the same counts. After a
//! deliberate change, `UPDATE_EXPECT=1 tests/run costs` records new budgets.
//!
//! Out of scope: time, the effect of optimization, and the asynchronous code around these operations. `tests/bench` measures those.

mod budgets;
mod callgrind;
mod cluster;
mod control_plane;
mod kubernetes;
mod manifests;
mod meter;
mod node;

use std::path::Path;

use budgets::Table;

#[test]
#[cfg_attr(not(debug_assertions), ignore = "the budgets include the checks of debug builds")]
fn costs_of_core_operations_match_their_budgets() {
    if std::env::consts::ARCH != "x86_64" {
        eprintln!("SKIP: requires x86_64, found {}", std::env::consts::ARCH);
        return;
    }
    let test = "costs_of_core_operations_match_their_budgets";
    let Some(measured) = callgrind::with_instructions(test, run_workloads) else {
        return;
    };
    println!("{measured}");

    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let path = Path::new(&package).join("budgets.md");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(&path, format!("{}\n{measured}", budgets::INTRODUCTION)).expect("write the budgets");
    }
    let budgets = Table::parse(&std::fs::read_to_string(&path).expect("read the budgets"));
    let deviations = measured.deviations(&budgets);
    assert!(
        deviations.is_empty(),
        "{}\n\nIf that is intended, run `UPDATE_EXPECT=1 tests/run costs`, and explain any increase in the commit message.",
        deviations.join("\n")
    );
}

fn run_workloads() -> Table {
    let mut measured = Table::default();
    manifests::measure(&mut measured);
    let assignments = control_plane::measure(&mut measured);
    kubernetes::measure(&mut measured);
    node::measure(&mut measured, &assignments);
    measured
}
