//! The disk usage of images, containers, volumes and the build cache.

use axum::response::Response;
use gantry_env::{Env, System};
use gantry_model::container::{Container, Volume};
use gantry_proto::Convert;
use gantry_proto::api::{Empty, ListContainersRequest};
use serde_json::{Value, json};

use super::list;
use crate::error::{Error, Result};
use crate::request::Request;
use crate::{render, response, volumes};

const TYPES: [&str; 4] = ["image", "container", "volume", "build-cache"];

pub(super) async fn disk_usage(request: Request) -> Result<Response> {
    let requested: Vec<&str> = request.query.all("type").collect();
    if let Some(unknown) = requested.iter().find(|kind| !TYPES.contains(kind)) {
        return Err(Error::invalid(format!("unknown object type: {unknown}")));
    }
    let [has_images, has_containers, has_volumes, has_cache] =
        TYPES.map(|kind| requested.is_empty() || requested.contains(&kind));
    let mut reply = json!({"LayersSize": 0, "Images": null, "Containers": null, "Volumes": null, "BuildCache": null});
    if has_images || has_cache {
        let usage = request.engine().disk_usage(Empty {}).await?.into_inner();
        if has_images {
            let images = list::merged(&request).await?;
            reply["LayersSize"] = usage.images_bytes.into();
            reply["Images"] = images.iter().map(|image| list::summary(image, &usage.images)).collect();
        }
        if has_cache {
            let size = usage.others_bytes.get("build").copied().filter(|size| *size > 0);
            reply["BuildCache"] = size.into_iter().map(build_cache).collect();
        }
    }
    if has_containers {
        let all = ListContainersRequest {
            all: true,
            sizes: true,
            ..ListContainersRequest::default()
        };
        let mut items = Vec::new();
        for item in request.engine().list_containers(all).await?.into_inner().items {
            items.push(render::summary(&Container::from_proto(item)?, System.now()));
        }
        reply["Containers"] = items.into();
    }
    if has_volumes {
        let render = |volume: Volume| {
            let mut item = volumes::render(&volume);
            let users = volume.users.len().max(volume.is_of_service.into());
            item["UsageData"] = json!({"RefCount": users, "Size": volume.size.unwrap_or_default().0});
            item
        };
        reply["Volumes"] = volumes::all(&request, true).await?.into_iter().map(render).collect();
    }
    Ok(response::json(&reply))
}

/// Returns the whole cache as one record.
fn build_cache(size_bytes: u64) -> Value {
    json!({
        "ID": "gantry", "Type": "regular", "Description": "layers that only the build cache refers to",
        "InUse": false, "Shared": false, "Size": size_bytes, "UsageCount": 0,
    })
}
