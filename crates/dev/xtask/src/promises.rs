//! Checks that each promise in `docs/design/security-promises.md` names a test, and that the test exists.

use crate::sources::Source;

const DOCUMENT: &str = "docs/design/security-promises.md";

/// The header of the tables whose rows are promises.
const HEADER: &str = "| Promise | Checked by |";

/// Returns findings as `path:line: message`.
pub fn check(sources: &[Source]) -> Vec<String> {
    let has_promises = |source: &&Source| source.path == DOCUMENT && source.text.contains(HEADER);
    let Some(document) = sources.iter().find(has_promises) else {
        return vec![format!("{DOCUMENT}: has no table `{HEADER}`")];
    };
    let mut findings = Vec::new();
    let mut is_in_table = false;
    for (number, line) in (1..).zip(document.text.lines()) {
        is_in_table = line == HEADER || (is_in_table && line.starts_with('|'));
        if !is_in_table || line == HEADER || line.starts_with("|-") {
            continue;
        }
        let last_cell = line.trim_end_matches('|').rsplit('|').next().unwrap_or_default();
        let names: Vec<&str> = last_cell.split('`').skip(1).step_by(2).collect();
        if names.is_empty() {
            findings.push(format!("{DOCUMENT}:{number}: name the test that checks this promise"));
        }
        for name in names.into_iter().filter(|name| !exists(sources, name)) {
            findings.push(format!("{DOCUMENT}:{number}: there is no test `{name}`"));
        }
    }
    findings
}

/// Returns whether `name` is a Rust function, or the path of a script.
fn exists(sources: &[Source], name: &str) -> bool {
    let definition = format!("fn {name}()");
    sources
        .iter()
        .any(|source| source.path == name || (source.path.ends_with(".rs") && source.text.contains(&definition)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promise_needs_an_existing_test() {
        let source = |path: &str, text: &str| Source {
            path: path.to_string(),
            text: text.to_string(),
        };
        let rows = "| `a` | `present` |\n| `b` | `present`, `renamed` |\n| `present` | later |\n\n| Other | table |";
        let sources = [
            source(DOCUMENT, &format!("{HEADER}\n|---|---|\n{rows}")),
            source("tests/a.rs", "#[test]\nfn present() {}"),
        ];
        let expected = [
            "docs/design/security-promises.md:4: there is no test `renamed`",
            "docs/design/security-promises.md:5: name the test that checks this promise",
        ];
        assert_eq!(check(&sources), expected);
    }
}
