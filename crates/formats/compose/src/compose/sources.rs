//! Turns manifests into interpolated documents, and reads those referenced by `include` and `extends`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::diagnostic::Sink;
use crate::env_file::Variables;
use crate::files::manifest_text;
use crate::limits::{FILES_MAX, TEXT_VALUES_MAX, VALUES_MAX};
use crate::yaml::confidential::Confidential;
use crate::yaml::cursor::Cursor;
use crate::yaml::interpolate::interpolate;
use crate::yaml::merge::drop_repeated_items;
use crate::yaml::parse::parse;
use crate::yaml::tree::{Budget, Node};
use crate::yaml::typed::resolve_types;
use crate::{Files, Options, Source};

/// The values that included projects give to their configs and secrets, by the name of each and of its variable.
pub(crate) type IncludedVariables = BTreeMap<(String, String), String>;

/// What the paths and variables of a document refer to.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'s> {
    pub dir: &'s Path,
    pub environment: &'s Variables,
    /// The length of the chain of `include` or `extends` that leads here.
    pub depth: usize,
}

/// Reads manifests and retains their text for diagnostics.
pub(crate) struct Sources<'s> {
    pub files: &'s dyn Files,
    pub sink: &'s Sink,
    pub budget: Budget,
    /// The manifests read so far.
    pub read: Vec<Source>,
    pub included_variables: IncludedVariables,
    pub confidential: Confidential,
    numbers: BTreeMap<PathBuf, u32>,
    opened: usize,
    interpolates: bool,
    interpolated_bytes: usize,
}

impl<'s> Sources<'s> {
    pub fn new(files: &'s dyn Files, sink: &'s Sink, options: &Options) -> Self {
        Self {
            files,
            sink,
            budget: Budget::new(if options.is_text { TEXT_VALUES_MAX } else { VALUES_MAX }),
            read: Vec::new(),
            included_variables: BTreeMap::new(),
            confidential: Confidential::default(),
            numbers: BTreeMap::new(),
            opened: 0,
            interpolated_bytes: 0,
            interpolates: !options.no_interpolate,
        }
    }

    /// Returns the documents of a manifest, ready to be merged. `at` is the location that refers to it.
    pub fn open(&mut self, at: &Cursor<'_>, path: &Path, environment: &Variables) -> Option<Vec<Node>> {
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
        let mut documents = self.parse(&text, number)?;
        self.opened += documents.len().saturating_sub(1);
        documents.iter_mut().for_each(|root| self.prepare(root, environment));
        Some(documents)
    }

    /// Returns the documents of source number `number`, as written.
    pub fn parse(&mut self, text: &str, number: u32) -> Option<Vec<Node>> {
        let documents = parse(text, number, &mut self.budget, self.sink)?;
        for root in &documents {
            let at = Cursor::root(root, self.sink);
            if !at.is_map() {
                at.error(format!("a manifest must be a mapping, found {}", root.kind()));
                return None;
            }
        }
        Some(documents)
    }

    /// Gives the scalars of a document their final text.
    pub fn prepare(&mut self, root: &mut Node, environment: &Variables) {
        resolve_types(root, self.sink);
        if self.interpolates {
            interpolate(
                root,
                environment,
                &mut self.interpolated_bytes,
                self.sink,
                &self.confidential,
            );
        }
        drop_repeated_items(root, self.sink);
    }

    /// Reads the text of a file.
    fn text(&self, at: &Cursor<'_>, path: &Path) -> Option<String> {
        let bytes = match self.files.read(path) {
            Ok(bytes) => bytes,
            Err(error) => {
                at.error_reading(path, error);
                return None;
            }
        };
        let report = |error| at.error(format!("'{}': {error}", path.display()));
        manifest_text(bytes).map_err(report).ok()
    }
}
