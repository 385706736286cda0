//! A table of costs, its Markdown form, and its comparison with another one.

use std::fmt;

use crate::meter::{Cost, Meter, QUANTITIES, Quantity};

/// The text above the table in `budgets.md`.
pub const INTRODUCTION: &str = "\
# Budgets

The work of fixed workloads in a debug build, as counted by [this test](tests/costs/main.rs). `tests/run costs` fails if a count has risen by
3 %. It also fails if a count has fallen by as much, so that a gain is kept. `UPDATE_EXPECT=1 tests/run costs` rewrites this file.

An empty cell is zero. Instructions are those of x86-64 outside the C library, as Callgrind counts them.
Messages are the assignment deltas that the leader sends to agents, and message items are their contents.
";

const TOLERANCE_PERCENT: u64 = 3;

/// Operations and their costs.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Table(Vec<(String, Cost)>);

impl Table {
    pub fn add(&mut self, operation: impl Into<String>, cost: Cost) {
        self.0.push((operation.into(), cost));
    }

    /// Adds a row for each step, so that a cheap step cannot hide behind the others.
    pub fn add_steps(&mut self, operation: &str, meter: &Meter) {
        for (step, cost) in &meter.steps {
            self.add(format!("{operation}: {step}"), *cost);
        }
    }

    /// Reads the table in a Markdown document.
    pub fn parse(text: &str) -> Self {
        let row = |line: &str| {
            let mut cells = line.split('|').map(str::trim);
            let operation = cells.next().unwrap_or_default().to_string();
            let count = |_| match cells.next().expect("a cell for each quantity") {
                "" => 0,
                cell => cell.replace(',', "").parse().expect("a count"),
            };
            (operation, Cost(std::array::from_fn(count)))
        };
        let lines = text.lines().filter_map(|line| line.strip_prefix('|'));
        Self(lines.skip(2).map(row).collect())
    }

    /// Describes each count that is too far from its budget, and each operation that only one table has.
    pub fn deviations(&self, budgets: &Self) -> Vec<String> {
        let mut deviations = Vec::new();
        for (operation, cost) in &self.0 {
            let Some(budget) = budgets.get(operation) else {
                deviations.push(format!("no budget: {operation}"));
                continue;
            };
            for ((quantity, count), budget) in QUANTITIES.iter().zip(cost.0).zip(budget.0) {
                if count != budget && count.abs_diff(budget) * 100 >= budget * TOLERANCE_PERCENT {
                    let verdict = if count > budget {
                        "too expensive"
                    } else {
                        "stale budget"
                    };
                    let quantity = quantity.to_lowercase();
                    deviations.push(format!(
                        "{verdict}: {operation}: {count} {quantity} instead of {budget}"
                    ));
                }
            }
        }
        let unused = budgets.0.iter().filter(|(operation, _)| self.get(operation).is_none());
        deviations.extend(unused.map(|(operation, _)| format!("not measured: {operation}")));
        deviations
    }

    fn get(&self, operation: &str) -> Option<Cost> {
        self.0.iter().find(|(name, _)| name == operation).map(|(_, cost)| *cost)
    }
}

impl fmt::Display for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self.0.iter().map(|(operation, _)| operation.len()).max().unwrap_or(0);
        let mut line = |title: &str, cells: [String; QUANTITIES.len()]| {
            write!(formatter, "| {title:width$} |")?;
            for (cell, heading) in cells.iter().zip(QUANTITIES) {
                write!(formatter, " {cell:>0$} |", column_width(heading))?;
            }
            writeln!(formatter)
        };
        line("Operation", QUANTITIES.map(String::from))?;
        let rules = QUANTITIES.map(|heading| "-".repeat(column_width(heading) - 1) + ":");
        line(&"-".repeat(width), rules)?;
        self.0
            .iter()
            .try_for_each(|(operation, cost)| line(operation, cost.0.map(grouped)))
    }
}

/// Every count fits below its heading, apart from billions of instructions.
fn column_width(heading: &str) -> usize {
    match heading == QUANTITIES[Quantity::Instructions as usize] {
        true => "9,999,999,999".len(),
        false => heading.len(),
    }
}

/// Formats a count with thousands separators, and zero as nothing.
fn grouped(count: u64) -> String {
    match count {
        0 => String::new(),
        1..1000 => count.to_string(),
        _ => format!("{},{:03}", grouped(count / 1000), count % 1000),
    }
}

/// Measures an operation that allocates `count` blocks.
fn allocating(count: u64) -> Table {
    let work = || (0..count).for_each(|number| drop(std::hint::black_box(Box::new(number))));
    Table(vec![("boxes".to_string(), Cost::of(work).1)])
}

#[test]
fn costs_deviate_from_three_percent_on() {
    let budgets = Table::parse(&format!("{INTRODUCTION}\n{}", allocating(1000)));
    assert_eq!(budgets, allocating(1000));
    let first = |count| allocating(count).deviations(&budgets).into_iter().next();
    assert_eq!([971, 1000, 1029].map(first), [None, None, None]);
    assert_eq!(
        first(1030).as_deref(),
        Some("too expensive: boxes: 1030 allocations instead of 1000")
    );
    assert_eq!(
        first(970).as_deref(),
        Some("stale budget: boxes: 970 allocations instead of 1000")
    );
    assert_eq!(allocating(1).deviations(&allocating(0)).len(), 2);
    assert_eq!(budgets.deviations(&Table::default()), ["no budget: boxes"]);
    assert_eq!(Table::default().deviations(&budgets), ["not measured: boxes"]);
}
