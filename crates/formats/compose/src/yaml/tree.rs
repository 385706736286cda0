//! The YAML tree: values with their source positions.

use crate::diagnostic::Position;
use crate::limits::VALUE_BYTES;

/// A value and its position.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Node {
    pub value: Value,
    pub place: Position,
    pub directive: Directive,
}

/// An untyped YAML value.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    Null,
    Scalar(Scalar),
    List(Vec<Node>),
    Map(Vec<Entry>),
}

/// A string as written. `plain` means unquoted, so it may be intended as a number.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Scalar {
    pub text: String,
    pub plain: bool,
}

/// A map entry. Keys are unique within a map.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Entry {
    pub key: String,
    pub key_place: Position,
    pub value: Node,
}

/// Compose's tags that control file merging.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Directive {
    #[default]
    None,
    /// `!reset`: removes the field set by earlier files.
    Reset,
    /// `!override`: replaces the field set by earlier files instead of merging.
    Override,
}

impl Value {
    /// Returns a scalar that is never a number.
    pub fn string(text: &str) -> Self {
        Self::Scalar(Scalar {
            text: text.to_string(),
            plain: false,
        })
    }
}

impl Node {
    pub fn new(value: Value, place: Position) -> Self {
        Self {
            value,
            place,
            directive: Directive::None,
        }
    }

    /// Returns the subtree's cost against the budget: one per node, plus extra for long strings.
    pub fn size(&self) -> usize {
        1 + match &self.value {
            Value::Null => 0,
            Value::Scalar(scalar) => scalar.text.len() / VALUE_BYTES,
            Value::List(items) => items.iter().map(Self::size).sum(),
            Value::Map(entries) => {
                let sizes = entries
                    .iter()
                    .map(|entry| entry.key.len() / VALUE_BYTES + entry.value.size());
                sizes.sum()
            }
        }
    }

    /// Returns the nesting depth, which is 1 for a scalar.
    pub fn depth(&self) -> usize {
        1 + match &self.value {
            Value::Null | Value::Scalar(_) => 0,
            Value::List(items) => items.iter().map(Self::depth).max().unwrap_or(0),
            Value::Map(entries) => entries.iter().map(|entry| entry.value.depth()).max().unwrap_or(0),
        }
    }

    pub fn entries(&self) -> &[Entry] {
        match &self.value {
            Value::Map(entries) => entries,
            Value::Null | Value::Scalar(_) | Value::List(_) => &[],
        }
    }

    pub fn get(&self, key: &str) -> Option<&Self> {
        self.entries()
            .iter()
            .find(|entry| entry.key == key)
            .map(|entry| &entry.value)
    }

    pub fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        let entry = self.entries_mut().iter_mut().find(|entry| entry.key == key)?;
        Some(&mut entry.value)
    }

    pub fn entries_mut(&mut self) -> &mut [Entry] {
        match &mut self.value {
            Value::Map(entries) => entries,
            Value::Null | Value::Scalar(_) | Value::List(_) => &mut [],
        }
    }

    pub fn items(&self) -> &[Self] {
        match &self.value {
            Value::List(items) => items,
            Value::Null | Value::Scalar(_) | Value::Map(_) => &[],
        }
    }

    pub fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar(scalar) => Some(&scalar.text),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    /// Removes a key from a mapping.
    pub fn remove(&mut self, key: &str) {
        if let Value::Map(entries) = &mut self.value {
            entries.retain(|entry| entry.key != key);
        }
    }

    /// Returns the node and leaves null in its place.
    pub fn take(&mut self) -> Self {
        std::mem::replace(self, Self::new(Value::Null, self.place))
    }

    /// Describes the node's type for diagnostics.
    pub fn kind(&self) -> &'static str {
        match &self.value {
            Value::Null => "null",
            Value::Scalar(_) => "a scalar",
            Value::List(_) => "a list",
            Value::Map(_) => "a mapping",
        }
    }
}

/// The number of values that may still be created while loading one application.
#[derive(Debug)]
pub(crate) struct Budget {
    pub total: usize,
    remaining: usize,
}

impl Budget {
    pub const fn new(total: usize) -> Self {
        Self {
            total,
            remaining: total,
        }
    }

    /// Consumes `values` from the budget. Returns false if not enough remain.
    pub fn take(&mut self, values: usize) -> bool {
        match self.remaining.checked_sub(values) {
            Some(remaining) => {
                self.remaining = remaining;
                true
            }
            None => false,
        }
    }
}
