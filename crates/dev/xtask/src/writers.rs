//! Checks that the daemons write files only through `gantry_env::write_atomic` and its checksummed form, with a sync. Every other write
//! must be counted in [`LIST`], which gives the reason why a power cut does no harm there.

use std::collections::BTreeMap;

use crate::sources::Source;

/// The document whose table has a row for each source file: its path, its number of writes, their class, and the reason.
const LIST: &str = "docs/design/file-writers.md";

/// The sources of the server and the agent.
const DAEMON_DIRS: [&str; 11] = [
    "agent/src/",
    "control-plane/src/",
    "crates/api/",
    "crates/cli/binary/src/daemon/",
    "crates/cluster/",
    "crates/core/",
    "crates/images/",
    "crates/kubernetes/",
    "crates/maintenance/",
    "crates/net/",
    "crates/node/",
];

/// The ways to open a file for writing, and to skip the sync of an atomic write.
const WRITES: [&str; 14] = [
    "fs::write(",
    "fs::copy(",
    "File::create(",
    "File::create_new(",
    "File::options()",
    "OpenOptions::new()",
    "OFlag::O_CREAT",
    "OFlags::CREATE",
    "NamedTempFile::",
    "tempfile_in(",
    "tempfile::Builder",
    "PRIVATE.unsynced()",
    "PUBLIC.unsynced()",
    "write_disposable(",
];

const CLASSES: [&str; 5] = ["durable", "disposable", "volatile", "contents", "not a file"];

/// Returns findings as `path: message`.
pub fn check(sources: &[Source]) -> Vec<String> {
    let Some(list) = sources.iter().find(|source| source.path == LIST) else {
        return vec![format!("{LIST}: is missing")];
    };
    let mut listed = parse(&list.text);
    let mut findings = Vec::new();
    for source in sources.iter().filter(|source| is_daemon_code(&source.path)) {
        let found = count_writes(&source.text);
        let permitted = listed.remove(source.path.as_str()).unwrap_or(0);
        if found != permitted {
            findings.push(format!(
                "{}: has {found} direct writes, but {LIST} lists {permitted}: use `gantry_env::write_checksummed`, or correct the \
                 table with one of the classes {CLASSES:?}",
                source.path
            ));
        }
    }
    let stale = listed.keys();
    findings.extend(stale.map(|path| format!("{LIST}: {path} is no source file of a daemon")));
    findings
}

/// Returns whether a file belongs to the server or the agent.
pub fn is_daemon_code(path: &str) -> bool {
    let is_test = [
        "/tests/",
        "/testing",
        "/examples/",
        "/benches/",
        "/golden",
        "/hostile_peer",
    ]
    .iter()
    .any(|part| path.contains(part));
    let is_program = path.ends_with(".rs") && path.contains("/src/") && !path.ends_with("tests.rs");
    is_program && !is_test && DAEMON_DIRS.iter().any(|dir| path.starts_with(dir))
}

fn count_writes(text: &str) -> usize {
    let code = text.lines().take_while(|line| *line != "mod tests {");
    let code = code.filter(|line| !line.trim_start().starts_with("//"));
    code.filter(|line| WRITES.iter().any(|call| line.contains(call)))
        .count()
}

/// Returns the number of writes by path, for the rows that have a class and a reason.
fn parse(list: &str) -> BTreeMap<&str, usize> {
    list.lines().filter_map(parse_row).collect()
}

fn parse_row(line: &str) -> Option<(&str, usize)> {
    let cells: Vec<&str> = line.split('|').map(str::trim).collect();
    let ["", path, count, classes, reason, ""] = cells[..] else {
        return None;
    };
    let is_justified = !reason.is_empty() && classes.split(", ").all(|class| CLASSES.contains(&class));
    is_justified.then_some((path.trim_matches('`'), count.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(row: &str, code: &str) -> usize {
        let source = |path: &str, text: &str| Source {
            path: path.to_string(),
            text: text.to_string(),
        };
        check(&[source(LIST, row), source("agent/src/lib.rs", code)]).len()
    }

    #[test]
    fn every_direct_write_needs_a_row_that_counts_it() {
        let row = "| `agent/src/lib.rs` | 1 | disposable | It is rebuilt. |";
        assert_eq!(findings(row, "fs::write(a, b)"), 0);
        assert_eq!(findings("", "fs::write(a, b)"), 1);
        assert_eq!(findings(row, "fs::write(a, b)\nFile::create(c)"), 1);
        assert_eq!(findings(row, "write_atomic(a, b, c)"), 1);
        assert_eq!(findings(&row.replace("disposable", "harmless"), "fs::write(a, b)"), 1);
        assert_eq!(findings("", "mod tests {\nfs::write(a, b)"), 0);
    }
}
