//! Borderless tables in Docker's style.

use comfy_table::presets::NOTHING;
use comfy_table::{ContentArrangement, Table as Drawn};
use serde_json::Value;

use super::escape;

/// Spaces between two columns.
const GAP: u16 = 3;

/// Placeholder for an empty cell, so that scripts can split rows into columns.
const EMPTY: &str = "-";

/// A table column.
#[derive(Debug, Clone)]
struct Column {
    title: &'static str,
    /// Whether it is shown only with `-o wide`.
    wide: bool,
}

/// A row: human-readable cells and the underlying object.
#[derive(Debug, Clone)]
pub struct Row {
    /// The name printed by `-o name`.
    pub name: String,
    /// One cell per column, including wide columns.
    pub cells: Vec<String>,
    /// The object.
    pub json: Value,
    /// The object's Docker fields for templates, or null if Docker has no equivalent.
    pub docker: Value,
}

/// A list of objects.
///
/// ```
/// use gantry_cli_library::output::Table;
///
/// let mut table = Table::new(&["NAME", "IMAGE"]).wide(&["NODE"]);
/// table.push("web", ["web", "nginx", "alpha"], serde_json::json!({ "name": "web" }));
/// assert_eq!(table.render(false), "NAME   IMAGE\nweb    nginx\n");
/// ```
#[derive(Debug, Clone)]
pub struct Table {
    columns: Vec<Column>,
    /// The rows, in the order in which they are printed.
    pub rows: Vec<Row>,
}

impl Table {
    /// Creates an empty table with columns that are always shown.
    pub fn new(titles: &[&'static str]) -> Self {
        let columns = titles.iter().map(|&title| Column { title, wide: false });
        Self {
            columns: columns.collect(),
            rows: Vec::new(),
        }
    }

    /// Adds columns that are shown only with `-o wide`.
    #[must_use]
    pub fn wide(self, titles: &[&'static str]) -> Self {
        titles.iter().fold(self, |table, &title| table.column(title, false))
    }

    /// Adds a column, which needs `-o wide` unless `is_shown`.
    #[must_use]
    pub fn column(mut self, title: &'static str, is_shown: bool) -> Self {
        self.columns.push(Column { title, wide: !is_shown });
        self
    }

    /// Adds a row, which must have one cell per column.
    pub fn push<C: Into<String>>(&mut self, name: impl Into<String>, cells: impl IntoIterator<Item = C>, json: Value) {
        let cells: Vec<String> = cells.into_iter().map(Into::into).collect();
        debug_assert_eq!(cells.len(), self.columns.len(), "one cell for each column");
        self.rows.push(Row {
            name: name.into(),
            cells,
            json,
            docker: Value::Null,
        });
    }

    /// Sets the Docker fields of the last row.
    pub fn add_docker(&mut self, fields: Value) {
        if let Some(last) = self.rows.last_mut() {
            last.docker = fields;
        }
    }

    /// Returns the cells of the first column, one per line. These are the ids in tables that have them.
    pub fn first_column(&self) -> String {
        let cells = self.rows.iter().filter_map(|row| row.cells.first());
        cells.map(|cell| format!("{cell}\n")).collect()
    }

    /// Returns a row's cells as an object, keyed by column title in Go's naming style.
    pub(super) fn cells_by_title(&self, row: &Row) -> Value {
        let titles = self.columns.iter().map(|column| {
            let title = column.title.to_ascii_lowercase().replace([' ', '-'], "_");
            camel(&title)
        });
        titles
            .zip(row.cells.iter().map(|cell| Value::String(cell.clone())))
            .collect()
    }

    /// Renders the table with a header line.
    pub fn render(&self, wide: bool) -> String {
        let shown = |index: &usize| wide || self.columns.get(*index).is_some_and(|column| !column.wide);
        let indexes: Vec<usize> = (0..self.columns.len()).filter(shown).collect();
        let titles = indexes.iter().map(|index| self.columns[*index].title.to_string());
        let rows = self
            .rows
            .iter()
            .map(|row| indexes.iter().map(|index| cell(&row.cells[*index])).collect());
        columns(std::iter::once(titles.collect()).chain(rows))
    }
}

/// Aligns rows of cells, making each column as wide as its widest cell.
pub fn columns(lines: impl Iterator<Item = Vec<String>>) -> String {
    let mut drawn = Drawn::new();
    drawn
        .load_style(NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    for line in lines {
        drawn.add_row(line.iter().map(|cell| escape::controls(cell)).collect::<Vec<_>>());
    }
    for column in drawn.column_iter_mut() {
        column.set_padding((0, GAP));
    }
    let lines = drawn.to_string();
    lines.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

/// Flattens text to a single line.
fn cell(text: &str) -> String {
    if text.is_empty() {
        return EMPTY.to_string();
    }
    text.replace(['\n', '\r', '\t'], " ")
}

/// Initialisms, which Go writes in upper case.
const INITIALISMS: [&str; 5] = ["id", "ip", "cpu", "url", "vip"];

/// Converts `image_id` to Go's `ImageID`.
pub(super) fn camel(name: &str) -> String {
    // Docker's documents already use this style.
    if !name.chars().all(|letter| letter.is_ascii_lowercase() || letter == '_') {
        return name.to_string();
    }
    let words = name.split('_').map(|word| match word {
        word if INITIALISMS.contains(&word) => word.to_ascii_uppercase(),
        word => word[..word.len().min(1)].to_ascii_uppercase() + word.get(1..).unwrap_or_default(),
    });
    words.collect()
}
