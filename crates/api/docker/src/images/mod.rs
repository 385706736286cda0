//! The images of the node. An image's ID is the digest of its configuration.
//!
//! **Invariant:** no request changes a tag of the cluster, or removes content that the node stores for the cluster.

mod archive;
mod list;
mod names;
#[cfg(test)]
mod tests;
mod transfer;
mod usage;

use std::collections::BTreeSet;

use axum::response::Response;
use gantry_env::{Env, System};
use gantry_model::ImageReference;
use gantry_proto::api::{ImageRequest, LocalImage, PruneImagesRequest, RemoveImageRequest, TagImageRequest};
use hyper::StatusCode;
use serde_json::{Value, json};

use crate::endpoint::{Endpoint, endpoints};
use crate::error::{Error, Result};
use crate::request::Request;
use crate::{response, time};
use names::{all, details, familiar, missing, with_tag};

pub(crate) const ENDPOINTS: &[Endpoint] = endpoints! {
    Node "GET /images/json" => list::list,
    Node "GET /images/search" => transfer::search,
    Node "POST /images/create" => create,
    Node "GET /images/{name}/json" => inspect,
    Node "GET /images/{name}/history" => history,
    Node "POST /images/{name}/push" => transfer::push,
    Node "POST /images/{name}/tag" => tag,
    Node "DELETE /images/{name}" => remove,
    Node "POST /images/prune" => prune,
    Node "GET /images/{name}/get" => archive::save,
    Node "GET /images/get" => archive::save,
    Node "POST /images/load" => archive::load,
    Node "POST /commit" => archive::commit,
    Node "POST /auth" => transfer::login,
    Node "GET /distribution/{name}/json" => transfer::inspect_remote,
    Node "GET /system/df" => usage::disk_usage,
};

async fn create(request: Request) -> Result<Response> {
    match request.query.get("fromImage") {
        Some(_) => transfer::pull(request).await,
        None => archive::import(request).await,
    }
}

/// Completes the reply of `Engine.InspectImage` with every field that Docker has, so that templates can refer to them.
#[must_use]
pub fn with_defaults(mut details: Value) -> Value {
    let history = details["History"].as_array();
    let comment = history
        .and_then(|steps| steps.last()?["comment"].as_str())
        .unwrap_or_default();
    let defaults = json!({
        "Parent": "", "Comment": comment, "Author": "", "Container": "", "DockerVersion": "", "Variant": "", "OsVersion": "",
        "RepoTags": [], "RepoDigests": [], "Metadata": { "LastTagTime": "0001-01-01T00:00:00Z" },
        "GraphDriver": { "Name": "overlay2", "Data": {} },
        "RootFS": { "Type": "layers", "Layers": details["RootFS"]["diff_ids"] },
        "Config": {
            "Hostname": "", "Domainname": "", "User": "", "Tty": false, "OpenStdin": false, "StdinOnce": false,
            "AttachStdin": false, "AttachStdout": false, "AttachStderr": false, "ArgsEscaped": false,
            "ExposedPorts": {}, "Env": [], "Cmd": null, "Healthcheck": null, "Image": "", "Volumes": {}, "WorkingDir": "",
            "Entrypoint": null, "OnBuild": [], "Labels": {}, "StopSignal": "", "Shell": [],
        },
    });
    fill(&mut details, defaults);
    details
}

/// Fills in missing and null fields.
fn fill(known: &mut Value, defaults: Value) {
    match (known, defaults) {
        (Value::Object(known), Value::Object(defaults)) => {
            for (name, value) in defaults {
                fill(known.entry(name).or_insert(Value::Null), value);
            }
        }
        (known @ Value::Null, defaults) => *known = defaults,
        _ => {}
    }
}

/// Makes the space-separated fields `nullable` null if they are empty, and removes those of `optional`, as Go's encoder does.
fn omit_empty(object: &mut Value, nullable: &str, optional: &str) {
    let empty = [json!(null), json!(false), json!(""), json!([]), json!({})];
    for name in nullable.split_whitespace() {
        if empty.contains(&object[name]) {
            object[name] = Value::Null;
        }
    }
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|name, value| !(empty.contains(value) && optional.split_whitespace().any(|known| known == name)));
    }
}

