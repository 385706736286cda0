//! The published JSON Schema of `x-gantry`, applied by an independent validator. `reference.rs` checks its keys.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The interpreter for which the distribution installs its packages.
const PYTHON: &str = "/usr/bin/python3";

/// Reads a JSON list of manifests, and prints the list of errors of each. As in YAML 1.2, `on` and `off` are strings.
const VALIDATE: &str = "
import json, sys, jsonschema, yaml
for first in 'oO': del yaml.SafeLoader.yaml_implicit_resolvers[first]
schema = json.load(open(sys.argv[1], encoding='utf-8'))
jsonschema.Draft7Validator.check_schema(schema)
errors = jsonschema.Draft7Validator(schema).iter_errors
print(json.dumps([[error.message for error in errors(yaml.safe_load(text))] for text in json.load(sys.stdin.buffer)]))
";

fn repository() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    Path::new(&package).join("../../..")
}

/// Returns the errors of each manifest, or `None` if the validator is not installed.
fn validate(manifests: &[String]) -> Option<Vec<Vec<String>>> {
    let probe = Command::new(PYTHON).args(["-c", "import jsonschema, yaml"]).output();
    if !probe.is_ok_and(|output| output.status.success()) {
        println!("SKIP: python3-jsonschema or python3-yaml is not installed");
        return None;
    }
    let mut child = Command::new(PYTHON)
        .args(["-c", VALIDATE])
        .arg(repository().join("docs/reference/x-gantry.schema.json"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("python starts");
    let input = serde_json::to_vec(manifests).expect("strings serialize");
    let mut stdin = child.stdin.take().expect("stdin is piped");
    stdin.write_all(&input).expect("python reads its input");
    drop(stdin);
    let output = child.wait_with_output().expect("python exits");
    Some(serde_json::from_slice(&output.stdout).expect("the validator prints JSON"))
}

/// Collects the YAML files and the `yaml` blocks of Markdown files below `path`.
fn collect(path: &Path, found: &mut Vec<String>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).expect("the directory is readable") {
            collect(&entry.expect("the entry is readable").path(), found);
        }
        return;
    }
    let text = || fs::read_to_string(path).expect("the file is readable");
    match path.extension().and_then(|extension| extension.to_str()) {
        Some("yaml") => found.push(text()),
        Some("md") => {
            let text = text();
            let blocks = text.split("```yaml\n").skip(1);
            found.extend(blocks.filter_map(|rest| rest.split("```").next()).map(String::from));
        }
        Some(_) | None => {}
    }
}

#[test]
fn examples_match_the_schema() {
    let mut examples = Vec::new();
    for path in [
        "README.md",
        "docs",
        "deploy",
        "crates/formats/compose/tests/cases",
        "tests/fuzz/src/specs",
    ] {
        collect(&repository().join(path), &mut examples);
    }
    examples.retain(|text| text.contains("x-gantry"));
    assert!(examples.len() > 10, "only {} examples were found", examples.len());
    for (example, errors) in examples.iter().zip(validate(&examples).unwrap_or_default()) {
        assert!(errors.is_empty(), "{errors:?} in:\n{example}");
    }
}

#[test]
fn mistakes_do_not_match_the_schema() {
    let mistakes = [
        "x-gantry: {placment: {}}",
        "volumes: {data: {x-gantry: {per_slot: maybe}}}",
        "volumes: {data: {x-gantry: {backup: {keep: {dayly: 7}}}}}",
        "networks: {back: {x-gantry: {policy: [{form: web}]}}}",
        "services: {a: {ports: [{target: 80, x-gantry: {device: eth0}}]}}",
        "services: {a: {post_start: [{x-gantry: {sleep: 5}}]}}",
        "services: {a: {x-gantry: {placement: {strategy: pack}}}}",
        "services: {a: {x-gantry: {ingress: [{host: a, retries: 11}]}}}",
        "services: {a: {x-gantry: {sidecars: {b: {probes: {startup: {tcp: {prt: 1}}}}}}}}",
    ]
    .map(String::from);
    for (mistake, errors) in mistakes.iter().zip(validate(&mistakes).unwrap_or_default()) {
        assert_eq!(errors.len(), 1, "{mistake}: {errors:?}");
    }
}
