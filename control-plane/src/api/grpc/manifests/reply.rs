//! Collects the reply about a manifest, and converts it to its wire form.

use std::collections::BTreeSet;

use gantry_compose::{Diagnostic, Severity};
use gantry_model::ChangeDetail;
use gantry_proto::Convert;
use gantry_proto::api::manifest_diagnostic::Severity as WireSeverity;
use gantry_proto::api::{
    ManifestChange, ManifestDiagnostic, ManifestFormat, ManifestReply, PlannedPlacement, TextRange,
};

/// Maximum number of changed fields that are listed for one object.
const DETAILS_MAX: usize = 100;

/// Maximum length of each text of a diagnostic, which may quote a value of any size.
const TEXT_CHARS_MAX: usize = 2000;

/// A reply that is not complete yet.
pub(super) struct Reply {
    format: ManifestFormat,
    pub(super) diagnostics: Vec<Diagnostic>,
    pub(super) namespaces: BTreeSet<String>,
    pub(super) changes: Vec<ManifestChange>,
    pub(super) placements: Vec<PlannedPlacement>,
}

impl Reply {
    pub(super) const fn new(format: ManifestFormat) -> Self {
        Self {
            format,
            diagnostics: Vec::new(),
            namespaces: BTreeSet::new(),
            changes: Vec::new(),
            placements: Vec::new(),
        }
    }

    /// Adds a diagnostic that has no place in the text.
    pub(super) fn note(&mut self, severity: Severity, message: &str, hint: &str) {
        self.diagnostics.push(Diagnostic {
            severity,
            source: String::new(),
            span: None,
            path: String::new(),
            message: message.to_string(),
            help: Some(hint.to_string()),
        });
    }

    pub(super) fn is_ok(&self) -> bool {
        self.diagnostics
            .iter()
            .all(|diagnostic| diagnostic.severity != Severity::Error)
    }

    pub(super) fn finish(mut self) -> ManifestReply {
        self.diagnostics.sort_by_key(|diagnostic| diagnostic.span);
        for change in &mut self.changes {
            if let Some(more @ 1..) = change.details.len().checked_sub(DETAILS_MAX) {
                change.details.truncate(DETAILS_MAX);
                change
                    .details
                    .push(ChangeDetail::note(format!("and {more} more")).to_proto());
            }
        }
        ManifestReply {
            format: self.format.into(),
            ok: self.is_ok(),
            diagnostics: self.diagnostics.into_iter().map(diagnostic).collect(),
            namespaces: self.namespaces.into_iter().collect(),
            changes: self.changes,
            placements: self.placements,
        }
    }
}

fn diagnostic(diagnostic: Diagnostic) -> ManifestDiagnostic {
    let severity = match diagnostic.severity {
        Severity::Error => WireSeverity::Error,
        Severity::Warning => WireSeverity::Warning,
    };
    ManifestDiagnostic {
        severity: severity.into(),
        range: diagnostic.span.map(|span| TextRange {
            line: span.line,
            column: span.column,
            end_line: span.end_line,
            end_column: span.end_column,
        }),
        path: shortened(&diagnostic.path),
        message: shortened(&diagnostic.message),
        hint: shortened(&diagnostic.help.unwrap_or_default()),
    }
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_string(),
    }
}
