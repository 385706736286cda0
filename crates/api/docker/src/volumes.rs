//! Volumes.
//!
//! **Invariant:** a volume with data of a service is never removed, and never counts as dangling. Scripts remove whatever they can list.

use std::collections::BTreeMap;

use axum::response::Response;
use gantry_env::{Env, System};
use gantry_model::container::Volume;
use gantry_model::volume_copy::CopyKind;
use gantry_model::{ReplicaId, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{CreateVolumeRequest, ListVolumesRequest, PruneVolumesRequest, RemoveVolumeRequest};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::endpoint::{Endpoint, endpoints};
use crate::error::{Error, Result};
use crate::filter::LABEL_ANONYMOUS;
use crate::request::Request;
use crate::{response, time};

pub(crate) const ENDPOINTS: &[Endpoint] = endpoints! {
    Node "GET /volumes" => list,
    Node "POST /volumes/create" => create,
    Node "GET /volumes/{name}" => inspect,
    Node "DELETE /volumes/{name}" => remove,
    Node "POST /volumes/prune" => prune,
};

const DRIVER: &str = "local";

/// From this version of the API on, a prune keeps named volumes by default.
const PRUNES_ONLY_ANONYMOUS_SINCE: u32 = 42;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CreateBody {
    name: String,
    driver: String,
    driver_opts: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
}

/// Returns the node's volumes, without the copies that are kept for recovery.
pub(crate) async fn all(request: &Request, sizes: bool) -> Result<Vec<Volume>> {
    let all = ListVolumesRequest {
        sizes,
        ..ListVolumesRequest::default()
    };
    let mut volumes = Vec::new();
    for item in request.engine().list_volumes(all).await?.into_inner().items {
        let mut volume = Volume::from_proto(item)?;
        if volume.anonymous {
            volume.labels.insert(LABEL_ANONYMOUS.to_string(), String::new());
        }
        if CopyKind::of(&volume.name) == CopyKind::Current {
            volumes.push(volume);
        }
    }
    Ok(volumes)
}

async fn find(request: &Request, name: &str) -> Result<Volume> {
    let found = all(request, false)
        .await?
        .into_iter()
        .find(|volume| volume.name == name);
    found.ok_or_else(|| Error::new(StatusCode::NOT_FOUND, format!("get {name}: no such volume")))
}

pub(crate) fn render(volume: &Volume) -> Value {
    json!({
        "CreatedAt": time::rfc3339(Timestamp(volume.created_at.0 / 1000 * 1000)),
        "Driver": DRIVER,
        "Labels": volume.labels,
        "Mountpoint": volume.path,
        "Name": volume.name,
        "Options": volume.device,
        "Scope": "local",
    })
}

fn is_dangling(volume: &Volume) -> bool {
    volume.users.is_empty() && !volume.is_of_service
}

async fn list(request: Request) -> Result<Response> {
    let filters = request.query.filters(&["dangling", "driver", "label", "name"])?;
    let dangling = filters.flag("dangling")?;
    let has_name = filters.patterns("name")?;
    let mut volumes = all(&request, false).await?;
    volumes.retain(|volume| {
        dangling.is_none_or(|dangling| dangling == is_dangling(volume))
            && filters.allows("driver", |driver| driver == DRIVER)
            && has_name(&volume.name)
            && filters.allows_labels(&volume.labels)
    });
    let volumes: Value = volumes.iter().map(render).collect();
    Ok(response::json(&json!({"Volumes": volumes, "Warnings": null})))
}

async fn create(mut request: Request) -> Result<Response> {
    let mut body: CreateBody = request.json().await?;
    if !["", DRIVER].contains(&body.driver.as_str()) {
        let message = format!(
            "volume driver {} not found: the driver '{DRIVER}' also mounts NFS and CIFS",
            body.driver
        );
        return Err(Error::new(StatusCode::NOT_FOUND, message));
    }
    if body.name.is_empty() {
        body.name = ReplicaId(System.random_u64()).to_hex();
        body.labels.insert(LABEL_ANONYMOUS.to_string(), String::new());
    }
    let volume = CreateVolumeRequest {
        name: body.name,
        labels: body.labels,
        options: body.driver_opts,
    };
    let created = request.engine().create_volume(volume).await?.into_inner();
    Ok(response::created(&render(&Volume::from_proto(created)?)))
}

async fn inspect(request: Request) -> Result<Response> {
    Ok(response::json(&render(&find(&request, &request.name).await?)))
}

/// Deletes a volume. It stays recoverable under another name.
async fn delete(request: &Request, volume: &Volume) -> Result<()> {
    let name = &volume.name;
    if volume.is_of_service {
        let message =
            format!("remove {name}: volume has data of a service; to delete it, run `gantry volume rm {name}`");
        return Err(Error::new(StatusCode::CONFLICT, message));
    }
    if !volume.users.is_empty() {
        let message = format!("remove {name}: volume is in use - [{}]", volume.users.join(", "));
        return Err(Error::new(StatusCode::CONFLICT, message));
    }
    let removal = RemoveVolumeRequest {
        name: name.clone(),
        force: true,
        now: false,
    };
    request.engine().remove_volume(removal).await?;
    Ok(())
}

async fn remove(request: Request) -> Result<Response> {
    match find(&request, &request.name).await {
        Err(error) if error.status == StatusCode::NOT_FOUND && request.query.flag("force") => {}
        found => delete(&request, &found?).await?,
    }
    Ok(response::empty(StatusCode::NO_CONTENT))
}

async fn prune(request: Request) -> Result<Response> {
    let filters = request.query.filters(&["all", "label", "label!"])?;
    let includes_named = filters
        .flag("all")?
        .unwrap_or(request.version < PRUNES_ONLY_ANONYMOUS_SINCE);
    let prune = PruneVolumesRequest {
        filters: filters
            .pairs()
            .into_iter()
            .filter(|pair| pair.starts_with("label"))
            .collect(),
        all: includes_named,
        now: false,
        is_conservative: true,
    };
    let deleted = request.engine().prune_volumes(prune).await?.into_inner().removed;
    // The space is reclaimed when the retention period ends, or under disk pressure.
    Ok(response::json(&json!({"VolumesDeleted": deleted, "SpaceReclaimed": 0})))
}

#[cfg(test)]
mod tests {
    use gantry_proto::api::{Empty, ListVolumesReply, LocalVolume};

    use super::*;
    use crate::testing::FakeApi;

    fn api() -> FakeApi {
        let volume = |name: &str| LocalVolume {
            name: name.to_string(),
            is_of_service: name.ends_with("service"),
            users: Vec::from_iter((name == "used").then(|| "web".to_string())),
            ..LocalVolume::default()
        };
        let items = ["named", "of-service", "used"].map(volume).to_vec();
        FakeApi::default()
            .on("ListVolumes", move |_: ListVolumesRequest| {
                Ok(vec![ListVolumesReply { items: items.clone() }])
            })
            .on("RemoveVolume", |_: RemoveVolumeRequest| Ok(vec![Empty {}]))
    }

    #[tokio::test]
    async fn force_does_not_remove_the_volume_of_a_service() {
        for (name, status) in [
            ("of-service?force=1", 409),
            ("used?force=1", 409),
            ("named", 204),
            ("x", 404),
            ("x?force=1", 204),
        ] {
            assert_eq!(
                api().send(&format!("DELETE /volumes/{name}"), "").await.0,
                status,
                "{name}"
            );
        }
    }
}
