//! `gantry.api.v1.Summaries`: aggregated, searched and paged results for dashboards.
//!
//! Each method is a synchronous function of a `Reader` and its request, which `stream` evaluates whenever the state has changed.
//!
//! **Invariant:** no function visits all replicas. They read the stored statuses of services, and the replicas of the rows in a window.
//! Out of scope: measured usage, and the details of `Cluster.Explain`.

mod data;
mod events;
mod exposure;
mod images;
mod index;
mod nodes;
mod overview;
mod reader;
mod replicas;
mod routes;
mod service_detail;
mod services;
mod status;
mod stream;
#[cfg(test)]
mod tests;
mod url;
mod url_steps;
mod volumes;
mod window;

use std::sync::Arc;

use gantry_proto::api::{self, summaries_server::Summaries};
use tonic::{Request, Response, Status};

use super::respond;
use crate::context::Context;
use crate::context::watch_engine::ResponseStream;
pub use routes::{expiring_certificates, failed_certificates};
use stream::Streams;

/// The summaries service of one server.
pub struct SummariesService(Streams);

impl SummariesService {
    /// Creates the service.
    #[must_use]
    pub fn new(context: Arc<Context>) -> Self {
        Self(Streams::new(context))
    }
}

macro_rules! implement {
    ($($method:ident, $stream:ident: $request:ident -> $message:ident = $query:path;)*) => {
        #[tonic::async_trait]
        impl Summaries for SummariesService {
            $(
                type $stream = ResponseStream<api::$message>;

                async fn $method(&self, request: Request<api::$request>) -> Result<Response<Self::$stream>, Status> {
                    self.0.open(request.into_inner(), $query).await
                }
            )*

            async fn get_revision_text(
                &self,
                request: Request<api::RevisionTextRequest>,
            ) -> Result<Response<api::RevisionText>, Status> {
                // A revision never changes, so only a server that lacks it needs to catch up.
                let raft = &self.0.context.raft;
                let request = request.get_ref();
                if request.revision != 0
                    && let Ok(text) = service_detail::revision_text(&raft.shared_state(), request)
                {
                    return Ok(Response::new(text));
                }
                let state = raft.linearizable().await.map_err(Into::into);
                respond(state.and_then(|state| service_detail::revision_text(&state, request)))
            }
        }
    };
}

implement! {
    watch_overview, WatchOverviewStream: OverviewRequest -> Overview = overview::summarize;
    watch_event_summaries, WatchEventSummariesStream: EventSummariesRequest -> EventSummaries = events::list;
    watch_nodes, WatchNodesStream: NodesRequest -> NodeSummaries = nodes::list;
    watch_node, WatchNodeStream: NodeDetailRequest -> NodeDetail = nodes::detail;
    watch_applications, WatchApplicationsStream: SummariesRequest -> ApplicationSummaries = services::applications;
    watch_services, WatchServicesStream: SummariesRequest -> ServiceSummaries = services::list;
    watch_service, WatchServiceStream: ServiceDetailRequest -> ServiceDetail = service_detail::detail;
    watch_replicas, WatchReplicasStream: ReplicasRequest -> ReplicaSummaries = replicas::list;
    watch_volumes, WatchVolumesStream: SummariesRequest -> VolumeSummaries = volumes::list;
    watch_routes, WatchRoutesStream: SummariesRequest -> RouteSummaries = routes::list;
    watch_url, WatchUrlStream: UrlRequest -> UrlExplanation = url::explain;
    watch_configs, WatchConfigsStream: SummariesRequest -> DataSummaries = data::configs;
    watch_secrets, WatchSecretsStream: SummariesRequest -> DataSummaries = data::secrets;
    watch_images, WatchImagesStream: ImagesRequest -> ImageSummaries = images::list;
}
