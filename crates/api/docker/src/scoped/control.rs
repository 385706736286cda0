//! Starts, stops and restarts replicas, as `gantry start` and its siblings do. Each needs a role beyond the default.

use axum::response::Response;
use gantry_model::container::ContainerStatus;
use gantry_proto::api::control_replica_request::Action;
use gantry_proto::api::{ContainerRequest, ControlReplicaRequest, StopContainerRequest};
use hyper::StatusCode;

use super::source::{self, Follower, Need};
use crate::error::{Error, Result};
use crate::request::Request;
use crate::response::empty;
use crate::workloads::Member;

/// Fills the slot of a stopped replica again. The successor has its name, but another id.
pub(super) async fn start(request: Request) -> Result<Response> {
    let member = member(&request).await?;
    if !has_exited(&member) {
        return Ok(empty(StatusCode::NOT_MODIFIED));
    }
    if member.sidecar.is_some() {
        let container = member.target();
        request.engine().start_container(ContainerRequest { container }).await?;
    } else {
        let start = control(&member, Action::Start);
        source::cluster(&request.backend).control_replica(start).await?;
    }
    Ok(empty(StatusCode::NO_CONTENT))
}

/// Drains and stops a replica, whose slot then stays empty.
pub(super) async fn stop(request: Request) -> Result<Response> {
    let member = member(&request).await?;
    if has_exited(&member) {
        return Ok(empty(StatusCode::NOT_MODIFIED));
    }
    if member.sidecar.is_some() {
        request
            .engine()
            .stop_container(stop_request(&request, &member)?)
            .await?;
        return Ok(empty(StatusCode::NO_CONTENT));
    }
    if request.query.get("signal").is_some() {
        return Err(Error::invalid(
            "a replica stops with the signal of its service: omit the signal",
        ));
    }
    let stop = ControlReplicaRequest {
        stop_timeout_seconds: timeout_seconds(&request)?,
        ..control(&member, Action::Stop)
    };
    let mut follower = Follower::start(&request.backend).await?;
    source::cluster(&request.backend).control_replica(stop).await?;
    loop {
        let workloads = follower.next().await;
        if workloads.members.get(&member.container.id).is_none_or(has_exited) {
            return Ok(empty(StatusCode::NO_CONTENT));
        }
    }
}

pub(super) async fn restart(request: Request) -> Result<Response> {
    let member = member(&request).await?;
    request
        .engine()
        .restart_container(stop_request(&request, &member)?)
        .await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

async fn member(request: &Request) -> Result<Member> {
    source::member(&request.backend, &request.name, Need::Current).await
}

fn has_exited(member: &Member) -> bool {
    member.container.state.status == ContainerStatus::Exited
}

fn control(member: &Member, action: Action) -> ControlReplicaRequest {
    ControlReplicaRequest {
        namespace: member.namespace.to_string(),
        service: member.service.to_string(),
        replica: member.replica.to_string(),
        action: action.into(),
        ..ControlReplicaRequest::default()
    }
}

/// Returns `None` for the grace period of the service. A replica cannot wait for ever, as a negative value asks.
fn timeout_seconds(request: &Request) -> Result<Option<u32>> {
    let seconds = request.query.number::<i32>("t")?;
    Ok(seconds.and_then(|seconds| u32::try_from(seconds).ok()))
}

fn stop_request(request: &Request, member: &Member) -> Result<StopContainerRequest> {
    Ok(StopContainerRequest {
        container: member.target(),
        grace_ms: timeout_seconds(request)?.map(|seconds| u64::from(seconds) * 1000),
        signal: request.query.get("signal").unwrap_or_default().to_string(),
    })
}
