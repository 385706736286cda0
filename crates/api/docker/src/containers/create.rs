//! Creates a container, and changes its name, limits and restart policy.

use axum::response::Response;
use gantry_model::container::Container;
use gantry_model::limits::PIDS_UNLIMITED;
use gantry_model::spec::Resources;
use gantry_model::{ApiError, Cause, ErrorCode};
use gantry_proto::Convert;
use gantry_proto::api::{
    ContainerRequest, CreateContainerRequest, Empty, ImageRequest, RenameContainerRequest, UpdateContainerRequest,
};
use gantry_rpc::status::to_error;
use hyper::StatusCode;
use serde_json::{Map, Value, json};

use super::fields::{Fields, Warnings};
use super::spec::{self, Creation, resources};
use super::{find, missing};
use crate::error::{Error, Result};
use crate::options::cgroup_v2_warning;
use crate::request::Request;
use crate::{render, response};

pub(super) async fn create(mut request: Request) -> Result<Response> {
    let Creation {
        mut spec,
        volumes,
        needs_image_command,
        mut warnings,
    } = spec::convert(request.json().await?)?;
    warnings.extend(discarded_limits(&request, &spec.resources).await?);
    let name = request.query.get("name").map(|name| name.trim_start_matches('/'));
    spec.name = name.map(str::to_string);
    spec.platform = request.query.get("platform").map(str::to_string);
    let mut image = with_tag(&spec.container.image);
    image.extend(
        spec.platform
            .as_ref()
            .map(|platform| format!(" for platform {platform}")),
    );
    if needs_image_command {
        let wanted = ImageRequest {
            image: spec.container.image.clone(),
        };
        let reply = request.engine().inspect_image(wanted).await;
        let details = Value::from_proto(reply.map_err(Error::or_no_such("image", &image))?.into_inner().details)?;
        spec.container.command = crate::json::decode(details["Config"]["Cmd"].clone())?;
    }
    for volume in volumes {
        request.engine().create_volume(volume).await?;
    }
    let creation = CreateContainerRequest {
        spec: spec.to_proto(),
        ..CreateContainerRequest::default()
    };
    let error = match request.engine().create_container(creation).await {
        Ok(reply) => {
            let id = Container::from_proto(reply.into_inner())?.id.to_hex();
            return Ok(response::created(&json!({ "Id": id, "Warnings": warnings })));
        }
        Err(status) => to_error(&status, "node"),
    };
    // The node reports nothing else as missing, because clients respond to a 404 by pulling the image.
    if error.code == ErrorCode::NotFound {
        return Err(Error::or_no_such("image", &image)(error));
    }
    Err(or_name_conflict(&request, name.unwrap_or_default(), error).await)
}

/// Returns the warning for the limits that this node discards.
async fn discarded_limits(request: &Request, limits: &Resources) -> Result<Option<String>> {
    let Some(warning) = cgroup_v2_warning(limits) else {
        return Ok(None);
    };
    let engine = request.engine().describe_engine(Empty {}).await?.into_inner();
    Ok(engine.has_cgroup_v2.then(|| warning.to_string()))
}

/// Adds the default tag to a reference that has none.
fn with_tag(image: &str) -> String {
    match image.rsplit('/').next().is_some_and(|name| name.contains(':')) {
        true => image.to_string(),
        false => format!("{image}:latest"),
    }
}

/// Words a name conflict as Docker does, because clients that reuse containers parse the message.
async fn or_name_conflict(request: &Request, name: &str, error: ApiError) -> Error {
    if !error.is(&Cause::Taken) {
        return error.into();
    }
    let container = name.to_string();
    let owner = request.engine().inspect_container(ContainerRequest { container }).await;
    let owner = owner
        .ok()
        .and_then(|reply| Container::from_proto(reply.into_inner()).ok());
    let id = owner.map(|owner| owner.id.to_hex()).unwrap_or_default();
    let message = format!(
        "Conflict. The container name \"/{name}\" is already in use by container \"{id}\". Remove or rename that container first."
    );
    Error::new(StatusCode::CONFLICT, message)
}

