//! `gantry compose top`: the processes of a project in one table.

use std::collections::BTreeMap;

use clap::Args;
use futures::stream::{self, StreamExt, TryStreamExt};
use gantry_client::Client;
use gantry_model::object::Replica;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::{TopContainerReply, TopContainerRequest};
use serde_json::json;

use super::project::Project;
use super::running::{Running, engine_of};
use crate::args::Global;
use crate::failure::Outcome;
use crate::output;
use crate::workflows::manifest::ManifestArgs;

/// The replicas that are asked at a time.
const CALLS_MAX: usize = 16;

// Arguments of `gantry compose top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// Services to show [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

/// Prints the processes of the running replicas.
pub async fn run(global: &Global, files: &ManifestArgs, args: &TopArgs) -> Outcome {
    let project = Project::select(global, files)?;
    let client = Client::open(global).await?;
    let running = Running::read(&project.global, &client).await?;
    let mut replicas = Vec::new();
    for service in &args.services {
        let selected = running.select(&client, service, None).await?;
        replicas.extend(selected.containers());
    }
    if args.services.is_empty() {
        for replica in &running.replicas {
            replicas.push((replica.clone(), String::new()));
            let service = running.service(replica.service_name.as_str());
            let further = service
                .into_iter()
                .flat_map(|service| service.spec.template.containers.iter().skip(1));
            replicas.extend(further.map(|container| (replica.clone(), container.name.to_string())));
        }
    }
    let calls = stream::iter(&replicas).map(|(replica, container)| processes(&client, replica, container));
    let replies: Vec<TopContainerReply> = calls.buffered(CALLS_MAX).try_collect().await?;
    let mut titles = vec!["SERVICE".to_string(), "#".to_string()];
    let mut rows = Vec::new();
    for ((replica, container), reply) in replicas.iter().zip(replies) {
        if rows.is_empty() && !reply.processes.is_empty() {
            titles.extend(reply.titles);
        }
        let name = if container.is_empty() {
            replica.service_name.as_str()
        } else {
            container.as_str()
        };
        let own = [name.to_string(), replica.slot.to_string()];
        rows.extend(
            reply
                .processes
                .iter()
                .map(|process| [&own[..], &process.fields[..]].concat()),
        );
    }
    let object = |row: &Vec<String>| json!(BTreeMap::from_iter(titles.iter().zip(row)));
    let json = serde_json::Value::Array(rows.iter().map(object).collect());
    global.print(&project.namespace, &json, || match rows.is_empty() {
        true => String::new(),
        false => output::columns(std::iter::once(titles).chain(rows)),
    })
}

async fn processes(client: &Client, replica: &Replica, container: &str) -> Result<TopContainerReply, ApiError> {
    let (engine, container) = engine_of(client, replica, container).await?;
    let options = Vec::new();
    let request = TopContainerRequest { container, options };
    match engine.top_container(request).await {
        Ok(reply) => Ok(reply),
        // It has exited, or waits for a restart.
        Err(error) if matches!(error.code, ErrorCode::Conflict | ErrorCode::NotFound) => Ok(Default::default()),
        Err(error) => Err(error),
    }
}
