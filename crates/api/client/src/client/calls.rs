//! The calls that any server answers, each with whether it is sent again after an unknown outcome.

use gantry_model::ApiError;
use gantry_proto::api;
use gantry_proto::api::access_client::AccessClient;
use gantry_proto::api::capacity_client::CapacityClient;
use gantry_proto::api::ci_client::CiClient;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::keys_client::KeysClient;
use gantry_proto::api::resources_client::ResourcesClient;
use gantry_proto::api::summaries_client::SummariesClient;
use gantry_rpc::{BearerChannel, Idempotency, REPLY_BYTES_MAX, WithLimits};
use tonic::Streaming;

use super::Client;

/// Defines a type with one method per call of a service, and the method of [`Client`] that returns it.
macro_rules! calls {
    ($service:ident: $calls:ident, $connect:ident; $($method:ident($request:ident) -> $reply:ty, $idempotency:ident;)*) => {
        #[doc = concat!("The calls of [`Client::", stringify!($service), "`]. Each goes to any available server.")]
        #[derive(Clone, Copy)]
        pub struct $calls<'a> {
            client: &'a Client,
            idempotency: Option<Idempotency>,
        }

        impl Client {
            #[doc = concat!("Returns the calls of the ", stringify!($service), " service.")]
            pub const fn $service(&self) -> $calls<'_> {
                $calls { client: self, idempotency: None }
            }
        }

        impl $calls<'_> {
            /// Overrides whether the call may be repeated, where that depends on the request.
            #[must_use]
            pub const fn with(mut self, idempotency: Idempotency) -> Self {
                self.idempotency = Some(idempotency);
                self
            }

            $(
                #[doc = concat!("Calls `", stringify!($method), "`.")]
                pub async fn $method(self, request: &api::$request) -> Result<$reply, ApiError> {
                    let send = |channel| {
                        let mut service = $connect(self.client.bearer.attach(channel));
                        let request = Clone::clone(request);
                        async move { service.$method(request).await }
                    };
                    self.client.pool.call(self.idempotency.unwrap_or(Idempotency::$idempotency), send).await
                }
            )*
        }
    };
}

fn connect_ci(channel: BearerChannel) -> CiClient<BearerChannel> {
    CiClient::new(channel)
}

calls! {
    ci: CiCalls, connect_ci;
    add_ci_rule(AddCiRuleRequest) -> api::Empty, NonIdempotent;
    list_ci_rules(Empty) -> api::ListCiRulesReply, Idempotent;
    remove_ci_rule(RemoveCiRuleRequest) -> api::Empty, NonIdempotent;
    // A repetition is refused if the first attempt has succeeded.
    exchange_ci_token(ExchangeCiTokenRequest) -> api::ExchangeCiTokenReply, Idempotent;
    open_preview(OpenPreviewRequest) -> api::OpenPreviewReply, Idempotent;
    close_preview(ClosePreviewRequest) -> api::Empty, Idempotent;
}

fn connect_cluster(channel: BearerChannel) -> ClusterClient<BearerChannel> {
    ClusterClient::new(channel).with_limits()
}