pub(super) async fn rename(request: Request) -> Result<Response> {
    let name = request.query.get("name").unwrap_or_default().trim_start_matches('/');
    let renaming = RenameContainerRequest {
        container: request.name.clone(),
        name: name.to_string(),
    };
    let error = match request.engine().rename_container(renaming).await {
        Ok(_) => return Ok(response::empty(StatusCode::NO_CONTENT)),
        Err(status) => to_error(&status, "node"),
    };
    Err(missing(&request.name)(or_name_conflict(&request, name, error).await))
}

pub(super) async fn update(mut request: Request) -> Result<Response> {
    let body = request.json().await?;
    let (update, mut warnings) = changes(&find(&request).await?, body)?;
    warnings.extend(discarded_limits(&request, &Resources::from_proto(update.resources.clone())?).await?);
    request
        .engine()
        .update_container(update)
        .await
        .map_err(missing(&request.name))?;
    Ok(response::json(
        &json!({ "Warnings": Some(warnings).filter(|warnings| !warnings.is_empty()) }),
    ))
}

/// Removes the link that the path names as `CONTAINER/ALIAS`.
pub(super) async fn remove_link(request: Request) -> Result<Response> {
    let link = request.name.split_once('/');
    let (container, alias) = link.ok_or_else(|| Error::invalid("invalid link: expected CONTAINER/ALIAS"))?;
    let update = UpdateContainerRequest {
        container: container.to_string(),
        removed_link: Some(alias.to_string()),
        ..UpdateContainerRequest::default()
    };
    request.engine().update_container(update).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Returns the update for a body, and the warnings. Fields that are 0 stay as they are.
fn changes(found: &Container, body: Map<String, Value>) -> Result<(UpdateContainerRequest, Vec<String>)> {
    let number = |name: &str| {
        let value = body.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        value.and_then(|(_, value)| value.as_i64())
    };
    let pids = number("PidsLimit");
    let nano_cpus = number("NanoCpus").unwrap_or(0);
    let mut quota = number("CpuQuota").unwrap_or(0);
    let removes_cpu_limit = quota < 0 && nano_cpus == 0;
    let warnings = Warnings::default();
    let (mut limits, restart) = {
        let mut fields = Fields::new(body, &warnings);
        (resources::limits(&mut fields)?, resources::restart(&mut fields)?)
    };
    if pids == Some(0) {
        limits.pids_limit = Some(PIDS_UNLIMITED);
    }
    let mut received = render::received(&found.spec);
    if nano_cpus == 0 && (quota > 0 || limits.cpu_period_us.is_some()) {
        // The limit follows from the quota and the period, of which only one may be changing.
        if quota == 0 {
            quota = received["HostConfig"]["CpuQuota"].as_i64().unwrap_or(0);
        }
        limits.cpu_limit = render::cpu_limit(0, quota, limits.cpu_period_us.or(found.spec.resources.cpu_period_us));
    }
    let host = received
        .get_mut("HostConfig")
        .filter(|host| host.is_object() || host.is_null());
    if let Some(host) = host.filter(|_| limits.cpu_limit.is_some() || removes_cpu_limit) {
        host["NanoCpus"] = json!(nano_cpus);
        host["CpuQuota"] = json!(quota);
    }
    let update = UpdateContainerRequest {
        container: found.id.to_string(),
        resources: limits.to_proto(),
        unless_stopped: restart.as_ref().is_some_and(|(_, unless_stopped)| *unless_stopped),
        restart: restart.map(|(policy, _)| policy.to_proto()),
        docker_config: received.is_object().then(|| received.to_string()),
        removes_cpu_limit,
        removed_link: None,
    };
    Ok((update, warnings.into_inner()))
}
