//! Image builds on this node: bridges a client's stream and the executor (`gantry-build`), which runs on its own
//! threads.
//!
//! **Invariant:** a build is cancelled when its client disconnects.

mod providers;
mod remote;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use futures::FutureExt;
use gantry_build::{Builder, BuilderConfig, Cancel};
use gantry_dialer::Dialer;
use gantry_env::{Env, System};
use gantry_image_store::{ImageError, Selector};
use gantry_model::build::{BuildEvent, BuildLimits, BuildOutputKind, BuildRequest, BuildResult};
use gantry_model::{ApiError, DurationMs, ImageReference, Name};
use gantry_proto::Convert;
use gantry_proto::api::{
    self, BuildInput, BuildOutput, PruneImagesReply, PruneImagesRequest, PushImageRequest, build_input, build_output,
};
use gantry_proto::internal::AdmitBuildRequest;
use gantry_proto::internal::session_client::SessionClient;
use gantry_rpc::keyed_limiter::{KeyedLimiter, KeyedPermit};
use gantry_rpc::status::{from_error, to_error};
use gantry_rpc::task::{self, JoinSetExt};
use gantry_rpc::{Idempotency, ServerPool, WithLimits};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::registry::Registries;
use super::signatures::ImageAdmission;
use super::{NodeService, ResponseStream, STREAM_BUFFER, first_message, no_start};
use crate::drivers::containers::Containers;
use crate::drivers::images::{NodeImages, wire_info};
use crate::engine::Engine;
use crate::host::blocking;
use providers::{BaseImageProvider, LocalNetworks, NodeUserRanges};
use remote::RemoteClient;

/// Time for a server to admit a build, which includes an election.
const ADMISSION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// How often a build compares its limits with the node's assignments.
const REVOCATION_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);

/// Maximum number of builds of one namespace that run on a node at a time. Each holds threads, and can hold workers.
const NAMESPACE_BUILDS_MAX: usize = 4;

/// Returns the limiter for the builds of a node.
pub(crate) fn limiter() -> Arc<KeyedLimiter> {
    Arc::new(KeyedLimiter::per_key(NAMESPACE_BUILDS_MAX))
}

/// The agent's dependencies of the build executor.
pub(crate) struct BuilderDeps<'a> {
    pub(crate) data_dir: &'a Path,
    pub(crate) run_dir: &'a Path,
    pub(crate) containers: &'a Containers,
    pub(crate) images: &'a NodeImages,
    pub(crate) registries: &'a Registries,
    /// The limit on processes and threads of a `RUN` step.
    pub(crate) pids_limit: u32,
    /// Opens the connections of `ADD`.
    pub(crate) dialer: Dialer,
    /// Provides the network for `RUN` steps.
    pub(crate) engine: &'a Engine,
}

/// Opens the node's executor.
pub(crate) async fn builder(deps: BuilderDeps<'_>) -> Result<Arc<Builder>, ApiError> {
    let (shim, layout, cgroup_parent) = deps.containers.launcher();
    let config = BuilderConfig {
        dir: deps.data_dir.join("build"),
        run_dir: deps.run_dir.to_path_buf(),
        store: Arc::clone(deps.images.store()),
        images: Arc::new(BaseImageProvider::new(deps.images.clone(), deps.registries.clone())),
        networks: Arc::new(LocalNetworks::new(deps.engine, deps.dialer.clone())),
        user_ranges: Arc::new(NodeUserRanges(deps.containers.clone())),
        dialer: deps.dialer,
        env: Arc::new(System),
        layout,
        cgroup_parent,
        shim,
        parallelism: None,
        pids_limit: deps.pids_limit,
    };
    let opened = blocking(move || Builder::open(config)).await;
    opened
        .map(Arc::new)
        .map_err(|error| error.into_api_error("build cache"))
}

