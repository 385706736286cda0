//! RPC handlers to create, start, stop, list and remove containers.

use std::collections::BTreeMap;
use std::path::Path;

use gantry_docker::filter::ContainerFilters;
use gantry_image_store::Selector;
use gantry_lifecycle::StopOptions;
use gantry_model::container::{Container, ContainerPaths, NetworkMembership, NetworkMode, RunSpec};
use gantry_model::spec::{NamespaceMode, Resources, RestartPolicy};
use gantry_model::{ApiError, ByteSize, Digest, DurationMs, ErrorCode, Subject, signal};
use gantry_proto::Convert;
use gantry_proto::api::wait_container_request::Until as WireUntil;
use gantry_proto::api::{
    self, ConnectNetworkRequest, CreateContainerRequest, DisconnectNetworkRequest, KillContainerRequest,
    ListContainersReply, ListContainersRequest, LocalImage, PruneContainersReply, PruneContainersRequest,
    StopContainerRequest, UpdateContainerRequest, WaitContainerReply, WaitContainerRequest,
};
use gantry_rpc::status::from_error;
use gantry_rpc::task;
use nix::libc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::super::{NodeService, ResponseStream};
use super::{ensure_image, replicas};
use crate::engine::WaitCondition;
use crate::engine::command::{ContainerUpdate, Stop};
use crate::engine::links;
use crate::host::blocking;

/// Decodes the spec of a request.
pub(super) fn spec(spec: Option<api::RunSpec>) -> Result<RunSpec, ApiError> {
    let missing = || ApiError::invalid("container", "missing spec");
    Ok(RunSpec::from_proto(spec.ok_or_else(missing)?)?)
}

pub(super) async fn create(service: &NodeService, request: CreateContainerRequest) -> Result<Container, ApiError> {
    let mut spec = ensure_image::pin_image_id(service, spec(request.spec)?);
    super::networks::resolve(service, &mut spec).await;
    if spec.shares_cgroup_v1_namespace && !service.standalone.launcher().1.is_v2() {
        spec.container.cgroup = NamespaceMode::Host.into();
    }
    let is_local = ensure_image::is_local(service, &spec);
    let image = ensure_image::image(service, &spec, &request.registry_auth, None).await?;
    ensure_image::pin_mounted_images(service, &mut spec, &request.registry_auth).await?;
    let mut container = if request.start {
        service.engine.run(spec, image).await?
    } else {
        let image_volumes = image.config.volumes.clone();
        let (_, entry) = service.engine.create(spec, image).await?;
        let record = entry.record();
        if record.spec.docker_config.is_some()
            && let Err(error) = super::volumes::create_for(service, &record, &image_volumes).await
        {
            service.engine.remove(&record.id.to_string(), true, true).await?;
            return Err(error);
        }
        service.engine.to_container(&entry)
    };
    container.image_pulled = !is_local;
    Ok(container)
}

pub(super) async fn start(service: &NodeService, container: &str) -> Result<Container, ApiError> {
    if replicas::is_qualified(container) {
        return replicas::start(service, container).await;
    }
    let (id, entry) = service.engine.find(container)?;
    let unchanged = entry.record().lifecycle.machine().is_running();
    service.engine.start(id, &entry, None).await?;
    Ok(Container {
        unchanged,
        ..service.engine.to_container(&entry)
    })
}

fn parse_signal(text: &str) -> Result<i32, ApiError> {
    signal::number(text).ok_or_else(|| {
        ApiError::invalid(format!("signal '{text}'"), "unknown signal").hint("use a name such as SIGTERM, or a number")
    })
}

pub(super) async fn stop(
    service: &NodeService,
    request: &StopContainerRequest,
    then_start: bool,
) -> Result<Container, ApiError> {
    let signal = match request.signal.as_str() {
        "" => None,
        text => Some(parse_signal(text)?),
    };
    let grace = request.grace_ms.map(DurationMs);
    if replicas::is_qualified(&request.container) {
        let options = StopOptions { grace, signal };
        return match then_start {
            true => replicas::restart(service, &request.container, options).await,
            false => replicas::stop(service, &request.container, options).await,
        };
    }
    service
        .engine
        .stop(&request.container, Stop { grace, signal }, then_start)
        .await
}

pub(super) async fn kill(service: &NodeService, request: &KillContainerRequest) -> Result<Container, ApiError> {
    let signal = match request.signal.as_str() {
        "" => libc::SIGKILL,
        text => parse_signal(text)?,
    };
    match replicas::is_qualified(&request.container) {
        true => replicas::signal(service, &request.container, signal).await,
        false => service.engine.kill(&request.container, signal).await,
    }
}

