//! The top level's `jobs`.

use gantry_compose::{JobSelection, LoadResult, MemoryFiles, Options, Source, load};
use gantry_model::spec::{Application, Concurrency, JoinKind, RestartCondition};
use gantry_model::{DurationMs, Name};
use serde_json::json;

use super::common::{line, load_texts, load_with, model, options};

const SHOP: &str = "
services:
  db: {image: db, ports: ['5432:5432']}
jobs:
  backup: {image: tools, depends_on: [db], volumes: ['dumps:/dumps'], triggers: {manual: false, schedule: ['0 3 * * *']}}
  migrate: {image: tools, depends_on: [db], triggers: {manual: true}}
  report: {image: tools, profiles: [reports], triggers: {schedule: ['@daily']}}
  seed:
    build: .
    ports: ['8080:80']
    depends_on: {migrate: {condition: service_completed_successfully}}
    triggers: {manual: true}
volumes: {dumps: }
";

fn run(job: &str) -> Options {
    Options {
        services: vec![job.to_string()],
        jobs: JobSelection::Run(job.to_string()),
        ..options()
    }
}

fn all() -> Options {
    Options {
        jobs: JobSelection::All,
        ..options()
    }
}

fn lines(loaded: &LoadResult) -> Vec<String> {
    loaded.diagnostics.iter().map(line).collect()
}

fn application(loaded: LoadResult) -> Application {
    assert_eq!(lines(&loaded), [""; 0]);
    loaded.application.expect("the manifest is valid")
}

fn joined<'a>(names: impl IntoIterator<Item = &'a Name>) -> String {
    Vec::from_iter(names.into_iter().map(Name::as_str)).join(" ")
}

#[test]
fn a_job_without_a_schedule_is_loaded_only_on_request() {
    for (options, services, unselected) in [
        (options(), "backup db", "migrate report"),
        (run("db"), "backup db", "migrate report"),
        (run("migrate"), "backup db migrate", "report"),
        (run("seed"), "backup db migrate seed", "report"),
        (run("report"), "backup db report", "migrate"),
        (all(), "backup db migrate seed", "report"),
    ] {
        let shop = application(load_with(&[SHOP], &options));
        assert_eq!(joined(shop.services.keys()), services, "{:?}", options.jobs);
        assert_eq!(joined(&shop.unselected), unselected, "{:?}", options.jobs);
    }
}

#[test]
fn only_the_job_that_is_run_has_ports_and_it_has_no_schedule() {
    let loaded = |options: Options| application(load_with(&[SHOP], &options)).services;
    assert_eq!(loaded(run("seed"))["seed"].ports.len(), 1);
    assert!(loaded(all())["seed"].ports.is_empty());
    assert!(loaded(run("report"))["report"].cron.is_none());
}

#[test]
fn a_command_needs_the_matching_trigger() {
    let up = Options {
        jobs: JobSelection::Scheduled,
        ..run("migrate")
    };
    for (options, expected) in [(up, "`gantry compose run migrate`"), (run("backup"), "'manual: false'")] {
        let loaded = load_with(&[SHOP], &options);
        assert!(
            loaded.has_errors() && lines(&loaded)[0].contains(expected),
            "{loaded:?}"
        );
    }
}

#[test]
fn a_schedule_makes_a_cron_job_that_is_not_retried() {
    let minute = Some(DurationMs::secs(60));
    for (schedule, zone, catches_up, deadline) in [
        ("'0 3 * * *'", "UTC", false, None),
        (
            "{cron: '0 3 * * *', timezone: Europe/Paris}",
            "Europe/Paris",
            false,
            None,
        ),
        (
            "{cron: '0 3 * * *', concurrency: queue, missed_fires: one}",
            "UTC",
            true,
            None,
        ),
        (
            "{cron: '0 3 * * *', concurrency: forbid, missed_fires: skip}",
            "UTC",
            false,
            minute,
        ),
    ] {
        let text = format!("jobs: {{a: {{image: i, triggers: {{schedule: [{schedule}]}}}}}}");
        let job = &application(load_texts(&[&text])).services["a"];
        assert!(job.mode.is_job() && job.restart.condition == RestartCondition::None);
        let cron = job.cron.as_ref().expect("a cron job");
        assert_eq!(cron.schedule.to_string(), "0 3 * * *");
        assert_eq!(
            (
                cron.concurrency,
                &*cron.time_zone,
                cron.catches_up,
                cron.starting_deadline
            ),
            (Concurrency::Forbid, zone, catches_up, deadline)
        );
    }
}

