//! Shared test fixtures: a fixed environment, project directory and profiles.

use std::path::PathBuf;

use gantry_compose::{
    Diagnostic, JobSelection, LoadResult, MemoryFiles, Model, ModelOptions, Options, Severity, Source, load, load_model,
};

/// The project directory, which does not exist on disk.
pub const BASE_DIR: &str = "/srv/shop";

/// Returns the options used by all tests.
pub fn options() -> Options {
    let environment = [
        ("TAG", "1.2"),
        ("EMPTY", ""),
        ("HOME", "/home/ann"),
        ("FROM_ENVIRONMENT", "around"),
        ("API_TOKEN", "t0ken"),
    ];
    Options {
        project_name: None,
        services: Vec::new(),
        jobs: JobSelection::Scheduled,
        no_interpolate: false,
        lenient: false,
        is_text: false,
        base_dir: PathBuf::from(BASE_DIR),
        environment: environment
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .into(),
        profiles: vec!["active".to_string()],
    }
}

/// Loads manifests named `compose.yaml`, `2.yaml` and so on, with no other files.
pub fn load_texts(texts: &[&str]) -> LoadResult {
    load_with(texts, &options())
}

/// Like [`load_texts`], with other options.
pub fn load_with(texts: &[&str], options: &Options) -> LoadResult {
    let sources: Vec<Source> = texts
        .iter()
        .enumerate()
        .map(|(index, text)| Source {
            name: if index == 0 {
                "compose.yaml".to_string()
            } else {
                format!("{}.yaml", index + 1)
            },
            text: (*text).to_string(),
        })
        .collect();
    load(&sources, options, &MemoryFiles::default())
}

/// Returns the canonical model of a valid manifest.
pub fn model(text: &str, options: &Options) -> Model {
    let source = Source {
        name: "compose.yaml".to_string(),
        text: text.to_string(),
    };
    let (loaded, model) = load_model(&[source], options, &MemoryFiles::default(), &ModelOptions::default());
    model.unwrap_or_else(|| panic!("{:?}", loaded.diagnostics))
}

/// Formats a diagnostic as one line: `error 3:5 path: message (help)`.
pub fn line(diagnostic: &Diagnostic) -> String {
    let severity = match diagnostic.severity {
        Severity::Error => "error",
        Severity::Warning => "warning",
    };
    let place = diagnostic
        .span
        .map(|span| format!(" {}:{}", span.line, span.column))
        .unwrap_or_default();
    let path = if diagnostic.path.is_empty() {
        String::new()
    } else {
        format!(" {}", diagnostic.path)
    };
    let help = diagnostic
        .help
        .as_ref()
        .map(|help| format!(" ({help})"))
        .unwrap_or_default();
    format!("{severity}{place}{path}: {}{help}", diagnostic.message)
}
