//! `gantry image du` and `gantry system df`: what uses the disk of a node.

use clap::Args;
use gantry_client::Engine;
use gantry_model::ByteSize;
use gantry_proto::api::Empty;
use serde_json::{Value, json};

use super::images;
use crate::args::{Global, NodeArgs};
use crate::failure::Outcome;
use crate::output::Table;

// Arguments of `gantry image du`.
#[derive(Debug, Args)]
pub struct UsageArgs {
    #[command(flatten)]
    node: NodeArgs,
}

/// Shows disk usage.
pub async fn usage(global: &Global, args: &UsageArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    let reply = engine.disk_usage(Empty {}).await?;
    let images = reply.images.iter().map(|image| {
        json!({
            "digest": image.digest, "references": image.references, "size": image.size_bytes, "shared": image.shared_bytes,
            "unique": image.unique_bytes, "in_use": image.in_use, "last_used": image.last_used_ms,
        })
    });
    let usage = json!({
        "images": images.collect::<Value>(), "images_size": reply.images_bytes,
        "images_reclaimable": reply.images_reclaimable_bytes, "layers": reply.layers, "layers_size": reply.layers_bytes,
        "others": reply.others_bytes, "garbage": reply.garbage_bytes, "containers": reply.containers,
        "containers_size": reply.containers_bytes, "replicas_size": reply.replicas_bytes,
        "containers_reclaimable": reply.containers_reclaimable_bytes, "volumes": reply.volumes,
        "volumes_size": reply.volumes_bytes, "volumes_reclaimable": reply.volumes_reclaimable_bytes,
    });
    global.print("usage", &usage, || usage_table(&usage))
}

fn usage_table(usage: &Value) -> String {
    let size = |value: &Value| ByteSize(value.as_u64().unwrap_or_default()).to_string();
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