/// Runs the build requested by the first message.
pub(super) async fn open(
    service: &NodeService,
    mut input: Streaming<BuildInput>,
) -> Result<ResponseStream<BuildOutput>, ApiError> {
    let Some(build_input::Input::Start(start)) = first_message(&mut input, "build").await?.input else {
        return Err(no_start("build"));
    };
    let mut request = BuildRequest::from_proto(start)?;
    request.is_local = service.registries.is_for_root();
    if let Some(namespace) = request.namespace() {
        request.limits = admit(&service.diagnostics.servers, &namespace).await?;
    }
    let cancel = Cancel::new().map_err(|error| error.into_api_error("build"))?;
    let (output, responses) = mpsc::channel(STREAM_BUFFER);
    let contents = service.builder.contents(&request);
    let remote = RemoteClient::new(&request, output.clone(), contents, cancel.clone())?;
    let service = service.clone();
    task::spawn(async move {
        // Its task keeps the response stream open while the client can send, so it must end with the build, even on a panic.
        let mut receiving = JoinSet::new();
        let last = match wait_for_turn(&service, &request, &remote).await {
            Ok(_turn) => {
                receiving.spawn_boxed(Arc::clone(&remote).receive(input));
                build(&service, request, &remote, &cancel).await
            }
            Err(error) => Err(error),
        };
        // The client may have disconnected.
        drop(output.send(last.map_err(|error| from_error(&error))).await);
        receiving.abort_all();
    });
    Ok(ReceiverStream::new(responses))
}

/// Waits until the build's namespace may run another build, and shows that as a step. A build for no namespace needs no turn.
async fn wait_for_turn(
    service: &NodeService,
    request: &BuildRequest,
    remote: &RemoteClient,
) -> Result<Option<KeyedPermit>, ApiError> {
    let Some(namespace) = request.namespace() else {
        return Ok(None);
    };
    let builds = &service.builds;
    if let Some(turn) = builds.acquire(namespace.as_str()).now_or_never() {
        return Ok(Some(turn));
    }
    let id = remote.next_step_id();
    let title = format!("waiting: namespace {namespace} already runs {NAMESPACE_BUILDS_MAX} builds on this node");
    remote.emit(BuildEvent::Step { id, title, line: None }).await;
    remote.emit(BuildEvent::Started { id, at: System.now() }).await;
    let turn = tokio::select! {
        turn = builds.acquire(namespace.as_str()) => turn,
        () = interrupted(service, remote) => return Err(ApiError::unavailable("build", "it was cancelled")),
        error = revoked(service, request) => return Err(error),
    };
    let at = System.now();
    remote.emit(BuildEvent::Done { id, at, cached: false }).await;
    Ok(Some(turn))
}

/// Asks a server whether this node may build for a namespace, and within which limits.
async fn admit(servers: &ServerPool, namespace: &Name) -> Result<BuildLimits, ApiError> {
    let call = |channel: Channel| {
        let request = AdmitBuildRequest {
            namespace: namespace.to_string(),
        };
        async move {
            let mut client = SessionClient::new(channel).with_limits();
            let response = tokio::time::timeout(ADMISSION_TIMEOUT, client.admit_build(request)).await;
            response.unwrap_or_else(|_| Err(Status::unavailable("no response in time")))
        }
    };
    let limits = servers.call(Idempotency::Idempotent, call).await?;
    Ok(BuildLimits::from_proto(limits)?)
}