calls! {
    cluster: ClusterCalls, connect_cluster;
    list_namespaces(ListNamespacesRequest) -> api::ListNamespacesReply, Idempotent;
    find_replicas(FindReplicasRequest) -> api::FindReplicasReply, Idempotent;
    list_project_directories(ListProjectDirectoriesRequest) -> api::ListProjectDirectoriesReply, Idempotent;
    list_events(EventsRequest) -> api::EventBatch, Idempotent;
    watch_events(EventsRequest) -> Streaming<api::EventBatch>, Idempotent;
    apply(ApplyRequest) -> api::ApplyReply, NonIdempotent;
    list_releases(ListReleasesRequest) -> api::ListReleasesReply, Idempotent;
    rollback_project(RollbackProjectRequest) -> api::RollbackProjectReply, NonIdempotent;
    plan(PlanRequest) -> api::PlanReply, Idempotent;
    delete(DeleteServicesRequest) -> api::DeleteServicesReply, NonIdempotent;
    stop_services(ServicesRequest) -> api::ApplyReply, Idempotent;
    start_services(ServicesRequest) -> api::ApplyReply, Idempotent;
    restart_services(ServicesRequest) -> api::ApplyReply, NonIdempotent;
    control_replica(ControlReplicaRequest) -> api::ApplyReply, Idempotent;
    scale_service(ScaleServiceRequest) -> api::ServiceReply, Idempotent;
    update_service(UpdateServiceRequest) -> api::ServiceReply, Idempotent;
    rollback_service(RollbackServiceRequest) -> api::ServiceReply, NonIdempotent;
    restart_service(ServiceRequest) -> api::ServiceReply, NonIdempotent;
    control_rollout(ControlRolloutRequest) -> api::ServiceReply, NonIdempotent;
    control_cron_job(ControlCronJobRequest) -> api::ServiceReply, NonIdempotent;
    explain(ExplainRequest) -> api::ExplainReply, Idempotent;
    update_node(UpdateNodeRequest) -> api::Node, NonIdempotent;
    remove_node(RemoveNodeRequest) -> api::Empty, NonIdempotent;
    list_machine_pools(Empty) -> api::ListMachinePoolsReply, Idempotent;
    move_volume(MoveVolumeRequest) -> api::VolumeMoveReply, Idempotent;
    cancel_volume_move(CancelVolumeMoveRequest) -> api::VolumeMoveReply, NonIdempotent;
    get_volume_move(GetVolumeMoveRequest) -> api::VolumeMoveReply, Idempotent;
    adopt_volume(AdoptVolumeRequest) -> api::AdoptVolumeReply, NonIdempotent;
    list_recoverable_volumes(Empty) -> api::RecoverableVolumes, Idempotent;
    undelete_volume(UndeleteVolumeRequest) -> api::Empty, NonIdempotent;
    delete_csi_volume(DeleteCsiVolumeRequest) -> api::Empty, NonIdempotent;
    promote_volume(PromoteVolumeRequest) -> api::VolumeMoveReply, NonIdempotent;
    cluster_status(Empty) -> api::ClusterStatusReply, Idempotent;
    get_cluster_config(Empty) -> api::ClusterConfig, Idempotent;
    update_cluster(UpdateClusterRequest) -> api::ClusterConfig, NonIdempotent;
    check_signatures(Empty) -> api::CheckSignaturesReply, Idempotent;
    change_server(ChangeServerRequest) -> api::ClusterStatusReply, NonIdempotent;
    create_token(CreateJoinTokenRequest) -> api::CreateTokenReply, NonIdempotent;
    list_tokens(Empty) -> api::ListTokensReply, Idempotent;
    revoke_tokens(RevokeTokensRequest) -> api::RevokeTokensReply, Idempotent;
    revoke_identity(RevokeIdentityRequest) -> api::IdentityRecord, NonIdempotent;
    list_identities(Empty) -> api::ListIdentitiesReply, Idempotent;
    create_registry_token(CreateRegistryTokenRequest) -> api::CreateTokenReply, NonIdempotent;
    list_registry_tokens(Empty) -> api::ListRegistryTokensReply, Idempotent;
    revoke_registry_token(RevokeRegistryTokenRequest) -> api::RevokeTokensReply, NonIdempotent;
    list_images(Empty) -> api::ImageCatalog, Idempotent;
    logs(LogsRequest) -> Streaming<api::LogRecord>, Idempotent;
    purge_logs(PurgeLogsRequest) -> api::PurgeLogsReply, Idempotent;
    export_image(ExportImageRequest) -> Streaming<api::Chunk>, Idempotent;
    remove_image(RemoveImageRequest) -> api::RemoveImageReply, Idempotent;
    set_tags(SetTagsRequest) -> api::Empty, Idempotent;
}

