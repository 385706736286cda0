//! `gantry.api.v1.Engine`: standalone containers and images on this node.

pub(super) mod archives;
mod attach;
mod changes;
mod commit;
mod containers;
mod ensure_image;
mod events;
mod files;
pub(super) mod images;
mod info;
mod networks;
mod replicas;
mod stats;
pub(super) mod volumes;

use gantry_model::ApiError;
use gantry_model::container::Container;
use gantry_model::object::Role;
use gantry_proto::Convert;
use gantry_proto::api::engine_server::Engine;
use gantry_proto::api::{
    self, AttachInput, AttachOutput, BuildInput, BuildOutput, Chunk, CommitContainerRequest, ConnectNetworkRequest,
    ContainerRequest, CopyFromRequest, CopyToInput, CreateContainerRequest, CreateVolumeRequest,
    DisconnectNetworkRequest, Empty, ImageRequest, ImportImageReply, KillContainerRequest, ListContainersRequest,
    ListVolumesRequest, PruneContainersReply, PruneContainersRequest, PruneImagesReply, PruneImagesRequest,
    PruneVolumesReply, PruneVolumesRequest, PullImageRequest, PushImageRequest, RemoveContainerRequest,
    RemoveVolumeRequest, RenameContainerRequest, StandaloneContainer, StatsContainersRequest, StopContainerRequest,
    TagImageRequest, TopContainerReply, TopContainerRequest, TransferProgress, UpdateContainerRequest,
    VerifyImagesRequest, VolumeRequest, WaitContainerReply, WaitContainerRequest, WatchEventsRequest,
};
use tonic::{Request, Response, Status, Streaming};

use super::{NodeService, ResponseStream, authorize, respond};

/// Authorizes a request and unwraps it. Servers act on behalf of users they have already authorized.
fn authorized<T>(request: Request<T>) -> Result<T, Status> {
    authorize(&request, &[Role::Server])?;
    Ok(request.into_inner())
}

fn respond_with(container: Result<Container, ApiError>) -> Result<Response<StandaloneContainer>, Status> {
    respond(container.map(|container| container.to_proto()))
}

fn ingress_report(report: gantry_ingress::Report) -> api::IngressReportReply {
    let routes = report.routes.into_iter().map(|route| api::IngressRuleReport {
        service: route.service,
        route: route.route,
        position: u32::try_from(route.position).unwrap_or(u32::MAX),
        host: route.host.to_string(),
        path: route.path.to_string(),
        replicas: route.replicas as u64,
        requests: route.requests,
        by_class: route.by_class.to_vec(),
        retries: route.retries,
        unserved: route.unserved,
        abandoned: route.abandoned,
        shed: route.shed,
        upgrades: route.upgrades,
        mean_us: route.mean_us,
        p50_us: route.p50_us,
        p99_us: route.p99_us,
        p999_us: route.p999_us,
    });
    api::IngressReportReply {
        node: report.node,
        http: report.http,
        https: report.https,
        problems: report.problems,
        connections: report.connections,
        rejected_connections: report.rejected_connections,
        unrouted: report.unrouted,
        log_lines_lost: report.log_lines_lost,
        routes: routes.collect(),
    }
}

#[tonic::async_trait]
impl Engine for NodeService {
    type StatsContainersStream = ResponseStream<api::StatsContainersReply>;
    type WaitContainerStream = ResponseStream<WaitContainerReply>;
    type WatchEventsStream = ResponseStream<api::EngineEvents>;
    type CopyFromStream = ResponseStream<Chunk>;
    type ExportContainerStream = ResponseStream<Chunk>;
    type AttachStream = ResponseStream<AttachOutput>;
    type LogsStream = ResponseStream<api::LogRecord>;
    type ExecStream = ResponseStream<api::ExecOutput>;
    type PullImageStream = ResponseStream<TransferProgress>;
    type PushImageStream = ResponseStream<TransferProgress>;
    type ExportImageStream = ResponseStream<Chunk>;
    type BuildStream = ResponseStream<BuildOutput>;

