//! Compose files and Dockerfiles.

use std::path::Path;

use gantry_compose::{LoadResult, MemoryFiles, Options, Source};
use gantry_dockerfile::{IgnoreRules, PlanOptions};
use gantry_model::spec::Application;
use gantry_proto::{Convert, api};

/// Loads a project. NUL separates `compose.yaml`, an override file, and the content of `other.yaml` and `app.env`.
pub(crate) fn load(text: &str) -> LoadResult {
    let mut parts = text.split('\0');
    let sources = ["compose.yaml", "override.yaml"].into_iter().zip(&mut parts);
    let sources: Vec<Source> = sources
        .map(|(name, text)| Source {
            name: name.to_string(),
            text: text.to_string(),
        })
        .collect();
    let dir = Path::new("/project");
    let files = ["other.yaml", "app.env"].into_iter().zip(parts);
    let files = MemoryFiles(files.map(|(name, text)| (dir.join(name), text.into())).collect());
    let options = Options {
        base_dir: dir.to_path_buf(),
        environment: [("TAG".to_string(), "v1".to_string())].into(),
        ..Options::default()
    };
    gantry_compose::load(&sources, &options, &files)
}

/// A project is either loaded or has an error; diagnostics render; what is loaded reaches the server unchanged.
pub(crate) fn compose(input: &[u8]) -> bool {
    let loaded = load(&String::from_utf8_lossy(input));
    let rendered = gantry_compose::render(&loaded.diagnostics, &loaded.sources, false);
    assert_eq!(loaded.application.is_none(), loaded.has_errors(), "{rendered}");
    let Some(application) = loaded.application else {
        return false;
    };
    let message: api::Application = application.to_proto();
    let decoded = Application::from_proto(message).expect("the server can decode what the loader accepts");
    assert_eq!(decoded, application);
    true
}

/// Parsing, planning and linting terminate; the same text is also read as a `.dockerignore`.
pub(crate) fn dockerfile(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    if let Ok(rules) = IgnoreRules::parse(&text) {
        std::hint::black_box(rules.is_ignored("src/a/b/c/main.rs"));
    }
    let Ok(dockerfile) = gantry_dockerfile::parse(&text) else {
        return false;
    };
    let options = PlanOptions::new("linux/amd64".parse().expect("a valid platform"));
    std::hint::black_box((dockerfile.to_string(), gantry_dockerfile::check(&dockerfile, options)));
    true
}
