//! The Kubernetes API over HTTP. See `docs/reference/kubernetes/api.md`.
//!
//! **Invariant:** only `/version` is served without the access layer. A request is authorized by its URL, before its type
//! is looked up or its body is read.
//! Out of scope: what objects look like (`gantry-kube-objects`) and what they make the cluster do (`gantry-kube-translate`).

mod aggregation;
mod autoscalers;
mod binding;
mod catalog;
mod commit;
mod components;
mod compression;
mod cursors;
mod delete;
mod discovery;
mod encoding;
mod format;
mod gateways;
mod history;
mod hub;
mod input;
mod metrics;
mod openid;
mod permissions;
mod progress;
mod proxy;
mod read;
mod request;
mod response;
mod reviews;
mod route;
mod scale;
mod selection;
mod streams;
mod submission;
mod tokens;
mod watch;
mod write;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request as HttpRequest, State};
use axum::response::Response;
use axum::routing::{any, get};
use gantry_kube_objects::types::Access;
use gantry_kube_objects::{KubeKind, Status, custom};
use gantry_rpc::Caller;

pub use self::aggregation::{CheckApiServices, CollectAggregated, await_dependents, delete_contents};
use self::aggregation::{DocumentKind, Documents};
pub use self::autoscalers::PollAutoscalers;
use self::catalog::Catalog;
use self::cursors::Cursors;
use self::encoding::Encoding;
pub use self::gateways::ControlGateways;
use self::hub::Hubs;
use self::request::Request;
use self::route::{Query, Target, Verb};
use crate::access::{HttpCall, Layer};
use crate::context::Context;

/// The Kubernetes API of one server. It has no tasks and holds no objects while it is unused.
struct Api {
    context: Arc<Context>,
    access: Layer,
    catalog: Catalog,
    cursors: Cursors,
    hubs: Hubs,
    resource_lists: Documents,
    swaggers: Documents,
    sessions: streams::Sessions,
}

/// Returns the route table.
pub fn paths(context: &Arc<Context>) -> Router {
    let api = Arc::new(Api {
        context: context.clone(),
        access: Layer::new(context),
        catalog: Catalog::default(),
        cursors: Cursors::default(),
        hubs: Hubs::default(),
        resource_lists: Documents::new(DocumentKind::ResourceList),
        swaggers: Documents::new(DocumentKind::Swagger),
        sessions: streams::Sessions::default(),
    });
    let mut router = Router::new()
        .route("/version", get(|| async { discovery::version() }))
        .route("/version/", get(|| async { discovery::version() }));
    for path in [openid::CONFIGURATION_PATH, openid::KEYS_PATH] {
        router = router.route(path, get(serve));
    }
    for root in ["/api", "/apis", "/openapi"] {
        for rest in ["", "/", "/{*rest}"] {
            router = router.route(&format!("{root}{rest}"), any(serve));
        }
    }
    router.with_state(api)
}

async fn serve(State(api): State<Arc<Api>>, http: HttpRequest) -> Response {
    let served = Box::pin(api.serve(http)).await;
    served.unwrap_or_else(|status| response::error(&status))
}

impl Api {
    async fn serve(&self, http: HttpRequest) -> Result<Response, Status> {
        let started_us = self.context.env.monotonic_us();
        let caller = http.extensions().get::<Caller>().cloned();
        let caller = caller.ok_or_else(|| Status::internal("the request has no caller"))?;
        let query = Query::parse(http.uri().query().unwrap_or_default())?;
        let target = Target::parse(http.method(), http.uri().path(), &query)?;
        let (requirement, audit) = permissions::requirement(target.as_ref(), &query, http.headers())?;
        let method = match &requirement.impersonation {
            Some(other) => format!("kubernetes/{} as {}", http.method(), other.principal.name),
            None => format!("kubernetes/{}", http.method()),
        };
        let admitted = self
            .access
            .admit((&caller, http.headers()), &method, requirement, audit)
            .await;
        let admitted = admitted.map_err(permissions::refused)?;
        let handling = async {
            if let Some(service) = aggregation::service_of(&self.context, &http, target.is_some()) {
                return Box::pin(aggregation::serve(
                    &self.context,
                    &self.sessions,
                    &admitted,
                    &service,
                    http,
                ))
                .await;
            }
            let compresses =
                target.as_ref().is_none_or(Target::is_plain_read) && compression::is_accepted(http.headers());
            let encoding = Encoding::preferred(http.headers());
            let is_watch = target.as_ref().is_some_and(|target| target.verb == Verb::Watch);
            let is_proxied = target.as_ref().is_some_and(|target| target.subresource == "proxy");
            let mut response = match target {
                Some(target) => self.serve_resource(&admitted, target, query, http).await?,
                None if openid::is_path(http.uri().path()) => openid::serve(&self.context, http.uri().path())?,
                None => discovery::serve(self, http.into_parts().0).await?,
            };
            if is_watch {
                response = encoding.convert_watch(response);
            } else if encoding != Encoding::Json && !is_proxied {
                response = Box::pin(encoding.convert(&self.context, response)).await?;
            }
            if compresses {
                return Ok(compression::compress(response, &admitted.call.share).await);
            }
            Ok(response)
        };
        let response = admitted.call.clone().scope(handling).await;
        let mut response = response.unwrap_or_else(|status| response::error(&status));
        let code = admitted.finish(&mut response);
        let elapsed_us = self.context.env.monotonic_us().saturating_sub(started_us);
        self.context.instruments.record_call("kubernetes", code, elapsed_us);
        Ok(response)
    }

