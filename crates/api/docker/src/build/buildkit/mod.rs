//! The part of BuildKit's gRPC API that Buildx uses to build a Dockerfile. There is no solver for LLB, BuildKit's graph format.

mod jobs;
mod options;
mod progress;
mod solve;

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;

use bollard_buildkit_proto::moby::buildkit::v1::apicaps::ApiCap;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::{self, PongResponse};
use bollard_buildkit_proto::moby::buildkit::v1::types::{BuildkitVersion, WorkerRecord};
use bollard_buildkit_proto::moby::buildkit::v1::{
    DiskUsageRequest, DiskUsageResponse, InfoResponse, ListWorkersResponse, PruneRequest, SolveRequest, StatusRequest,
    UsageRecord,
};
use bollard_buildkit_proto::pb;
use futures::future::{self, BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, StreamExt};
use gantry_dockerfile::Platform;
use gantry_proto::api::PruneImagesRequest;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;
use tonic_prost::ProstCodec;

use self::jobs::{Jobs, exhausted};
use self::options::HOST_GATEWAY;
use super::call::no_size_limits;
use super::memory::{self, BUFFER_BYTES};
use crate::backend::Backend;
use crate::error::Error;
use crate::hijack::Connection;

const GATEWAY_CAPABILITIES: &str =
    "solve.base return returnmap proto.refarray reference.output frontend.inputs gateway.evaluate";

/// Buildx needs those of sources before it builds a remote context. It would drop other caches without the warning that the build prints.
const LLB_CAPABILITIES: &str = "exporter.multiple exporter.image.attestations cache.gha cache.s3 constraints platform meta.description \
    file.base source.http source.git source.git.fullurl source.git.keepgitdir source.git.httpauth source.git.knownsshhosts \
    source.git.mountsshsock source.git.subdir source.git.checksum source.git.skipsubmodules";

/// On the wire, the reply of a unary call is a stream of one message.
type Replies<T> = BoxStream<'static, Result<T, Status>>;

/// Serves gRPC until the client disconnects.
pub fn serve(backend: Backend, connection: Connection) -> BoxFuture<'static, ()> {
    let jobs = Arc::new(Jobs::new(backend));
    let service = hyper::service::service_fn(move |request| route(Arc::clone(&jobs), request).map(Ok::<_, Infallible>));
    let serving = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(connection), service);
    // Clients close their connections abruptly.
    serving.map(drop).boxed()
}