async fn inspect(request: Request) -> Result<Response> {
    let mut image = with_defaults(details(&request.backend, &request.name).await?);
    image["RootFS"] = json!({"Type": "layers", "Layers": image["RootFS"]["Layers"]});
    if image["Config"]["Image"] != "" {
        let listed = all(&request)
            .await?
            .into_iter()
            .find(|listed| image["Id"] == listed.config_digest);
        image["Parent"] = listed.unwrap_or_default().parent.into();
    }
    // An image that was pulled by digest has no name on the node.
    if let Ok(reference) = request.name.parse::<ImageReference>()
        && let (Some(digest), Some(known)) = (reference.digest(), image["RepoDigests"].as_array_mut())
    {
        let name = Value::from(format!("{}@{digest}", reference.familiar_repository()));
        known.retain(|other| *other != name);
        known.push(name);
    }
    let native = "History Descriptor Layers Annotations Indexes LayerDirs";
    native.split_whitespace().for_each(|name| image[name] = Value::Null);
    omit_empty(&mut image, "", &format!("{native} Container Variant OsVersion"));
    let optional = "ArgsEscaped ExposedPorts Healthcheck StopSignal Shell";
    omit_empty(&mut image["Config"], "Env Labels OnBuild Volumes", optional);
    Ok(response::json(&image))
}

async fn history(request: Request) -> Result<Response> {
    request.refuse_platform()?;
    let image = request.name.clone();
    let steps = request.engine().image_history(ImageRequest { image }).await;
    let steps = steps.map_err(missing(&request.name))?.into_inner().items;
    let render = steps.into_iter().map(|step| {
        let created = step.created.and_then(|created| created.parse::<jiff::Timestamp>().ok());
        json!({
            "Id": step.id.as_deref().unwrap_or("<missing>"),
            "Created": created.map_or(0, jiff::Timestamp::as_second),
            "CreatedBy": step.created_by,
            "Size": step.size_bytes,
            "Comment": step.comment,
            "Tags": Some(step.tags).filter(|tags| !tags.is_empty()),
        })
    });
    Ok(response::json(&render.collect::<Value>()))
}

async fn tag(request: Request) -> Result<Response> {
    let repository = request.query.get("repo").unwrap_or_default();
    let tag = TagImageRequest {
        source: request.name.clone(),
        reference: with_tag(repository, request.query.get("tag"))?.to_string(),
    };
    request.engine().tag_image(tag).await.map_err(missing(&request.name))?;
    Ok(response::empty(StatusCode::CREATED))
}

/// Describes a removal. The engine reports the digests of manifests, of which `before` has the IDs.
fn removed(before: &[LocalImage], untagged: &[String], deleted: &[String]) -> Vec<Value> {
    let deleted = before.iter().filter(|image| deleted.contains(&image.digest));
    let ids: BTreeSet<&String> = deleted.map(|image| &image.config_digest).collect();
    let untagged = untagged.iter().map(|name| json!({"Untagged": familiar(name)}));
    untagged
        .chain(ids.into_iter().map(|id| json!({"Deleted": id})))
        .collect()
}

async fn remove(request: Request) -> Result<Response> {
    let before = all(&request).await?;
    let removal = RemoveImageRequest {
        image: request.name.clone(),
        force: request.query.flag("force"),
    };
    let reply = match request
        .engine()
        .remove_image(removal)
        .await
        .map_err(missing(&request.name))
    {
        Err(error) if error.status == StatusCode::CONFLICT => {
            Err(Error::new(error.status, format!("conflict: {}", error.message)))
        }
        reply => reply,
    };
    let reply = reply?.into_inner();
    Ok(response::json(&removed(&before, &reply.untagged, &reply.deleted)))
}

async fn prune(request: Request) -> Result<Response> {
    let filters = request.query.filters(&["dangling", "label", "label!", "until"])?;
    let mut prune = PruneImagesRequest {
        all: filters.flag("dangling")? == Some(false),
        filters: filters.pairs(),
        ..PruneImagesRequest::default()
    };
    prune.filters.retain(|filter| filter.starts_with("label"));
    for until in filters.get("until") {
        prune
            .filters
            .push(format!("until={}", time::rfc3339(time::parse(until, System.now())?)));
    }
    let before = all(&request).await?;
    let reply = request.engine().prune_images(prune).await?.into_inner();
    let removed = Some(removed(&before, &reply.untagged, &reply.deleted)).filter(|removed| !removed.is_empty());
    Ok(response::json(
        &json!({"ImagesDeleted": removed, "SpaceReclaimed": reply.freed_bytes}),
    ))
}
