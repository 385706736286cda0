//! The Compose projects of the workloads, and the cost of loading one.

use gantry_compose::{MemoryFiles, Options, Source};
use gantry_model::spec::Application;

use crate::budgets::Table;
use crate::cluster::IMAGE;
use crate::meter::Cost;

pub fn measure(table: &mut Table) {
    let source = manifest(&[2; 10], 1);
    // The first use initializes static tables.
    load("shop", &source);
    table.add(
        "Load a Compose file of 10 services",
        Cost::of(|| load("shop", &source)).1,
    );
}

/// Returns a project with a service for each replica count. The `version` is in the environment of all.
pub fn project(name: &str, sizes: &[u32], version: u32) -> Application {
    load(name, &manifest(sizes, version))
}

fn manifest(sizes: &[u32], version: u32) -> Source {
    let service = |(index, replicas): (usize, &u32)| {
        format!(
            "
  s{index}:
    image: {IMAGE}
    command: serve --listen 0.0.0.0:8080
    environment:
      DATABASE_URL: postgres://db:5432/app
      LOG_LEVEL: ${{LOG_LEVEL:-info}}
      VERSION: '{version}'
    deploy:
      replicas: {replicas}
      resources:
        reservations: {{ cpus: '0.1', memory: 64M }}
      update_config: {{ parallelism: 1, monitor: 0s }}"
        )
    };
    let services: String = sizes.iter().enumerate().map(service).collect();
    Source {
        name: "compose.yaml".to_string(),
        text: format!("services:{services}\n"),
    }
}

fn load(name: &str, source: &Source) -> Application {
    let options = Options {
        project_name: Some(name.to_string()),
        base_dir: "/project".into(),
        ..Options::default()
    };
    let loaded = gantry_compose::load(std::slice::from_ref(source), &options, &MemoryFiles::default());
    assert!(!loaded.has_errors(), "{:?}", loaded.diagnostics);
    loaded.application.expect("there is no error")
}