    async fn describe_engine(&self, request: Request<Empty>) -> Result<Response<api::EngineInfo>, Status> {
        authorized(request)?;
        Ok(Response::new(info::describe(self).await))
    }

    async fn create_container(
        &self,
        request: Request<CreateContainerRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        respond_with(containers::create(self, authorized(request)?).await)
    }

    async fn start_container(
        &self,
        request: Request<ContainerRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        respond_with(containers::start(self, &authorized(request)?.container).await)
    }

    async fn stop_container(
        &self,
        request: Request<StopContainerRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        respond_with(containers::stop(self, &authorized(request)?, false).await)
    }

    async fn restart_container(
        &self,
        request: Request<StopContainerRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        respond_with(containers::stop(self, &authorized(request)?, true).await)
    }

    async fn kill_container(
        &self,
        request: Request<KillContainerRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        respond_with(containers::kill(self, &authorized(request)?).await)
    }

    async fn pause_container(
        &self,
        request: Request<ContainerRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        respond_with(containers::pause(self, &authorized(request)?.container, true).await)
    }

    async fn unpause_container(
        &self,
        request: Request<ContainerRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        respond_with(containers::pause(self, &authorized(request)?.container, false).await)
    }

    async fn wait_container(
        &self,
        request: Request<WaitContainerRequest>,
    ) -> Result<Response<Self::WaitContainerStream>, Status> {
        respond(containers::wait(self, &authorized(request)?))
    }

    async fn remove_container(&self, request: Request<RemoveContainerRequest>) -> Result<Response<Empty>, Status> {
        let request = authorized(request)?;
        let removed = self
            .engine
            .remove(&request.container, request.force, request.volumes)
            .await;
        respond(removed.map(|()| Empty {}))
    }

    async fn rename_container(
        &self,
        request: Request<RenameContainerRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        let request = authorized(request)?;
        respond_with(self.engine.rename(&request.container, &request.name).await)
    }

    async fn connect_network(
        &self,
        request: Request<ConnectNetworkRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        respond_with(containers::connect(self, authorized(request)?).await)
    }

    async fn disconnect_network(
        &self,
        request: Request<DisconnectNetworkRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        respond_with(containers::disconnect(self, authorized(request)?).await)
    }

    async fn update_container(
        &self,
        request: Request<UpdateContainerRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        respond_with(containers::update(self, &authorized(request)?).await)
    }

    async fn list_containers(
        &self,
        request: Request<ListContainersRequest>,
    ) -> Result<Response<api::ListContainersReply>, Status> {
        respond(containers::list(self, &authorized(request)?).await)
    }

    async fn inspect_container(
        &self,
        request: Request<ContainerRequest>,
    ) -> Result<Response<StandaloneContainer>, Status> {
        respond_with(containers::inspect(self, &authorized(request)?.container).await)
    }

    async fn prune_containers(
        &self,
        request: Request<PruneContainersRequest>,
    ) -> Result<Response<PruneContainersReply>, Status> {
        respond(containers::prune(self, &authorized(request)?).await)
    }

    async fn watch_events(
        &self,
        request: Request<WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        respond(events::watch(self, &authorized(request)?))
    }

    async fn list_networks(&self, request: Request<Empty>) -> Result<Response<api::ListNetworksReply>, Status> {
        authorized(request)?;
        respond(networks::list(self).await)
    }

    async fn inspect_network(
        &self,
        request: Request<api::NetworkRequest>,
    ) -> Result<Response<api::EngineNetwork>, Status> {
        respond(networks::inspect(self, &authorized(request)?.network).await)
    }

    async fn create_network(
        &self,
        request: Request<api::EngineNetwork>,
    ) -> Result<Response<api::EngineNetwork>, Status> {
        respond(networks::create(self, authorized(request)?).await)
    }

    async fn remove_network(&self, request: Request<api::NetworkRequest>) -> Result<Response<Empty>, Status> {
        respond(networks::remove(self, &authorized(request)?.network).await)
    }

