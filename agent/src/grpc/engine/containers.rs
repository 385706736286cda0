//! RPC handlers to create, start, stop, list and remove containers.

use gantry_model::container::{Container, NetworkMembership, RunSpec};
use gantry_model::{ApiError, ByteSize, DurationMs, ErrorCode, Name, NameError, signal};
use gantry_proto::api::wait_container_request::Until as WireUntil;
use gantry_proto::api::{
    ConnectNetworkRequest, CreateContainerRequest, DisconnectNetworkRequest, Document, Documents, KillContainerRequest,
    ListContainersRequest, PruneContainersReply, PruneContainersRequest, RenameContainerRequest, StopContainerRequest,
    UpdateContainerRequest, WaitContainerReply, WaitContainerRequest,
};
use gantry_proto::kind;
use nix::libc;

use super::super::NodeService;
use super::ensure_image;
use crate::engine::WaitCondition;
use crate::engine::actor::{ContainerUpdate, Stop};

pub(super) fn document(container: &Container) -> Document {
    gantry_proto::encode(kind::CONTAINER, container)
}

/// Decodes the spec of a request.
pub(super) fn spec(document: Option<&Document>) -> Result<RunSpec, ApiError> {
    let missing = || ApiError::new(ErrorCode::Invalid, "container", "missing spec");
    gantry_proto::decode(document.ok_or_else(missing)?, kind::RUN_SPEC)
}

pub(super) async fn create(service: &NodeService, request: CreateContainerRequest) -> Result<Document, ApiError> {
    let spec = ensure_image::pin_image_id(service, spec(request.spec.as_ref())?);
    let is_local = ensure_image::is_local(service, &spec);
    let image = ensure_image::image(service, &spec, &request.registry_auth_json, None).await?;
    let mut container = if request.start {
        service.engine.run(spec, image).await?
    } else {
        service
            .engine
            .to_container(&service.engine.create(spec, image).await?.1)
    };
    container.image_pulled = !is_local;
    Ok(document(&container))
}

pub(super) async fn start(service: &NodeService, container: &str) -> Result<Document, ApiError> {
    let (id, entry) = service.engine.find(container)?;
    service.engine.start(id, &entry, None).await?;
    Ok(document(&service.engine.to_container(&entry)))
}

fn parse_signal(text: &str) -> Result<i32, ApiError> {
    signal::number(text).ok_or_else(|| {
        ApiError::new(ErrorCode::Invalid, format!("signal '{text}'"), "unknown signal")
            .hint("use a name such as SIGTERM, or a number")
    })
}

pub(super) async fn stop(
    service: &NodeService,
    request: &StopContainerRequest,
    then_start: bool,
) -> Result<Document, ApiError> {
    let signal = match request.signal.as_str() {
        "" => None,
        text => Some(parse_signal(text)?),
    };
    let stop = Stop {
        grace: request.grace_ms.map(DurationMs),
        signal,
    };
    let container = service.engine.stop(&request.container, stop, then_start).await?;
    Ok(document(&container))
}

pub(super) async fn kill(service: &NodeService, request: &KillContainerRequest) -> Result<Document, ApiError> {
    let signal = match request.signal.as_str() {
        "" => libc::SIGKILL,
        text => parse_signal(text)?,
    };
    Ok(document(&service.engine.kill(&request.container, signal).await?))
}

pub(super) async fn freeze(service: &NodeService, container: &str, frozen: bool) -> Result<Document, ApiError> {
    Ok(document(&service.engine.freeze(container, frozen).await?))
}

pub(super) async fn wait(
    service: &NodeService,
    request: &WaitContainerRequest,
) -> Result<WaitContainerReply, ApiError> {
    let until = match request.until() {
        WireUntil::Unspecified | WireUntil::NotRunning => WaitCondition::NotRunning,
        WireUntil::NextExit => WaitCondition::NextExit,
        WireUntil::Removed => WaitCondition::Removed,
        WireUntil::Healthy => WaitCondition::Healthy,
    };
    let exit_code = service.engine.wait(&request.container, until).await?;
    Ok(WaitContainerReply { exit_code })
}

pub(super) async fn rename(service: &NodeService, request: &RenameContainerRequest) -> Result<Document, ApiError> {
    let container = service.engine.rename(&request.container, &request.name).await?;
    Ok(document(&container))
}

pub(super) async fn connect(service: &NodeService, request: ConnectNetworkRequest) -> Result<Document, ApiError> {
    let aliases = request.aliases.iter().map(|alias| {
        let invalid = |error: NameError| ApiError::new(ErrorCode::Invalid, format!("alias {alias}"), error.to_string());
        alias.parse::<Name>().map_err(invalid)
    });
    let joined = NetworkMembership {
        aliases: aliases.collect::<Result<_, _>>()?,
        network: request.network,
    };
    Ok(document(&service.engine.connect(&request.container, joined).await?))
}

pub(super) async fn disconnect(service: &NodeService, request: DisconnectNetworkRequest) -> Result<Document, ApiError> {
    match service.engine.disconnect(&request.container, request.network).await {
        Err(problem) if request.force && problem.code == ErrorCode::NotFound => inspect(service, &request.container),
        disconnected => Ok(document(&disconnected?)),
    }
}

pub(super) async fn update(service: &NodeService, request: &UpdateContainerRequest) -> Result<Document, ApiError> {
    let resources = request.resources.as_ref();
    let resources = resources
        .map(|document| gantry_proto::decode(document, kind::RESOURCES))
        .transpose()?;
    let restart = request.restart.as_ref();
    let restart = restart
        .map(|document| gantry_proto::decode(document, kind::RESTART_POLICY))
        .transpose()?;
    let changes = ContainerUpdate {
        resources,
        restart: restart.map(|policy| (policy, request.unless_stopped)),
    };
    let container = service.engine.update(&request.container, changes).await?;
    Ok(document(&container))
}

pub(super) async fn list(service: &NodeService, request: &ListContainersRequest) -> Result<Documents, ApiError> {
    let filters = service.engine.filters(&request.filters)?;
    let mut containers = service.engine.list(request.all, &filters);
    if request.sizes {
        let written = super::files::written_bytes(service).await;
        for container in &mut containers {
            container.written = written.get(&container.id).copied().map(ByteSize);
        }
    }
    Ok(Documents {
        items: containers.iter().map(document).collect(),
        revision: 0,
    })
}

pub(super) fn inspect(service: &NodeService, container: &str) -> Result<Document, ApiError> {
    Ok(document(&service.engine.inspect(container)?))
}

pub(super) async fn prune(
    service: &NodeService,
    request: &PruneContainersRequest,
) -> Result<PruneContainersReply, ApiError> {
    let filters = service.engine.filters(&request.filters)?;
    let before = super::files::written_bytes(service).await;
    let removed = service.engine.prune(&filters).await?;
    let freed = removed.iter().filter_map(|id| before.get(id)).sum();
    Ok(PruneContainersReply {
        removed: removed.iter().map(ToString::to_string).collect(),
        freed_bytes: freed,
    })
}
