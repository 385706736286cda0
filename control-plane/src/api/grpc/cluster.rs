//! The `gantry.api.v1.Cluster` service. Each method only translates between gRPC and the internal calls.

use std::sync::Arc;

use gantry_leader::admission;
use gantry_model::ApiError;
use gantry_model::object::Role;
use gantry_pki::Peer;
use gantry_proto::Convert;
use gantry_proto::api::cluster_server::Cluster;
use gantry_proto::api::{
    self, ApplyReply, ApplyRequest, ChangeServerRequest, Chunk, ClusterStatusReply, ControlCronJobRequest,
    ControlRolloutRequest, CreateJoinTokenRequest, CreateRegistryTokenRequest, CreateTokenReply, DeleteServicesRequest,
    Empty, ExecInput, ExecOutput, ExplainReply, ExplainRequest, ExportImageRequest, ImportImageChunk, ImportImageReply,
    LogRecord, LogsRequest, PlanReply, PlanRequest, RemoveImageReply, RemoveImageRequest, RemoveNodeRequest,
    RevokeIdentityRequest, RevokeTokensReply, RevokeTokensRequest, RollbackServiceRequest, ScaleServiceRequest,
    ServiceReply, ServiceRequest, SetTagsRequest, UpdateClusterRequest, UpdateNodeRequest, UpdateServiceRequest,
};
use gantry_rpc::Caller;
use gantry_rpc::keyed_limiter::KeyedLimiter;
use gantry_rpc::status::from_error;
use gantry_state::State;
use tonic::{Request, Response, Status, Streaming};

use super::{RpcResult, respond};
use crate::context::confidential::public_replica;
use crate::context::current_call::Call;
use crate::context::lookup;
use crate::context::watch_engine::ResponseStream;
use crate::context::{Context, Cost};
use crate::membership::identities;
use crate::operations::{
    applications, csi_volumes, deletion, events, exec, explain, image_removal, image_transfer, lists, logs, machines,
    members, nodes, plan, releases, services, settings, suspension, tags, tokens, volume_backups, volume_clones,
    volume_moves, volume_recovery, workloads,
};

/// The cluster API of one server.
#[derive(Clone)]
pub struct ClusterService {
    context: Arc<Context>,
    /// One requested backup per volume.
    backups: Arc<KeyedLimiter>,
}

impl ClusterService {
    /// Creates the service.
    #[must_use]
    pub fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            backups: Arc::new(KeyedLimiter::per_key(1)),
        }
    }

    /// Answers from a linearizable view.
    async fn read<T>(&self, answer: impl FnOnce(&State) -> Result<T, ApiError> + Send) -> RpcResult<T> {
        let state = self.context.raft.linearizable().await;
        respond(state.map_err(ApiError::from).and_then(|state| answer(&state)))
    }
}

fn certificate<T>(request: &Request<T>) -> Option<&Peer> {
    request.extensions().get::<Caller>()?.peer.as_ref()
}

/// Returns whether another server has forwarded the call, which must then not be forwarded again.
fn is_forwarded<T>(request: &Request<T>) -> bool {
    certificate(request).is_some_and(|peer| peer.role == Role::Server)
}

