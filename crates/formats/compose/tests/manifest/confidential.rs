//! What a manifest takes from variables and env files is marked as confidential, and nothing else.

use gantry_compose::{MemoryFiles, Source, load};
use gantry_model::spec::{Application, LABEL_CONFIDENTIAL};

use crate::common::options;

const MANIFEST: &str = r#"
include: [inner/compose.yaml]
x-shared: &shared
  URL: db://app:${API_TOKEN}@db
services:
  web:
    image: app:${TAG}
    entrypoint: [run, "--token=${API_TOKEN}"]
    command: serve --key ${PHRASE} --literal $$HOME
    env_file: web.env
    environment:
      <<: *shared
      FROM_ENVIRONMENT:
      DEFAULTED: ${UNSET:-fallback}
      LITERAL: written
    labels: ["auth=user:${API_TOKEN}"]
    healthcheck: {test: "check ${API_TOKEN}"}
    post_start: [{command: "login ${API_TOKEN}", environment: ["HOOK=hook-${API_TOKEN}"]}]
    volumes: [share:/data]
    configs: [literal, interpolated, variable]
  proxy:
    image: proxy
    network_mode: service:web
    environment: ["SIDE=side-${API_TOKEN}"]
  plain:
    image: plain
    environment: {VERSION: "1.2"}
volumes:
  share: {driver_opts: {type: cifs, device: //nas/share, o: "addr=192.0.2.1,password=${API_TOKEN}"}}
configs:
  literal: {content: "${UNSET:-text}"}
  interpolated: {content: "token ${API_TOKEN}"}
  variable: {environment: API_TOKEN}
"#;

fn application() -> Application {
    let mut options = options();
    options.environment.insert("PHRASE".into(), "first second".into());
    let source = |name: &str, text: &str| Source {
        name: name.to_string(),
        text: text.to_string(),
    };
    // A merge turns the list of labels into a map.
    let sources = [
        source("compose.yaml", MANIFEST),
        source("override.yaml", "services: {web: {labels: {tier: front}}}"),
    ];
    let mut files = MemoryFiles::default();
    files
        .0
        .insert(options.base_dir.join("web.env"), b"PASSWORD=hunter2\n".to_vec());
    for (name, text) in [
        (
            "inner/compose.yaml",
            "services: {inner: {image: inner, environment: [KEY]}}",
        ),
        ("inner/.env", "KEY=included"),
    ] {
        files.0.insert(options.base_dir.join(name), text.into());
    }
    let loaded = load(&sources, &options, &files);
    loaded
        .application
        .unwrap_or_else(|| panic!("{:#?}", loaded.diagnostics))
}

#[test]
fn values_are_hidden_wherever_a_service_has_them() {
    let application = application();
    let web = &application.services["web"];
    let full = format!("{web:?}");
    let concealed = format!("{:?}", web.concealed());
    for text in ["t0ken", "side-", "hunter2", "around", "\"first\"", "\"second\""] {
        assert!(full.contains(text) && !concealed.contains(text), "{text}: {concealed}");
    }
    for text in ["app:1.2", "--key", "$HOME", "fallback", "written", "front"] {
        assert!(concealed.contains(text), "{text}: {concealed}");
    }
    assert_eq!(*application.services["inner"].confidential, ["included"]);
    assert!(application.services["plain"].confidential.is_empty());
}

#[test]
fn a_variable_inside_an_argument_is_marked() {
    let application = application();
    let marked = &application.services["web"].confidential;
    assert!(marked.iter().any(|text| text == "PHRASE=first second"));
    assert!(marked.iter().any(|text| text.starts_with("API_TOKEN=")));
    assert!(!marked.iter().any(|text| text.starts_with("TAG=")));
}

#[test]
fn configs_with_values_are_labeled() {
    let mut configs = application().configs;
    configs.retain(|_, config| config.labels.contains_key(LABEL_CONFIDENTIAL));
    let names: Vec<&str> = configs.keys().map(|name| name.as_str()).collect();
    assert_eq!(names, ["interpolated", "variable"]);
}
