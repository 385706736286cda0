//! Checks that no command of the CLI imports another. What commands share belongs in `operations`.

use crate::sources::Source;

const COMMANDS_DIR: &str = "crates/cli/library/src/commands/";

/// Returns findings as `path:line: message`.
pub fn check(Source { path, text }: &Source) -> Vec<String> {
    let Some(file) = path.strip_prefix(COMMANDS_DIR).filter(|file| *file != "mod.rs") else {
        return Vec::new();
    };
    let depth = file.trim_end_matches("/mod.rs").split('/').count();
    let siblings = "super::".repeat(depth);
    let lines = (1..).zip(text.lines().take_while(|line| *line != "mod tests {"));
    let imports = lines.filter(|(_, line)| line.contains("crate::commands") || line.contains(&siblings));
    let finding =
        |(number, _)| format!("{path}:{number}: a command imports another; move what they share to `operations`");
    imports.map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_imports_only_its_own_modules() {
        for (file, text, expected) in [
            ("ps.rs", "use super::node;", 1),
            ("node/mod.rs", "use super::ps;", 1),
            ("node/add.rs", "use crate::commands::ps;", 1),
            ("node/add.rs", "use super::drain;", 0),
        ] {
            let source = Source {
                path: format!("{COMMANDS_DIR}{file}"),
                text: text.to_string(),
            };
            assert_eq!(check(&source).len(), expected, "{file}: {text}");
        }
    }
}
