//! A node together with its path from the root, so that every diagnostic has a position and a field path.

use std::path::Path;
use std::{fmt, io};

use gantry_diagnostics::suggest::nearest;

use super::support::{Key, Support, is_unset_if_empty};
use super::tree::{Node, Value};
use crate::diagnostic::{Position, Sink, Site};
use crate::files::{NoFiles, USE_CLI};

/// Maximum number of valid keys listed in a hint.
const LISTED_MAX: usize = 24;

/// A node, its path, and the diagnostic sink.
#[derive(Clone, Copy)]
pub(crate) struct Cursor<'a> {
    pub node: &'a Node,
    step: Step<'a>,
    parent: Option<&'a Cursor<'a>>,
    sink: &'a Sink,
    defers: bool,
}

#[derive(Clone, Copy)]
enum Step<'a> {
    Root,
    Key(&'a str, Position),
    Index(usize),
}

impl<'a> Cursor<'a> {
    pub fn root(node: &'a Node, sink: &'a Sink) -> Self {
        Self {
            node,
            step: Step::Root,
            parent: None,
            sink,
            defers: false,
        }
    }

    /// Returns a cursor with this path, for a value that was derived from this one.
    pub fn with_node(self, node: &'a Node) -> Self {
        Self { node, ..self }
    }

