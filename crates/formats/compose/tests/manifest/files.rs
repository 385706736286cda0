//! Manifests that refer to other files with `include` and `extends`.

use std::path::PathBuf;

use gantry_compose::{LoadResult, MemoryFiles, Source, load};
use gantry_model::Name;
use gantry_model::spec::MountKind;

use super::common;

fn loaded(main: &str, files: &[(&str, &str)]) -> LoadResult {
    let files = files
        .iter()
        .map(|(path, text)| (PathBuf::from(path), text.as_bytes().to_vec()));
    let source = Source {
        name: "compose.yaml".to_string(),
        text: main.to_string(),
    };
    load(&[source], &common::options(), &MemoryFiles(files.collect()))
}

fn messages(loaded: &LoadResult) -> Vec<String> {
    loaded.diagnostics.iter().map(common::line).collect()
}

#[test]
fn an_absolute_source_belongs_to_the_project_only_if_written_with_pwd() {
    let main = "services:\n  web:\n    image: w\n    volumes:\n      - /srv/shop/data:/data\n      \
                - ${PWD}/site:/site:ro\n      - {type: bind, source: $PWD/logs, target: /logs}\n";
    let source = Source {
        name: "compose.yaml".to_string(),
        text: main.to_string(),
    };
    let mut options = common::options();
    options.environment.insert("PWD".to_string(), "/srv/shop".to_string());
    let loaded = load(&[source], &options, &MemoryFiles(Default::default()));
    assert_eq!(messages(&loaded), Vec::<String>::new());
    assert!(loaded.project_paths.keys().eq(["/srv/shop/logs", "/srv/shop/site"]));
}

#[test]
fn included_project_uses_its_own_directory_and_variables() {
    let loaded = loaded(
        "include: [db/compose.yaml]\nservices: {web: {image: w, depends_on: [db]}}\n",
        &[
            ("/srv/shop/db/.env", "VERSION=17\nTAG=ignored\n"),
            (
                "/srv/shop/db/compose.yaml",
                "include: [more/extra.yaml]\nservices:\n  db: {image: 'db:${VERSION}-${TAG}', build: ., volumes: ['./data:/data']}\n",
            ),
            (
                "/srv/shop/db/more/extra.yaml",
                "services: {extra: {image: e, volumes: ['../x:/x']}}\n",
            ),
        ],
    );
    assert_eq!(messages(&loaded), Vec::<String>::new());
    let application = loaded.application.expect("valid");
    let service = |name| &application.services[&Name::new(name).expect("a name")];
    assert_eq!(service("db").template.containers[0].spec.image, "db:17-1.2");
    let source = |name| match &service(name).template.containers[0].spec.mounts[0].kind {
        MountKind::Bind { source, .. } => source.clone(),
        other => panic!("a bind mount, not {other:?}"),
    };
    assert_eq!(
        (source("db").as_str(), source("extra").as_str()),
        ("/srv/shop/db/data", "/srv/shop/db/x")
    );
    assert!(loaded.project_paths.keys().eq(["/srv/shop/db/data", "/srv/shop/db/x"]));
    let build = loaded.images[&Name::new("db").expect("a name")]
        .build
        .clone()
        .expect("a build");
    assert_eq!(build.context, "/srv/shop/db");
}

#[test]
fn file_cycles_are_rejected() {
    let including = loaded(
        "include: [a.yaml]\nservices: {web: {image: w}}\n",
        &[("/srv/shop/a.yaml", "include: [a.yaml]\nservices: {a: {image: a}}\n")],
    );
    assert!(
        messages(&including)
            .concat()
            .contains("includes nested more than 16 deep"),
        "{:?}",
        messages(&including)
    );
    let extending = loaded(
        "services: {web: {extends: {service: a, file: a.yaml}}}\n",
        &[(
            "/srv/shop/a.yaml",
            "services: {a: {extends: {service: a, file: a.yaml}}}\n",
        )],
    );
    assert!(
        messages(&extending).concat().contains("nested more than 16 deep"),
        "{:?}",
        messages(&extending)
    );
}

#[test]
fn service_from_another_file_is_extended_with_its_bases() {
    let loaded = loaded(
        "services:\n  web:\n    extends: {service: base, file: shared/base.yaml}\n    environment: {B: own}\n",
        &[
            (
                "/srv/shop/shared/base.yaml",
                "services:\n  base: {extends: root, environment: {A: a, B: b}, env_file: base.env}\n  root: {image: r}\n  broken: {extends: missing}\n",
            ),
            ("/srv/shop/shared/base.env", "C=c\n"),
        ],
    );
    assert_eq!(messages(&loaded), Vec::<String>::new());
    let application = loaded.application.expect("valid");
    let container = &application.services.values().next().expect("one").template.containers[0].spec;
    assert_eq!(container.image, "r");
    let variables: Vec<_> = container
        .environment
        .literals()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    assert_eq!(variables, ["A=a", "B=own", "C=c"]);
}

#[test]
fn error_in_an_included_file_points_to_that_file() {
    let loaded = loaded(
        "include: [o.yaml]\nservices: {web: {image: w}}\n",
        &[("/srv/shop/o.yaml", "services:\n  other: {image: o, tty: perhaps}\n")],
    );
    assert_eq!(loaded.diagnostics[0].source, "/srv/shop/o.yaml");
    assert!(loaded.sources.iter().any(|source| source.name == "/srv/shop/o.yaml"));
    assert_eq!(
        messages(&loaded),
        ["error 2:26 services.other.tty: invalid boolean 'perhaps': expected true or false"]
    );
}
