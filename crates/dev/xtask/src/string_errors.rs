//! Checks that no library uses `String` or `&str` as an error type, because a caller could then distinguish failures only by their text.
//!
//! Tests, development tools and crates without a library only print their errors, and are exempt.

use crate::sources::Source;
use crate::tokens;

/// The directories of the crates that are not shipped.
const TOOL_DIRS: [&str; 3] = ["crates/dev/", "deploy/examples/", "tests/"];

/// The modules of a library's source directory that are not part of its production code.
const EXEMPT_MODULES: [&str; 3] = ["tests", "testing", "bin"];

/// Returns findings as `path:line: message`.
pub fn check(sources: &[Source]) -> Vec<String> {
    let paths = sources.iter().map(|source| source.path.as_str());
    let libraries: Vec<&str> = paths.filter_map(|path| path.strip_suffix("/src/lib.rs")).collect();
    let mut findings = Vec::new();
    for Source { path, text } in sources
        .iter()
        .filter(|source| is_library_code(&source.path, &libraries))
    {
        let production = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let tokens = tokens::split(production);
        let code: Vec<&str> = tokens.iter().map(|token| token.text).collect();
        for (index, token) in tokens.iter().enumerate() {
            let is_rejected = matches!(
                error_type(&code[index..]),
                ["String", ..] | ["&", "str", ..] | ["&", "'", _, "str", ..]
            );
            if is_rejected {
                findings.push(format!("{path}:{}: use a typed error instead of a string", token.line));
            }
        }
    }
    findings
}

fn is_library_code(path: &str, libraries: &[&str]) -> bool {
    let Some((crate_dir, modules)) = path.strip_suffix(".rs").and_then(|stem| stem.split_once("/src/")) else {
        return false;
    };
    libraries.contains(&crate_dir)
        && !TOOL_DIRS.iter().any(|dir| path.starts_with(dir))
        && !modules.split('/').any(|module| EXEMPT_MODULES.contains(&module))
}

/// Returns the tokens from the error type on, if `code` starts with something that has one.
fn error_type<'a>(code: &'a [&'a str]) -> &'a [&'a str] {
    match code {
        ["Result", "<", rest @ ..] | ["Result" | "Ok" | "Err", ":", ":", "<", rest @ ..] => {
            match after_first_argument(rest) {
                [_, "=", default @ ..] => default,
                argument => argument,
            }
        }
        ["type", name, "=", rest @ ..] if name.ends_with("Err") || name.ends_with("Error") => rest,
        _ => &[],
    }
}

/// Skips a generic argument and its comma. Returns nothing if it is the only argument.
fn after_first_argument<'a>(code: &'a [&'a str]) -> &'a [&'a str] {
    let mut depth = 0;
    for (index, token) in code.iter().enumerate() {
        match *token {
            "," if depth == 0 => return &code[index + 1..],
            // The arrow of a function type closes nothing.
            ">" if code[..index].ends_with(&["-"]) => {}
            ">" if depth == 0 => break,
            "<" | "(" | "[" => depth += 1,
            ">" | ")" | "]" => depth -= 1,
            _ => {}
        }
    }
    &[]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(path: &str, text: &str) -> Vec<String> {
        let files = [
            ("agent/src/lib.rs", ""),
            ("crates/dev/sim/src/lib.rs", ""),
            (path, text),
        ];
        check(&files.map(|(path, text)| Source {
            path: path.to_string(),
            text: text.to_string(),
        }))
    }

    #[test]
    fn string_is_rejected_only_as_the_error_type() {
        for (text, count) in [
            ("fn a() -> Result<(), String> {}", 1),
            ("fn a() -> Result<\n    Map<u8, (u8, u8)>,\n    String,\n> {}", 1),
            ("io::Result<Result<fn() -> u8, String>>", 1),
            ("Ok::<_, String>(1)", 1),
            ("type Err = String;", 1),
            ("type Result<T, E = String> = std::result::Result<T, E>;", 1),
            ("Result<(), &'static str>", 1),
            ("Result<(), &str>", 1),
            ("type Error = &'static str;", 1),
            ("Result<&'static str, ApiError>", 0),
            ("Result<String, ApiError>", 0),
            ("(io::Result<Map<String, String>>, String)", 0),
            ("Result<(u8, String), ApiError>", 0),
            ("// Result<(), String>", 0),
            ("#[cfg(test)]\nmod tests {\nResult<(), String>", 0),
        ] {
            assert_eq!(findings("agent/src/a.rs", text).len(), count, "{text}");
        }
    }

    #[test]
    fn tests_tools_and_binaries_are_exempt() {
        for path in [
            "agent/src/a/tests.rs",
            "agent/tests/a.rs",
            "agent/examples/a.rs",
            "crates/dev/sim/src/a.rs",
            "crates/cli/binary/src/a.rs",
        ] {
            assert!(findings(path, "Result<(), String>").is_empty(), "{path}");
        }
    }
}
