//! The `gantry.internal.v1.NodeAgent` and `gantry.api.v1.Engine` gRPC services. Users call `Engine` through a server
//! or as root over the local socket; servers and other agents call `NodeAgent`.
//!
//! **Invariant:** every RPC lists the roles that may call it. Servers act on behalf of users they have already
//! authorized.

mod blob_source;
mod blobs;
pub(crate) mod build;
mod chunks;
mod diagnostics;
pub(crate) mod docker;
mod engine;
mod exec;
mod image_users;
pub(crate) mod local;
mod log_search;
mod logs;
pub(crate) mod names;
mod pool_overlaps;
mod port_forward;
pub(crate) mod registry;
mod replica_view;
mod scaling;
mod signatures;
mod streams;
pub(crate) mod upgrade;

use std::sync::Arc;

use gantry_model::object::{NodeCondition, Role};
use gantry_model::spec::Resources;
use gantry_model::{ApiError, ImageReference, ReplicaId, Timestamp};
use gantry_proto::api::{
    Chunk, Empty, ExecInput, ExecOutput, ExportImageRequest, ImageInfo, ImportImageChunk, ImportImageReply, LogRecord,
    LogsRequest, MeasuredNode, MemberReport, PortForwardInput, PortForwardOutput, PurgeLogsReply, RemoveImageReply,
    RemoveImageRequest,
};
use gantry_proto::internal::node_agent_server::NodeAgent;
use gantry_proto::internal::{
    AnnounceStopReply, AnnounceStopRequest, BackUpVolumeReply, BackUpVolumeRequest, CancelBackupRequest,
    CheckBackupsRequest, CheckIsolationReply, CountClientsReply, CountClientsRequest, DescribeMoveReply,
    DescribeMoveRequest, FetchManifestRequest, FreezeVolumesRequest, GetBlobRequest, HashBlobReply, HealthSigns,
    ListTagsReply, MakeDeltaReply, MakeDeltaRequest, MulticastUse, MulticastUseRequest, PeakUsage, PeakUsageRequest,
    PinImageRequest, PrepareRestoreRequest, PullVolumeRequest, PutManifestRequest, ReadMetricReply, ReadMetricRequest,
    RenameVolumeRequest, RequestSums, ResolveTagReply, RetainBlobRequest, SearchLogsRequest, SnapshotList, UploadPiece,
    UploadReply, UploadRequest, UsageQuery, UsageSums, VolumeRepository,
};
use gantry_rpc::keyed_limiter::KeyedLimiter;
use gantry_rpc::require;
use gantry_rpc::status::{from_error, to_error};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::data_dir::Record;
use crate::drivers::containers::Containers;
use crate::drivers::images::NodeImages;
use crate::drivers::volumes::LocalVolumes;
use crate::engine::{ContainerHandle, Engine};
use crate::host::{blocking, faults};
use crate::limits::{GC_INTERVAL, GC_RETRY, LAYER_CHECK_INTERVAL, LOG_EXPIRY_INTERVAL};
use crate::node::context::Shared;
use crate::usage::Recorder;
use crate::volume_moves::Moves;
pub(crate) use blob_source::TransferLimiter;
pub(crate) use diagnostics::Diagnostics;
use registry::Registries;

/// Number of messages buffered per stream.
const STREAM_BUFFER: usize = 16;

/// Maximum length of an event's action, which may hold a command line.
const ACTION_BYTES_MAX: usize = 1024;

/// A stream of responses.
type ResponseStream<T> = ReceiverStream<Result<T, Status>>;

/// The sending end of a [`ResponseStream`].
type Sender<T> = mpsc::Sender<Result<T, Status>>;

