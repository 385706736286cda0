//! Names, inspects and removes images.

pub mod progress;
pub mod publish;
pub mod transfer;

use gantry_client::{Client, Engine, stream_problem};
use gantry_model::{ApiError, ImageReference};
use gantry_proto::Convert;
use gantry_proto::api::{ImageRequest, RemoveImageRequest};
use gantry_rpc::Idempotency;
use serde_json::{Value, json};

use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output::{self, InspectedObject};

/// Returns the familiar form of a reference, without the default registry.
pub fn familiar(reference: &str) -> String {
    let parsed: Result<ImageReference, _> = reference.parse();
    parsed.map_or_else(|_| reference.to_string(), |reference| reference.familiar())
}

/// Truncates a digest to `sha256:` and twelve digits.
pub fn short_digest(digest: &str) -> &str {
    digest.get(.."sha256:".len() + 12).unwrap_or(digest)
}

pub async fn remove_one(client: &Client, image: String, force: bool) -> Outcome {
    let request = RemoveImageRequest { image, force };
    let reply = client
        .call(Idempotency::Idempotent, |mut cluster| {
            let request = request.clone();
            async move { cluster.remove_image(request).await }
        })
        .await?;
    for reference in &reply.untagged {
        output::emit(&format!("untagged {}\n", familiar(reference)))?;
    }
    for digest in &reply.deleted {
        output::emit(&format!("deleted {digest}\n"))?;
    }
    Ok(())
}

/// Removes images from the cluster, skipping those in use. Returns whether any were removed.
pub async fn remove_unused(global: &Global, images: Vec<String>) -> Result<bool, Failure> {
    let client = Client::open(global).await?;
    let mut has_removed = false;
    for image in images {
        match remove_one(&client, image, false).await {
            Ok(()) => has_removed = true,
            Err(Failure::Problem(error)) => output::note(&format!("skipped {error}")),
            Err(failure) => return Err(failure),
        }
    }
    Ok(has_removed)
}

/// Returns the details of an image on the node.
pub async fn fetch_details(global: &Global, node: Option<&str>, image: &str) -> Result<Vec<InspectedObject>, ApiError> {
    let engine = Engine::open(global, node).await?;
    let request = ImageRequest {
        image: image.to_string(),
    };
    let response = engine.client().inspect_image(engine.request(request)).await;
    let reply = response.map_err(|status| stream_problem(&status))?.into_inner();
    // The details already use Docker's field names, except for this one from the image config.
    let json = Value::from_proto(reply.details)?;
    let mut docker = json.clone();
    docker["RootFS"]["Layers"] = json["RootFS"]["diff_ids"].clone();
    fill(&mut docker, docker_defaults());
    Ok(vec![InspectedObject {
        name: image.to_string(),
        json,
        docker,
    }])
}

/// Returns Docker's defaults for fields that an image does not set, so that templates can refer to them.
fn docker_defaults() -> Value {
    json!({
        "Parent": "", "Comment": "", "Author": "", "Container": "", "DockerVersion": "", "Variant": "", "OsVersion": "",
        "RepoTags": [], "RepoDigests": [], "Metadata": { "LastTagTime": "0001-01-01T00:00:00Z" },
        "GraphDriver": { "Name": "overlay2", "Data": {} },
        "Config": {
            "Hostname": "", "Domainname": "", "User": "", "Tty": false, "OpenStdin": false, "StdinOnce": false,
            "AttachStdin": false, "AttachStdout": false, "AttachStderr": false, "ArgsEscaped": false,
            "ExposedPorts": {}, "Env": [], "Cmd": null, "Healthcheck": null, "Image": "", "Volumes": {}, "WorkingDir": "",
            "Entrypoint": null, "OnBuild": [], "Labels": {}, "StopSignal": "", "Shell": [],
        },
    })
}

/// Fills in missing and null fields from `docker_defaults`.
fn fill(known: &mut Value, docker_defaults: Value) {
    match (known, docker_defaults) {
        (Value::Object(known), Value::Object(docker_defaults)) => {
            for (name, value) in docker_defaults {
                fill(known.entry(name).or_insert(Value::Null), value);
            }
        }
        (known @ Value::Null, docker_defaults) => *known = docker_defaults,
        _ => {}
    }
}
