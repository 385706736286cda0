//! The `gantry.api.v1.Cluster` service. Each method only translates between gRPC and the internal calls.

use std::sync::Arc;

use gantry_leader::admission::{self, Decision, ServiceEdit};
use gantry_model::object::Role;
use gantry_model::spec::UpdateConfig;
use gantry_model::{ApiError, ErrorCode, NodeId};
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
use gantry_rpc::status::from_error;
use gantry_rpc::turns::Turns;
use gantry_state::State;
use tonic::{Request, Response, Status, Streaming};

use super::respond;
use crate::context::{Context, Cost};
use crate::current_call::Call;
use crate::identities;
use crate::lookup::{self, qualify};
use crate::operations::{
    actions, applications, deletion, events, exec, explain, image_removal, image_transfer, lists, logs, members, nodes,
    plan, settings, suspension, tags, tokens, volume_backups, volume_moves,
};
use crate::registry::resolve_cluster_reference;
use crate::watch_engine::ResponseStream;

/// The cluster API of one server.
#[derive(Clone)]
pub struct ClusterService {
    context: Arc<Context>,
    /// One requested backup per volume.
    backups: Arc<Turns>,
}

type RpcResult<T> = Result<Response<T>, Status>;

impl ClusterService {
    /// Creates the service.
    #[must_use]
    pub fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            backups: Arc::new(Turns::per_user(1)),
        }
    }

    /// Runs the dry run for a plan request: an apply, headroom, and node removal.
    fn dry_run(&self, state: &State, request: PlanRequest) -> Result<PlanReply, ApiError> {
        let env = self.context.env.as_ref();
        let without = request.without_nodes.iter().map(|name| lookup::node(state, name));
        let without: Vec<NodeId> = without.map(|node| Ok(node?.id)).collect::<Result<_, ApiError>>()?;
        let mut dry_run = plan::DryRun::new(state, env.now());
        if request.application.is_some() {
            let application = applications::decode(&self.context, request.application)?;
            let mut decision = applications::admit(&self.context, state, &application, request.prune)?;
            admission::suspend::start_applied(state, &application, &mut decision);
            self.context.check_policy(state, &mut decision)?;
            dry_run.apply(env, &decision, &application.namespace);
            if request.headroom {
                dry_run.compute_headroom(&application.namespace);
            }
        }
        if !without.is_empty() {
            dry_run.simulate_node_removal(&without);
        }
        Ok(dry_run.reply())
    }

    /// Commits a decision about one service and returns the updated service.
    async fn change_service<F>(&self, namespace: &str, name: &str, mut decide: F) -> RpcResult<ServiceReply>
    where
        F: FnMut(&State, &gantry_model::object::Service) -> Result<Decision, ApiError> + Send,
    {
        let committed = self
            .context
            .commit(|state| {
                let service = lookup::service(state, namespace, name)?;
                Call::required()?.check_audited(&service.namespace, service.object())?;
                if service.deleting {
                    return Err(ApiError::new(ErrorCode::Conflict, service.object(), "is being deleted"));
                }
                decide(state, service)
            })
            .await;
        let warnings = committed.map_err(to_status)?.decision.warnings();
        let mut reply = self.current(namespace, name).await?;
        reply.get_mut().warnings = warnings;
        Ok(reply)
    }

    async fn state(&self) -> Result<State, Status> {
        let state = self.context.raft.linearizable().await;
        state.map_err(|error| to_status(error.into()))
    }

    /// Returns the current state of a service.
    async fn current(&self, namespace: &str, name: &str) -> RpcResult<ServiceReply> {
        let state = self.state().await?;
        let service = lookup::service(&state, namespace, name).map_err(to_status)?;
        Ok(Response::new(ServiceReply {
            service: Some(service.to_proto()),
            warnings: Vec::new(),
        }))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "signature required by map_err")]
fn to_status(error: ApiError) -> Status {
    from_error(&error)
}

fn current_call() -> Result<Arc<Call>, Status> {
    Call::required().map_err(to_status)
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
        None => Ok(format!("user {}", current_call()?.principal.name)),
    }
}

