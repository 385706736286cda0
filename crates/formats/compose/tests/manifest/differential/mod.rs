//! Compares Gantry with `docker-compose config` on generated projects: whether they load, their canonical model, the
//! values of the application, and the application that the model loads to.
//!
//! `GANTRY_SEEDS=FIRST..END` selects the seeds of the long test. A failure prints its seed and its project.

mod generate;
mod grammar;
mod intended;
mod project;
mod values;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use gantry_compose::{LoadResult, ModelOptions, Options, Severity, Source, discover, load, load_model};
use serde_json::{Value, json};

use self::grammar::Grammar;
use self::project::Project;
use crate::common::line;

/// The number of projects with one service that are combined for one run of Docker Compose.
const BATCH: usize = 32;

/// A project that Gantry has loaded.
struct Loaded {
    result: LoadResult,
    model: Value,
    reloaded: LoadResult,
}

fn errors(result: &LoadResult) -> String {
    let errors = result
        .diagnostics
        .iter()
        .filter(|found| found.severity == Severity::Error);
    errors.map(line).collect::<Vec<_>>().join("; ")
}

fn run_gantry(project: &Project, root: &Path) -> Result<Loaded, String> {
    let (files, invocation) = project.locate(root);
    let found = discover(&invocation, &files).map_err(|error| error.to_string())?;
    let form = ModelOptions {
        json: true,
        ..ModelOptions::default()
    };
    let (result, model) = load_model(&found.sources, &found.options, &files, &form);
    let model = model.ok_or_else(|| errors(&result))?.document;
    if let Some(name) = invocation
        .services
        .iter()
        .find(|name| model["services"].get(name).is_none())
    {
        return Err(format!("no such service: {name}"));
    }
    let source = Source {
        name: "model.json".to_string(),
        text: format!("{model:#}"),
    };
    let options = Options {
        project_name: None,
        base_dir: "/elsewhere".into(),
        profiles: vec!["*".to_string()],
        ..found.options
    };
    let reloaded = load(&[source], &options, &files);
    Ok(Loaded {
        result,
        model,
        reloaded,
    })
}

/// Describes each place where two values differ.
fn diff(path: &str, expected: &Value, actual: &Value, into: &mut Vec<String>) {
    match (expected, actual) {
        (Value::Object(left), Value::Object(right)) => {
            let absent = json!("(absent)");
            for key in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
                let (left, right) = (left.get(key).unwrap_or(&absent), right.get(key).unwrap_or(&absent));
                diff(&format!("{path}.{key}"), left, right, into);
            }
        }
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => {
            for (index, (left, right)) in left.iter().zip(right).enumerate() {
                diff(&format!("{path}[{index}]"), left, right, into);
            }
        }
        _ if expected == actual => {}
        _ => into.push(format!("{path}: expected {expected}, found {actual}")),
    }
}

/// Returns what must survive a round trip through the model, which omits unused networks and volumes.
fn essence(result: &LoadResult, model: &Value) -> Value {
    let Some(mut application) = result.application.clone() else {
        return json!(errors(result));
    };
    application
        .networks
        .retain(|name, _| model["networks"].get(name.as_str()).is_some());
    application
        .volumes
        .retain(|name, _| model["volumes"].get(name.as_str()).is_some());
    json!({"application": application, "project_paths": Vec::from_iter(result.project_paths.keys())})
}

fn mentions(message: &str, parts: &[&str]) -> bool {
    parts.iter().any(|part| message.contains(part))
}

