//! `gantry build --call targets|outline`: describes a Dockerfile without a node.

use std::collections::BTreeMap;

use gantry_dockerfile::{Graph, OutlineEntry};
use serde_json::{Value, json};

use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output::Table;
use crate::workflows::build::BuildJob;
use crate::workflows::build::context::Contexts;
use crate::workflows::build::dockerfile::{self, DockerfileSource};

fn read(job: &BuildJob) -> Result<(DockerfileSource, Graph), Failure> {
    let contexts = Contexts::open(&job.spec)?;
    let text = dockerfile::read(&job.spec, &contexts)?;
    let graph = dockerfile::graph(&text, &job.spec, &contexts)?;
    Ok((text, graph))
}

/// Lists the stages that can be built.
pub fn targets(global: &Global, job: &BuildJob) -> Outcome {
    let (_, graph) = read(job)?;
    let default = graph.stage(graph.target).name.clone();
    let targets = graph.targets();
    let json = |offer: &OutlineEntry| json!({ "name": offer.name, "description": offer.description, "default": offer.name == default });
    let json: Vec<Value> = targets.iter().map(json).collect();
    global.print("targets", &json!({ "targets": json }), || {
        let rows = targets.iter().map(|offer| {
            let mark = if offer.name == default { " (default)" } else { "" };
            [format!("{}{mark}", offer.name), offer.description.clone()]
        });
        table(["TARGET", "DESCRIPTION"], rows)
    })
}

/// Lists the arguments, secrets and SSH agents that the target uses.
pub fn outline(global: &Global, job: &BuildJob) -> Outcome {
    let (text, graph) = read(job)?;
    let outline = graph
        .outline()
        .map_err(|errors| dockerfile::report_errors(&text, &errors))?;
    let argument =
        |item: &OutlineEntry| json!({ "name": item.name, "description": item.description, "value": item.value });
    let needs = |all: &BTreeMap<String, bool>| -> Vec<Value> {
        all.iter()
            .map(|(id, required)| json!({ "name": id, "required": required }))
            .collect()
    };
    let json = json!({
        "name": outline.target.name, "description": outline.target.description,
        "args": outline.arguments.iter().map(argument).collect::<Vec<_>>(),
        "secrets": needs(&outline.secrets), "ssh": needs(&outline.ssh),
    });
    global.print(&outline.target.name, &json, || {
        let mut text = table(
            ["TARGET", "DESCRIPTION"],
            [[outline.target.name.clone(), outline.target.description.clone()]].into_iter(),
        );
        if !outline.arguments.is_empty() {
            let row = |item: &OutlineEntry| {
                [
                    item.name.clone(),
                    item.value.clone().unwrap_or_default(),
                    item.description.clone(),
                ]
            };
            text.push('\n');
            text.push_str(&table(
                ["BUILD ARG", "VALUE", "DESCRIPTION"],
                outline.arguments.iter().map(row),
            ));
        }
        for (title, all) in [("SECRET", &outline.secrets), ("SSH", &outline.ssh)] {
            if !all.is_empty() {
                let row = |(id, required): (&String, &bool)| [id.clone(), required.to_string()];
                text.push('\n');
                text.push_str(&table([title, "REQUIRED"], all.iter().map(row)));
            }
        }
        text
    })
}

fn table<const N: usize>(titles: [&'static str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut table = Table::new(&titles);
    for row in rows {
        table.push(row[0].clone(), row, Value::Null);
    }
    table.render(false)
}