fn edit(request: &UpdateServiceRequest) -> Result<ServiceEdit, ApiError> {
    let constraints = |texts: &[String]| {
        let parse = |text: &String| {
            text.parse()
                .map_err(|error| ApiError::new(ErrorCode::Invalid, format!("constraint {text}"), format!("{error}")))
        };
        texts.iter().map(parse).collect::<Result<Vec<_>, ApiError>>()
    };
    let update = request.update_config.clone().map(UpdateConfig::from_proto).transpose();
    let update = update.map_err(|error| error.within("update_config"))?;
    Ok(ServiceEdit {
        image: request.image.clone(),
        is_cluster_image: false,
        environment: request.environment.clone(),
        update,
        constraints_add: constraints(&request.constraints_add)?,
        constraints_remove: constraints(&request.constraints_remove)?,
        restart: false,
    })
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    type WatchEventsStream = ResponseStream<api::EventBatch>;
    type LogsStream = ResponseStream<LogRecord>;
    type ExecStream = ResponseStream<ExecOutput>;
    type PortForwardStream = ResponseStream<api::PortForwardOutput>;
    type ExportImageStream = ResponseStream<Chunk>;

    async fn list_namespaces(
        &self,
        request: Request<api::ListNamespacesRequest>,
    ) -> RpcResult<api::ListNamespacesReply> {
        let state = self.state().await?;
        Ok(Response::new(lists::namespaces(&state, &request.get_ref().namespace)))
    }

    async fn find_replicas(&self, request: Request<api::FindReplicasRequest>) -> RpcResult<api::FindReplicasReply> {
        let request = request.into_inner();
        let state = self.state().await?;
        let found = lookup::replicas(&state, &request.namespace, &request.name).map_err(to_status)?;
        let replicas = found.into_iter().map(Convert::to_proto).collect();
        Ok(Response::new(api::FindReplicasReply { replicas }))
    }

    async fn list_project_directories(
        &self,
        request: Request<api::ListProjectDirectoriesRequest>,
    ) -> RpcResult<api::ListProjectDirectoriesReply> {
        let namespace = lookup::name(&request.get_ref().namespace, "namespace").map_err(to_status)?;
        let state = self.state().await?;
        Ok(Response::new(lists::project_directories(&state, &namespace)))
    }

    async fn list_events(&self, request: Request<api::EventsRequest>) -> RpcResult<api::EventBatch> {
        Ok(Response::new(events::list(
            &self.context.raft.state(),
            request.get_ref(),
        )))
    }

    async fn watch_events(&self, request: Request<api::EventsRequest>) -> RpcResult<Self::WatchEventsStream> {
        Ok(Response::new(events::watch(&self.context, request.into_inner())))
    }

    async fn list_images(&self, _: Request<Empty>) -> RpcResult<api::ImageCatalog> {
        let state = self.state().await?;
        Ok(Response::new(lists::images(&state, &*current_call()?)))
    }

    async fn list_tokens(&self, _: Request<Empty>) -> RpcResult<api::ListTokensReply> {
        let state = self.state().await?;
        let tokens = state.tokens().map(Convert::to_proto).collect();
        Ok(Response::new(api::ListTokensReply { tokens }))
    }

    async fn list_registry_tokens(&self, _: Request<Empty>) -> RpcResult<api::ListRegistryTokensReply> {
        let state = self.state().await?;
        let tokens = state.registry_tokens().map(Convert::to_proto).collect();
        Ok(Response::new(api::ListRegistryTokensReply { tokens }))
    }

    async fn list_identities(&self, _: Request<Empty>) -> RpcResult<api::ListIdentitiesReply> {
        let state = self.state().await?;
        let identities = state.identities().map(Convert::to_proto).collect();
        Ok(Response::new(api::ListIdentitiesReply { identities }))
    }

    async fn apply(&self, request: Request<ApplyRequest>) -> RpcResult<ApplyReply> {
        respond(applications::apply(&self.context, request.into_inner()).await)
    }

    async fn plan(&self, request: Request<PlanRequest>) -> RpcResult<PlanReply> {
        let request = request.into_inner();
        let state = self.state().await?;
        let planned = self.context.isolation.run(Cost::High, || self.dry_run(&state, request));
        planned.await.map(Response::new).map_err(to_status)
    }

    async fn delete(&self, request: Request<DeleteServicesRequest>) -> RpcResult<api::DeleteServicesReply> {
        respond(deletion::delete(&self.context, request.into_inner()).await)
    }

    async fn stop_services(&self, request: Request<api::ServicesRequest>) -> RpcResult<ApplyReply> {
        respond(suspension::change(&self.context, request.into_inner(), admission::suspend::stop).await)
    }

    async fn start_services(&self, request: Request<api::ServicesRequest>) -> RpcResult<ApplyReply> {
        respond(suspension::change(&self.context, request.into_inner(), admission::suspend::start).await)
    }

    async fn scale_service(&self, request: Request<ScaleServiceRequest>) -> RpcResult<ServiceReply> {
        let request = request.into_inner();
        let env = self.context.env.clone();
        self.change_service(&request.namespace, &request.service, |state, service| {
            match request.until_apply {
                true => admission::scale_until_apply(state, env.as_ref(), service, request.replicas),
                false => admission::scale(state, env.as_ref(), service, request.replicas),
            }
        })
        .await
    }

    async fn update_service(&self, request: Request<UpdateServiceRequest>) -> RpcResult<ServiceReply> {
        let request = request.into_inner();
        let mut edit = edit(&request).map_err(to_status)?;
        if let Some(image) = &mut edit.image
            && let Some(resolved) = resolve_cluster_reference(&self.context, image)
        {
            *image = resolved;
            edit.is_cluster_image = true;
        }
        let env = self.context.env.clone();
        self.change_service(&request.namespace, &request.service, |state, service| {
            admission::edit_service(state, env.as_ref(), service, &edit)
        })
        .await
    }

    async fn rollback_service(&self, request: Request<RollbackServiceRequest>) -> RpcResult<ServiceReply> {
        let request = request.into_inner();
        let env = self.context.env.clone();
        self.change_service(&request.namespace, &request.service, |state, service| {
            admission::rollback(state, env.as_ref(), service, request.to_revision)
        })
        .await
    }

    async fn restart_service(&self, request: Request<ServiceRequest>) -> RpcResult<ServiceReply> {
        let request = request.into_inner();
        let env = self.context.env.clone();
        let edit = ServiceEdit {
            restart: true,
            ..ServiceEdit::default()
        };
        self.change_service(&request.namespace, &request.service, |state, service| {
            let mut decision = admission::edit_service(state, env.as_ref(), service, &edit)?;
            let timeout = request.stop_timeout_seconds;
            admission::suspend::set_stop_timeout(state, &mut decision, &service.namespace, &[], timeout);
            Ok(decision)
        })
        .await
    }

    async fn control_rollout(&self, request: Request<ControlRolloutRequest>) -> RpcResult<ServiceReply> {
        let request = request.into_inner();
        let action = actions::rollout_action(request.action()).map_err(to_status)?;
        let env = self.context.env.clone();
        self.change_service(&request.namespace, &request.service, |state, service| {
            admission::rollout_action(state, env.as_ref(), service, action)
        })
        .await
    }

    async fn control_cron_job(&self, request: Request<ControlCronJobRequest>) -> RpcResult<ServiceReply> {
        let request = request.into_inner();
        let action = actions::cron_action(request.action()).map_err(to_status)?;
        let env = self.context.env.clone();
        let mut run = None;
        let reply = self
            .change_service(&request.namespace, &request.service, |state, service| {
                let (decision, name) = admission::control_cron(state, env.as_ref(), service, action)?;
                run = name;
                Ok(decision)
            })
            .await?;
        match run {
            Some(name) => {
                let (namespace, _) = qualify(&request.namespace, &request.service);
                self.current(namespace, name.as_str()).await
            }
            None => Ok(reply),
        }
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> RpcResult<ExplainReply> {
        let is_forwarded = is_forwarded(&request);
        let request = request.into_inner();
        let explained = match is_forwarded {
            false => explain::explain_via_leader(&self.context, request).await,
            true => explain::explain(&self.context, &request).await,
        };
        explained.map(Response::new).map_err(to_status)
    }

    async fn update_node(&self, request: Request<UpdateNodeRequest>) -> RpcResult<api::Node> {
        let node = nodes::update(&self.context, &request.into_inner())
            .await
            .map_err(to_status)?;
        Ok(Response::new(node.to_proto()))
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> RpcResult<Empty> {
        nodes::remove(&self.context, &request.into_inner())
            .await
            .map_err(to_status)?;
        Ok(Response::new(Empty {}))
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
        let id = gantry_model::MoveId::from_proto(request.into_inner().id);
        let id = id.map_err(|error| to_status(error.within("id").into()))?;
        respond(volume_moves::get(&self.context, id).await)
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

    async fn promote_volume(&self, request: Request<api::PromoteVolumeRequest>) -> RpcResult<api::VolumeMoveReply> {
        respond(volume_backups::promote(&self.context, request.get_ref()).await)
    }

    async fn cluster_status(&self, request: Request<Empty>) -> RpcResult<ClusterStatusReply> {
        Ok(Response::new(match is_forwarded(&request) {
            true => members::status(&self.context).await,
            false => members::status_via_leader(&self.context).await,
        }))
    }

    async fn get_cluster_config(&self, _: Request<Empty>) -> RpcResult<api::ClusterConfig> {
        let state = self.state().await?;
        respond(self.context.cluster(&state).map(|cluster| cluster.config.to_proto()))
    }

    async fn update_cluster(&self, request: Request<UpdateClusterRequest>) -> RpcResult<api::ClusterConfig> {
        let config = settings::update(&self.context, request.get_ref())
            .await
            .map_err(to_status)?;
        Ok(Response::new(config.to_proto()))
    }

    async fn change_server(&self, request: Request<ChangeServerRequest>) -> RpcResult<ClusterStatusReply> {
        members::change(&self.context, &request.into_inner())
            .await
            .map(Response::new)
            .map_err(to_status)
    }

    async fn create_token(&self, request: Request<CreateJoinTokenRequest>) -> RpcResult<CreateTokenReply> {
        tokens::create(&self.context, &request.into_inner())
            .await
            .map(Response::new)
            .map_err(to_status)
    }

    async fn revoke_tokens(&self, request: Request<RevokeTokensRequest>) -> RpcResult<RevokeTokensReply> {
        let revoked = tokens::revoke(&self.context, &request.into_inner())
            .await
            .map_err(to_status)?;
        Ok(Response::new(RevokeTokensReply { revoked }))
    }

    async fn revoke_identity(&self, request: Request<RevokeIdentityRequest>) -> RpcResult<api::IdentityRecord> {
        let actor = actor(&request)?;
        let call = current_call()?;
        let revoked = identities::revoke(&self.context, &actor, &call.credential, request.get_ref()).await;
        respond(revoked.map(|record| record.to_proto()))
    }

    async fn create_registry_token(&self, request: Request<CreateRegistryTokenRequest>) -> RpcResult<CreateTokenReply> {
        tokens::create_for_registry(&self.context, &request.into_inner())
            .await
            .map(Response::new)
            .map_err(to_status)
    }

    async fn revoke_registry_token(
        &self,
        request: Request<api::RevokeRegistryTokenRequest>,
    ) -> RpcResult<RevokeTokensReply> {
        let revoked = tokens::revoke_for_registry(&self.context, &request.into_inner().token)
            .await
            .map_err(to_status)?;
        Ok(Response::new(RevokeTokensReply { revoked }))
    }

    async fn logs(&self, request: Request<LogsRequest>) -> RpcResult<Self::LogsStream> {
        logs::logs(&self.context, request.into_inner())
            .await
            .map(Response::new)
            .map_err(to_status)
    }

    async fn exec(&self, request: Request<Streaming<ExecInput>>) -> RpcResult<Self::ExecStream> {
        exec::exec(&self.context, request.into_inner())
            .await
            .map(Response::new)
            .map_err(to_status)
    }

    async fn port_forward(
        &self,
        request: Request<Streaming<api::PortForwardInput>>,
    ) -> RpcResult<Self::PortForwardStream> {
        let output = exec::port_forward(&self.context, request.into_inner()).await;
        output.map(Response::new).map_err(to_status)
    }

    async fn import_image(&self, request: Request<Streaming<ImportImageChunk>>) -> RpcResult<ImportImageReply> {
        let actor = actor(&request)?;
        let caller = request.extensions().get::<Caller>();
        let caller = caller.map(|caller| caller.remote.ip().to_canonical());
        image_transfer::import_image(&self.context, caller, &actor, request.into_inner())
            .await
            .map(Response::new)
            .map_err(to_status)
    }

    async fn export_image(&self, request: Request<ExportImageRequest>) -> RpcResult<Self::ExportImageStream> {
        image_transfer::export_image(&self.context, request.into_inner())
            .await
            .map(Response::new)
            .map_err(to_status)
    }

    async fn set_tags(&self, request: Request<SetTagsRequest>) -> RpcResult<Empty> {
        let actor = actor(&request)?;
        tags::set(&self.context, request.get_ref(), &actor)
            .await
            .map_err(to_status)?;
        Ok(Response::new(Empty {}))
    }

    async fn remove_image(&self, request: Request<RemoveImageRequest>) -> RpcResult<RemoveImageReply> {
        image_removal::remove_image(&self.context, request.into_inner())
            .await
            .map(Response::new)
            .map_err(to_status)
    }
}