/// Implements the node's gRPC services.
#[derive(Clone)]
pub(crate) struct NodeService {
    pub(crate) shared: Arc<Shared>,
    /// The runtime driver for replicas.
    pub(crate) containers: Containers,
    /// The engine for standalone containers.
    pub(crate) engine: Engine,
    /// The runtime driver for standalone containers.
    pub(crate) standalone: Containers,
    pub(crate) moves: Moves,
    pub(crate) volumes: LocalVolumes,
    pub(crate) images: NodeImages,
    pub(crate) registries: Registries,
    /// Limits concurrent blob transfers.
    pub(crate) readers: TransferLimiter,
    /// Limits the forwarded connections.
    pub(crate) forwarded: Arc<KeyedLimiter>,
    /// Limits the searches in logs.
    pub(crate) searches: Arc<KeyedLimiter>,
    /// Limits the copies into and out of replicas.
    pub(crate) copies: Arc<KeyedLimiter>,
    pub(crate) execs: exec::instances::Instances,
    /// The image builder.
    pub(crate) builder: Arc<gantry_build::Builder>,
    /// Limits the running builds of each namespace.
    pub(crate) builds: Arc<KeyedLimiter>,
    pub(crate) diagnostics: Diagnostics,
    pub(crate) usage: Arc<Recorder>,
    /// The node name.
    pub(crate) node: String,
    /// The address that the node advertises.
    pub(crate) address: Option<std::net::IpAddr>,
    /// Cancels streams that would otherwise never finish.
    pub(crate) shutdown: CancellationToken,
}

/// A running or exited container on this node: part of a replica, or standalone.
pub(crate) struct Target {
    pub(crate) id: ReplicaId,
    /// Human-readable name.
    pub(crate) name: String,
    pub(crate) containers: Containers,
    /// `None` for a standalone container.
    pub(crate) namespace: Option<gantry_model::Name>,
    /// Where the history finds its log; `None` for a standalone container.
    pub(crate) log: Option<gantry_history::LogDirectory>,
    /// PID of its init process, while running.
    pub(crate) pid: Option<u32>,
    /// Whether a user has frozen it.
    pub(crate) is_paused: bool,
    /// Its resource limits.
    pub(crate) resources: Resources,
    /// Returns whether it may still produce output. For a standalone container, as in Docker, that ends with its next exit.
    pub(crate) is_active: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Target {
    /// Returns the helpers that copy its files.
    fn helpers(&self) -> gantry_helper::Helpers {
        self.containers.helpers().for_namespace(self.namespace.clone())
    }

    fn check_running(&self) -> Result<(), ApiError> {
        let stopped = || ApiError::conflict(format!("container {}", self.name), "is not running");
        self.pid.map(drop).ok_or_else(stopped)
    }
}

impl NodeService {
    /// Resolves a standalone container by name, ID or ID prefix, or a local replica by ID, `NAMESPACE/ID` or name.
    /// `NAMESPACE/ID/CONTAINER` selects one of a replica's containers.
    pub(crate) async fn target(&self, text: &str) -> Result<Target, ApiError> {
        if let (replica, Some(container)) = split_container(text) {
            return self.replica(replica, Some(container)).await;
        }
        match self.engine.try_find(text)? {
            Some((id, entry)) => Ok(self.standalone(id, entry)),
            None => self.replica(text, None).await,
        }
    }

    /// Like `target`, but selects the replica's container named `container`, unless that is empty.
    pub(crate) async fn container_of(&self, text: &str, container: &str) -> Result<Target, ApiError> {
        match container {
            "" => self.target(text).await,
            name => self.replica(text, Some(name)).await,
        }
    }

    fn standalone(&self, id: ReplicaId, entry: ContainerHandle) -> Target {
        let record = entry.record();
        let exits = record.lifecycle.exits;
        Target {
            id,
            name: record.name.clone(),
            is_paused: record.lifecycle.machine().is_paused(),
            containers: self.standalone.clone(),
            namespace: None,
            log: None,
            pid: record.lifecycle.state.pid,
            resources: record.spec.resources.clone(),
            is_active: Box::new(move || {
                let view = entry.view.borrow();
                let lifecycle = &view.record.lifecycle;
                !view.is_removed && !lifecycle.is_stopped() && lifecycle.exits == exits
            }),
        }
    }

