//! Checks that the CLI prints only through its output layer, which escapes control characters.

use crate::sources::Source;

const CLI_DIRS: [&str; 2] = ["crates/cli/library/src/", "crates/cli/binary/src/"];
const OUTPUT_DIR: &str = "crates/cli/library/src/output/";

/// The ways to reach stdout and stderr. The macros include their `eprint` forms.
const DENIED: [&str; 4] = ["print!(", "println!(", "stdout()", "stderr()"];

/// Functions whose names end in the same way, and that write nothing.
const ALLOWED: [&str; 5] = [
    "use_stderr()",
    "on_stdout()",
    "on_stderr()",
    "stdio::stdout()",
    "stdio::stderr()",
];

/// Returns findings as `path:line: message`.
pub fn check(Source { path, text }: &Source) -> Vec<String> {
    if !CLI_DIRS.iter().any(|dir| path.starts_with(dir)) || path.starts_with(OUTPUT_DIR) {
        return Vec::new();
    }
    let mut findings = Vec::new();
    for (number, line) in (1..).zip(text.lines().take_while(|line| *line != "mod tests {")) {
        let code = ALLOWED
            .iter()
            .fold(line.to_string(), |code, call| code.replace(call, ""));
        if DENIED.iter().any(|call| code.contains(call)) {
            findings.push(format!(
                "{path}:{number}: print through `crate::output`, which escapes control characters"
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_cannot_print_by_itself() {
        let findings = |path: &str| {
            let source = Source {
                path: path.to_string(),
                text: "eprintln!(\"a\");\nlet stdout = io::stdout();\nstyle::on_stderr();\n".to_string(),
            };
            check(&source).len()
        };
        assert_eq!(findings("crates/cli/library/src/commands/new.rs"), 2);
        assert_eq!(findings("crates/cli/library/src/output/mod.rs"), 0);
    }
}
