//! Loads the manifests referenced by `include` and `extends`, with their variables interpolated.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::Files;
use crate::Source;
use crate::diagnostic::Sink;
use crate::files::manifest_text;
use crate::limits::FILES_MAX;
use crate::yaml::cursor::Cursor;
use crate::yaml::interpolate::interpolate;
use crate::yaml::parse::parse;
use crate::yaml::tree::{Budget, Node};

/// Variables by name.
pub(crate) type Environment = BTreeMap<String, String>;

/// Reads manifests and retains their text for diagnostics.
pub(crate) struct Sources<'s> {
    pub files: &'s dyn Files,
    pub sink: &'s Sink,
    pub budget: Budget,
    /// The manifests read so far.
    pub read: Vec<Source>,
    numbers: BTreeMap<PathBuf, u32>,
    opened: usize,
}

impl<'s> Sources<'s> {
    pub fn new(files: &'s dyn Files, sink: &'s Sink) -> Self {
        Self {
            files,
            sink,
            budget: Budget::default(),
            read: Vec::new(),
            numbers: BTreeMap::new(),
            opened: 0,
        }
    }

    /// Parses a manifest. `at` is the location that refers to it.
    pub fn open(&mut self, at: &Cursor<'_>, path: &Path, environment: &Environment) -> Option<Node> {
        self.opened += 1;
        if self.opened > FILES_MAX {
            at.error(format!("the manifest refers to more than {FILES_MAX} files"));
            return None;
        }
        let text = self.text(at, path)?;
        let number = match self.numbers.get(path) {
            Some(number) => *number,
            None => {
                let name = path.display().to_string();
                let number = self.sink.add_source(&name);
                self.numbers.insert(path.to_path_buf(), number);
                self.read.push(Source {
                    name,
                    text: text.clone(),
                });
                number
            }
        };
        let mut root = parse(&text, number, &mut self.budget, self.sink)?;
        let cursor = Cursor::root(&root, self.sink);
        if !cursor.is_map() {
            cursor.error(format!("a manifest must be a mapping, found {}", root.kind()));
            return None;
        }
        interpolate(&mut root, environment, self.sink);
        Some(root)
    }

    /// Reads the text of a file.
    fn text(&self, at: &Cursor<'_>, path: &Path) -> Option<String> {
        let bytes = match self.files.read(path) {
            Ok(bytes) => bytes,
            Err(error) => {
                at.error(format!("failed to read '{}': {error}", path.display()));
                return None;
            }
        };
        let report = |error| at.error(format!("'{}': {error}", path.display()));
        manifest_text(bytes).map_err(report).ok()
    }
}
