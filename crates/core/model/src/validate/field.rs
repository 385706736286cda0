//! A position in the object under validation, and the checks that apply to many fields.

use std::cell::RefCell;
use std::fmt::Display;
use std::ops::RangeInclusive;

use serde::Serialize;
use serde_json::Value;

use super::{FieldPath, Segment, Violation, Violations};
use crate::limits::{
    DURATION_MAX, IDENTIFIER_BYTES_MAX, ITEMS_MAX, MESSAGE_BYTES_MAX, PATH_BYTES_MAX, SIZE_MAX, STRING_BYTES_MAX,
    truncate,
};
use crate::{ByteSize, DurationMs};

/// Violations kept per object.
const VIOLATIONS_MAX: usize = 100;

#[derive(Clone, Copy)]
enum Step<'a> {
    Root,
    Key(&'a str),
    Index(usize),
}

/// A field and the list that collects its violations. The path is only built when there is a violation.
#[derive(Clone, Copy)]
pub(super) struct Field<'a> {
    parent: Option<&'a Field<'a>>,
    step: Step<'a>,
    found: &'a RefCell<Vec<Violation>>,
}

/// Runs `check` on the root of an object and returns what it reported.
pub(super) fn collect(check: impl FnOnce(Field<'_>)) -> Result<(), Violations> {
    let found = RefCell::new(Vec::new());
    check(Field {
        parent: None,
        step: Step::Root,
        found: &found,
    });
    let found = found.into_inner();
    if found.is_empty() {
        Ok(())
    } else {
        Err(Violations(found))
    }
}

impl Field<'_> {
    pub(super) fn key<'b>(&'b self, key: &'b str) -> Field<'b> {
        self.child(Step::Key(key))
    }

    pub(super) fn index(&self, index: usize) -> Field<'_> {
        self.child(Step::Index(index))
    }

    fn child<'b>(&'b self, step: Step<'b>) -> Field<'b> {
        Field {
            parent: Some(self),
            step,
            found: self.found,
        }
    }

    /// Checks that the list has at most `max` items, and if so each item.
    pub(super) fn list<T>(&self, items: &[T], max: usize, mut check: impl FnMut(Field<'_>, &T)) {
        if self.count(items.len(), max) {
            for (index, item) in items.iter().enumerate() {
                check(self.index(index), item);
            }
        }
    }

    pub(super) fn reject(&self, reason: impl Display) {
        self.report(&reason, None);
    }

    pub(super) fn reject_with(&self, reason: impl Display, hint: &'static str) {
        self.report(&reason, Some(hint));
    }

    /// Reports the error of a parser.
    pub(super) fn valid<T>(&self, parsed: Result<T, impl Display>) {
        if let Err(error) = parsed {
            self.reject(error);
        }
    }

    fn report(&self, reason: &dyn Display, hint: Option<&'static str>) {
        let mut found = self.found.borrow_mut();
        if found.len() >= VIOLATIONS_MAX {
            return;
        }
        let steps = std::iter::successors(Some(self), |field| field.parent);
        let mut path: Vec<Segment> = steps
            .filter_map(|field| match field.step {
                Step::Root => None,
                Step::Key(key) => Some(Segment::Key(truncate(key, IDENTIFIER_BYTES_MAX).to_string())),
                Step::Index(index) => Some(Segment::Index(index)),
            })
            .collect();
        path.reverse();
        found.push(Violation {
            path: FieldPath(path),
            // Errors travel in gRPC trailers, which are small.
            reason: truncate(&reason.to_string(), MESSAGE_BYTES_MAX / 8).to_string(),
            hint,
        });
    }

    /// Checks a number of items; returns whether it is within the limit.
    pub(super) fn count(&self, count: usize, max: usize) -> bool {
        if count > max {
            self.reject(format_args!("{count} items exceed the limit of {max}"));
        }
        count <= max
    }

    pub(super) fn length(&self, bytes: usize, max: usize) {
        if bytes > max {
            self.reject(format_args!("{bytes} bytes exceed the limit of {max}"));
        }
    }

    /// Checks an upper bound; an absent value passes.
    pub(super) fn at_most<T: PartialOrd + Display>(&self, value: impl Into<Option<T>>, max: T) {
        if let Some(value) = value.into().filter(|value| *value > max) {
            self.reject(format_args!("{value} exceeds the limit of {max}"));
        }
    }

    /// Checks both bounds; an absent value passes.
    pub(super) fn within<T: PartialOrd + Display>(&self, value: impl Into<Option<T>>, range: RangeInclusive<T>) {
        if let Some(value) = value.into().filter(|value| !range.contains(value)) {
            let min = range.start();
            let max = range.end();
            self.reject(format_args!("invalid value {value}: expected {min} to {max}"));
        }
    }

    pub(super) fn duration(&self, duration: impl Into<Option<DurationMs>>) {
        self.at_most::<DurationMs>(duration, DURATION_MAX);
    }

    pub(super) fn size(&self, size: impl Into<Option<ByteSize>>) {
        self.at_most::<ByteSize>(size, SIZE_MAX);
    }

    pub(super) fn port(&self, port: impl Into<Option<u16>>) {
        self.within::<u16>(port, 1..=u16::MAX);
    }

    pub(super) fn identifier(&self, text: &str) {
        if text.is_empty() {
            self.reject("must not be empty");
        }
        self.length(text.len(), IDENTIFIER_BYTES_MAX);
    }

    pub(super) fn absolute_path(&self, path: &str) {
        if !path.starts_with('/') {
            self.reject(format_args!("'{path}' must be an absolute path"));
        }
        self.length(path.len(), PATH_BYTES_MAX);
    }

    /// Checks the size of `value` as JSON, and every string, list and map in it. This also bounds fields without a rule of their own.
    pub(super) fn encoded(&self, value: &impl Serialize, bytes_max: usize) {
        let json = serde_json::to_string(value).unwrap_or_default();
        if json.len() > bytes_max {
            return self.reject_with(
                format_args!("{} bytes as JSON exceed the limit of {bytes_max}", json.len()),
                "move large values into configs or secrets",
            );
        }
        // A shorter document cannot hold too many items or too long a string.
        if json.len() > ITEMS_MAX || json.contains("\\u0000") {
            self.walk(&serde_json::from_str(&json).unwrap_or_default());
        }
    }

    fn walk(&self, value: &Value) {
        match value {
            Value::String(text) => self.string(text),
            Value::Array(items) => self.list(items, ITEMS_MAX, |at, item| at.walk(item)),
            Value::Object(entries) => {
                self.count(entries.len(), ITEMS_MAX);
                for (key, value) in entries {
                    self.key(key).string(key);
                    self.key(key).walk(value);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    fn string(&self, text: &str) {
        self.length(text.len(), STRING_BYTES_MAX);
        if text.contains('\0') {
            self.reject("must not contain a NUL character");
        }
    }
}
