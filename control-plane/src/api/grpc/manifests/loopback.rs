//! Sends requests to this server's own API, with the credential of the request that is being served.

use std::collections::BTreeSet;

use axum::Router;
use gantry_apply::Cluster;
use gantry_apply::pulls::ClusterImages;
use gantry_client::{KubernetesRequest, KubernetesResponse};
use gantry_model::resource::{Kind, Resource};
use gantry_model::{ApiError, ErrorCode, Name};
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::resources_client::ResourcesClient;
use gantry_proto::{Convert, api};
use gantry_rpc::status::to_error;
use gantry_rpc::{Caller, REPLY_BYTES_MAX};
use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use hyper::http::Extensions;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use tower::ServiceExt as _;

/// The API as one caller.
pub(super) struct Loopback {
    api: Router,
    /// Only the bearer token, if there is one.
    headers: HeaderMap,
    /// Only the [`Caller`], which has the certificate if there is one.
    extensions: Extensions,
}

impl Loopback {
    /// Takes the credential of a request.
    pub(super) fn for_caller<T>(api: Router, request: &Request<T>) -> Result<Self, ApiError> {
        let caller = request.extensions().get::<Caller>().cloned();
        let caller = caller.ok_or_else(|| ApiError::internal("request", "has no caller"))?;
        let mut headers = HeaderMap::new();
        let mut extensions = Extensions::new();
        extensions.insert(caller);
        if let Some(token) = request.metadata().clone().into_headers().remove(AUTHORIZATION) {
            headers.insert(AUTHORIZATION, token);
        }
        Ok(Self {
            api,
            headers,
            extensions,
        })
    }

    pub(super) async fn plan(&self, request: api::PlanRequest) -> Result<api::PlanReply, ApiError> {
        message(self.cluster().plan(self.request(request)).await)
    }

    pub(super) async fn apply(&self, request: api::ApplyRequest) -> Result<api::ApplyReply, ApiError> {
        message(self.cluster().apply(self.request(request)).await)
    }

    pub(super) async fn images(&self) -> Result<ClusterImages, ApiError> {
        let api::ImageCatalog { images, tags } =
            message(self.cluster().list_images(self.request(api::Empty {})).await)?;
        Ok(ClusterImages::new(
            Convert::from_proto(images)?,
            Convert::from_proto(tags)?,
        ))
    }

    fn cluster(&self) -> ClusterClient<Router> {
        ClusterClient::new(self.api.clone()).max_decoding_message_size(REPLY_BYTES_MAX)
    }

    fn resources(&self) -> ResourcesClient<Router> {
        ResourcesClient::new(self.api.clone()).max_decoding_message_size(REPLY_BYTES_MAX)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let metadata = MetadataMap::from_headers(self.headers.clone());
        Request::from_parts(metadata, self.extensions.clone(), message)
    }
}

#[tonic::async_trait]
impl Cluster for Loopback {
    async fn kubernetes(&self, request: KubernetesRequest<'_>) -> Result<KubernetesResponse, ApiError> {
        let mut request = request.into_http().map_err(to_api_error)?;
        request.headers_mut().extend(self.headers.clone());
        *request.extensions_mut() = self.extensions.clone();
        let Ok(response) = self.api.clone().oneshot(request).await;
        KubernetesResponse::read(response.map(Body::new))
            .await
            .map_err(to_api_error)
    }

    async fn resource(&self, kind: Kind, namespace: &str, name: &str) -> Result<Option<Resource>, ApiError> {
        let request = api::GetRequest {
            kind: api::Kind::from(kind).into(),
            namespace: namespace.to_string(),
            name: name.to_string(),
            generic_type: None,
        };
        match message(self.resources().get(self.request(request)).await) {
            Err(error) if error.code == ErrorCode::NotFound => Ok(None),
            found => Ok(Some(Resource::try_from(found?)?)),
        }
    }

    async fn secret_names(&self, namespace: &str) -> Result<BTreeSet<Name>, ApiError> {
        let mut names = BTreeSet::new();
        let mut request = api::ListRequest {
            kind: api::Kind::Secret.into(),
            namespace: namespace.to_string(),
            ..api::ListRequest::default()
        };
        loop {
            let page = message(self.resources().list(self.request(request.clone())).await)?;
            names.extend(page.resources.into_iter().filter_map(name_of));
            if page.next_page_token.is_empty() {
                return Ok(names);
            }
            request.page_token = page.next_page_token;
        }
    }
}

fn name_of(resource: api::Resource) -> Option<Name> {
    resource.metadata?.name.parse().ok()
}

fn message<T>(response: Result<Response<T>, Status>) -> Result<T, ApiError> {
    response.map(Response::into_inner).map_err(to_api_error)
}

fn to_api_error(status: Status) -> ApiError {
    to_error(&status, "manifest")
}