/// Describes a container. As in Docker, it counts as OOM killed if any of its processes was, even while it runs.
pub(super) async fn inspect(service: &NodeService, name: &str) -> Result<Container, ApiError> {
    let mut container = service.inspect(name)?;
    describe(service, &mut container).await;
    add_image_settings(service, &mut container).await;
    if container.service.is_none() {
        links::use_names(service.engine.context(), &mut container.spec.links);
        container.paths = paths(service, &container).await;
        if container.state.pid.is_some() {
            container.exec_instances = service.execs.unfinished(container.id);
        }
    }
    if container.service.is_some() && container.state.pid.is_some() {
        let containers = service.containers.clone();
        let id = container.id;
        let stats = blocking(move || containers.supervised(id)?.stats().ok()).await;
        container.state.oom_killed |= stats.is_some_and(|stats| stats.memory.oom_kills > 0);
    }
    Ok(container)
}

/// Adds what the node knows about the container's image, volumes and interfaces.
async fn describe(service: &NodeService, container: &mut Container) {
    let digest = container.image_digest.parse().ok();
    if let Some(info) = digest.and_then(|digest| service.images.store().info(digest).ok()) {
        container.image.id = info.config_digest.to_string();
        container.image.size = info.size;
    }
    let names = container
        .spec
        .container
        .mounts
        .iter()
        .filter_map(|mount| mount.kind.node_name());
    let paths = names.filter_map(|name| Some((name.to_string(), service.volumes.data_path(name)?)));
    container.volume_paths = paths.collect();
    container.anonymous_volumes = service.shared.drivers.volumes.anonymous(container.id);
    container.interfaces = service.engine.interfaces(container.id).await;
}

async fn paths(service: &NodeService, container: &Container) -> ContainerPaths {
    let bundle = service.standalone.bundle(container.id);
    let images = service.images.clone();
    let digest = container.image_digest.parse().ok();
    let pid = container.state.pid;
    let has_network = !matches!(container.spec.network, NetworkMode::Container(_));
    blocking(move || {
        let text = |path: &Path| path.display().to_string();
        // The runtime numbers the files in the order in which the engine passes them.
        let file = |index: &str| Some(bundle.join("files").join(index)).filter(|path| path.exists());
        let [hostname, hosts, resolv_conf] =
            ["0", "1", "2"].map(|index| file(index).as_deref().map(text).unwrap_or_default());
        let of_process = |name: &str| pid.map(|pid| format!("/proc/{pid}/{name}")).unwrap_or_default();
        let layers = digest.and_then(|digest| images.store().layer_dirs(digest).ok());
        let layers: Vec<String> = layers.iter().flatten().map(|layer| text(layer)).collect();
        ContainerPaths {
            hostname,
            hosts,
            resolv_conf,
            network_namespace: if has_network {
                of_process("ns/net")
            } else {
                String::new()
            },
            root: of_process("root"),
            lower_dirs: layers.join(":"),
            upper_dir: text(&bundle.join("upper")),
            work_dir: text(&bundle.join("work")),
        }
    })
    .await
}

async fn add_image_settings(service: &NodeService, container: &mut Container) {
    let images = service.images.clone();
    let digest = container.image_digest.parse().ok();
    let Some(config) = blocking(move || images.store().config(digest?).ok()).await else {
        return;
    };
    let image = &mut container.image;
    image.environment = config.env;
    image.entrypoint = config.entrypoint;
    image.command = config.cmd;
    image.user = config.user;
    image.working_dir = config.working_dir;
    image.volumes = config.volumes;
    image.healthcheck = config.healthcheck;
    image.stop_signal = config.stop_signal;
}

/// Freezes or thaws a container.
pub(super) async fn pause(service: &NodeService, container: &str, is_paused: bool) -> Result<Container, ApiError> {
    match replicas::is_qualified(container) {
        true => replicas::pause(service, container, is_paused).await,
        false => service.engine.freeze(container, is_paused).await,
    }
}

pub(super) fn wait(
    service: &NodeService,
    request: &WaitContainerRequest,
) -> Result<ResponseStream<WaitContainerReply>, ApiError> {
    let until = match request.until() {
        WireUntil::Unspecified | WireUntil::NotRunning => WaitCondition::NotRunning,
        WireUntil::NextExit => WaitCondition::NextExit,
        WireUntil::Removed => WaitCondition::Removed,
        WireUntil::Healthy => WaitCondition::Healthy,
    };
    let waiting = service.engine.wait(&request.container, until)?;
    let (sender, responses) = mpsc::channel(1);
    task::spawn(async move {
        let state = tokio::select! {
            state = waiting => state,
            () = sender.closed() => return,
        };
        let reply = state.map(|state| WaitContainerReply {
            exit_code: state.exit_code.unwrap_or(0),
            error: state.error,
        });
        // The client may have disconnected.
        drop(sender.send(reply.map_err(|error| from_error(&error))).await);
    });
    Ok(ReceiverStream::new(responses))
}