/// Returns the caller's name for events.
fn actor<T>(request: &Request<T>) -> Result<String, Status> {
    match certificate(request).filter(|peer| peer.role != Role::User) {
        Some(peer) => Ok(peer.object()),
        None => {
            let call = Call::required().map_err(|error| from_error(&error))?;
            Ok(format!("user {}", call.principal.name))
        }
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    type WatchEventsStream = ResponseStream<api::EventBatch>;
    type WatchWorkloadsStream = ResponseStream<api::Workloads>;
    type LogsStream = ResponseStream<LogRecord>;
    type ExecStream = ResponseStream<ExecOutput>;
    type PortForwardStream = ResponseStream<api::PortForwardOutput>;
    type ExportImageStream = ResponseStream<Chunk>;

    async fn list_namespaces(
        &self,
        request: Request<api::ListNamespacesRequest>,
    ) -> RpcResult<api::ListNamespacesReply> {
        let only = &request.get_ref().namespace;
        self.read(|state| Ok(lists::namespaces(state, only))).await
    }

    async fn find_replicas(&self, request: Request<api::FindReplicasRequest>) -> RpcResult<api::FindReplicasReply> {
        let request = request.into_inner();
        self.read(|state| {
            let found = lookup::replicas(state, &request.namespace, &request.name)?;
            let replicas = found.into_iter().map(public_replica).collect();
            Ok(api::FindReplicasReply { replicas })
        })
        .await
    }

    async fn list_project_directories(
        &self,
        request: Request<api::ListProjectDirectoriesRequest>,
    ) -> RpcResult<api::ListProjectDirectoriesReply> {
        let namespace = lookup::name(&request.get_ref().namespace, "namespace");
        self.read(|state| Ok(lists::project_directories(state, &namespace?)))
            .await
    }

    async fn list_events(&self, request: Request<api::EventsRequest>) -> RpcResult<api::EventBatch> {
        let state = self.context.raft.state();
        Ok(Response::new(events::list(&state, request.get_ref())))
    }

    async fn watch_events(&self, request: Request<api::EventsRequest>) -> RpcResult<Self::WatchEventsStream> {
        Ok(Response::new(events::watch(&self.context, request.into_inner())))
    }

    async fn watch_workloads(
        &self,
        request: Request<api::WatchWorkloadsRequest>,
    ) -> RpcResult<Self::WatchWorkloadsStream> {
        respond(workloads::watch(&self.context, request.get_ref()).await)
    }

    async fn list_images(&self, _: Request<Empty>) -> RpcResult<api::ImageCatalog> {
        self.read(|state| Ok(lists::images(state, &*Call::required()?))).await
    }

    async fn list_tokens(&self, _: Request<Empty>) -> RpcResult<api::ListTokensReply> {
        let list = |state: &State| state.tokens().map(Convert::to_proto).collect();
        self.read(|state| Ok(api::ListTokensReply { tokens: list(state) }))
            .await
    }

    async fn list_registry_tokens(&self, _: Request<Empty>) -> RpcResult<api::ListRegistryTokensReply> {
        let list = |state: &State| state.registry_tokens().map(Convert::to_proto).collect();
        self.read(|state| Ok(api::ListRegistryTokensReply { tokens: list(state) }))
            .await
    }

    async fn list_identities(&self, _: Request<Empty>) -> RpcResult<api::ListIdentitiesReply> {
        let list = |state: &State| state.identities().map(Convert::to_proto).collect();
        self.read(|state| {
            Ok(api::ListIdentitiesReply {
                identities: list(state),
            })
        })
        .await
    }

    async fn apply(&self, request: Request<ApplyRequest>) -> RpcResult<ApplyReply> {
        respond(applications::apply(&self.context, request.into_inner()).await)
    }

    async fn list_releases(&self, request: Request<api::ListReleasesRequest>) -> RpcResult<api::ListReleasesReply> {
        respond(releases::list(&self.context, request.get_ref()).await)
    }

    async fn rollback_project(
        &self,
        request: Request<api::RollbackProjectRequest>,
    ) -> RpcResult<api::RollbackProjectReply> {
        respond(releases::roll_back(&self.context, request.get_ref()).await)
    }

    async fn plan(&self, request: Request<PlanRequest>) -> RpcResult<PlanReply> {
        let context = &self.context;
        let state = context.raft.linearizable().await;
        let state = state.map_err(|error| from_error(&error.into()))?;
        let request = request.into_inner();
        let checked = plan::check_signatures(context, &state, &request).await;
        checked.map_err(|error| from_error(&error))?;
        let planned = context
            .isolation
            .run(Cost::High, || plan::plan(context, &state, request));
        respond(planned.await)
    }

    async fn delete(&self, request: Request<DeleteServicesRequest>) -> RpcResult<api::DeleteServicesReply> {
        respond(deletion::delete(&self.context, request.into_inner()).await)
    }

    async fn stop_services(&self, request: Request<api::ServicesRequest>) -> RpcResult<ApplyReply> {
        respond(suspension::change(&self.context, request.into_inner(), admission::suspend::stop).await)
    }

    async fn start_services(&self, request: Request<api::ServicesRequest>) -> RpcResult<ApplyReply> {
        respond(suspension::change(&self.context, request.into_inner(), suspension::start).await)
    }

    async fn restart_services(&self, request: Request<api::ServicesRequest>) -> RpcResult<ApplyReply> {
        respond(suspension::change(&self.context, request.into_inner(), admission::suspend::restart).await)
    }

    async fn control_replica(&self, request: Request<api::ControlReplicaRequest>) -> RpcResult<ApplyReply> {
        respond(services::control_replica(&self.context, request.get_ref()).await)
    }

    async fn scale_service(&self, request: Request<ScaleServiceRequest>) -> RpcResult<ServiceReply> {
        respond(services::scale(&self.context, request.get_ref()).await)
    }

    async fn update_service(&self, request: Request<UpdateServiceRequest>) -> RpcResult<ServiceReply> {
        respond(services::update(&self.context, request.get_ref()).await)
    }

    async fn rollback_service(&self, request: Request<RollbackServiceRequest>) -> RpcResult<ServiceReply> {
        respond(services::roll_back(&self.context, request.get_ref()).await)
    }

    async fn restart_service(&self, request: Request<ServiceRequest>) -> RpcResult<ServiceReply> {
        respond(services::restart(&self.context, request.get_ref()).await)
    }

    async fn control_rollout(&self, request: Request<ControlRolloutRequest>) -> RpcResult<ServiceReply> {
        respond(services::control_rollout(&self.context, request.get_ref()).await)
    }

    async fn control_cron_job(&self, request: Request<ControlCronJobRequest>) -> RpcResult<ServiceReply> {
        respond(services::control_cron_job(&self.context, request.get_ref()).await)
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> RpcResult<ExplainReply> {
        respond(match is_forwarded(&request) {
            false => explain::explain_for_client(&self.context, request.into_inner()).await,
            true => explain::explain(&self.context, request.get_ref()).await,
        })
    }

    async fn update_node(&self, request: Request<UpdateNodeRequest>) -> RpcResult<api::Node> {
        let updated = nodes::update(&self.context, request.get_ref()).await;
        respond(updated.map(|node| node.to_proto()))
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> RpcResult<Empty> {
        let removed = nodes::remove(&self.context, request.get_ref()).await;
        respond(removed.map(|()| Empty {}))
    }

    async fn list_machine_pools(&self, request: Request<Empty>) -> RpcResult<api::ListMachinePoolsReply> {
        respond(match is_forwarded(&request) {
            false => machines::list_via_leader(&self.context).await,
            true => machines::list(&self.context),
        })
    }

    async fn move_volume(&self, request: Request<api::MoveVolumeRequest>) -> RpcResult<api::VolumeMoveReply> {
        respond(volume_moves::start(&self.context, request.get_ref()).await)
    }

    async fn adopt_volume(&self, request: Request<api::AdoptVolumeRequest>) -> RpcResult<api::AdoptVolumeReply> {
        respond(volume_moves::adopt(&self.context, request.get_ref()).await)
    }

    async fn cancel_volume_move(
        &self,
        request: Request<api::CancelVolumeMoveRequest>,
    ) -> RpcResult<api::VolumeMoveReply> {
        respond(volume_moves::cancel(&self.context, request.get_ref()).await)
    }

    async fn get_volume_move(&self, request: Request<api::GetVolumeMoveRequest>) -> RpcResult<api::VolumeMoveReply> {
        let request = request.into_inner();
        let id = gantry_model::MoveId::from_proto(request.id);
        let id = id.map_err(|error| from_error(&error.within("id").into()))?;
        respond(volume_moves::get_within(&self.context, id, &request.namespace).await)
    }

    async fn back_up_volume(&self, request: Request<api::VolumeBackupRequest>) -> RpcResult<api::VolumeBackupReply> {
        respond(volume_backups::back_up(&self.context, &self.backups, request.get_ref()).await)
    }

    async fn cancel_volume_backup(&self, request: Request<api::VolumeBackupRequest>) -> RpcResult<api::Empty> {
        respond(volume_backups::cancel(&self.context, request.get_ref()).await)
    }

    async fn list_volume_snapshots(
        &self,
        request: Request<api::VolumeBackupRequest>,
    ) -> RpcResult<api::VolumeSnapshots> {
        respond(volume_backups::list(&self.context, request.get_ref()).await)
    }

    async fn restore_volume(&self, request: Request<api::RestoreVolumeRequest>) -> RpcResult<api::RestoreVolumeReply> {
        respond(volume_backups::restore(&self.context, request.get_ref()).await)
    }

    async fn clone_volume(&self, request: Request<api::CloneVolumeRequest>) -> RpcResult<api::RestoreVolumeReply> {
        respond(volume_clones::start(&self.context, request.get_ref()).await)
    }

    async fn promote_volume(&self, request: Request<api::PromoteVolumeRequest>) -> RpcResult<api::VolumeMoveReply> {
        respond(volume_backups::promote(&self.context, request.get_ref()).await)
    }

    async fn list_recoverable_volumes(&self, _: Request<Empty>) -> RpcResult<api::RecoverableVolumes> {
        respond(volume_recovery::list(&self.context).await)
    }

    async fn delete_csi_volume(&self, request: Request<api::DeleteCsiVolumeRequest>) -> RpcResult<Empty> {
        respond(csi_volumes::delete(&self.context, request.into_inner()).await)
    }

    async fn undelete_volume(&self, request: Request<api::UndeleteVolumeRequest>) -> RpcResult<Empty> {
        respond(volume_recovery::undelete(&self.context, request.into_inner()).await)
    }

    async fn cluster_status(&self, request: Request<Empty>) -> RpcResult<ClusterStatusReply> {
        Ok(Response::new(match is_forwarded(&request) {
            true => members::status(&self.context).await,
            false => members::status_via_leader(&self.context).await,
        }))
    }

    async fn get_cluster_config(&self, _: Request<Empty>) -> RpcResult<api::ClusterConfig> {
        self.read(|state| Ok(self.context.cluster(state)?.config.to_proto()))
            .await
    }

    async fn update_cluster(&self, request: Request<UpdateClusterRequest>) -> RpcResult<api::ClusterConfig> {
        let updated = settings::update(&self.context, request.get_ref()).await;
        respond(updated.map(|config| config.to_proto()))
    }

    async fn check_signatures(&self, _: Request<api::Empty>) -> RpcResult<api::CheckSignaturesReply> {
        respond(crate::signatures::report(&self.context).await)
    }

    async fn change_server(&self, request: Request<ChangeServerRequest>) -> RpcResult<ClusterStatusReply> {
        respond(members::change(&self.context, request.get_ref()).await)
    }

    async fn create_token(&self, request: Request<CreateJoinTokenRequest>) -> RpcResult<CreateTokenReply> {
        respond(tokens::create(&self.context, request.get_ref()).await)
    }

    async fn revoke_tokens(&self, request: Request<RevokeTokensRequest>) -> RpcResult<RevokeTokensReply> {
        let revoked = tokens::revoke(&self.context, request.get_ref()).await;
        respond(revoked.map(|revoked| RevokeTokensReply { revoked }))
    }

    async fn revoke_identity(&self, request: Request<RevokeIdentityRequest>) -> RpcResult<api::IdentityRecord> {
        let actor = actor(&request)?;
        let revoked = identities::revoke(&self.context, &actor, request.get_ref()).await;
        respond(revoked.map(|record| record.to_proto()))
    }

    async fn create_registry_token(&self, request: Request<CreateRegistryTokenRequest>) -> RpcResult<CreateTokenReply> {
        respond(tokens::create_for_registry(&self.context, request.get_ref()).await)
    }

    async fn revoke_registry_token(
        &self,
        request: Request<api::RevokeRegistryTokenRequest>,
    ) -> RpcResult<RevokeTokensReply> {
        let revoked = tokens::revoke_for_registry(&self.context, &request.get_ref().token).await;
        respond(revoked.map(|revoked| RevokeTokensReply { revoked }))
    }

    async fn logs(&self, request: Request<LogsRequest>) -> RpcResult<Self::LogsStream> {
        respond(logs::logs(&self.context, request.into_inner()).await)
    }

    async fn purge_logs(&self, request: Request<api::PurgeLogsRequest>) -> RpcResult<api::PurgeLogsReply> {
        respond(logs::history::purge(&self.context, request.get_ref()).await)
    }

    async fn exec(&self, request: Request<Streaming<ExecInput>>) -> RpcResult<Self::ExecStream> {
        respond(exec::exec(&self.context, request.into_inner()).await)
    }

    async fn port_forward(
        &self,
        request: Request<Streaming<api::PortForwardInput>>,
    ) -> RpcResult<Self::PortForwardStream> {
        respond(exec::port_forward(&self.context, request.into_inner()).await)
    }

    async fn import_image(&self, request: Request<Streaming<ImportImageChunk>>) -> RpcResult<ImportImageReply> {
        let actor = actor(&request)?;
        let caller = request.extensions().get::<Caller>();
        let caller = caller.map(|caller| caller.remote.ip().to_canonical());
        respond(image_transfer::import_image(&self.context, caller, &actor, request.into_inner()).await)
    }

    async fn export_image(&self, request: Request<ExportImageRequest>) -> RpcResult<Self::ExportImageStream> {
        respond(image_transfer::export_image(&self.context, request.into_inner()).await)
    }

    async fn set_tags(&self, request: Request<SetTagsRequest>) -> RpcResult<Empty> {
        let tagged = tags::set(&self.context, request.get_ref(), &actor(&request)?).await;
        respond(tagged.map(|()| Empty {}))
    }

    async fn remove_image(&self, request: Request<RemoveImageRequest>) -> RpcResult<RemoveImageReply> {
        respond(image_removal::remove_image(&self.context, request.into_inner()).await)
    }
}
