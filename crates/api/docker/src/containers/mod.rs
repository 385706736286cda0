//! The life cycle of containers, and events.

mod create;
mod events;
mod fields;
mod spec;
#[cfg(test)]
mod tests;

use axum::response::Response;
use futures::stream;
use gantry_env::{Env, System};
use gantry_model::container::Container;
use gantry_model::{ApiError, Cause, ErrorCode, ReplicaId};
use gantry_proto::Convert;
use gantry_proto::api::wait_container_request::Until;
use gantry_proto::api::{
    ContainerRequest, KillContainerRequest, ListContainersRequest, PruneContainersRequest, RemoveContainerRequest,
    StandaloneContainer, StopContainerRequest, WaitContainerRequest,
};
use gantry_rpc::status::to_error;
use hyper::StatusCode;
use serde_json::{Value, json};
use tonic::Status;

pub(crate) use self::spec::network::connection;
use crate::backend::Scope;
use crate::endpoint::{Endpoint, endpoints};
use crate::error::{Error, Result};
use crate::filter::{CONTAINER_KEYS, ContainerFilters};
use crate::request::Request;
use crate::{render, response, scoped};

pub(crate) const ENDPOINTS: &[Endpoint] = endpoints! {
    Both "GET /containers/json" => list,
    Node "POST /containers/create" => create::create,
    Both "GET /containers/{id}/json" => inspect,
    Node "POST /containers/{id}/start" => start,
    Node "POST /containers/{id}/stop" => stop,
    Node "POST /containers/{id}/restart" => restart,
    Both "POST /containers/{id}/kill" => kill,
    Both "POST /containers/{id}/pause" => pause,
    Both "POST /containers/{id}/unpause" => unpause,
    Node "POST /containers/{id}/wait" => wait,
    Node "POST /containers/{id}/rename" => create::rename,
    Node "POST /containers/{id}/update" => create::update,
    Node "DELETE /containers/{id}" => remove,
    Node "POST /containers/prune" => prune,
    Both "GET /events" => events::events,
};

/// Returns a conversion that words a 404 as Docker does.
fn missing<E: Into<Error>>(name: &str) -> impl FnOnce(E) -> Error {
    Error::or_no_such("container", name)
}

fn named(request: &Request) -> ContainerRequest {
    ContainerRequest {
        container: request.name.clone(),
    }
}

/// Returns the name in calls of the engine of the container that the path names.
async fn reference(request: &Request) -> Result<String> {
    match request.backend.scope {
        Scope::Node => Ok(request.name.clone()),
        Scope::Namespace(_) => scoped::current_reference(&request.backend, &request.name).await,
    }
}

/// Returns the container that the path names.
pub(crate) async fn find(request: &Request) -> Result<Container> {
    if request.backend.scope != Scope::Node {
        return Ok(scoped::find(&request.backend, &request.name).await?.0);
    }
    let reply = request.engine().inspect_container(named(request)).await;
    Ok(Container::from_proto(
        reply.map_err(missing(&request.name))?.into_inner(),
    )?)
}

async fn fetch(request: &Request, wanted: ListContainersRequest) -> Result<Vec<Container>> {
    if request.backend.scope == Scope::Node {
        let items = request.engine().list_containers(wanted).await?.into_inner().items;
        return Ok(Vec::from_proto(items)?);
    }
    let containers = scoped::containers(&request.backend).await?;
    let created_at = |name: &str| {
        let is_named = |found: &&Container| found.name == name.trim_start_matches('/');
        let named = containers.iter().find(is_named);
        let found = named.or_else(|| containers.iter().find(|found| found.id.has_prefix(name)));
        let found = found.ok_or_else(|| ApiError::not_found(format!("container {name}"), "not found"));
        found.map(|found| found.created_at)
    };
    let filters = ContainerFilters::parse(&wanted.filters, System.now(), created_at)?;
    Ok(filters.select(containers, wanted.all))
}

async fn list(request: Request) -> Result<Response> {
    let limit = request.query.number::<i64>("limit")?;
    let limit = limit
        .and_then(|limit| usize::try_from(limit).ok())
        .filter(|limit| *limit > 0);
    let filters = request.query.filters(CONTAINER_KEYS)?;
    let wanted = ListContainersRequest {
        all: request.query.flag("all") || limit.is_some(),
        filters: filters.pairs(),
        sizes: request.query.flag("size"),
    };
    let named = [filters.get("before"), filters.get("since")].concat().join(" or ");
    let containers = match fetch(&request, wanted).await {
        Err(error) if !named.is_empty() => return Err(missing(&named)(error)),
        containers => containers?,
    };
    let now = System.now();
    let shown = containers.iter().take(limit.unwrap_or(usize::MAX));
    Ok(response::json(
        &shown.map(|found| render::summary(found, now)).collect::<Vec<_>>(),
    ))
}

async fn inspect(request: Request) -> Result<Response> {
    let mut found = find(&request).await?;
    if request.query.flag("size") {
        let wanted = ListContainersRequest {
            all: true,
            filters: vec![format!("id={}", found.id)],
            sizes: true,
        };
        found.written = fetch(&request, wanted).await?.pop().and_then(|sized| sized.written);
    }
    Ok(response::json(&render::inspect(&found)))
}