#[test]
fn a_job_takes_extensions_hides_variables_and_joins_networks() {
    let shop = application(load_texts(&["
services:
  vpn: {image: i, x-gantry: {rollout: {trial: {test: smoke}}}}
jobs:
  smoke: {image: i, triggers: {manual: true}}
  sync:
    image: i
    network_mode: service:vpn
    environment: {TOKEN: $API_TOKEN}
    triggers: {schedule: ['@daily']}
    x-gantry: {job: {backoff_limit: 2}}
"]));
    assert_eq!(joined(shop.services.keys()), "smoke sync vpn");
    let sync = &shop.services["sync"];
    assert_eq!(sync.restart.condition, RestartCondition::OnFailure);
    assert!(sync.confidential.iter().any(|text| text == "t0ken"));
    assert!(sync.networks.is_empty() && sync.depends_on.contains_key("vpn"));
    assert_eq!(sync.template.first().joins[0].kind, JoinKind::Network);
}

#[test]
fn mistakes_are_reported_at_the_job() {
    const MANUAL: &str = "triggers: {manual: true}";
    for (fields, expected) in [
        ("", "jobs.a: the job has no trigger"),
        ("triggers: {}", "jobs.a: the job has no trigger"),
        (
            "triggers: {schedule: [often]}",
            "jobs.a.triggers.schedule[0]: invalid schedule",
        ),
        (
            "triggers: {schedule: '@daily'}",
            "jobs.a.triggers.schedule: expected a list",
        ),
        ("triggers: {schedule: [{timezone: UTC}]}", "'cron' is missing"),
        (
            "triggers: {schedule: ['@daily', '@weekly']}",
            "schedule[1]: a job can have only one schedule",
        ),
        (
            "triggers: {schedule: ['@daily']}, ports: [80]",
            "jobs.a.ports: 'ports' has no effect",
        ),
        (
            "triggers: {schedule: [{cron: '@daily', concurrency: queue, missed_fires: skip}]}",
            "'missed_fires' has no effect",
        ),
        ("MANUAL, restart: 'no'", "jobs.a.restart: a job cannot have 'restart'"),
        ("MANUAL, x-gantry: {cron: '@daily'}", "use 'triggers.schedule'"),
        ("MANUAL, extends: web", "cannot extend job 'web'"),
        ("MANUAL, depends_on: [nightly]", "job 'nightly' has a schedule"),
        (
            "MANUAL, depends_on: [a]",
            "jobs.a.depends_on[0]: services depend on each other",
        ),
        ("MANUAL, working_dir: relative", "jobs.a.working_dir: "),
    ] {
        let text = format!(
            "services: {{web: {{image: i}}}}
jobs:
  nightly: {{image: i, triggers: {{schedule: ['@daily']}}}}
  a: {{image: i, {}}}",
            fields.replace("MANUAL", MANUAL)
        );
        let found = lines(&load_with(&[&text], &all()));
        assert!(found.len() == 1 && found[0].contains(expected), "{fields}: {found:?}");
    }
}

#[test]
fn a_service_neither_depends_on_a_job_nor_has_its_name() {
    for (service, expected) in [
        ("a: {image: i}", "jobs.a: 'a' is both a service and a job"),
        (
            "b: {image: i, depends_on: [a]}",
            "services.b.depends_on[0]: a service cannot depend on job 'a'",
        ),
    ] {
        let text = format!("services: {{{service}}}\njobs: {{a: {{image: i, triggers: {{manual: true}}}}}}");
        let found = lines(&load_texts(&[&text]));
        assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
    }
}

#[test]
fn jobs_are_included_extended_and_merged_like_services() {
    let included =
        "jobs: {base: {image: i, command: [one], environment: [A=1], volumes: ['./in:/in'], triggers: {manual: true}}}";
    let main = "
include: [tools/compose.yaml]
jobs:
  near: {extends: base, command: [two], environment: {B: b}}
  far: {extends: {file: tools/compose.yaml, service: base}}
---
jobs: {near: {environment: [A=3]}}";
    let source = Source {
        name: "compose.yaml".to_string(),
        text: main.to_string(),
    };
    let files = MemoryFiles([("/srv/shop/tools/compose.yaml".into(), included.into())].into());
    let loaded = load(&[source], &all(), &files);
    assert_eq!(Vec::from_iter(loaded.project_paths.keys()), ["/srv/shop/tools/in"]);
    let shop = application(loaded);
    assert_eq!(joined(shop.services.keys()), "base far near");
    let near = json!(shop.services["near"].template.first().spec);
    assert_eq!(near["command"], json!(["two"]));
    assert_eq!(near["environment"], json!({"A": "3", "B": "b"}));
}

#[test]
fn the_model_has_the_jobs_and_loads_to_the_same_services() {
    let model = model(SHOP, &all());
    assert_eq!(model.services(), ["db"]);
    assert_eq!(model.names("jobs"), ["backup", "migrate", "seed"]);
    assert_eq!(model.images(), ["db", "tools", "tools", "shop-seed"]);
    assert!(model.profiles.contains("reports"));
    let triggers = json!({"manual": false, "schedule": [{"cron": "0 3 * * *"}]});
    assert_eq!(model.document["jobs"]["backup"]["triggers"], triggers);
    let services = |text: &str| application(load_with(&[text], &all())).services;
    assert_eq!(services(&model.document.to_string()), services(SHOP));
}
