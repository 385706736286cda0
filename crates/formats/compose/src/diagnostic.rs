//! The sink that collects diagnostics.
//!
//! **Invariant:** a diagnostic never quotes the content of a secret. It only includes keys, references and the values
//! of other fields.

use std::cell::{Cell, RefCell};

use gantry_diagnostics::{Diagnostic, Severity, Span};

use crate::limits::DIAGNOSTICS_MAX;

/// A source number and span, independent of the tree's lifetime.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub source: u32,
    pub span: Span,
}

/// A position with its field path, kept for checks that need the whole application.
#[derive(Debug, Clone, Default)]
pub(crate) struct Site {
    pub place: Option<Position>,
    pub path: String,
}

/// A position in a manifest, for problems that are found after loading.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Location {
    source: String,
    span: Option<Span>,
    path: String,
}

impl Location {
    /// Returns a diagnostic at this position.
    #[must_use]
    pub fn diagnostic(&self, severity: Severity, message: String, help: &str) -> Diagnostic {
        Diagnostic {
            severity,
            source: self.source.clone(),
            span: self.span,
            path: self.path.clone(),
            message,
            help: Some(help.to_string()),
        }
    }
}

/// Collects diagnostics. Shared by everything that reads one application, hence the interior mutability.
#[derive(Debug, Default)]
pub(crate) struct Sink {
    names: RefCell<Vec<String>>,
    found: RefCell<Vec<(Option<Position>, Diagnostic)>>,
    errors: Cell<usize>,
    is_lenient: bool,
    /// Whether the manifest was sent as text, so that hints must not name files.
    pub is_text: bool,
    has_deferred: Cell<bool>,
}

impl Sink {
    pub fn new(names: Vec<String>) -> Self {
        Self {
            names: RefCell::new(names),
            ..Self::default()
        }
    }

    /// Sets whether [`Self::defer`] reports warnings.
    pub fn lenient(self, is_lenient: bool) -> Self {
        Self { is_lenient, ..self }
    }

    /// Registers another source file and returns its number.
    pub fn add_source(&self, name: &str) -> u32 {
        let mut names = self.names.borrow_mut();
        names.push(name.to_string());
        u32::try_from(names.len() - 1).unwrap_or(u32::MAX)
    }

    pub fn error(&self, site: &Site, message: impl Into<String>, help: Option<String>) {
        self.errors.set(self.errors.get() + 1);
        self.add(Severity::Error, site, message.into(), help);
    }

    /// Reports a problem that `docker compose config` accepts, and that only prevents deployment. It is an error unless the sink is
    /// lenient.
    pub fn defer(&self, site: &Site, message: impl Into<String>, help: Option<String>) {
        if !self.is_lenient {
            return self.error(site, message, help);
        }
        self.has_deferred.set(true);
        let message: String = message.into();
        self.warn(site, format!("cannot be deployed: {message}"), help);
    }

    /// Returns whether [`Self::defer`] has reported a warning.
    pub fn has_deferred(&self) -> bool {
        self.has_deferred.get()
    }

    pub fn warn(&self, site: &Site, message: impl Into<String>, help: Option<String>) {
        self.add(Severity::Warning, site, message.into(), help);
    }

    pub fn locate(&self, site: Site) -> Location {
        let names = self.names.borrow();
        let source = site.place.and_then(|place| names.get(place.source as usize));
        Location {
            source: source.cloned().unwrap_or_default(),
            span: site.place.map(|place| place.span),
            path: site.path,
        }
    }

    pub fn has_errors(&self) -> bool {
        self.errors.get() > 0
    }

    /// Returns whether further errors are only counted, so that callers can skip building expensive messages.
    pub fn is_full(&self) -> bool {
        self.errors.get() > DIAGNOSTICS_MAX
    }

    /// Returns all diagnostics, sorted by source and position.
    pub fn into_sorted(self) -> Vec<Diagnostic> {
        let mut found = self.found.into_inner();
        found.sort_by_key(|(place, _)| *place);
        found.into_iter().map(|(_, diagnostic)| diagnostic).collect()
    }

    /// Adds a diagnostic unless it is a duplicate, as happens when many services use one alias. At the limit, an error
    /// replaces a warning.
    fn add(&self, severity: Severity, site: &Site, message: String, help: Option<String>) {
        let mut found = self.found.borrow_mut();
        let repeated =
            |(place, other): &(Option<Position>, Diagnostic)| *place == site.place && other.message == message;
        if found.iter().any(repeated) {
            return;
        }
        if found.len() >= DIAGNOSTICS_MAX {
            let replaceable = found.iter().rposition(|(_, other)| other.severity == Severity::Warning);
            match (severity, replaceable) {
                (Severity::Error, Some(position)) => found.remove(position),
                (Severity::Error, None) | (Severity::Warning, _) => return,
            };
        }
        let names = self.names.borrow();
        let source = site.place.and_then(|place| names.get(place.source as usize));
        found.push((
            site.place,
            Diagnostic {
                severity,
                source: source.cloned().unwrap_or_default(),
                span: site.place.map(|place| place.span),
                path: site.path.clone(),
                message,
                help,
            },
        ));
    }
}