async fn build(
    service: &NodeService,
    request: BuildRequest,
    remote: &Arc<RemoteClient>,
    cancel: &Cancel,
) -> Result<BuildOutput, ApiError> {
    if let Some(admission) = ImageAdmission::of_build(service, &request) {
        remote.admission.get_or_init(|| admission);
    }
    let builder = Arc::clone(&service.builder);
    let client = Arc::clone(remote);
    let cancelled = cancel.clone();
    let build = Arc::new(request.clone());
    let running = blocking(move || builder.build(&build, client, &cancelled));
    tokio::pin!(running);
    let mut result = tokio::select! {
        result = &mut running => result,
        () = interrupted(service, remote) => {
            cancel.set();
            running.await
        }
        error = revoked(service, &request) => {
            // A client reports the first failed step, which would otherwise be a cancelled one.
            report_failure(remote, "check the namespace's limits", &error).await;
            cancel.set();
            drop(running.await);
            Err(error)
        }
    }?;
    if request.output == BuildOutputKind::Image {
        publish(service, &mut result).await;
        if let Some(admission) = remote.admission.get()
            && let Err(error) = admission.record_build(&request, &result).await
        {
            let message = format!("signature rules do not trust this build: {}", error.reason);
            remote
                .emit(BuildEvent::Warning {
                    rule: String::new(),
                    message,
                    line: 0,
                })
                .await;
        }
        if request.push {
            result.pushed_digest = push(service, &request, &result.references, ("pushing", remote)).await?;
        }
    }
    if !result.caches.is_empty() {
        push(service, &request, &result.caches, ("exporting cache to", remote)).await?;
        remove_caches(service, &result).await;
    }
    Ok(BuildOutput {
        output: Some(build_output::Output::Result(result.to_proto())),
    })
}

/// Resolves if the build's namespace is isolated, or loses this node or an address, since a running step cannot be confined further.
async fn revoked(service: &NodeService, request: &BuildRequest) -> ApiError {
    let Some(namespace) = request.namespace() else {
        return std::future::pending().await;
    };
    let mut checked = request.limits.isolation.clone();
    loop {
        tokio::time::sleep(REVOCATION_INTERVAL).await;
        let known = service.shared.cluster_view.load().isolation(&namespace).cloned();
        if known == checked && !service.shared.cluster_view.load().is_reserved_for_others(&namespace) {
            continue;
        }
        // The assignments may be older than the build's admission, so a server decides.
        match admit(&service.diagnostics.servers, &namespace).await {
            Ok(limits) if !is_stricter(&limits, &request.limits) => checked = known,
            Ok(_) => {
                let reason = "its isolation has changed during the build";
                return ApiError::conflict(format!("namespace {namespace}"), reason).hint("build again");
            }
            Err(error) => return error,
        }
    }
}

/// Returns whether the isolation of `new` forbids something that a build with `old` may do.
fn is_stricter(new: &BuildLimits, old: &BuildLimits) -> bool {
    match (&new.isolation, &old.isolation) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(new), Some(old)) => old
            .allowed_addresses
            .iter()
            .any(|range| !new.allowed_addresses.contains(range)),
    }
}

/// Sends a step that has failed at once.
async fn report_failure(remote: &RemoteClient, title: &str, error: &ApiError) {
    let id = remote.next_step_id();
    let at = System.now();
    let title = title.to_string();
    remote.emit(BuildEvent::Step { id, title, line: None }).await;
    remote.emit(BuildEvent::Started { id, at }).await;
    let reason = format!("{} {}", error.object, error.reason);
    let exit_code = None;
    remote
        .emit(BuildEvent::Failed {
            id,
            at,
            reason,
            exit_code,
        })
        .await;
}

/// Resolves when the client disconnects or the agent shuts down.
async fn interrupted(service: &NodeService, remote: &RemoteClient) {
    tokio::select! {
        () = remote.disconnected() => {}
        () = service.shutdown.cancelled() => {}
    }
}

/// Reports the built image to the cluster. Of several platforms, the one that has the image's names on this node is listed first.
async fn publish(service: &NodeService, result: &mut BuildResult) {
    service.images.refresh();
    let digest = result.digest.parse();
    let info = service
        .images
        .with_store(move |store| store.info(digest.ok()?).ok())
        .await;
    if let Some(info) = info {
        let named = info.digest.to_string();
        result.images.sort_by_key(|digest| *digest != named);
        service.images.record(vec![wire_info(&info)]).await;
    }
}

/// Removes the cache images that were pushed. Their layers are retained by the cache records of the steps.
async fn remove_caches(service: &NodeService, result: &BuildResult) {
    let caches = result
        .caches
        .iter()
        .filter_map(|cache| cache.parse::<ImageReference>().ok()?.digest());
    let caches: Vec<_> = caches.collect();
    let removed = service.images.with_store(move |store| {
        for cache in caches {
            if store.info(cache).is_ok_and(|info| info.references.is_empty()) {
                store.remove(&Selector::Digest(cache), &BTreeSet::new())?;
            }
        }
        Ok::<_, ImageError>(())
    });
    if let Err(error) = removed.await {
        tracing::warn!(%error, "failed to remove the image of a build cache");
    }
    service.images.refresh();
}