fn differences(project: &Project, root: &Path) -> Vec<String> {
    let gantry = run_gantry(project, root);
    if gantry.as_ref().is_err_and(|error| mentions(error, intended::REFUSALS)) {
        return Vec::new();
    }
    let (mut expected, loaded) = match (project.run_compose(root), gantry) {
        (Ok(expected), Ok(loaded)) => (expected, loaded),
        (Ok(_), Err(error)) => return vec![format!("only Gantry refuses it: {error}")],
        (Err(error), Ok(_)) if !mentions(&error, intended::LENIENCY) => {
            return vec![format!("only Compose refuses it: {error}")];
        }
        (Err(_), _) => return Vec::new(),
    };
    let mut found = Vec::new();
    if project.invocation.services.is_empty() {
        let essence = |result| essence(result, &loaded.model);
        match loaded.reloaded.application {
            Some(_) => diff(
                "reloaded",
                &essence(&loaded.result),
                &essence(&loaded.reloaded),
                &mut found,
            ),
            None => found.push(format!("the model does not load: {}", errors(&loaded.reloaded))),
        }
    }
    if !departs(&loaded) {
        let (left, right) =
            values::expected_and_actual(&expected, loaded.result.application.as_ref().expect("it has a model"));
        diff("application", &left, &right, &mut found);
        let mut actual = loaded.model;
        intended::normalize(&mut expected);
        intended::normalize(&mut actual);
        diff("model", &expected, &actual, &mut found);
    }
    found
}

fn departs(loaded: &Loaded) -> bool {
    let mut warnings = loaded.result.diagnostics.iter().map(line);
    warnings.any(|warning| mentions(&warning, intended::DEPARTURES))
}

/// Compares projects in one run. If Compose refuses them or they differ, halves them to find the cause.
fn compare(projects: &[Project], root: &Path, failures: &mut Vec<String>) {
    let union = Project::union(projects);
    let found = differences(&union, root);
    let known = failures.len();
    if projects.len() > 1 && !found.is_empty() {
        let (first, second) = projects.split_at(projects.len() / 2);
        compare(first, root, failures);
        compare(second, root, failures);
    }
    if failures.len() == known && !found.is_empty() {
        failures.push(format!("{}\n{union}", found.join("\n")));
    }
}

fn compare_services(grammar: &mut Grammar, root: &Path, failures: &mut Vec<String>) {
    let keys = grammar.keys("service").repeat(2);
    let projects = keys.into_iter().map(|key| generate::service(grammar, key));
    let is_regular = |project: &Project| run_gantry(project, root).is_ok_and(|loaded| !departs(&loaded));
    let (regular, others): (Vec<_>, Vec<_>) = projects.partition(is_regular);
    assert!(regular.len() > others.len(), "Gantry refuses most generated services");
    for projects in regular.chunks(BATCH).chain(others.chunks(1)) {
        compare(projects, root, failures);
    }
}

fn run(seeds: Range<u64>) {
    // The build from conda-forge reports the version `dev`, so this looks for an option that version 5 has.
    let help = Command::new("docker-compose").args(["config", "--help"]).output();
    if !help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("--lock-image-digests")) {
        eprintln!("SKIP: Docker Compose 5 is not installed");
        return;
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let root = directory.path().canonicalize().expect("it exists");
    let mut count = 0;
    for seed in seeds {
        let (mut grammar, mut failures) = (Grammar::new(seed), Vec::new());
        compare_services(&mut grammar, &root, &mut failures);
        for generate in [generate::doubtful, generate::selection].repeat(20) {
            compare(&[generate(&mut grammar)], &root, &mut failures);
        }
        for failure in &failures {
            eprintln!("### seed {seed}\n{failure}");
        }
        count += failures.len();
    }
    assert_eq!(count, 0, "projects differ from Docker Compose");
}

#[test]
fn generated_projects_mean_the_same_as_in_compose() {
    run(0..1);
}

#[test]
#[ignore = "long: thousands of runs of Docker Compose"]
fn many_generated_projects_mean_the_same_as_in_compose() {
    let seeds = std::env::var("GANTRY_SEEDS").unwrap_or_else(|_| "1..31".to_string());
    let (first, end) = seeds.split_once("..").expect("GANTRY_SEEDS=FIRST..END");
    run(first.parse().unwrap()..end.parse().unwrap());
}