fn connect_resources(channel: BearerChannel) -> ResourcesClient<BearerChannel> {
    ResourcesClient::new(channel).with_limits()
}

calls! {
    resources: ResourcesCalls, connect_resources;
    get(GetRequest) -> api::Resource, Idempotent;
    list(ListRequest) -> api::ListResponse, Idempotent;
    watch(WatchRequest) -> Streaming<api::WatchEvent>, Idempotent;
    create(WriteRequest) -> api::Resource, NonIdempotent;
    update(WriteRequest) -> api::Resource, Idempotent;
    update_data(UpdateDataRequest) -> api::Resource, NonIdempotent;
    delete(DeleteRequest) -> api::Resource, NonIdempotent;
}

fn connect_access(channel: BearerChannel) -> AccessClient<BearerChannel> {
    AccessClient::new(channel).with_limits()
}

calls! {
    access: AccessCalls, connect_access;
    create_token(CreateTokenRequest) -> api::CreateTokenResponse, NonIdempotent;
    who_am_i(WhoAmIRequest) -> api::WhoAmIResponse, Idempotent;
    review_access(ReviewAccessRequest) -> api::ReviewAccessResponse, Idempotent;
    bind_role(BindRoleRequest) -> api::BindRoleResponse, NonIdempotent;
    list_audit_records(ListAuditRecordsRequest) -> api::ListAuditRecordsResponse, Idempotent;
}

fn connect_login(channel: BearerChannel) -> api::sign_in_client::SignInClient<BearerChannel> {
    api::sign_in_client::SignInClient::new(channel)
}

calls! {
    login: LoginCalls, connect_login;
    start_sign_in(StartSignInRequest) -> api::StartSignInReply, Idempotent;
    finish_sign_in(FinishSignInRequest) -> api::FinishSignInReply, NonIdempotent;
    certify_session(CertifySessionRequest) -> api::EnrollReply, Idempotent;
    sign_out(Empty) -> api::Empty, Idempotent;
}

fn connect_summaries(channel: BearerChannel) -> SummariesClient<BearerChannel> {
    SummariesClient::new(channel).with_limits()
}

calls! {
    summaries: SummariesCalls, connect_summaries;
    watch_routes(SummariesRequest) -> Streaming<api::RouteSummaries>, Idempotent;
    watch_url(UrlRequest) -> Streaming<api::UrlExplanation>, Idempotent;
}

fn connect_usage(channel: BearerChannel) -> api::usage_client::UsageClient<BearerChannel> {
    api::usage_client::UsageClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}

calls! {
    usage: UsageCalls, connect_usage;
    get_resource_history(ResourceHistoryRequest) -> api::ResourceHistory, Idempotent;
    get_request_statistics(TrafficHistoryRequest) -> api::RequestStatistics, Idempotent;
    list_problems(ListProblemsRequest) -> api::ListProblemsReply, Idempotent;
}

fn connect_keys(channel: BearerChannel) -> KeysClient<BearerChannel> {
    KeysClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}

calls! {
    keys: KeysCalls, connect_keys;
    list_server_keys(Empty) -> api::ListServerKeysReply, Idempotent;
    rotate_data_keys(RotateDataKeysRequest) -> api::Empty, Idempotent;
    get_unlock_key(Empty) -> api::UnlockKeyReply, Idempotent;
    get_ca(Empty) -> api::CaStatus, Idempotent;
    rotate_ca(RotateCaRequest) -> api::CaStatus, Idempotent;
}

fn connect_capacity(channel: BearerChannel) -> CapacityClient<BearerChannel> {
    CapacityClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}

calls! {
    capacity: CapacityCalls, connect_capacity;
    get_advice(AdviceRequest) -> api::Advice, Idempotent;
    plan_consolidation(ConsolidateRequest) -> api::ConsolidationPreview, Idempotent;
    consolidate(ConsolidateRequest) -> api::ConsolidationRun, Idempotent;
    cancel_consolidation(Empty) -> api::Empty, Idempotent;
}