/// Pushes images to their registries, each as a build step. Returns the registry digest of the first image.
async fn push(
    service: &NodeService,
    request: &BuildRequest,
    references: &[String],
    (action, remote): (&str, &RemoteClient),
) -> Result<Option<String>, ApiError> {
    let mut digest = None;
    for reference in references {
        let id = remote.next_step_id();
        let name = reference.split('@').next().unwrap_or(reference);
        let title = format!("{action} {name}");
        remote.emit(BuildEvent::Step { id, title, line: None }).await;
        remote.emit(BuildEvent::Started { id, at: System.now() }).await;
        let pushed = push_one(service, reference, request, (id, remote)).await;
        let at = System.now();
        let event = match &pushed {
            Ok(_) => BuildEvent::Done { id, at, cached: false },
            Err(error) => BuildEvent::Failed {
                id,
                at,
                reason: error.to_string(),
                exit_code: None,
            },
        };
        remote.emit(event).await;
        digest = digest.or(pushed?);
    }
    Ok(digest)
}

async fn push_one(
    service: &NodeService,
    reference: &str,
    build: &BuildRequest,
    (id, remote): (u32, &RemoteClient),
) -> Result<Option<String>, ApiError> {
    let request = PushImageRequest {
        reference: reference.to_string(),
        registry_auth: build.registry_auth.to_proto(),
        ..PushImageRequest::default()
    };
    let mut steps = service.registries.push(request)?;
    let mut digest = None;
    while let Some(step) = steps.next().await {
        let step = step.map_err(|status: Status| to_error(&status, &format!("image {reference}")))?;
        if let Some(result) = &step.result {
            digest = result.images.first().map(|image| image.digest.clone());
        } else {
            let what = format!("{} {}", step.phase, step.what);
            let current = step.current;
            let total = step.total;
            remote
                .emit(BuildEvent::Progress {
                    id,
                    what,
                    current,
                    total,
                })
                .await;
        }
    }
    Ok(digest)
}

/// Removes build cache.
pub(super) async fn prune(service: &NodeService, request: PruneImagesRequest) -> Result<PruneImagesReply, ApiError> {
    if let Some(filter) = request.filters.first() {
        return Err(
            ApiError::invalid("build cache", format!("unsupported filter '{filter}'")).hint("omit the filters"),
        );
    }
    let builder = Arc::clone(&service.builder);
    let unused_for = match (request.all, request.unused_for_ms) {
        (true, _) => DurationMs(0),
        // Without an explicit age, keep what recent builds used.
        (false, 0) => DurationMs::secs(DEFAULT_UNUSED_S),
        (false, ms) => DurationMs(ms),
    };
    // Removing the entry of a layer that an image has would free nothing.
    let kept = if request.all {
        BTreeSet::new()
    } else {
        service.images.store().image_layers()
    };
    let pruned = blocking(move || builder.prune_except(&kept, unused_for, request.dry_run)).await;
    let pruned = pruned.map_err(|error| error.into_api_error("build cache"))?;
    Ok(api::PruneImagesReply {
        untagged: Vec::new(),
        deleted: pruned.removed,
        freed_bytes: pruned.freed,
    })
}

/// Default age of unused cache to prune: two days, as in BuildKit's garbage collector.
const DEFAULT_UNUSED_S: u64 = 48 * 3600;

/// Returns the IDs of the SSH agents that a request forwards (`default` or `ID=PATH`).
fn ssh_ids(request: &BuildRequest) -> BTreeSet<String> {
    let ids = request
        .spec
        .ssh
        .iter()
        .map(|entry| entry.split('=').next().unwrap_or(entry));
    ids.map(str::to_string).collect()
}