    async fn prune_networks(
        &self,
        request: Request<api::PruneNetworksRequest>,
    ) -> Result<Response<api::PruneNetworksReply>, Status> {
        respond(networks::prune(self, &authorized(request)?.filters).await)
    }

    async fn list_volumes(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Response<api::ListVolumesReply>, Status> {
        respond(volumes::list(self, &authorized(request)?).await)
    }

    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Result<Response<api::LocalVolume>, Status> {
        respond(volumes::create(self, authorized(request)?).await)
    }

    async fn inspect_volume(&self, request: Request<VolumeRequest>) -> Result<Response<api::LocalVolume>, Status> {
        respond(volumes::inspect(self, &authorized(request)?.name).await)
    }

    async fn remove_volume(&self, request: Request<RemoveVolumeRequest>) -> Result<Response<Empty>, Status> {
        respond(volumes::remove(self, &authorized(request)?).await)
    }

    async fn undelete_volume(&self, request: Request<VolumeRequest>) -> Result<Response<api::LocalVolume>, Status> {
        respond(volumes::undelete(self, &authorized(request)?.name).await)
    }

    async fn prune_volumes(
        &self,
        request: Request<PruneVolumesRequest>,
    ) -> Result<Response<PruneVolumesReply>, Status> {
        respond(volumes::prune(self, &authorized(request)?).await)
    }

    async fn top_container(
        &self,
        request: Request<TopContainerRequest>,
    ) -> Result<Response<TopContainerReply>, Status> {
        respond(stats::top(self, authorized(request)?).await)
    }

    async fn stats_containers(
        &self,
        request: Request<StatsContainersRequest>,
    ) -> Result<Response<Self::StatsContainersStream>, Status> {
        respond(stats::open(self, authorized(request)?).await)
    }

    async fn diff_container(
        &self,
        request: Request<ContainerRequest>,
    ) -> Result<Response<api::DiffContainerReply>, Status> {
        respond(files::diff(self, &authorized(request)?.container).await)
    }

    async fn copy_from(&self, request: Request<CopyFromRequest>) -> Result<Response<Self::CopyFromStream>, Status> {
        respond(files::copy_from(self, authorized(request)?).await)
    }

    async fn copy_to(&self, request: Request<Streaming<CopyToInput>>) -> Result<Response<Empty>, Status> {
        respond(files::copy_to(self, authorized(request)?).await)
    }

    async fn stat_path(&self, request: Request<CopyFromRequest>) -> Result<Response<api::PathStat>, Status> {
        respond(files::stat(self, authorized(request)?).await)
    }

    async fn export_container(
        &self,
        request: Request<ContainerRequest>,
    ) -> Result<Response<Self::ExportContainerStream>, Status> {
        respond(files::export(self, &authorized(request)?.container).await)
    }

    async fn commit_container(
        &self,
        request: Request<CommitContainerRequest>,
    ) -> Result<Response<ImportImageReply>, Status> {
        respond(commit::commit(self, authorized(request)?).await)
    }

    async fn attach(&self, request: Request<Streaming<AttachInput>>) -> Result<Response<Self::AttachStream>, Status> {
        respond(attach::open(self, authorized(request)?).await)
    }

    async fn logs(&self, request: Request<api::LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        respond(super::logs::open(self, authorized(request)?).await)
    }

    async fn exec(&self, request: Request<Streaming<api::ExecInput>>) -> Result<Response<Self::ExecStream>, Status> {
        respond(super::exec::open(self, authorized(request)?).await)
    }

    async fn create_exec(
        &self,
        request: Request<api::CreateExecRequest>,
    ) -> Result<Response<api::ExecInstance>, Status> {
        respond(super::exec::create(self, authorized(request)?).await)
    }

    async fn inspect_exec(
        &self,
        request: Request<api::InspectExecRequest>,
    ) -> Result<Response<api::ExecInstance>, Status> {
        let request = authorized(request)?;
        respond(self.execs.inspect(&request.container, &request.instance))
    }

    async fn resize_terminal(&self, request: Request<api::ResizeTerminalRequest>) -> Result<Response<Empty>, Status> {
        respond(
            super::exec::resize_terminal(self, authorized(request)?)
                .await
                .map(|()| Empty {}),
        )
    }

    async fn pull_image(&self, request: Request<PullImageRequest>) -> Result<Response<Self::PullImageStream>, Status> {
        respond(images::pull(self, authorized(request)?))
    }

    async fn push_image(&self, request: Request<PushImageRequest>) -> Result<Response<Self::PushImageStream>, Status> {
        respond(images::push(self, authorized(request)?))
    }

    async fn list_images(&self, request: Request<Empty>) -> Result<Response<api::ListLocalImagesReply>, Status> {
        authorized(request)?;
        respond(images::list(self).await)
    }

    async fn inspect_image(&self, request: Request<ImageRequest>) -> Result<Response<api::InspectImageReply>, Status> {
        respond(images::inspect(self, &authorized(request)?.image).await)
    }

    async fn image_history(&self, request: Request<ImageRequest>) -> Result<Response<api::ImageHistoryReply>, Status> {
        respond(images::history(self, &authorized(request)?.image).await)
    }

    async fn tag_image(&self, request: Request<TagImageRequest>) -> Result<Response<Empty>, Status> {
        respond(images::tag(self, authorized(request)?).await)
    }

    async fn import_image(
        &self,
        request: Request<Streaming<api::ImportImageChunk>>,
    ) -> Result<Response<ImportImageReply>, Status> {
        respond(archives::import(self, authorized(request)?).await)
    }

    async fn export_image(
        &self,
        request: Request<api::ExportImageRequest>,
    ) -> Result<Response<Self::ExportImageStream>, Status> {
        respond(archives::export(self, authorized(request)?).await)
    }

    async fn remove_image(
        &self,
        request: Request<api::RemoveImageRequest>,
    ) -> Result<Response<api::RemoveImageReply>, Status> {
        respond(images::remove(self, authorized(request)?).await)
    }

    async fn inspect_remote_image(
        &self,
        request: Request<PullImageRequest>,
    ) -> Result<Response<api::RemoteImage>, Status> {
        respond(self.registries.inspect(&authorized(request)?).await)
    }

    async fn check_login(&self, request: Request<api::CheckLoginRequest>) -> Result<Response<Empty>, Status> {
        respond(self.registries.check_login(authorized(request)?).await)
    }

    async fn search_images(
        &self,
        request: Request<api::SearchImagesRequest>,
    ) -> Result<Response<api::SearchImagesReply>, Status> {
        respond(self.registries.search(authorized(request)?).await)
    }

    async fn prune_images(&self, request: Request<PruneImagesRequest>) -> Result<Response<PruneImagesReply>, Status> {
        respond(images::prune(self, authorized(request)?).await)
    }

    async fn disk_usage(&self, request: Request<Empty>) -> Result<Response<api::DiskUsageReply>, Status> {
        authorized(request)?;
        respond(images::disk_usage(self).await)
    }

    async fn ingress_report(&self, request: Request<Empty>) -> Result<Response<api::IngressReportReply>, Status> {
        authorized(request)?;
        let report = self.shared.ingress.report(&self.node).await;
        Ok(Response::new(ingress_report(report)))
    }

    async fn verify_images(
        &self,
        request: Request<VerifyImagesRequest>,
    ) -> Result<Response<api::VerifyImagesReply>, Status> {
        respond(images::verify(self, authorized(request)?.repair).await)
    }

    async fn build(&self, request: Request<Streaming<BuildInput>>) -> Result<Response<Self::BuildStream>, Status> {
        respond(super::build::open(self, authorized(request)?).await)
    }

    async fn prune_build_cache(
        &self,
        request: Request<PruneImagesRequest>,
    ) -> Result<Response<PruneImagesReply>, Status> {
        respond(super::build::prune(self, authorized(request)?).await)
    }
}
