//! `gantry image du` and `gantry system df`: what uses the disks of the nodes.

use clap::Args;
use futures::future::join_all;
use gantry_client::Engine;
use gantry_model::object::Node;
use gantry_model::{ApiError, ByteSize};
use gantry_proto::api::Empty;
use serde_json::{Value, json};

use super::access::{all_nodes, warn_of_missing_node};
use super::images;
use crate::args::{Global, NodeArgs};
use crate::failure::Outcome;
use crate::output::{Format, Table};

// Arguments of `gantry image du`.
#[derive(Debug, Args)]
pub struct UsageArgs {
    #[command(flatten)]
    node: NodeArgs,
}

/// Shows the disk usage of the named node, or else of all.
pub async fn usage(global: &Global, args: &UsageArgs) -> Outcome {
    // A script on a node keeps getting one object.
    let is_local_script = !matches!(global.output, Format::Table | Format::Wide) && Engine::local().await.is_some();
    if args.node.name().is_none()
        && !is_local_script
        && let Some((client, nodes)) = all_nodes(global).await
    {
        return usage_of_all(global, &Engine::relayed(&client).await?, &nodes).await;
    }
    let usage = read(&Engine::open(global, args.node.name()).await?).await?;
    global.print("usage", &usage, || usage_table(&usage))
}

async fn usage_of_all(global: &Global, any: &Engine, nodes: &[Node]) -> Outcome {
    let replies = join_all(nodes.iter().map(async |node| read(&any.on(node.id)).await)).await;
    let mut table = Table::new(&[
        "NODE",
        "IMAGES",
        "RECLAIMABLE",
        "BUILD CACHE",
        "CONTAINERS",
        "VOLUMES",
        "HISTORY",
    ]);
    for (node, reply) in nodes.iter().zip(replies) {
        let Ok(mut usage) = reply.inspect_err(|error| warn_of_missing_node(&node.name, &error.reason)) else {
            continue;
        };
        let sizes = [
            &usage["images_size"],
            &usage["images_reclaimable"],
            &usage["others"]["build"],
            &usage["containers_size"],
            &usage["volumes_size"],
            &usage["others"]["history"],
        ];
        let cells = Vec::from_iter([node.name.clone()].into_iter().chain(sizes.map(size)));
        usage["node"] = node.name.as_str().into();
        table.push(node.name.as_str(), cells, usage);
    }
    global.print_list(&table, "no node responds")
}

fn size(bytes: &Value) -> String {
    ByteSize(bytes.as_u64().unwrap_or_default()).to_string()
}

async fn read(engine: &Engine) -> Result<Value, ApiError> {
    let reply = engine.disk_usage(Empty {}).await?;
    let images = reply.images.iter().map(|image| {
        json!({
            "digest": image.digest, "references": image.references, "size": image.size_bytes, "shared": image.shared_bytes,
            "unique": image.unique_bytes, "in_use": image.in_use, "last_used": image.last_used_ms,
        })
    });
    Ok(json!({
        "images": images.collect::<Value>(), "images_size": reply.images_bytes,
        "images_reclaimable": reply.images_reclaimable_bytes, "layers": reply.layers, "layers_size": reply.layers_bytes,
        "others": reply.others_bytes, "garbage": reply.garbage_bytes, "containers": reply.containers,
        "containers_size": reply.containers_bytes, "replicas_size": reply.replicas_bytes,
        "containers_reclaimable": reply.containers_reclaimable_bytes, "volumes": reply.volumes,
        "volumes_size": reply.volumes_bytes, "volumes_reclaimable": reply.volumes_reclaimable_bytes,
    }))
}

fn usage_table(usage: &Value) -> String {
    let mut table = Table::new(&["IMAGE", "SIZE", "SHARED", "UNIQUE", "IN USE"]);
    for image in usage["images"].as_array().into_iter().flatten() {
        let names = image["references"].as_array().into_iter().flatten();
        let names: Vec<String> = names.filter_map(Value::as_str).map(images::familiar).collect();
        let name = if names.is_empty() {
            images::short_digest(image["digest"].as_str().unwrap_or_default()).to_string()
        } else {
            names.join(", ")
        };
        let used = if image["in_use"] == true { "yes" } else { "no" };
        let cells = [
            name.clone(),
            size(&image["size"]),
            size(&image["shared"]),
            size(&image["unique"]),
            used.to_string(),
        ];
        table.push(name, cells, image.clone());
    }
    let mut shown = table.render(false) + "\n";
    let mut line = |what: &str, value: String| shown.push_str(&format!("{what:<32}{value}\n"));
    line("images", size(&usage["images_size"]));
    line("  reclaimable", size(&usage["images_reclaimable"]));
    line("unpacked layers", size(&usage["layers_size"]));
    for (what, value) in usage["others"].as_object().into_iter().flatten() {
        let what = match what.as_str() {
            "build" => "build cache (excluding images)",
            "history" => "history of logs and usage",
            "leases" => "active transfers and builds",
            "registry" => "registry uploads",
            other => other,
        };
        line(what, size(value));
    }
    line("garbage", size(&usage["garbage"]));
    line("containers", size(&usage["containers_size"]));
    line("  replicas", size(&usage["replicas_size"]));
    line("  reclaimable", size(&usage["containers_reclaimable"]));
    line("named volumes", size(&usage["volumes_size"]));
    line("  reclaimable", size(&usage["volumes_reclaimable"]));
    shown
}
