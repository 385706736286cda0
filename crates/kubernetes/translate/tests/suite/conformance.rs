//! The figures in `docs/kubernetes/conformance.md` follow from a list of tests that exist.

use std::collections::BTreeMap;
use std::path::Path;

fn read(path: &str) -> String {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    std::fs::read_to_string(Path::new(&package).join("../../..").join(path)).expect(path)
}

#[test]
fn the_coverage_table_counts_tests_that_exist() {
    let list = read("docs/kubernetes/conformance.txt");
    let page = read("docs/kubernetes/conformance.md");
    let mut covered = BTreeMap::<&str, usize>::new();
    for line in list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words: Vec<&str> = line.split(' ').collect();
        for (path, name) in words[2..].iter().map(|test| test.split_once("::").expect(test)) {
            assert!(read(path).contains(&format!(" {name}(")), "{path} has no test {name}");
        }
        *covered.entry(words[0]).or_default() += 1;
        *covered.entry("All").or_default() += 1;
    }
    for (area, count) in covered {
        assert!(page.contains(&format!("| {area} | {count} of ")), "{area} has {count}");
    }
}
