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
    /// The keys in which a warning announces a departure from Compose.
    departures: Vec<&'static str>,
}

/// The result of one comparison.
enum Verdict {
    /// Both load the project, with the same values.
    Equal,
    /// Both refuse the project, or they differ as intended.
    Other,
    Differs(Vec<String>),
}

/// The results of one seed.
#[derive(Default)]
struct Tally {
    equal: usize,
    other: usize,
    failures: Vec<String>,
}

fn errors(result: &LoadResult) -> Vec<String> {
    let errors = result
        .diagnostics
        .iter()
        .filter(|found| found.severity == Severity::Error);
    errors.map(line).collect()
}

fn run_gantry(project: &Project, root: &Path) -> Result<Loaded, Vec<String>> {
    let (files, invocation) = project.locate(root);
    let found = discover(&invocation, &files).map_err(|error| vec![error.to_string()])?;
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
        return Err(vec![format!("no such service: {name}")]);
    }
    let warnings = found.warnings.iter().chain(&result.diagnostics);
    let departures = warnings.flat_map(|warning| intended::departures(&warning.message));
    let departures = departures.collect();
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
        departures,
    })
}

/// Describes each place where two values differ.
fn diff(path: &str, expected: &Value, actual: &Value, into: &mut Vec<String>) {
    match (expected, actual) {
        (Value::Object(left), Value::Object(right)) => {
            let absent = json!("(absent)");
            for key in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
                let left = left.get(key).unwrap_or(&absent);
                let right = right.get(key).unwrap_or(&absent);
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

/// Returns what must survive a round trip through the model, which omits inactive services, and unused networks and volumes.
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
    application.unselected.clear();
    // The model has the values of variables as literals.
    for spec in application.services.values_mut() {
        spec.confidential = Vec::new().into();
    }
    for config in application.configs.values_mut() {
        config.labels.remove(gantry_model::spec::LABEL_CONFIDENTIAL);
    }
    json!({"application": application, "project_paths": Vec::from_iter(result.project_paths.keys())})
}

fn judge(project: &Project, root: &Path) -> Verdict {
    let found = match (project.run_compose(root), run_gantry(project, root)) {
        (Ok(expected), Ok(loaded)) => match differences(project, expected, &loaded) {
            found if found.is_empty() && loaded.departures.is_empty() => return Verdict::Equal,
            found => found,
        },
        (Ok(_), Err(errors)) => {
            let unintended = errors.iter().filter(|error| !intended::is_refusal(error));
            unintended
                .map(|error| format!("only Gantry refuses it: {error}"))
                .collect()
        }
        (Err(error), Ok(loaded)) => {
            let mut found = Vec::new();
            if let Some(absent) = &project.without_blank {
                let absent = run_gantry(absent, root).unwrap_or_else(|errors| panic!("{errors:?}"));
                let [expected, actual] = [absent, loaded].map(|loaded| essence(&loaded.result, &loaded.model));
                diff("blank", &expected, &actual, &mut found);
            } else if !intended::is_leniency(project, &error) {
                found.push(format!("only Compose refuses it: {error}"));
            }
            found
        }
        (Err(_), Err(_)) => Vec::new(),
    };
    if found.is_empty() {
        Verdict::Other
    } else {
        Verdict::Differs(found)
    }
}

/// Compares a project that both load. `expected` is Compose's model.
fn differences(project: &Project, mut expected: Value, loaded: &Loaded) -> Vec<String> {
    let mut found = Vec::new();
    let mut actual = loaded.model.clone();
    intended::drop_empty_items(&mut expected);
    intended::drop_empty_items(&mut actual);
    let application = loaded.result.application.as_ref().expect("it has a model");
    let (left, right) = values::expected_and_actual(&expected, application);
    diff("application", &left, &right, &mut found);
    intended::normalize(&mut expected);
    intended::normalize(&mut actual);
    diff("model", &expected, &actual, &mut found);
    found.retain(|difference| {
        let mut path = difference.split(':').take(1).flat_map(|path| path.split(['.', '[']));
        !path.any(|key| loaded.departures.contains(&key))
    });
    if loaded.reloaded.application.is_none() {
        found.push(format!("the model does not load: {:?}", errors(&loaded.reloaded)));
    } else if project.invocation.services.is_empty() {
        let [first, second] = [&loaded.result, &loaded.reloaded].map(|result| essence(result, &loaded.model));
        diff("reloaded", &first, &second, &mut found);
    }
    found
}

/// Compares projects in one run. Unless all of them are equal it halves them, so that one cannot excuse the others.
fn compare(projects: &[Project], root: &Path, tally: &mut Tally) {
    let union = Project::union(projects);
    let verdict = judge(&union, root);
    let known = tally.failures.len();
    if matches!(verdict, Verdict::Equal) {
        tally.equal += projects.len();
    } else if projects.len() > 1 {
        let (first, second) = projects.split_at(projects.len() / 2);
        compare(first, root, tally);
        compare(second, root, tally);
    } else {
        tally.other += 1;
    }
    if let Verdict::Differs(found) = verdict
        && tally.failures.len() == known
    {
        tally.failures.push(format!("{}\n{union}", found.join("\n")));
    }
}

fn compare_services(grammar: &mut Grammar, root: &Path, tally: &mut Tally) {
    let keys = grammar.keys("service").repeat(2);
    let projects = keys.into_iter().map(|key| generate::service(grammar, key));
    let is_regular = |project: &Project| run_gantry(project, root).is_ok_and(|loaded| loaded.departures.is_empty());
    let (regular, others): (Vec<_>, Vec<_>) = projects.partition(is_regular);
    for projects in regular.chunks(BATCH).chain(others.chunks(1)) {
        compare(projects, root, tally);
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
        let mut grammar = Grammar::new(seed);
        let mut tally = Tally::default();
        compare_services(&mut grammar, &root, &mut tally);
        for generate in [generate::doubtful, generate::selection].repeat(20) {
            compare(&[generate(&mut grammar)], &root, &mut tally);
        }
        let Tally { equal, other, failures } = tally;
        for failure in &failures {
            eprintln!("### seed {seed}\n{failure}");
        }
        eprintln!("seed {seed}: {equal} of {} projects are equal", equal + other);
        assert!(equal > 2 * other, "too many projects are refused or excused");
        count += failures.len();
    }
    assert_eq!(count, 0, "projects differ from Docker Compose");
}

#[test]
fn generated_projects_mean_the_same_as_in_compose() {
    run(0..1);
}

#[test]
#[ignore = "long: hundreds of runs of Docker Compose"]
fn many_generated_projects_mean_the_same_as_in_compose() {
    let seeds = std::env::var("GANTRY_SEEDS").unwrap_or_else(|_| "1..7".to_string());
    let (first, end) = seeds.split_once("..").expect("GANTRY_SEEDS=FIRST..END");
    run(first.parse().unwrap()..end.parse().unwrap());
}
