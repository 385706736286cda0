//! Sets of field paths, and their encoding `FieldsV1`.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// A set of paths as a tree. A step is `f:NAME` for a field, `k:{KEYS}` or `v:VALUE` for a list item, or `i:INDEX`.
///
/// **Invariant:** no child is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FieldSet {
    /// Whether the path of this node is in the set.
    pub is_member: bool,
    children: BTreeMap<String, FieldSet>,
}

/// The set without paths.
static EMPTY: FieldSet = FieldSet {
    is_member: false,
    children: BTreeMap::new(),
};

/// Returns the step to a field.
pub(super) fn field_step(name: &str) -> String {
    ["f:", name].concat()
}

impl FieldSet {
    /// Returns the set of the empty path.
    pub fn member() -> Self {
        Self {
            is_member: true,
            ..Self::default()
        }
    }

    /// Returns the set of some paths of field names separated by dots.
    pub fn of<'a>(paths: impl IntoIterator<Item = &'a str>) -> Self {
        let mut set = Self::default();
        for path in paths {
            let node = (path.split('.')).fold(&mut set, |node, name| {
                node.children.entry(field_step(name)).or_default()
            });
            node.is_member = true;
        }
        set
    }

    /// Decodes `FieldsV1`; `None` if it is malformed.
    pub fn decode(fields: &Value) -> Option<Self> {
        let mut set = Self::default();
        for (step, inner) in fields.as_object()? {
            if step == "." {
                set.is_member = true;
                continue;
            }
            let mut child = Self::decode(inner)?;
            child.is_member |= child.children.is_empty();
            let step = match step.split_at_checked(2)? {
                ("f:" | "i:", _) => step.clone(),
                (prefix @ ("k:" | "v:"), text) => value_step(prefix, serde_json::from_str(text).ok()?),
                _ => return None,
            };
            set.insert(step, child);
        }
        Some(set)
    }

    /// Encodes the set as `FieldsV1`.
    pub fn encode(&self) -> Value {
        let itself =
            (self.is_member && !self.children.is_empty()).then(|| (".".to_string(), Value::Object(Map::new())));
        let children = self.children.iter().map(|(step, child)| (step.clone(), child.encode()));
        itself.into_iter().chain(children).collect()
    }

    pub fn is_empty(&self) -> bool {
        !self.is_member && self.children.is_empty()
    }

    /// Returns the paths below a step.
    pub fn child(&self, step: &str) -> &Self {
        self.children.get(step).unwrap_or(&EMPTY)
    }

    pub fn children_mut(&mut self) -> impl Iterator<Item = (&String, &mut Self)> {
        self.children.iter_mut()
    }

    /// Sets the paths below a step.
    pub fn insert(&mut self, step: String, child: Self) {
        if !child.is_empty() {
            self.children.insert(step, child);
        }
    }

    /// Adds the paths of `other`.
    pub fn add(&mut self, other: &Self) {
        self.is_member |= other.is_member;
        for (step, child) in &other.children {
            self.children.entry(step.clone()).or_default().add(child);
        }
    }

    /// Removes the paths of `other`, but not those below them.
    pub fn subtract(&mut self, other: &Self) {
        self.is_member &= !other.is_member;
        if !other.children.is_empty() {
            self.children.retain(|step, child| {
                child.subtract(other.child(step));
                !child.is_empty()
            });
        }
    }

    /// Removes the paths of `other` and those below them.
    pub fn subtract_trees(&mut self, other: &Self) {
        if other.is_member {
            *self = Self::default();
        } else if !other.children.is_empty() {
            self.children.retain(|step, child| {
                child.subtract_trees(other.child(step));
                !child.is_empty()
            });
        }
    }

    /// Returns the paths that are in both sets, in time proportional to `self`.
    pub fn intersection(&self, other: &Self) -> Self {
        let mut both = Self {
            is_member: self.is_member && other.is_member,
            ..Self::default()
        };
        for (step, child) in &self.children {
            if let Some(other) = other.children.get(step) {
                both.insert(step.clone(), child.intersection(other));
            }
        }
        both
    }

    /// Returns the number of paths.
    pub fn count(&self) -> usize {
        usize::from(self.is_member) + self.children.values().map(Self::count).sum::<usize>()
    }

    /// Appends paths in the notation of error messages until `paths` has `limit` of them.
    pub fn describe(&self, prefix: &str, paths: &mut Vec<String>, limit: usize) {
        for (step, child) in &self.children {
            if child.is_member && paths.len() < limit {
                paths.push(format!("{prefix}{}", describe_step(step)));
            }
        }
        for (step, child) in &self.children {
            if !child.children.is_empty() && paths.len() < limit {
                child.describe(&format!("{prefix}{}", describe_step(step)), paths, limit);
            }
        }
    }
}

/// Returns the step to a list item in its canonical form. `prefix` is `k:` or `v:`.
pub(super) fn value_step(prefix: &str, mut value: Value) -> String {
    value.sort_all_objects();
    format!("{prefix}{value}")
}

/// Returns `.name`, `[name="a"]`, `[="a"]` or `[0]`, cut off after 512 characters.
pub(super) fn describe_step(step: &str) -> String {
    match step.split_at_checked(2).unwrap_or_default() {
        ("f:", name) => format!(".{name:.512}"),
        ("k:", keys) => {
            let keys: Map<String, Value> = serde_json::from_str(keys).unwrap_or_default();
            let keys: Vec<String> = keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
            format!("[{:.512}]", keys.join(","))
        }
        ("v:", value) => format!("[={value:.512}]"),
        (_, index) => format!("[{index:.512}]"),
    }
}
