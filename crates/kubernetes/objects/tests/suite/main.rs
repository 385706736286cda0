//! Tests of the crate through its public interface.

mod admission;
mod admission_policy;
mod custom;
mod decode;
mod discovery;
mod patches;
mod versions;
mod webhook;

use serde_json::Value;

/// Returns the content of a file in `tests/fixtures`.
fn fixture(name: &str) -> Vec<u8> {
    let package = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    std::fs::read(format!("{package}/tests/fixtures/{name}")).expect("the fixture exists")
}

/// Returns the lines of a fixture in JSON Lines.
fn recorded(name: &str) -> Vec<Value> {
    let text = String::from_utf8(fixture(name)).expect("the fixture is text");
    let lines = text
        .lines()
        .map(|line| serde_json::from_str(line).expect("each line is JSON"));
    let cases: Vec<Value> = lines.collect();
    assert!(!cases.is_empty());
    cases
}
