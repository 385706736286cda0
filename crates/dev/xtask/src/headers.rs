//! Checks that every Rust, TypeScript and CSS file starts with a comment and stays within the length limit.

use crate::sources::Source;

/// The hard limit; files should stay below 400 lines.
const LINES_MAX: usize = 800;

/// Returns findings as `path: message`.
pub fn check(Source { path, text }: &Source) -> Vec<String> {
    let mut findings = Vec::new();
    let comment = match path.rsplit('.').next() {
        Some("rs") => "//!",
        Some("ts" | "tsx") => "//",
        Some("css") if path.starts_with("control-plane/console/") => "/*",
        _ => return findings,
    };
    if !text.starts_with(comment) {
        findings.push(format!("{path}: must start with a `{comment}` comment"));
    }
    let lines = text.lines().count();
    if lines > LINES_MAX {
        findings.push(format!("{path}: {lines} lines, the limit is {LINES_MAX}"));
    }
    findings
}
