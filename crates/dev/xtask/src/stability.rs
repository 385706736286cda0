//! Checks that each method of the public API is marked as stable or internal. `docs/reference/api.md` defines both.

use crate::sources::Source;

const PUBLIC_API: &str = "proto/gantry/api/";
const MARKS: [&str; 2] = ["// Stable.", "// Internal."];

/// Returns findings as `path:line: message`.
pub fn check(Source { path, text }: &Source) -> Vec<String> {
    let mut findings = Vec::new();
    if !path.starts_with(PUBLIC_API) {
        return findings;
    }
    let [stable, internal] = MARKS;
    for (number, line) in (1..).zip(text.lines()) {
        if line.trim_start().starts_with("rpc ") && !MARKS.iter().any(|mark| line.ends_with(mark)) {
            findings.push(format!(
                "{path}:{number}: end the line of a public method with `{stable}` or `{internal}`"
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_method_needs_a_mark() {
        let source = |path: &str| Source {
            path: path.to_string(),
            text: "  rpc A(B) returns (C); // Stable.\n  rpc D(B) returns (C);\n".to_string(),
        };
        let findings = check(&source("proto/gantry/api/v1/a.proto"));
        assert_eq!(findings.len(), 1);
        assert!(findings[0].starts_with("proto/gantry/api/v1/a.proto:2: "));
        assert!(check(&source("proto/gantry/internal/v1/a.proto")).is_empty());
    }
}
