//! Output formats: human-readable tables, JSON and YAML for programs, and names for shell scripts.
//!
//! **Invariant:** only this module writes to stdout and stderr (`cargo xtask tidy`), and it escapes all text (`escape`). Only bytes
//! pass unchanged: archives, and the output of containers.

pub mod age;
pub mod escape;
pub mod progress;
pub mod screen;
pub mod style;
mod table;
pub mod template;
pub mod yaml;

use std::io::{self, Write};

use clap::ValueEnum;
use gantry_diagnostics::{Diagnostic, Source};
use gantry_model::version::VersionRange;
use serde_json::Value;

use crate::terminal;

pub use table::{Table, columns};

/// The output format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable table
    #[default]
    Table,
    /// Table with additional columns
    Wide,
    /// JSON
    Json,
    /// YAML
    Yaml,
    /// Names only
    Name,
    /// The template given with `--format`
    #[value(skip)]
    Template(template::FormatTemplate),
}

/// Formats the release of a server or an agent with the cluster versions that it supports: `0.1.0 (3-4)`.
pub fn version(release: &str, versions: VersionRange) -> String {
    format!("{release} ({versions})")
}

/// Writes text to stdout, with its control characters escaped.
///
/// # Errors
/// Fails on a write error. A closed pipe is [`io::ErrorKind::BrokenPipe`].
pub fn emit(text: &str) -> io::Result<()> {
    emit_bytes(escape::for_terminal(text).as_bytes())
}

/// Writes an archive, or the output of a container, to stdout.
///
/// # Errors
/// See [`emit`].
pub fn emit_bytes(bytes: &[u8]) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes)?;
    stdout.flush()
}

/// Returns stdout as the destination of an archive.
pub fn archive_writer() -> io::Stdout {
    io::stdout()
}

/// Writes the error output of a container to stderr.
///
/// # Errors
/// See [`emit`].
pub fn note_bytes(bytes: &[u8]) -> io::Result<()> {
    io::stderr().lock().write_all(bytes)
}

/// Prints a line to stderr.
pub fn note(text: &str) {
    note_lines(&format!("{text}\n"));
}

/// Prints a line to stderr after a highlighted `warning:`.
pub fn warn(text: &str) {
    note(&format!("{} {text}", style::warning("warning:", style::on_stderr())));
}

/// Prints any number of complete lines to stderr, with their control characters escaped.
pub fn note_lines(text: &str) {
    // Ignore errors in case stderr is closed.
    let _ = note_bytes(escape::for_terminal(text).as_bytes());
}

/// Prints diagnostics to stderr, with their source lines.
pub fn diagnostics(diagnostics: &[Diagnostic], sources: &[Source]) {
    note_lines(&style::diagnostics(diagnostics, sources, style::on_stderr()));
}

/// Writes what stdout has buffered. A closed stdout has either been reported already or does not matter.
pub fn flush() {
    drop(io::stdout().flush());
}

/// Prints a list in the given format. `if_empty` is printed to stderr instead of an empty table.
///
/// # Errors
/// See [`emit`].
pub fn list(format: Format, table: &Table, if_empty: &str) -> io::Result<()> {
    if table.rows.is_empty() && matches!(format, Format::Table | Format::Wide) {
        note(if_empty);
        return Ok(());
    }
    emit(&render_list(format, table)?)
}

fn render_list(format: Format, table: &Table) -> io::Result<String> {
    let documents = || Value::Array(table.rows.iter().map(|row| row.json.clone()).collect());
    Ok(match format {
        Format::Table => table.render(false),
        Format::Wide => table.render(true),
        Format::Json => pretty(&documents()),
        Format::Yaml => yaml::to_yaml(&documents()),
        Format::Name => lines(table.rows.iter().map(|row| &row.name)),
        Format::Template(template) => template.lists(&[table]).map_err(template_error)?.0,
    })
}

/// Prints lists of different kinds with one template.
///
/// # Errors
/// See [`emit`]. Also fails if no list has the fields that the template uses.
pub fn list_templated(template: template::FormatTemplate, tables: &[&Table]) -> io::Result<()> {
    let (text, omitted) = template.lists(tables).map_err(template_error)?;
    if omitted > 0 {
        note(&format!(
            "omitted {} without the fields that the template uses",
            gantry_model::plural(omitted, "row")
        ));
    }
    emit(&text)
}

/// Prints one object in the given format. `human` produces the human-readable form.
///
/// # Errors
/// See [`emit`].
pub fn object(format: Format, name: &str, json: &Value, human: impl FnOnce() -> String) -> io::Result<()> {
    emit(&match format {
        Format::Table | Format::Wide => human(),
        Format::Json => pretty(json),
        Format::Yaml => yaml::to_yaml(json),
        Format::Name => format!("{name}\n"),
        Format::Template(template) => render_one(template, (json, &Value::Null))?,
    })
}

fn render_one(template: template::FormatTemplate, (json, docker): (&Value, &Value)) -> io::Result<String> {
    let object = match template.is_json() && docker.is_object() {
        true => docker.clone(),
        false => template::template_data(json, docker),
    };
    template.objects(std::iter::once(&object)).map_err(template_error)
}

fn template_error(error: template::FormatError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("--format: {error}"))
}

