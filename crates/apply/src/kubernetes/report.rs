//! Errors and warnings about Kubernetes objects, located by their field paths.

use std::sync::Arc;

use gantry_compose::{Diagnostic, Severity, Source, Span};
use gantry_kube_objects::Json as _;
use gantry_kube_objects::decode::{Document, Location};
use serde_json::Value;

/// Maximum number of errors, and of warnings, that are shown.
const SHOWN_MAX: usize = 100;

/// Where an object is written.
#[derive(Debug, Clone)]
pub struct Origin {
    /// The index of its file.
    pub source: usize,
    /// Its document.
    pub document: Arc<Document>,
    /// Its index if the document is a list.
    pub item: Option<usize>,
}

impl Origin {
    /// Returns the object as it is written.
    pub fn value(&self) -> &Value {
        let whole = &self.document.value;
        self.item.map_or(whole, |index| &whole["items"][index])
    }

    /// Returns the first word of a message that is the path of one of the object's fields, or else an empty path.
    fn path_in<'a>(&self, message: &'a str) -> &'a str {
        let is_path = |word: &&str| {
            let root = word.split_once(['.', '[']).map(|(root, _)| root);
            self.value().get(root.unwrap_or(word)).is_some() && (root.is_some() || message.starts_with(word))
        };
        let mut words = message.split(' ').map(|word| word.trim_matches([':', ',', '"']));
        words.find(is_path).unwrap_or_default()
    }
}

/// The diagnostics of a set of files.
#[derive(Debug)]
pub struct Report {
    /// The files.
    pub sources: Vec<Source>,
    diagnostics: Vec<Diagnostic>,
    errors: usize,
    is_truncated: bool,
}

impl Report {
    /// Creates an empty report.
    pub const fn new(sources: Vec<Source>) -> Self {
        Self {
            sources,
            diagnostics: Vec::new(),
            errors: 0,
            is_truncated: false,
        }
    }

    /// Returns the diagnostics so far.
    pub fn diagnostics(&self) -> &[Diagnostic] {
        &self.diagnostics
    }

    /// Returns the number of errors, including those that are not kept.
    pub const fn errors(&self) -> usize {
        self.errors
    }

    /// Returns whether diagnostics were omitted since the last call.
    pub fn take_truncated(&mut self) -> bool {
        std::mem::take(&mut self.is_truncated)
    }

    /// Adds an error about a field of an object.
    pub fn error(&mut self, origin: &Origin, path: &str, message: &str) {
        self.add_for(Severity::Error, origin, path, message);
    }

    /// Adds a warning, which is located by the field that it names.
    pub fn warn(&mut self, origin: &Origin, message: &str) {
        self.add_for(Severity::Warning, origin, origin.path_in(message), message);
    }

    /// Adds the causes of a `Status` object, or else its message.
    pub fn reject(&mut self, origin: &Origin, status: &Value) {
        let causes = status.items("details.causes");
        for cause in causes {
            self.error(origin, cause.text("field"), cause.text("message"));
        }
        if causes.is_empty() {
            let message = status.text("message");
            self.error(origin, origin.path_in(message), message);
        }
    }

    /// Adds an error about a file that cannot be parsed.
    pub fn syntax_error(&mut self, source: usize, location: Location, message: &str) {
        self.add(Severity::Error, (source, location), "", message.to_string());
    }

    fn add_for(&mut self, severity: Severity, origin: &Origin, path: &str, message: &str) {
        let location = match origin.item {
            Some(index) => origin.document.locate(&format!("items[{index}].{path}")),
            None => origin.document.locate(path),
        };
        let kind = origin.value().text("kind");
        let name = origin.value().text("metadata.name");
        let message = match format!("{kind:.64} {name:.253}").trim() {
            "" => message.to_string(),
            object => format!("{object}: {message}"),
        };
        self.add(severity, (origin.source, location), path, message);
    }

    fn add(&mut self, severity: Severity, (source, location): (usize, Location), path: &str, message: String) {
        self.errors += usize::from(severity == Severity::Error);
        if self
            .diagnostics
            .iter()
            .filter(|diagnostic| diagnostic.severity == severity)
            .count()
            == SHOWN_MAX
        {
            self.is_truncated = true;
            return;
        }
        let source = &self.sources[source];
        let diagnostic = Diagnostic {
            severity,
            source: source.name.clone(),
            span: Some(span_at(&source.text, location)),
            path: path.to_string(),
            message,
            help: None,
        };
        // The server repeats the warnings of the offline check.
        if !self.diagnostics.contains(&diagnostic) {
            self.diagnostics.push(diagnostic);
        }
    }
}

/// Returns the span of the key or word at a location.
fn span_at(text: &str, Location { line, column }: Location) -> Span {
    let content = text.lines().nth(line.saturating_sub(1)).unwrap_or_default();
    let rest = content.chars().skip(column.saturating_sub(1));
    let length = rest
        .take_while(|character| !matches!(character, ':' | ' ' | ','))
        .count();
    let narrow = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    Span {
        line: narrow(line),
        column: narrow(column),
        end_line: narrow(line),
        end_column: narrow(column + length.max(1)),
    }
}