/// Responds to a change of a container's state: 304 if it already had that state.
fn changed(
    request: &Request,
    reply: std::result::Result<tonic::Response<StandaloneContainer>, impl Into<Error>>,
) -> Result<Response> {
    Ok(response::empty(
        match reply.map_err(missing(&request.name))?.get_ref().unchanged {
            true => StatusCode::NOT_MODIFIED,
            false => StatusCode::NO_CONTENT,
        },
    ))
}

async fn start(request: Request) -> Result<Response> {
    let reply = request.engine().start_container(named(&request)).await;
    match reply.as_ref().err().and_then(start_failure) {
        Some(error) => Err(error),
        None => changed(&request, reply),
    }
}

/// Returns the error for a container that has failed to start. The docker CLI derives its exit code from these words.
fn start_failure(status: &Status) -> Option<Error> {
    let error = to_error(status, "node");
    let Some(Cause::StartFailed(code)) = error.details.cause else {
        return None;
    };
    Some(match code {
        127 => Error::invalid(format!("{error}: executable file not found")),
        126 => Error::invalid(format!("{error}: permission denied")),
        _ if error.code == ErrorCode::NotFound => error.into(),
        _ => Error::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    })
}

fn stopping(request: &Request) -> Result<StopContainerRequest> {
    Ok(StopContainerRequest {
        container: request.name.clone(),
        grace_ms: request.query.number("t")?.map(|seconds| spec::grace(seconds).0),
        signal: request.query.get("signal").unwrap_or_default().to_string(),
    })
}

async fn stop(request: Request) -> Result<Response> {
    let reply = request.engine().stop_container(stopping(&request)?).await;
    changed(&request, reply)
}

async fn restart(request: Request) -> Result<Response> {
    let reply = request.engine().restart_container(stopping(&request)?).await;
    match reply.as_ref().err().and_then(start_failure) {
        Some(error) => Err(Error::new(StatusCode::INTERNAL_SERVER_ERROR, error.message)),
        None => changed(&request, reply),
    }
}

async fn kill(request: Request) -> Result<Response> {
    let killing = KillContainerRequest {
        container: reference(&request).await?,
        signal: request.query.get("signal").unwrap_or_default().to_string(),
    };
    let reply = request.engine().kill_container(killing).await;
    changed(&request, reply)
}

async fn pause(request: Request) -> Result<Response> {
    let container = reference(&request).await?;
    let reply = request.engine().pause_container(ContainerRequest { container }).await;
    changed(&request, reply)
}

async fn unpause(request: Request) -> Result<Response> {
    let container = reference(&request).await?;
    let reply = request.engine().unpause_container(ContainerRequest { container }).await;
    changed(
        &request,
        reply.map_err(Error::internal_instead_of(&[StatusCode::CONFLICT])),
    )
}

/// The head is sent once the node watches the container. The docker CLI waits for it before it starts the container.
async fn wait(request: Request) -> Result<Response> {
    let until = match request.query.get("condition") {
        None | Some("not-running") => Until::NotRunning,
        Some("next-exit") => Until::NextExit,
        Some("removed") => Until::Removed,
        Some(other) => return Err(Error::invalid(format!("invalid condition: {other:?}"))),
    };
    let waiting = WaitContainerRequest {
        container: request.name.clone(),
        until: until.into(),
    };
    let replies = request.engine().wait_container(waiting).await;
    let mut replies = replies.map_err(missing(&request.name))?.into_inner();
    let outcome = async move {
        let (code, error) = match replies.message().await {
            // The client that has caused a failed start gets its error from that request.
            Ok(Some(reply)) if until == Until::NextExit => (reply.exit_code, String::new()),
            Ok(Some(reply)) => (render::exit_code(reply.exit_code, &reply.error), reply.error),
            // The docker CLI ignores an error in the body, and would report that a running container has exited.
            Ok(None) => {
                return Err(Error::new(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "the node ended the wait early",
                ));
            }
            Err(status) => match Error::from(status) {
                error if matches!(error.status, StatusCode::NOT_FOUND | StatusCode::CONFLICT) => (-1, error.message),
                error => return Err(error),
            },
        };
        let mut body = json!({ "StatusCode": code });
        if !error.is_empty() {
            body["Error"] = json!({ "Message": error });
        }
        Ok(response::line(&body))
    };
    Ok(response::stream("application/json", stream::once(outcome)))
}

async fn remove(request: Request) -> Result<Response> {
    if request.query.flag("link") {
        return create::remove_link(request).await;
    }
    let removal = RemoveContainerRequest {
        container: request.name.clone(),
        force: request.query.flag("force"),
        volumes: request.query.flag("v"),
    };
    request
        .engine()
        .remove_container(removal)
        .await
        .map_err(missing(&request.name))?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

async fn prune(request: Request) -> Result<Response> {
    let filters = request.query.filters(&["until", "label", "label!"])?.pairs();
    let reply = request
        .engine()
        .prune_containers(PruneContainersRequest { filters })
        .await?
        .into_inner();
    let removed = Vec::<ReplicaId>::from_proto(reply.removed)?;
    let removed: Value = match removed.is_empty() {
        true => Value::Null,
        false => removed.into_iter().map(ReplicaId::to_hex).collect(),
    };
    Ok(response::json(
        &json!({ "ContainersDeleted": removed, "SpaceReclaimed": reply.freed_bytes }),
    ))
}
