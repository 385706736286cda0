//! The selection of a project's files, variables, name and profiles.

use std::path::{Path, PathBuf};

use gantry_compose::{DiscoverError, Discovered, Invocation, MemoryFiles, discover, load, outline};

fn files(entries: &[(&str, &str)]) -> MemoryFiles {
    let entries = entries
        .iter()
        .map(|(path, text)| (PathBuf::from(path), text.as_bytes().to_vec()));
    MemoryFiles(entries.collect())
}

fn invocation(dir: &str, variables: &[(&str, &str)]) -> Invocation {
    let variables = variables
        .iter()
        .map(|(key, value)| (key.to_string(), value.to_string()));
    Invocation {
        working_dir: dir.into(),
        environment: variables.collect(),
        ..Invocation::default()
    }
}

fn names(found: &Discovered) -> Vec<&str> {
    found.sources.iter().map(|source| source.name.as_str()).collect()
}

#[test]
fn outline_has_all_services_although_a_variable_is_missing() {
    let text = "services: {web: {image: '${TAG:?}'}, tool: {profiles: [debug], env_file: missing.env}}";
    let files = files(&[("/shop/compose.yaml", text)]);
    let found = discover(&invocation("/shop", &[]), &files).unwrap();
    let outline = outline(&found.sources, &found.options, &files).expect("the files have an outline");
    let services: Vec<&str> = outline.services.iter().map(|name| name.as_str()).collect();
    assert_eq!((outline.project.as_str(), services), ("shop", vec!["tool", "web"]));
}

#[test]
fn default_files_are_found_in_a_parent_directory() {
    let files = files(&[
        ("/shop/docker-compose.yaml", ""),
        ("/shop/docker-compose.yml", ""),
        ("/shop/compose.override.yaml", ""),
        ("/shop/.env", "A=parent\nB=parent"),
        ("/shop/src/.env", "A=here"),
    ]);
    let found = discover(&invocation("/shop/src", &[]), &files).unwrap();
    assert_eq!(
        names(&found),
        ["/shop/docker-compose.yml", "/shop/compose.override.yaml"]
    );
    assert_eq!(found.options.base_dir, Path::new("/shop"));
    let variables = &found.options.environment;
    assert_eq!([&variables["A"], &variables["B"]], ["here", "parent"]);
    assert!(
        found.warnings[0]
            .message
            .starts_with("'docker-compose.yaml' is not read")
    );
    let missing = discover(&invocation("/other", &[]), &files);
    assert!(matches!(missing, Err(DiscoverError::NotFound { .. })));
}

#[test]
fn env_file_selects_files_name_and_profiles() {
    let variables = "COMPOSE_PROJECT_NAME=shop\nCOMPOSE_PROFILES=extra, debug\nCOMPOSE_FILE=d/one.yaml:two.yaml\n";
    let files = files(&[
        ("/p/.env", variables),
        ("/p/d/one.yaml", "services: {web: {image: a}}"),
        ("/p/two.yaml", "services: {tool: {image: a, profiles: [debug]}}"),
    ]);
    let services = |invocation: &Invocation| {
        let found = discover(invocation, &files).unwrap();
        assert_eq!(found.options.base_dir, Path::new("/p/d"));
        let application = load(&found.sources, &found.options, &files).application.unwrap();
        assert_eq!(application.namespace.as_str(), "shop");
        application.services.len()
    };
    let mut invocation = invocation("/p", &[]);
    assert_eq!(services(&invocation), 2);
    invocation.profiles = vec!["none".to_string()];
    assert_eq!(services(&invocation), 1, "the command line takes precedence");
    invocation.services = vec!["tool".to_string()];
    assert_eq!(services(&invocation), 2, "naming a service activates its profiles");
}

#[test]
fn variables_select_and_disable_env_files() {
    let files = files(&[
        ("/p/compose.yaml", ""),
        ("/p/.env", "B=default"),
        ("/p/one.env", "A=1"),
        ("/p/two.env", "B=${A}2"),
    ]);
    for (variables, expected) in [
        (&[][..], Some("default")),
        (&[("COMPOSE_ENV_FILES", "one.env,two.env")], Some("12")),
        (&[("COMPOSE_ENV_FILES", "one.env,two.env"), ("A", "9")], Some("92")),
        (&[("COMPOSE_DISABLE_ENV_FILE", "true")], None),
    ] {
        let found = discover(&invocation("/p", variables), &files).unwrap();
        assert_eq!(found.options.environment.get("B").map(String::as_str), expected);
    }
}

#[test]
fn standard_input_does_not_set_the_project_directory() {
    let files = files(&[("-", ""), ("/p/d/more.yaml", "")]);
    let mut invocation = invocation("/p", &[]);
    invocation.files = vec!["-".into(), "d/more.yaml".into()];
    let found = discover(&invocation, &files).unwrap();
    assert_eq!(names(&found), ["standard input", "d/more.yaml"]);
    assert_eq!(found.options.base_dir, Path::new("/p/d"));
}