    async fn serve_resource(
        &self,
        admitted: &HttpCall,
        target: Target,
        query: Query,
        http: HttpRequest,
    ) -> Result<Response, Status> {
        let served = self.catalog.resolve(&self.context, &target).await?;
        target.check(&served.resource)?;
        let mut request = Request {
            context: self.context.clone(),
            call: admitted.call.clone(),
            served,
            target,
            query,
            headers: http.headers().clone(),
            warnings: Default::default(),
            memory: admitted.call.share.empty_reservation().into(),
        };
        let path = http.uri().path();
        let admission = submission::admit_connection(&mut request, path).await;
        let response = match admission {
            Ok(()) => self.dispatch(&request, admitted, http).await,
            Err(status) => Err(status),
        };
        let response = response.unwrap_or_else(|status| response::error(&status));
        request.warn(custom::deprecation(request.resource()));
        Ok(response::with_warnings(response, &request.take_warnings()))
    }

    async fn dispatch(&self, request: &Request, admitted: &HttpCall, http: HttpRequest) -> Result<Response, Status> {
        let target = &request.target;
        let resource = request.resource();
        match (resource.access, target.subresource.as_str(), target.verb) {
            (Access::Review, "", Verb::Create) if !resource.is_review() => {
                binding::create(request, http.into_body()).await
            }
            (_, "binding", Verb::Create) => binding::create(request, http.into_body()).await,
            (Access::Review, "", Verb::Create) => reviews::create(request, http.into_body()).await,
            (Access::ReadWrite, "" | "status" | "scale" | "approval" | "resize" | "ephemeralcontainers", Verb::Get) => {
                read::get(request).await
            }
            (Access::ReadWrite, "", Verb::List) => read::list(request, &self.cursors).await,
            (Access::ReadWrite, "", Verb::Watch) => watch::start(request, &self.hubs, admitted.until_denied()).await,
            (Access::ReadWrite, "", Verb::Create) if target.name.is_empty() => {
                write::serve(request, http.into_body()).await
            }
            (
                Access::ReadWrite,
                "" | "status" | "scale" | "approval" | "resize" | "ephemeralcontainers",
                Verb::Update | Verb::Patch,
            ) => write::serve(request, http.into_body()).await,
            (Access::ReadWrite, "finalize", Verb::Update) => write::serve(request, http.into_body()).await,
            (Access::ReadWrite, "", Verb::Delete) => delete::one(request, http.into_body()).await,
            (Access::ReadWrite, "", Verb::DeleteCollection) if resource.built_in_kind() != KubeKind::Namespace => {
                delete::collection(request, http.into_body()).await
            }
            (_, "token", Verb::Create) => tokens::create(request, admitted.creator(), http.into_body()).await,
            (_, "log", Verb::Get) | (_, "attach" | "exec" | "portforward", Verb::Get | Verb::Create) => {
                streams::serve(request, &self.sessions, admitted.until_denied(), http).await
            }
            (_, "proxy", _) => proxy::serve(request, &self.sessions, admitted.until_denied(), http).await,
            (Access::Read, "", Verb::Get | Verb::List) if resource.group.is_empty() => components::serve(request).await,
            (Access::Read, "", Verb::Get | Verb::List) => metrics::serve(request).await,
            (_, "eviction", Verb::Create) => delete::evict(request, http.into_body()).await,

            _ => Err(response::method_not_allowed()),
        }
    }
}
