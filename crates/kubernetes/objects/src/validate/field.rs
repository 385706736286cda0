//! A position in the object that is being validated, at which errors can be reported.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Deref;

use serde_json::Value;

use super::formats;
use crate::{FieldError, Json};

/// Maximum number of errors that are collected for one object.
const ERRORS_MAX: usize = 100;

/// A value with its path. A missing value is null.
#[derive(Clone)]
pub(super) struct Field<'a> {
    pub value: &'a Value,
    /// The value at the same path before the update; `None` on creation.
    pub old: Option<&'a Value>,
    pub path: String,
    errors: &'a RefCell<Vec<FieldError>>,
}

impl Deref for Field<'_> {
    type Target = Value;

    fn deref(&self) -> &Value {
        self.value
    }
}

impl<'a> Field<'a> {
    pub fn root(old: Option<&'a Value>, value: &'a Value, errors: &'a RefCell<Vec<FieldError>>) -> Self {
        let path = String::new();
        Self {
            value,
            old,
            path,
            errors,
        }
    }

    /// Returns the field at a dotted path below this one.
    pub fn get(&self, path: &str) -> Self {
        let separator = if self.path.is_empty() || path.is_empty() {
            ""
        } else {
            "."
        };
        self.child([&self.path, separator, path].concat(), |value| value.at(path))
    }

    /// Returns the items of the list at `path`.
    pub fn each(&self, path: &str) -> impl Iterator<Item = Self> + use<'a> {
        let count = self.items(path).len();
        let list = (count > 0).then(|| self.get(path));
        (0..count).filter_map(move |index| {
            let list = list.as_ref()?;
            Some(list.child(format!("{}[{index}]", list.path), |value| &value[index]))
        })
    }

    /// Returns the entries of this map.
    pub fn entries(&self) -> impl Iterator<Item = (&'a str, Self)> {
        let keys = self.value.as_object().into_iter().flat_map(|map| map.keys());
        keys.map(|key| (key.as_str(), self.key(key)))
    }

    /// Returns an entry of this map.
    pub fn key(&self, key: &str) -> Self {
        self.child(format!("{}[{key:.320}]", self.path), |value| &value[key])
    }

    /// Returns this value with the path of another field. Kubernetes reports some errors at a path other than that of the value.
    pub fn reported_at(&self, other: &Self) -> Self {
        self.child(other.path.clone(), |value| value)
    }

    fn child(&self, path: String, select: impl Fn(&'a Value) -> &'a Value) -> Self {
        let value = select(self.value);
        let old = self.old.map(&select);
        let errors = self.errors;
        Self {
            value,
            old,
            path,
            errors,
        }
    }

    /// Returns whether this is an update that changes the value.
    pub fn is_changed(&self) -> bool {
        self.old.is_some_and(|old| old != self.value)
    }

    /// Returns the number of errors in the whole object so far.
    pub fn error_count(&self) -> usize {
        self.errors.borrow().len()
    }

    fn report(&self, error: impl FnOnce(&str) -> FieldError) {
        let mut errors = self.errors.borrow_mut();
        if errors.len() < ERRORS_MAX {
            errors.push(error(&self.path));
        }
    }

    pub fn required(&self, detail: &str) {
        self.report(|path| FieldError::required(path, detail));
    }

    pub fn invalid(&self, detail: &str) {
        self.report(|path| FieldError::invalid(path, self.value, detail));
    }

    /// Like `invalid`, for a value that may be confidential.
    pub fn invalid_redacted(&self, detail: &str) {
        self.report(|path| FieldError::invalid(path, &"<redacted>".into(), detail));
    }

    pub fn forbidden(&self, detail: &str) {
        self.report(|path| FieldError::forbidden(path, detail));
    }

    pub fn duplicate(&self) {
        self.report(|path| FieldError::duplicate(path, self.value));
    }

    pub fn not_found(&self) {
        self.report(|path| FieldError::not_found(path, self.value));
    }

    pub fn too_long(&self, bytes_max: usize) {
        let detail = format!("may not be more than {bytes_max} bytes");
        self.report(|path| FieldError::new(path, "FieldValueTooLong", "Too long", detail));
    }

    pub fn required_if(&self, is_needed: bool, detail: &str) {
        if is_needed && !self.is_object() && crate::json::is_empty(self) {
            self.required(detail);
        }
    }

    pub fn invalid_if(&self, is_invalid: bool, detail: &str) {
        if is_invalid {
            self.invalid(detail);
        }
    }

    /// Reports an error if the condition holds and the field is set.
    pub fn forbidden_if(&self, is_forbidden: bool, detail: &str) {
        if is_forbidden && !self.is_null() {
            self.forbidden(detail);
        }
    }

    pub fn immutable(&self) {
        self.invalid_if(self.is_changed(), "field is immutable");
    }

    /// Like `immutable` for some fields of this one, with the reason `Forbidden`.
    pub fn fixed(&self, fields: &[&str]) {
        for field in fields.iter().map(|path| self.get(path)).filter(Self::is_changed) {
            field.forbidden("may not be changed in an update");
        }
    }

    pub fn one_of(&self, supported: &[&str]) {
        if !supported.contains(&self.text("")) {
            self.report(|path| FieldError::unsupported(path, self.value, supported));
        }
    }

    /// Checks that the value has a [format](formats::violation).
    pub fn check(&self, format: &str) {
        if let Some(message) = formats::violation(format, self.value) {
            self.invalid(&message);
        }
    }

    /// Checks the format of a part of the value, such as a key.
    pub fn check_text(&self, format: &str, text: &str) {
        let value = text.into();
        if let Some(message) = formats::violation(format, &value) {
            self.report(|path| FieldError::invalid(path, &value, message));
        }
    }

    /// Checks that the items of this list differ at `path`, if they have a value there.
    pub fn unique(&self, path: &str) {
        let mut seen = BTreeSet::new();
        for item in self.each("").map(|item| item.get(path)) {
            if !crate::json::is_empty(&item) && !seen.insert(item.to_string()) {
                item.duplicate();
            }
        }
    }

    /// Checks that exactly one of some fields is set.
    pub fn exactly_one(&self, keys: &[impl AsRef<str>]) {
        let keys: Vec<&str> = keys.iter().map(AsRef::as_ref).collect();
        let mut set = keys.iter().filter(|key| self.has(key));
        match set.next() {
            None => self.required(&format!("must specify one of {}", keys.join(", "))),
            Some(first) => set.for_each(|key| {
                self.get(key)
                    .forbidden(&format!("must not be set together with {first}"))
            }),
        }
    }
}