pub(super) async fn connect(service: &NodeService, request: ConnectNetworkRequest) -> Result<Container, ApiError> {
    let joined = NetworkMembership::from_proto(request.membership)?;
    service.engine.connect(&request.container, joined).await
}

pub(super) async fn disconnect(
    service: &NodeService,
    request: DisconnectNetworkRequest,
) -> Result<Container, ApiError> {
    match service.engine.disconnect(&request.container, request.network).await {
        Err(error) if request.force && error.code == ErrorCode::NotFound => service.inspect(&request.container),
        disconnected => disconnected,
    }
}

pub(super) async fn update(service: &NodeService, request: &UpdateContainerRequest) -> Result<Container, ApiError> {
    let resources = Option::<Resources>::from_proto(request.resources.clone())?;
    let restart = request.restart.map(RestartPolicy::from_proto).transpose()?;
    let changes = ContainerUpdate {
        resources,
        restart: restart.map(|policy| (policy, request.unless_stopped)),
        docker_config: request.docker_config.clone(),
        removes_cpu_limit: request.removes_cpu_limit,
        removed_link: request.removed_link.clone(),
    };
    service.engine.update(&request.container, changes).await
}

pub(super) async fn list(
    service: &NodeService,
    request: &ListContainersRequest,
) -> Result<ListContainersReply, ApiError> {
    let filters = filters(service, &request.filters).await?;
    let mut containers = service.engine.list();
    if filters.has("volume") {
        for container in &mut containers {
            container.anonymous_volumes = service.shared.drivers.volumes.anonymous(container.id);
        }
    }
    // Only on the network `bridge` does a link name its target by ID.
    let mut link_names: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for container in &containers {
        for link in &container.spec.links {
            let name = format!("{}/{}", container.name, link.alias);
            link_names.entry(link.container.clone()).or_default().push(name);
        }
    }
    let mut containers = filters.select(containers, request.all);
    for container in &mut containers {
        container.link_names = link_names.remove(&container.id.to_string()).unwrap_or_default();
        describe(service, container).await;
    }
    if request.sizes {
        let written = super::files::written_bytes(service).await;
        for container in &mut containers {
            container.written = written.get(&container.id).copied().map(ByteSize);
        }
    }
    Ok(ListContainersReply {
        items: containers.to_proto(),
    })
}

pub(super) async fn prune(
    service: &NodeService,
    request: &PruneContainersRequest,
) -> Result<PruneContainersReply, ApiError> {
    let filters = filters(service, &request.filters).await?;
    let before = super::files::written_bytes(service).await;
    let removed = service.engine.prune(&filters).await?;
    let freed = removed
        .iter()
        .filter_map(|id| before.get(id))
        .copied()
        .fold(0, u64::saturating_add);
    service.engine.context().journal.emit_prune(Subject::Container, freed);
    Ok(PruneContainersReply {
        removed: removed.iter().map(ToString::to_string).collect(),
        freed_bytes: freed,
    })
}

async fn filters(service: &NodeService, requested: &[String]) -> Result<ContainerFilters, ApiError> {
    let mut texts = Vec::new();
    for text in requested {
        // A container records the manifest of its image, whichever name or ID it was created with.
        let Some(digest) = text
            .strip_prefix("ancestor=")
            .and_then(|image| manifest_of(service, image))
        else {
            texts.push(text.clone());
            continue;
        };
        let images = super::images::list(service).await?.items;
        let derived = descendants(&images, &digest.to_string());
        texts.push(format!("ancestor={digest}"));
        texts.extend(derived.iter().map(|image| format!("ancestor={}", image.digest)));
    }
    let created_at = |name: &str| service.inspect(name).map(|found| found.created_at);
    ContainerFilters::parse(&texts, service.shared.clock.now(), created_at)
}

fn manifest_of(service: &NodeService, image: &str) -> Option<Digest> {
    let store = service.images.store();
    match store.find(image).ok()? {
        Selector::Digest(digest) => Some(digest),
        Selector::Reference(reference) => store.resolve(&reference),
    }
}

/// Returns the image with this manifest, and those that have it as their parent, directly or not.
fn descendants<'a>(images: &'a [LocalImage], manifest: &str) -> Vec<&'a LocalImage> {
    let (mut found, mut others): (Vec<_>, Vec<_>) = images.iter().partition(|image| image.digest == manifest);
    let mut next = 0;
    while let Some(parent) = found.get(next).copied() {
        found.extend(others.extract_if(.., |image| image.parent == parent.config_digest));
        next += 1;
    }
    found
}