    /// Selects a container of a replica, by default its first.
    async fn replica(&self, text: &str, named: Option<&str>) -> Result<Target, ApiError> {
        let record = self.record(text).await?;
        let index = record.index_of(named)?;
        let (found, container_id) = record.container(index);
        let id = record.item.id;
        let shared = Arc::clone(&self.shared);
        Ok(Target {
            id: container_id,
            is_paused: record.machine.containers()[index].is_paused(),
            name: named.map_or_else(|| record.item.name(), |name| format!("{}/{name}", record.item.name())),
            containers: self.containers.clone(),
            namespace: Some(record.item.namespace.clone()),
            log: Some(self.shared.disk.log_directory(&record.item, &found.name)),
            // The record has only that of the first container, which is in the same network namespace.
            pid: record.machine.observed().pid.map(std::num::NonZeroU32::get),
            resources: found.resources.clone(),
            is_active: Box::new(move || shared.outbox.phase(id).is_some_and(|phase| !phase.is_terminal())),
        })
    }

    /// Emits an event of a standalone container. Replicas have none.
    fn emit(&self, container: ReplicaId, action: &str, attributes: &[(&str, String)]) {
        if let Ok(Some((_, entry))) = self.engine.try_find(&container.to_string()) {
            let attributes = attributes
                .iter()
                .map(|(name, value)| ((*name).to_string(), value.clone()));
            let journal = &self.engine.context().journal;
            let action = gantry_model::limits::truncate(action, ACTION_BYTES_MAX);
            journal.emit_container(&entry.record(), action, attributes.collect());
        }
    }

