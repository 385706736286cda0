//! The texts that come from variables and env files, by the place in a manifest that asks for them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use super::tree::{Node, Value};
use crate::diagnostic::Position;
use crate::words::split;

/// Texts that are not written in the manifest, and may therefore be passwords.
#[derive(Debug, Default)]
pub(crate) struct Confidential {
    texts: RefCell<BTreeMap<Position, BTreeSet<String>>>,
    /// The variables that are only a part of a scalar, as `NAME=VALUE`. The name shows whether a plain word is a credential.
    parts: RefCell<BTreeMap<Position, BTreeSet<String>>>,
    /// The scalars that refer to a variable, whether or not it is set.
    references: RefCell<BTreeSet<Position>>,
}

impl Confidential {
    /// Records that a scalar refers to a variable.
    pub fn add_reference(&self, place: Position) {
        self.references.borrow_mut().insert(place);
    }

    /// Returns whether a subtree refers to a variable, so that another environment may make it confidential.
    pub fn has_reference(&self, node: &Node) -> bool {
        match &node.value {
            Value::Null | Value::Scalar(_) => self.references.borrow().contains(&node.place),
            Value::List(items) => items.iter().any(|item| self.has_reference(item)),
            Value::Map(entries) => entries.iter().any(|entry| self.has_reference(&entry.value)),
        }
    }

    /// Records a text.
    pub fn add(&self, place: Position, text: &str) {
        if !text.is_empty() {
            let mut texts = self.texts.borrow_mut();
            texts.entry(place).or_default().insert(text.to_string());
        }
    }

    /// Records a scalar that has the value of a variable in it, in every form that a reader may give it: whole, as the value of
    /// `NAME=VALUE`, and as the words of a command line.
    pub fn add_interpolated(&self, place: Position, written: &str, expanded: &str) {
        self.add(place, expanded);
        if let Some((_, value)) = expanded.split_once('=') {
            self.add(place, value);
        }
        let words = |line: &str| split(line).map(|found| found.words).unwrap_or_default();
        let literal = BTreeSet::from_iter(words(&written.replace("$$", "$")));
        for word in words(expanded).iter().filter(|word| !literal.contains(*word)) {
            self.add(place, word);
        }
    }

    /// Records a variable that is a part of a scalar, because a program may print it alone.
    pub fn add_part(&self, place: Position, name: &str, value: &str) {
        let mut parts = self.parts.borrow_mut();
        parts.entry(place).or_default().insert(format!("{name}={value}"));
    }

    /// Adds to `marked` the parts of those scalars of a subtree that have a text in it. Others, such as an image, are public.
    pub fn collect_parts(&self, node: &Node, marked: &mut BTreeSet<String>) {
        match &node.value {
            Value::Null => {}
            Value::Scalar(_) => {
                let texts = self.texts.borrow();
                if texts.get(&node.place).is_some_and(|own| !own.is_disjoint(marked)) {
                    marked.extend(self.parts.borrow().get(&node.place).into_iter().flatten().cloned());
                }
            }
            Value::List(items) => items.iter().for_each(|item| self.collect_parts(item, marked)),
            Value::Map(entries) => entries
                .iter()
                .for_each(|entry| self.collect_parts(&entry.value, marked)),
        }
    }

    /// Adds the texts of a subtree to `found`.
    pub fn collect(&self, node: &Node, found: &mut BTreeSet<String>) {
        found.extend(self.texts.borrow().get(&node.place).into_iter().flatten().cloned());
        match &node.value {
            Value::Null | Value::Scalar(_) => {}
            Value::List(items) => items.iter().for_each(|item| self.collect(item, found)),
            Value::Map(entries) => entries.iter().for_each(|entry| self.collect(&entry.value, found)),
        }
    }
}
