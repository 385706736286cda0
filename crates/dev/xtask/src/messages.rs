//! Checks that no code searches the text of a message, because rewording the message would then change its behavior.
//!
//! Events, explanations, container states and errors have typed reasons and references instead.

use crate::sources::Source;

/// The ends of the names of values that hold text for users.
const TEXTS: [&str; 9] = [
    "message",
    "reason",
    "summary",
    "hint",
    "hint.text",
    "object",
    "warning",
    "error",
    "detail",
];

/// The methods of Rust and TypeScript that search a string.
const SEARCHES: [&str; 15] = [
    "contains",
    "starts_with",
    "ends_with",
    "strip_prefix",
    "strip_suffix",
    "split",
    "split_once",
    "rsplit",
    "rsplit_once",
    "trim_start_matches",
    "trim_end_matches",
    "replace",
    "includes",
    "startsWith",
    "endsWith",
];

/// The ends of the paths of the files that may search, each with the text that it reads. None is a message of Gantry.
const ALLOWED: &[(&str, &str)] = &[
    ("rpc/src/status.rs", "the errors of tonic, h2 and rustls"),
    ("src/config_file.rs", "the errors of clap"),
    ("raft/src/golden.rs", "the errors of serde, in a test"),
    ("build/src/git/mod.rs", "the output of git"),
    ("docker_config/helper.rs", "the output of credential helpers"),
    ("firewall/diagnosis.rs", "the output of nft"),
    ("datapath/src/program.rs", "the output of nft and iptables"),
    ("kubernetes/report.rs", "the field paths in the statuses of Kubernetes"),
];

/// Returns findings as `path:line: message`.
pub fn check(Source { path, text }: &Source) -> Vec<String> {
    let is_code = [".rs", ".ts", ".tsx"].iter().any(|suffix| path.ends_with(suffix));
    let is_test = ["tests/", "tests.rs", ".test.", "e2e/", "examples/", "crates/dev/"]
        .iter()
        .any(|part| path.contains(part));
    if !is_code || is_test || ALLOWED.iter().any(|(allowed, _)| path.ends_with(allowed)) {
        return Vec::new();
    }
    let code = text.split("\nmod tests {").next().unwrap_or_default();
    let calls = code
        .match_indices('.')
        .filter(|(at, _)| is_search(&code[at + 1..]) && is_text(&code[..*at]));
    let finding = |(at, _): (usize, &str)| {
        let line = code[..at].matches('\n').count() + 1;
        format!("{path}:{line}: match a typed reason or reference instead of the text of a message")
    };
    calls.map(finding).collect()
}

/// Returns whether the code starts with a search for a literal, a formatted text or a constant.
fn is_search(code: &str) -> bool {
    let argument = SEARCHES
        .iter()
        .find_map(|method| code.strip_prefix(method)?.strip_prefix('('));
    argument.is_some_and(|argument| {
        let is_literal = |first: char| first.is_ascii_uppercase() || "\"'[/".contains(first);
        let argument = argument.trim_start();
        argument.starts_with(is_literal) || argument.starts_with("&format!")
    })
}

/// Returns whether the code ends with a value that holds text for users.
fn is_text(code: &str) -> bool {
    let value = code
        .trim_end()
        .trim_end_matches(".as_str()")
        .trim_end_matches(".to_string()")
        .trim_end();
    TEXTS.iter().any(|name| value.ends_with(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_production_code_may_not_search_a_message() {
        for (path, text, findings) in [
            ("agent/src/a.rs", "event.message.starts_with(\"pre-stop\")", 1),
            ("agent/src/a.rs", "error\n    .to_string()\n    .contains(NOT_FOUND)", 1),
            ("agent/src/a.rs", "message.strip_prefix(&format!(\"{kind}: \"))", 1),
            ("console/src/a.tsx", "object.split(\"/\")", 1),
            ("agent/src/a.rs", "path.contains('/') && warnings.contains(&warning)", 0),
            (
                "agent/src/a.rs",
                "#[cfg(test)]\nmod tests {\nerror.reason.contains(\"a\")",
                0,
            ),
            ("agent/tests/a.rs", "error.reason.contains(\"a\")", 0),
            ("crates/images/build/src/git/mod.rs", "reason.contains(\"a\")", 0),
        ] {
            let source = Source {
                path: path.to_string(),
                text: text.to_string(),
            };
            assert_eq!(check(&source).len(), findings, "{text}");
        }
    }
}