    async fn record(&self, text: &str) -> Result<Record, ApiError> {
        let wanted = text.to_string();
        let record = self.shared.on_disk(move |disk| disk.find_record(&wanted));
        record.await?.ok_or_else(|| {
            let reason = format!("not found on node {}", self.node);
            ApiError::not_found(format!("container or replica {text}"), reason)
        })
    }
}

/// Returns the namespace of `NAMESPACE/ID`, which is how every caller who lacks access to the node names a replica.
fn namespace_of(container: &str) -> Option<&str> {
    let (namespace, _) = container.split_once('/')?;
    Some(namespace).filter(|namespace| !namespace.is_empty())
}

/// Splits the container off `NAMESPACE/ID/CONTAINER`.
fn split_container(text: &str) -> (&str, Option<&str>) {
    match text.match_indices('/').nth(1) {
        Some((at, _)) => (&text[..at], Some(&text[at + 1..])),
        None => (text, None),
    }
}

/// Runs periodic maintenance until shutdown.
pub(crate) async fn run_maintenance(service: &NodeService, shutdown: &CancellationToken) {
    let mut expire_at = Timestamp(0);
    let mut collect_at = Timestamp(0);
    let mut unused_pod_logs = std::collections::BTreeSet::new();
    loop {
        let now = service.shared.clock.now();
        if expire_at <= now {
            expire_at = now.after(LOG_EXPIRY_INTERVAL);
            service.execs.expire(now);
            let logs = service.shared.disk.retained_logs();
            let conditions = service.shared.dynamic_info.borrow().conditions.clone();
            let now = service
                .shared
                .clock
                .history()
                .now_for(crate::data_dir::retained_logs::RETENTION);
            let has_disk_pressure = conditions.contains(&NodeCondition::DiskPressure);
            let dirs = service.shared.kubelet_dirs.clone();
            unused_pod_logs = blocking(move || {
                logs.expire(now, has_disk_pressure);
                let collected = dirs.collect(&mut unused_pod_logs, has_disk_pressure);
                faults::record("remove the directories of removed pods", &collected);
                // By itself, glibc returns only the end of its heap, which one long-lived allocation can pin.
                gantry_sys::memory::release_unused();
                unused_pod_logs
            })
            .await;
        }
        if collect_at <= now {
            collect_at = now.after(GC_INTERVAL);
            let collected = engine::images::collect(service).await;
            faults::record("garbage collect images", &collected);
            let expired = blobs::expire_uploads(service).await;
            faults::record("remove abandoned uploads", &expired);
            // The condition of the node ends only with a success.
            if collected.is_err() || expired.is_err() {
                collect_at = now.after(GC_RETRY);
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = service.shared.clock.sleep_until(Some(expire_at.min(collect_at))) => {}
        }
    }
}

/// Takes over the layers that 0.1.0 has left, and reports the damaged layers of the images that are in use. Never returns.
pub(crate) async fn monitor_layers(service: &NodeService) {
    const REMEDY: &str =
        "run `gantry image verify --repair`, and restart the containers and replicas that use the layer";
    loop {
        let sealed = seal_layers(service).await;
        faults::record("verify the layers that builds of 0.1.0 have left", &sealed);
        let checked = service.with_used_images(|store, used| {
            for (dir, finding) in store.damaged_layers(&used)? {
                faults::record_damage(&dir, &format!("{} is damaged: {finding}", dir.display()), REMEDY);
            }
            Ok(())
        });
        let checked = checked.await;
        faults::record("check the layers of images", &checked);
        let delay = if sealed.is_ok() && checked.is_ok() {
            LAYER_CHECK_INTERVAL
        } else {
            GC_INTERVAL
        };
        tokio::time::sleep(delay.to_std()).await;
    }
}

/// Seals one layer at a time, and deletes its old directory before the next, so that the disk needs room for only one.
async fn seal_layers(service: &NodeService) -> Result<(), ApiError> {
    let mut outcome = Ok(());
    for chain in service.images.store().unsealed_layers() {
        let sealed = service.images.with_store(move |store| store.seal_layer(chain)).await;
        let removed = engine::images::remove_retired_layers(service).await;
        outcome = outcome.and(sealed.map_err(ApiError::from)).and(removed);
    }
    outcome
}

/// Returns whether the request came from root over the local socket.
fn is_local<T>(request: &Request<T>) -> bool {
    request.extensions().get::<gantry_rpc::LocalRoot>().is_some()
}

/// Allows local root, and remote callers with one of `roles`.
fn authorize<T>(request: &Request<T>, roles: &[Role]) -> Result<(), Status> {
    if is_local(request) {
        return Ok(());
    }
    require(request, roles).map(drop)
}

fn respond<T>(outcome: Result<T, ApiError>) -> Result<Response<T>, Status> {
    outcome.map(Response::new).map_err(|error| from_error(&error))
}

/// Receives the first message of a request stream.
async fn first_message<M>(input: &mut Streaming<M>, object: &str) -> Result<M, ApiError> {
    let first = input.message().await.map_err(|status| to_error(&status, object))?;
    first.ok_or_else(|| no_start(object))
}

/// Returns the error for a request stream that begins with another message than its start.
fn no_start(object: &str) -> ApiError {
    ApiError::invalid(object, "expected a start message first")
}

fn parse_reference(text: &str) -> Result<ImageReference, ApiError> {
    text.parse::<ImageReference>()
        .map_err(|error| ApiError::invalid("image reference", error.to_string()))
}

#[tonic::async_trait]
impl NodeAgent for NodeService {
    type LogsStream = ResponseStream<LogRecord>;
    type SearchLogsStream = ResponseStream<LogRecord>;
    type ExecStream = ResponseStream<ExecOutput>;
    type PortForwardStream = ResponseStream<PortForwardOutput>;
    type GetBlobStream = ResponseStream<Chunk>;
    type ExportImageStream = ResponseStream<Chunk>;
    type PullVolumeStream = ResponseStream<Chunk>;
    type FreezeVolumesStream = ResponseStream<Empty>;

    async fn logs(&self, request: Request<LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(logs::open(self, request.into_inner()).await)
    }

    async fn search_logs(&self, request: Request<SearchLogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(log_search::open(self, request.into_inner()).await)
    }

    async fn purge_logs(&self, request: Request<SearchLogsRequest>) -> Result<Response<PurgeLogsReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(log_search::purge(self, request.into_inner()).await)
    }

    async fn exec(&self, request: Request<Streaming<ExecInput>>) -> Result<Response<Self::ExecStream>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(exec::open(self, request.into_inner()).await)
    }

