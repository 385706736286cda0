//! Project name resolution, and diagnostics across several files.

use std::path::PathBuf;

use gantry_compose::{MemoryFiles, Options, Source, load};

use super::common;

const SERVICES: &str = "services: {a: {image: 'i:${COMPOSE_PROJECT_NAME}'}}\n";

/// Returns the namespace, after checking that the image tag matches it.
fn namespace(texts: &[String], options: &Options) -> Result<String, String> {
    let sources: Vec<Source> = texts
        .iter()
        .map(|text| Source {
            name: "compose.yaml".to_string(),
            text: text.clone(),
        })
        .collect();
    let loaded = load(&sources, options, &MemoryFiles::default());
    let Some(application) = loaded.application else {
        return Err(loaded.diagnostics.iter().map(common::line).collect());
    };
    let namespace = application.namespace.to_string();
    let image = &application
        .services
        .values()
        .next()
        .expect("a service")
        .template
        .containers[0]
        .spec
        .image;
    assert_eq!(image, &format!("i:{namespace}"));
    Ok(namespace)
}

#[test]
fn project_name_follows_precedence() {
    let mut options = common::options();
    let named = |name: &str| format!("name: {name}\n{SERVICES}");
    let plain = [SERVICES.to_string()];
    assert_eq!(namespace(&plain, &options).as_deref(), Ok("shop"));
    options.base_dir = PathBuf::from("/home/Ann/My Great.App");
    assert_eq!(namespace(&plain, &options).as_deref(), Ok("mygreatapp"));
    assert_eq!(namespace(&[named("one")], &options).as_deref(), Ok("one"));
    assert_eq!(namespace(&[named("one"), named("two")], &options).as_deref(), Ok("two"));
    assert_eq!(namespace(&[named("v${TAG_X:-7}")], &options).as_deref(), Ok("v7"));
    options.project_name = Some("given".to_string());
    assert_eq!(namespace(&[named("one")], &options).as_deref(), Ok("given"));
}

#[test]
fn invalid_project_name_is_rejected() {
    let mut options = common::options();
    options.base_dir = PathBuf::from("/");
    assert_eq!(
        namespace(&[SERVICES.to_string()], &options),
        Err(
            "error: cannot derive a project name from directory '/' (add `name: NAME` at the top of the manifest, \
             or specify a name on the command line)"
                .to_string()
        )
    );
    options.project_name = Some("Not Valid".to_string());
    assert_eq!(
        namespace(&[SERVICES.to_string()], &options),
        Err("error: invalid project name 'Not Valid' (use 'notvalid')".to_string())
    );
}

#[test]
fn errors_of_all_files_are_reported() {
    let loaded = common::load_texts(&["services: {a: {image: [}}", "services: {a: {image: i}}", "- a"]);
    let found: Vec<(&str, u32)> = loaded
        .diagnostics
        .iter()
        .map(|found| (found.source.as_str(), found.span.map_or(0, |span| span.line)))
        .collect();
    assert_eq!(found, [("compose.yaml", 1), ("3.yaml", 1)]);
}

#[test]
fn error_in_a_later_file_points_to_that_file() {
    let loaded = common::load_texts(&[
        "services: {a: {image: i, tty: true}}",
        "services:\n  a: {tty: perhaps}\n",
    ]);
    assert_eq!(loaded.diagnostics[0].source, "2.yaml");
    assert_eq!(
        common::line(&loaded.diagnostics[0]),
        "error 2:12 services.a.tty: invalid boolean 'perhaps': expected true or false"
    );
}

#[test]
fn empty_file_list_is_an_error() {
    let loaded = common::load_texts(&[]);
    assert_eq!(
        loaded.diagnostics.iter().map(common::line).collect::<Vec<_>>(),
        ["error: no manifest specified"]
    );
}