fn route(jobs: Arc<Jobs>, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
    let id = request.headers().get("buildkit-controlapi-buildid");
    let id = id.and_then(|id| id.to_str().ok()).unwrap_or_default().to_string();
    let path = request.uri().path().to_string();
    match path.strip_prefix("/moby.buildkit.v1.").unwrap_or_default() {
        "Control/ListWorkers" => unary(request, |()| future::ok(ListWorkersResponse { record: vec![worker()] })),
        "Control/Info" => unary(request, |()| {
            future::ok(InfoResponse {
                buildkit_version: worker().buildkit_version,
            })
        }),
        "Control/Solve" => unary(
            request,
            move |solve: SolveRequest| async move { jobs.solve(solve).await },
        ),
        "Control/Status" => streaming(request, move |status: StatusRequest| {
            let updates = jobs.status(&status.r#ref);
            future::ready(updates.map(|updates| ReceiverStream::new(updates).map(Ok).boxed())).boxed()
        }),
        "Control/Prune" => unary(request, move |pruning: PruneRequest| prune(jobs, pruning, false)),
        "Control/DiskUsage" => unary(request, move |usage: DiskUsageRequest| disk_usage(jobs, usage)),
        "frontend.LLBBridge/Ping" => unary(request, |()| future::ok(pong())),
        "frontend.LLBBridge/Solve" => unary(request, move |solve: frontend::SolveRequest| {
            future::ready(jobs.define(&id, solve))
        }),
        "frontend.LLBBridge/Evaluate" => unary(request, move |()| future::ready(jobs.evaluate(&id))),
        "frontend.LLBBridge/Return" => unary(request, move |result: frontend::ReturnRequest| {
            future::ready(jobs.release(&id, result))
        }),
        _ => future::ready(Status::unimplemented(format!("{path} is not supported by Gantry's builder")).into_http())
            .boxed(),
    }
}

fn unary<I, O, F>(
    request: Request<Incoming>,
    handler: impl FnOnce(I) -> F + Send + 'static,
) -> BoxFuture<'static, Response<Body>>
where
    I: Message + Default + 'static,
    O: Message + 'static,
    F: Future<Output = Result<O, Status>> + Send + 'static,
{
    streaming(request, move |input: I| {
        let reply = handler(input);
        reply
            .map(|reply| reply.map(|reply| stream::iter([Ok(reply)]).boxed()))
            .boxed()
    })
}

fn streaming<I, O>(
    request: Request<Incoming>,
    handler: impl FnOnce(I) -> BoxFuture<'static, Result<Replies<O>, Status>> + Send + 'static,
) -> BoxFuture<'static, Response<Body>>
where
    I: Message + Default + 'static,
    O: Message + 'static,
{
    let buffer = match memory::reserve(BUFFER_BYTES) {
        Ok(buffer) => buffer,
        Err(error) => return future::ready(exhausted(error).into_http()).boxed(),
    };
    let counted = move |input: I| {
        drop(buffer);
        match memory::reserve_for(&input) {
            Ok(decoded) => handler(input).inspect(move |_| drop(decoded)).boxed(),
            Err(error) => future::err(exhausted(error)).boxed(),
        }
    };
    let mut counted = Some(counted);
    let method = tower::service_fn(move |request: tonic::Request<I>| {
        let handler = counted.take().expect("tonic calls a method once");
        let replies = handler(request.into_inner());
        replies.map(|replies| replies.map(tonic::Response::new)).boxed()
    });
    Box::pin(async move {
        let server = tonic::server::Grpc::new(ProstCodec::<O, I>::default());
        let mut server = server.max_decoding_message_size(BUFFER_BYTES);
        let responding: BoxFuture<'_, _> = Box::pin(server.server_streaming(method, request));
        responding.await
    })
}

fn worker() -> WorkerRecord {
    let Platform { os, architecture, .. } = Platform::host();
    let label = |name: &str, value: &str| (format!("org.mobyproject.buildkit.worker.{name}"), value.to_string());
    WorkerRecord {
        id: "gantry".to_string(),
        // Without a snapshotter, Buildx refuses several platforms, attestations, and the export of caches and archives.
        labels: HashMap::from([
            label("snapshotter", "overlayfs"),
            label("moby.host-gateway-ip", HOST_GATEWAY),
        ]),
        platforms: vec![pb::Platform {
            os,
            architecture,
            ..pb::Platform::default()
        }],
        buildkit_version: Some(BuildkitVersion {
            package: "gantry".to_string(),
            version: concat!("v", env!("CARGO_PKG_VERSION")).to_string(),
            ..BuildkitVersion::default()
        }),
        ..WorkerRecord::default()
    }
}

fn pong() -> PongResponse {
    let enabled = |id: &str| ApiCap {
        id: id.to_string(),
        enabled: true,
        ..ApiCap::default()
    };
    PongResponse {
        frontend_api_caps: GATEWAY_CAPABILITIES.split(' ').map(enabled).collect(),
        llb_caps: LLB_CAPABILITIES.split(' ').map(enabled).collect(),
        workers: vec![worker()],
    }
}

/// Removes build cache, and returns one record for all of it.
async fn prune(jobs: Arc<Jobs>, request: PruneRequest, dry_run: bool) -> Result<UsageRecord, Status> {
    if request.reserved_space > 0 || request.max_used_space > 0 || request.min_free_space > 0 {
        return Err(Status::unknown(no_size_limits().to_string()));
    }
    let unused_for_ms = u64::try_from(request.keep_duration).unwrap_or(0).div_ceil(1_000_000);
    let pruning = PruneImagesRequest {
        all: request.all && unused_for_ms == 0,
        unused_for_ms: unused_for_ms.max(1),
        filters: request.filter.into_iter().filter(|filter| !filter.is_empty()).collect(),
        dry_run,
        ..PruneImagesRequest::default()
    };
    let pruned = jobs.backend.engine().prune_build_cache(pruning).await;
    let pruned = pruned
        .map_err(|status| Status::unknown(Error::from(status).message))?
        .into_inner();
    Ok(UsageRecord {
        id: "build-cache".to_string(),
        size: pruned.freed_bytes.cast_signed(),
        record_type: "regular".to_string(),
        ..UsageRecord::default()
    })
}

async fn disk_usage(jobs: Arc<Jobs>, request: DiskUsageRequest) -> Result<DiskUsageResponse, Status> {
    let request = PruneRequest {
        filter: request.filter,
        all: true,
        keep_duration: request.age_limit,
        ..PruneRequest::default()
    };
    let record = vec![prune(jobs, request, true).await?];
    Ok(DiskUsageResponse { record })
}