    async fn port_forward(
        &self,
        request: Request<Streaming<PortForwardInput>>,
    ) -> Result<Response<Self::PortForwardStream>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(port_forward::open(self, request.into_inner()).await)
    }

    async fn fetch_manifest(&self, request: Request<FetchManifestRequest>) -> Result<Response<Chunk>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(self.registries.fetch_manifest(request.get_ref()).await)
    }

    async fn resolve_tag(&self, request: Request<FetchManifestRequest>) -> Result<Response<ResolveTagReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(self.registries.resolve_tag(request.get_ref()).await)
    }

    async fn list_tags(&self, request: Request<FetchManifestRequest>) -> Result<Response<ListTagsReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(self.registries.list_tags(request.get_ref()).await)
    }

    async fn get_blob(&self, request: Request<GetBlobRequest>) -> Result<Response<Self::GetBlobStream>, Status> {
        authorize(&request, &[Role::Agent, Role::Server])?;
        respond(blob_source::get(self, &request).await)
    }

    async fn hash_blob(&self, request: Request<GetBlobRequest>) -> Result<Response<HashBlobReply>, Status> {
        authorize(&request, &[Role::Agent])?;
        respond(blob_source::hash(self, &request).await)
    }

    async fn make_delta(&self, request: Request<MakeDeltaRequest>) -> Result<Response<MakeDeltaReply>, Status> {
        authorize(&request, &[Role::Agent])?;
        respond(blob_source::make_delta(self, &request).await)
    }

    async fn describe_move(
        &self,
        request: Request<DescribeMoveRequest>,
    ) -> Result<Response<DescribeMoveReply>, Status> {
        let caller = require(&request, &[Role::Agent])?;
        respond(self.moves.describe(caller, request.into_inner()).await)
    }

    async fn pull_volume(
        &self,
        request: Request<Streaming<PullVolumeRequest>>,
    ) -> Result<Response<Self::PullVolumeStream>, Status> {
        let caller = require(&request, &[Role::Agent])?;
        respond(self.moves.serve(caller, request.into_inner()).await)
    }

    async fn freeze_volumes(
        &self,
        request: Request<Streaming<FreezeVolumesRequest>>,
    ) -> Result<Response<Self::FreezeVolumesStream>, Status> {
        let caller = require(&request, &[Role::Agent])?;
        respond(self.moves.serve_freeze(caller, request.into_inner()).await)
    }

    async fn announce_stop(
        &self,
        request: Request<AnnounceStopRequest>,
    ) -> Result<Response<AnnounceStopReply>, Status> {
        let caller = require(&request, &[Role::Agent])?;
        respond(self.moves.serve_announcement(caller, request.into_inner()).await)
    }

    async fn back_up_volume(
        &self,
        request: Request<BackUpVolumeRequest>,
    ) -> Result<Response<BackUpVolumeReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(self.moves.back_up(request.into_inner()).await)
    }

    async fn check_backups(
        &self,
        request: Request<CheckBackupsRequest>,
    ) -> Result<Response<BackUpVolumeReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(self.moves.check_backups(request.into_inner()).await)
    }

    async fn cancel_backup(&self, request: Request<CancelBackupRequest>) -> Result<Response<Empty>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(self.moves.cancel_backup(&request.get_ref().volume).map(|()| Empty {}))
    }

    async fn rename_volume(&self, request: Request<RenameVolumeRequest>) -> Result<Response<Empty>, Status> {
        authorize(&request, &[Role::Server])?;
        let RenameVolumeRequest { name, new_name } = request.into_inner();
        respond(engine::volumes::rename(self, name, new_name).await)
    }

    async fn list_snapshots(&self, request: Request<VolumeRepository>) -> Result<Response<SnapshotList>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(self.moves.list_snapshots(request.into_inner()).await)
    }

    async fn prepare_restore(&self, request: Request<PrepareRestoreRequest>) -> Result<Response<SnapshotList>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(self.moves.prepare_restore(request.into_inner()).await)
    }

    async fn import_image(
        &self,
        request: Request<Streaming<ImportImageChunk>>,
    ) -> Result<Response<ImportImageReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(engine::archives::import(self, request.into_inner()).await)
    }

    async fn export_image(
        &self,
        request: Request<ExportImageRequest>,
    ) -> Result<Response<Self::ExportImageStream>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(engine::archives::export(self, request.into_inner()).await)
    }

    async fn remove_image(&self, request: Request<RemoveImageRequest>) -> Result<Response<RemoveImageReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(engine::images::remove_for_cluster(self, request.into_inner()).await)
    }

    async fn diagnose(&self, request: Request<Empty>) -> Result<Response<MemberReport>, Status> {
        authorize(&request, &[Role::Server])?;
        Ok(Response::new(self.diagnostics.report(&self.shared).await))
    }

    async fn check_isolation(&self, request: Request<Empty>) -> Result<Response<CheckIsolationReply>, Status> {
        let caller = require(&request, &[Role::Agent])?;
        let is_confirmed = self.diagnostics.probes.confirms_isolation_of(&caller.id).await;
        Ok(Response::new(CheckIsolationReply { is_confirmed }))
    }

    async fn get_multicast_use(&self, request: Request<MulticastUseRequest>) -> Result<Response<MulticastUse>, Status> {
        authorize(&request, &[Role::Server])?;
        let replica = ReplicaId(request.get_ref().replica);
        let found = self.shared.drivers.network.multicast_use(replica).await;
        respond(found.map(|found| MulticastUse {
            multicast: found.multicast,
            broadcast: found.broadcast,
        }))
    }

    async fn read_metric(&self, request: Request<ReadMetricRequest>) -> Result<Response<ReadMetricReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(scaling::read_metric(&self.shared, request.into_inner()).await)
    }

    async fn count_clients(
        &self,
        request: Request<CountClientsRequest>,
    ) -> Result<Response<CountClientsReply>, Status> {
        authorize(&request, &[Role::Server])?;
        Ok(Response::new(
            scaling::count_clients(&self.shared, request.get_ref()).await,
        ))
    }

    async fn sum_usage(&self, request: Request<UsageQuery>) -> Result<Response<UsageSums>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(self.usage.sum(request.into_inner()).await)
    }

    async fn sum_requests(&self, request: Request<UsageQuery>) -> Result<Response<RequestSums>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(self.usage.sum_requests(request.into_inner()).await)
    }

    async fn get_health_signs(&self, request: Request<Empty>) -> Result<Response<HealthSigns>, Status> {
        authorize(&request, &[Role::Server])?;
        Ok(Response::new(self.usage.health_signs()))
    }

    async fn get_current_usage(&self, request: Request<Empty>) -> Result<Response<MeasuredNode>, Status> {
        authorize(&request, &[Role::Server])?;
        Ok(Response::new(self.usage.current()))
    }

    async fn get_peak_usage(&self, request: Request<PeakUsageRequest>) -> Result<Response<PeakUsage>, Status> {
        authorize(&request, &[Role::Server])?;
        Ok(Response::new(self.usage.statistics(&request.get_ref().namespace)))
    }

    async fn begin_upload(&self, request: Request<Empty>) -> Result<Response<UploadReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(blobs::begin(self).await)
    }

    async fn write_upload(&self, request: Request<Streaming<UploadPiece>>) -> Result<Response<UploadReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(blobs::write(self, request.into_inner()).await)
    }

    async fn upload_status(&self, request: Request<UploadRequest>) -> Result<Response<UploadReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(blobs::status(self, request.get_ref()).await)
    }

    async fn cancel_upload(&self, request: Request<UploadRequest>) -> Result<Response<Empty>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(blobs::cancel(self, request.get_ref()).await.map(|()| Empty {}))
    }

    async fn retain_blob(&self, request: Request<RetainBlobRequest>) -> Result<Response<UploadReply>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(blobs::retain_blob(self, request.get_ref()).await)
    }

    async fn put_manifest(&self, request: Request<PutManifestRequest>) -> Result<Response<ImageInfo>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(blobs::put_manifest(self, request.into_inner()).await)
    }

    async fn pin_image(&self, request: Request<PinImageRequest>) -> Result<Response<ImageInfo>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(blobs::pin_image(self, request.get_ref()).await)
    }

    async fn unpin_image(&self, request: Request<PinImageRequest>) -> Result<Response<Empty>, Status> {
        authorize(&request, &[Role::Server])?;
        respond(blobs::unpin_image(self, request.get_ref()).await.map(|()| Empty {}))
    }
}
