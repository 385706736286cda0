//! The texts that come from variables and env files, by the place in a manifest that asks for them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use super::tree::{Node, Value};
use crate::diagnostic::Position;
use crate::words::split;

/// Texts that are not written in the manifest, and may therefore be passwords.
#[derive(Debug, Default)]
pub(crate) struct Confidential(RefCell<BTreeMap<Position, BTreeSet<String>>>);

impl Confidential {
    /// Records a text.
    pub fn add(&self, place: Position, text: &str) {
        if !text.is_empty() {
            let mut texts = self.0.borrow_mut();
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

    /// Adds the texts of a subtree to `found`.
    pub fn collect(&self, node: &Node, found: &mut BTreeSet<String>) {
        found.extend(self.0.borrow().get(&node.place).into_iter().flatten().cloned());
        match &node.value {
            Value::Null | Value::Scalar(_) => {}
            Value::List(items) => items.iter().for_each(|item| self.collect(item, found)),
            Value::Map(entries) => entries.iter().for_each(|entry| self.collect(&entry.value, found)),
        }
    }
}
