//! The format of the tables of defaults and of validation rules.
//!
//! `[Name]` starts a section, `#` a comment. Any other line is a path, a space and what applies to the values at that path. The segments of
//! a path are separated by dots. `a|b` selects both fields and `a[]` the items of a list; the path `.` is the value itself. A rule does
//! not apply below a missing parent.

use std::collections::BTreeMap;

/// The rules by section: the segments of a path, each with its alternatives, and the parsed rest of the line.
pub(crate) type Table<T> = BTreeMap<&'static str, Vec<(Vec<Vec<&'static str>>, T)>>;

/// Parses a table.
pub(crate) fn parse<T>(text: &'static str, action: impl Fn(&'static str) -> T) -> Table<T> {
    let mut table = Table::new();
    let mut section = "";
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        if line.starts_with('[') {
            section = line.trim_matches(['[', ']']);
        } else if let Some((path, rest)) = line.split_once(' ') {
            let segments = path.split('.').filter(|segment| !segment.is_empty());
            let segments = segments.map(|segment| segment.split('|').collect()).collect();
            table.entry(section).or_default().push((segments, action(rest)));
        }
    }
    table
}