    pub const fn sink(&self) -> &'a Sink {
        self.sink
    }

    /// Returns the root of the document.
    pub fn top(self) -> Self {
        self.parent.map_or(self, |parent| parent.top())
    }

    /// Returns a cursor that [defers](Sink::defer) the errors of this value and its children, except wrong types and unknown keys.
    pub fn deferring(self) -> Self {
        Self { defers: true, ..self }
    }

    /// Returns the value of a key, unless it is absent or unset. Compose treats both the same.
    pub fn get(&'a self, key: &str) -> Option<Cursor<'a>> {
        let entry = self.node.entries().iter().find(|entry| entry.key == key)?;
        let child = self.child(Step::Key(&entry.key, entry.key_place), &entry.value);
        (!child.is_unset()).then_some(child)
    }

    /// Reads the value of a key, if present.
    pub fn read<T>(&self, key: &str, reader: impl FnOnce(&Cursor<'_>) -> Option<T>) -> Option<T> {
        let child = self.get(key)?;
        reader(&child)
    }

    /// Like [`Self::read`], for a reader that always has a result. An absent key has the default.
    pub fn read_or_default<T: Default>(&self, key: &str, reader: impl FnOnce(&Cursor<'_>) -> T) -> T {
        self.read(key, |at| Some(reader(at))).unwrap_or_default()
    }

    /// Reads the valid items of the list at a key.
    pub fn read_list<T>(&self, key: &str, reader: impl FnMut(&Cursor<'_>) -> Option<T>) -> Vec<T> {
        self.read_or_default(key, |list| list.items().iter().filter_map(reader).collect())
    }

    /// Like [`Self::get`], and reports a key that is absent.
    pub fn require(&'a self, key: &str) -> Option<Cursor<'a>> {
        let child = self.get(key);
        if child.is_none() {
            self.error(format!("'{key}' is missing"));
        }
        child
    }

    /// Returns the entries of a mapping without extension fields. Reports any other kind of node.
    pub fn entries(&'a self) -> Vec<Cursor<'a>> {
        let mut entries = self.all_entries();
        entries.retain(|entry| !entry.key().starts_with("x-"));
        entries
    }

    /// Returns all entries of a mapping with user-defined keys, including `x-` keys. Reports any other kind of node.
    pub fn all_entries(&'a self) -> Vec<Cursor<'a>> {
        match &self.node.value {
            Value::Map(entries) => entries
                .iter()
                .map(|entry| self.child(Step::Key(&entry.key, entry.key_place), &entry.value))
                .collect(),
            Value::Null => Vec::new(),
            Value::Scalar(_) | Value::List(_) => {
                self.error_type("a mapping");
                Vec::new()
            }
        }
    }

    /// Returns the items of a list. Reports any other kind of node.
    pub fn items(&'a self) -> Vec<Cursor<'a>> {
        match &self.node.value {
            Value::List(items) => {
                let numbered = items.iter().enumerate();
                numbered
                    .map(|(index, item)| self.child(Step::Index(index), item))
                    .collect()
            }
            Value::Null => Vec::new(),
            Value::Scalar(_) | Value::Map(_) => {
                self.error_type("a list");
                Vec::new()
            }
        }
    }

    /// Returns the items of a list, or a scalar as a single item.
    pub fn items_or_one(&'a self) -> Vec<Cursor<'a>> {
        match &self.node.value {
            Value::Scalar(_) => vec![*self],
            Value::Null | Value::List(_) | Value::Map(_) => self.items(),
        }
    }

    pub fn is_map(&self) -> bool {
        matches!(self.node.value, Value::Map(_))
    }

    pub fn is_list(&self) -> bool {
        matches!(self.node.value, Value::List(_))
    }

    pub fn is_null(&self) -> bool {
        matches!(self.node.value, Value::Null)
    }

    /// Returns whether the value is an empty string.
    pub fn is_empty_text(&self) -> bool {
        matches!(&self.node.value, Value::Scalar(scalar) if scalar.text.is_empty())
    }

    fn is_unset(&self) -> bool {
        self.is_null() || (self.is_empty_text() && is_unset_if_empty(self.key()))
    }

    /// Returns whether the value is empty, and so asks for nothing.
    fn is_blank(&self) -> bool {
        match &self.node.value {
            Value::Null => true,
            Value::Scalar(scalar) => scalar.text.is_empty(),
            Value::List(items) => items.is_empty(),
            Value::Map(entries) => entries.is_empty(),
        }
    }

    /// Returns whether the mapping that contains this value also has `key`.
    pub fn has_sibling(&self, key: &str) -> bool {
        self.parent.is_some_and(|parent| parent.node.get(key).is_some())
    }

    /// Returns the key of this value, or an empty string for a list item.
    pub fn key(&self) -> &'a str {
        match self.step {
            Step::Key(key, _) => key,
            Step::Root | Step::Index(_) => "",
        }
    }

    /// Checks a mapping's keys against a table and reports unknown, ignored and unsupported keys. Returns false if the
    /// node is not a mapping.
    pub fn check_keys(&self, table: &[Key]) -> bool {
        self.check_entries(table, |entry| entry.report_unknown(table))
    }

    /// Like [`Self::check_keys`], for driver options, where Compose allows any key.
    pub fn check_options(&self, table: &[Key]) -> bool {
        self.check_entries(table, |entry| entry.warn_ignored("the option is unknown"))
    }

    fn check_entries(&self, table: &[Key], unknown: impl Fn(&Cursor<'_>)) -> bool {
        for entry in self.entries() {
            match table.iter().find(|(name, _)| *name == entry.key()) {
                None => unknown(&entry),
                Some((_, Support::Supported | Support::Silent)) => {}
                Some(_) if entry.is_unset() => {}
                Some((_, Support::Ignored(_))) if entry.is_blank() => {}
                Some((_, Support::Ignored(reason))) => entry.warn_ignored(reason),
                Some((name, Support::Unsupported(reason))) => {
                    entry.error_key(format!("'{name}' is not supported yet"), Some((*reason).to_string()));
                }
            }
        }
        self.is_map()
    }

    pub fn report_unknown(&self, table: &[Key]) {
        let known = table.iter().map(|(name, _)| *name);
        let help = match self.suggest(self.key(), known.clone()) {
            Some(name) => format!("did you mean '{name}'?"),
            None if table.len() <= LISTED_MAX => format!("valid keys: {}", known.collect::<Vec<_>>().join(", ")),
            None => "custom fields must start with 'x-'".to_string(),
        };
        let message = format!("unknown key '{}'", self.key());
        self.sink.error(&self.key_site(), message, Some(help));
    }

    /// Returns the nearest known word, unless the diagnostic limit has been reached.
    pub fn suggest<'k>(&self, word: &str, known: impl Iterator<Item = &'k str>) -> Option<&'k str> {
        if self.sink.is_full() {
            None
        } else {
            nearest(word, known)
        }
    }

    fn report(&self, site: &Site, message: String, help: Option<String>) {
        if self.defers {
            self.sink.defer(site, message, help);
        } else {
            self.sink.error(site, message, help);
        }
    }

    /// Reports a value of the wrong type.
    pub fn error_type(&self, expected: &str) {
        let message = format!("expected {expected}, found {}", self.node.kind());
        self.sink.error(&self.site(), message, None);
    }

    pub fn error(&self, message: impl Into<String>) {
        self.report(&self.site(), message.into(), None);
    }

    pub fn error_with(&self, message: impl Into<String>, help: impl Into<String>) {
        self.report(&self.site(), message.into(), Some(help.into()));
    }

    /// Reports that the file which this node names cannot be read.
    pub fn error_reading(&self, path: &Path, error: io::Error) {
        match error.downcast::<NoFiles>() {
            // The path would be relative to a directory that does not exist.
            Ok(error) => self.error_with(error.to_string(), USE_CLI),
            Err(error) => self.error(format!("failed to read '{}': {error}", path.display())),
        }
    }

    /// Reports an error at the key, for problems with the whole field or with a value that must not be shown.
    pub fn error_key(&self, message: impl Into<String>, help: Option<String>) {
        self.report(&self.key_site(), message.into(), help);
    }

    pub fn warn(&self, message: impl Into<String>) {
        self.sink.warn(&self.site(), message, None);
    }

    pub fn warn_with(&self, message: impl Into<String>, help: impl Into<String>) {
        self.sink.warn(&self.site(), message, Some(help.into()));
    }

    pub fn warn_key(&self, message: impl Into<String>) {
        self.sink.warn(&self.key_site(), message, None);
    }

    /// Warns that the key has no effect.
    pub fn warn_ignored(&self, reason: &str) {
        self.warn_key(format!("'{}' has no effect: {reason}", self.key()));
    }

    /// Returns the location for diagnostics about the value: a scalar itself, or the key of a list or mapping.
    pub fn site(&self) -> Site {
        match self.node.value {
            Value::Scalar(_) => Site {
                place: Some(self.node.place),
                path: self.to_string(),
            },
            Value::Null | Value::List(_) | Value::Map(_) => self.key_site(),
        }
    }

    fn key_site(&self) -> Site {
        let place = match self.step {
            Step::Key(_, place) => place,
            Step::Root | Step::Index(_) => self.node.place,
        };
        Site {
            place: Some(place),
            path: self.to_string(),
        }
    }

    fn child(&'a self, step: Step<'a>, node: &'a Node) -> Cursor<'a> {
        Cursor {
            node,
            step,
            parent: Some(self),
            sink: self.sink,
            defers: self.defers,
        }
    }
}

impl fmt::Display for Cursor<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(parent) = self.parent {
            parent.fmt(formatter)?;
        }
        let is_top = self.parent.is_none_or(|parent| matches!(parent.step, Step::Root));
        match self.step {
            Step::Root => Ok(()),
            Step::Index(index) => write!(formatter, "[{index}]"),
            Step::Key(key, _) if key.contains(['.', '[', ' ']) => write!(formatter, "[{key:?}]"),
            Step::Key(key, _) if is_top => formatter.write_str(key),
            Step::Key(key, _) => write!(formatter, ".{key}"),
        }
    }
}
