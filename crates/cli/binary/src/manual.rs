//! Man pages, generated from the command definitions. The tests keep `docs/` consistent with the same definitions.

use clap::CommandFactory;
use gantry_cli_library::{Outcome, file_error};

use crate::args::{Cli, ManArgs};

/// Writes `gantry.1` and a page for each subcommand.
pub fn write_man_pages(args: &ManArgs) -> Outcome {
    std::fs::create_dir_all(&args.directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), &args.directory))
        .map_err(|error| file_error("write man pages", &args.directory, &error).into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ffi::OsString;
    use std::fs;
    use std::path::{Path, PathBuf};

    use clap::{Arg, Command};

    use super::*;
    use crate::docker_aliases;

    const UPDATE_COMMAND: &str = "UPDATE_EXPECT=1 cargo test -p gantry-cli manual";

    /// A table with at least this many rows is printed once, and linked from other commands with the same arguments.
    const SHARED_ROWS_MIN: usize = 8;

    fn docs() -> PathBuf {
        let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
        Path::new(&package).join("../../../docs")
    }

    /// The Markdown reference of a command tree.
    #[derive(Default)]
    struct Reference {
        text: String,
        /// The first command that had each argument table.
        tables: BTreeMap<Vec<String>, String>,
    }

    impl Reference {
        fn add(&mut self, command: &Command, name: &str) {
            let depth = name.matches(' ').count();
            let heading = "#".repeat(depth.max(1) + 1);
            let usage = command.clone().render_usage().to_string();
            self.text += &format!("\n{heading} {name}\n\n{}.\n\n```text\n{usage}\n```\n", about(command));

            let subcommands = || command.get_subcommands().filter(|inner| !inner.is_hide_set());
            let row = |inner: &Command| {
                let target = anchor(&format!("{name} {}", inner.get_name()));
                format!("| [`{}`]({target}) | {} |\n", inner.get_name(), cell(&about(inner)))
            };
            self.add_table("Command", &subcommands().map(row).collect::<Vec<_>>());

            let is_listed = |argument: &&Arg| {
                let is_builtin = matches!(argument.get_id().as_str(), "help" | "version");
                !is_builtin && !argument.is_hide_set() && (depth == 0 || !argument.is_global_set())
            };
            let rows: Vec<String> = command.get_arguments().filter(is_listed).map(argument_row).collect();
            let first = self
                .tables
                .entry(rows.clone())
                .or_insert_with(|| name.to_string())
                .clone();
            if first != name && rows.len() >= SHARED_ROWS_MIN {
                self.text += &format!("\nTakes the same arguments as [`{first}`]({}).\n", anchor(&first));
            } else {
                self.add_table(if depth == 0 { "Global option" } else { "Argument" }, &rows);
            }

            for inner in subcommands() {
                self.add(inner, &format!("{name} {}", inner.get_name()));
            }
        }

        fn add_table(&mut self, title: &str, rows: &[String]) {
            if !rows.is_empty() {
                self.text += &format!("\n| {title} | Description |\n|---|---|\n{}", rows.concat());
            }
        }
    }

    fn about(command: &Command) -> String {
        let text = command.get_about().map(ToString::to_string).unwrap_or_default();
        text.trim_end_matches('.').to_string()
    }

    fn anchor(heading: &str) -> String {
        format!("#{}", heading.replace(' ', "-"))
    }

    fn cell(text: &str) -> String {
        text.replace('|', "\\|").replace('\n', " ")
    }

    fn argument_row(argument: &Arg) -> String {
        let names = match (argument.get_short(), argument.get_long()) {
            (Some(short), Some(_)) => format!("`-{short}`, `{argument}`"),
            _ => format!("`{argument}`"),
        };
        let mut help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        let mut annotate = |label: &str, values: Vec<String>| {
            if !values.concat().is_empty() {
                help += &format!(" [{label}: `{}`]", values.join("`, `"));
            }
        };
        if argument.get_action().takes_values() {
            let values = argument.get_possible_values();
            let visible = values.iter().filter(|value| !value.is_hide_set());
            annotate("values", visible.map(|value| value.get_name().to_string()).collect());
            let defaults = argument.get_default_values().iter();
            annotate(
                "default",
                defaults.map(|value| value.to_string_lossy().into_owned()).collect(),
            );
        }
        let variables = argument.get_env().into_iter();
        annotate(
            "env",
            variables.map(|name| name.to_string_lossy().into_owned()).collect(),
        );
        let aliases = argument.get_visible_aliases().unwrap_or_default();
        annotate("alias", aliases.iter().map(|alias| format!("--{alias}")).collect());
        format!("| {} | {} |\n", cell(&names), cell(&help))
    }

    #[test]
    fn cli_reference_is_up_to_date() {
        let mut command = Cli::command().disable_help_subcommand(true);
        command.build();
        let mut reference = Reference::default();
        reference.add(&command, "gantry");
        assert_generated("reference/cli.md", &reference.text);
    }

    #[test]
    fn kubernetes_field_reference_is_up_to_date() {
        assert_generated(
            "reference/kubernetes/fields.md",
            &gantry_kube_translate::support::reference(),
        );
    }

    #[test]
    fn docker_endpoint_reference_is_up_to_date() {
        assert_generated("reference/docker/endpoints.md", &gantry_docker::reference());
    }

    /// Compares the generated part of a page with `expected`, or updates it.
    fn assert_generated(name: &str, expected: &str) {
        let path = docs().join(name);
        let page = fs::read_to_string(&path).expect("the page is readable");
        let marker = format!("<!-- The rest of this page is generated. Update it with `{UPDATE_COMMAND}`. -->\n");
        let (introduction, generated) = page.split_once(&marker).expect("the page has the marker");
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            fs::write(&path, format!("{introduction}{marker}{expected}")).expect("the page is writable");
            return;
        }
        let is_current = generated == expected;
        assert!(is_current, "docs/{name} is stale; run `{UPDATE_COMMAND}`");
    }

    /// Returns the `gantry` command lines in the shell blocks of a page.
    fn command_lines(page: &str) -> Vec<Vec<String>> {
        let page = page.replace("\\\n", " ");
        let blocks = page.split("```").skip(1).step_by(2);
        let scripts = blocks.filter(|block| block.split_whitespace().next() == Some("sh"));
        let arguments = |line: &str| -> Vec<String> {
            let words = shlex::split(line).unwrap_or_else(|| panic!("invalid quoting in `{line}`"));
            let words = words.into_iter().skip_while(|word| word != "gantry");
            words
                .take_while(|word| !["|", ">", ">>", "&&"].contains(&word.as_str()))
                .collect()
        };
        let lines = scripts.flat_map(str::lines).map(arguments);
        lines.filter(|words| !words.is_empty()).collect()
    }

    /// Also covers the `no-run` blocks, which `tests/tests/black_box/docs.rs` skips.
    #[test]
    fn documented_commands_parse() {
        let mut count = 0;
        let list = |directory| fs::read_dir(directory).expect("the directory is readable");
        let directories = [
            "",
            "explanation",
            "guides",
            "reference",
            "reference/ingress",
            "reference/kubernetes",
            "reference/operations",
            "troubleshooting",
            "tutorials",
        ];
        for entry in directories.into_iter().map(|name| docs().join(name)).flat_map(list) {
            let path = entry.expect("the entry is readable").path();
            if path.extension().is_none_or(|extension| extension != "md") {
                continue;
            }
            for words in command_lines(&fs::read_to_string(&path).expect("the page is readable")) {
                if let Err(error) = docker_aliases::parse(words.iter().map(OsString::from)) {
                    panic!("{}: `{}`: {error}", path.display(), words.join(" "));
                }
                count += 1;
            }
        }
        assert!(count > 0, "the manual has no commands");
    }
}