impl Format {
    /// Returns whether Docker's JSON format was requested (`--format json`).
    pub fn is_docker_json(self) -> bool {
        matches!(self, Self::Template(template) if template.is_json())
    }
}

/// An object to print for `inspect`.
#[derive(Debug, Clone)]
pub struct InspectedObject {
    /// The object's name.
    pub name: String,
    /// The full object.
    pub json: Value,
    /// The object in Docker's format, or null if Docker has no equivalent.
    pub docker: Value,
}

/// Prints objects in full. The default is YAML documents on a terminal, and JSON otherwise.
///
/// # Errors
/// See [`emit`].
pub fn inspect(format: Format, objects: &[InspectedObject]) -> io::Result<()> {
    let format = match format {
        Format::Table | Format::Wide if !terminal::stdout_is_tty() => Format::Json,
        format => format,
    };
    let text = match (format, objects) {
        (Format::Name, _) => lines(objects.iter().map(|object| &object.name)),
        (Format::Json, [only]) => pretty(&only.json),
        (Format::Json, several) => pretty(&several.iter().map(|object| object.json.clone()).collect()),
        (Format::Table | Format::Wide | Format::Yaml, objects) => {
            let texts: Vec<String> = objects.iter().map(|object| yaml::to_yaml(&object.json)).collect();
            texts.join("---\n")
        }
        (Format::Template(template), objects) => {
            let named = objects
                .iter()
                .map(|object| template::template_data(&object.json, &object.docker));
            let named: Vec<Value> = named.collect();
            template.objects(named.iter()).map_err(template_error)?
        }
    };
    emit(&text)
}

/// Prints objects that have a Docker equivalent. The default is the JSON list that `docker inspect` prints.
///
/// # Errors
/// See [`emit`].
pub fn inspect_as_docker(format: Format, objects: &[InspectedObject]) -> io::Result<()> {
    let shown = || objects.iter().map(|object| object.docker.clone()).collect::<Value>();
    match format {
        Format::Table | Format::Wide => emit(&pretty(&shown())),
        Format::Template(template) if template.is_json() => emit(&format!("{}\n", shown())),
        format => inspect(format, objects),
    }
}

/// Prints one object of a stream as a line or a YAML document. `docker` holds its Docker fields, or null.
///
/// # Errors
/// See [`emit`].
pub fn stream_item(
    format: Format,
    name: &str,
    (json, docker): (&Value, &Value),
    human: impl FnOnce() -> String,
) -> io::Result<()> {
    emit(&match format {
        // A newline in a message could pose as another object.
        Format::Table | Format::Wide => format!("{}\n", human().trim_end_matches('\n').replace('\n', "\\n")),
        Format::Json => format!("{json}\n"),
        Format::Yaml => format!("---\n{}", yaml::to_yaml(json)),
        Format::Name => format!("{name}\n"),
        Format::Template(template) => render_one(template, (json, docker))?,
    })
}

fn pretty(json: &Value) -> String {
    format!("{json:#}\n")
}

/// Like [`list`], but an empty table has its header, as in Docker and Compose.
pub fn list_with_header(format: Format, table: &Table) -> io::Result<()> {
    emit(&render_list(format, table)?)
}

/// Returns each item on a line of its own.
pub fn lines(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    items.into_iter().map(|item| format!("{item}\n")).collect()
}

/// Shortens a text that has more than `characters_max` characters, ending it with an ellipsis.
pub fn truncate(text: &str, characters_max: usize) -> String {
    match text.chars().count() <= characters_max {
        true => text.to_string(),
        false => text.chars().take(characters_max - 1).chain(['…']).collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn table() -> Table {
        let mut table = Table::new(&["NAME", "STATUS"]).wide(&["KERNEL"]);
        table.push(
            "alpha",
            ["alpha", "ready", "6.1"],
            json!({"name": "alpha", "labels": {"disk": "ssd"}}),
        );
        table.push(
            "beta-long",
            ["beta-long", "", "6.2"],
            json!({"name": "beta-long", "labels": {}}),
        );
        table
    }

    #[test]
    fn columns_are_aligned_after_escaping() {
        let mut table = Table::new(&["NAME", "STATUS"]);
        table.push("a", ["\x1b[2J", "ready"], Value::Null);
        assert_eq!(table.render(false), "NAME        STATUS\n\\u001b[2J   ready\n");
    }

    #[test]
    fn every_format_renders_the_same_list() {
        let forms = [
            (Format::Table, "NAME        STATUS\nalpha       ready\nbeta-long   -\n"),
            (
                Format::Wide,
                "NAME        STATUS   KERNEL\nalpha       ready    6.1\nbeta-long   -        6.2\n",
            ),
            (
                Format::Yaml,
                "- name: alpha\n  labels:\n    disk: ssd\n- name: beta-long\n  labels: {}\n",
            ),
            (Format::Name, "alpha\nbeta-long\n"),
        ];
        for (format, expected) in forms {
            assert_eq!(render_list(format, &table()).expect("a list"), expected, "{format:?}");
        }
        let read: Value =
            serde_json::from_str(&render_list(Format::Json, &table()).expect("a list")).expect("valid JSON");
        assert_eq!(read[1]["name"], "beta-long");
    }
}
