//! The `gantry.api.v1.Manifests` service: does for the text of a manifest what the CLI does for its files.
//!
//! **Invariant:** nothing here has the server's `Context`. The cluster is reached only through further requests with the caller's
//! credential, which are authorized, admitted and audited like any other.

mod compose;
mod kubernetes;
mod loopback;
mod objects;
mod reply;
mod trial;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use gantry_apply::kubernetes::is_kubernetes;
use gantry_compose::Source;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::manifests_server::Manifests;
use gantry_proto::api::{self, ManifestReply, ManifestRequest};
use gantry_rpc::keyed_limiter::KeyedLimiter;
use gantry_rpc::task;
use tokio::task::JoinError;
use tokio::time::timeout;
use tonic::Request;

use self::loopback::Loopback;
pub use self::trial::run_manifest_trial_if_invoked;
use super::{RpcResult, respond};
use crate::context::current_call::Call;

/// Maximum size of the text. The largest Compose files in public repositories have a tenth of it.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// Maximum total size of the other fields of a request.
const OPTIONS_BYTES_MAX: usize = 64 << 10;

/// Manifests that are processed at once, and those of one user. Each may occupy a thread, and the memory that `trial` allows.
const RUNNING_MAX: usize = 4;
const RUNNING_PER_USER_MAX: usize = 2;

/// How long a request waits for its turn.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for all requests of a plan or an apply. Webhooks may take seconds per object.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(120);

/// The service of one server.
pub struct ManifestsService {
    api: Router,
    trial_program: Option<Arc<Path>>,
    limiter: KeyedLimiter,
}

/// How far a manifest is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Goal {
    Check,
    Plan,
    Apply,
}

/// A manifest after the offline check, which may have found errors.
enum Parsed {
    Compose(Box<compose::Project>),
    Kubernetes(Box<kubernetes::Objects>),
}

impl ManifestsService {
    /// Creates the service. `api` serves `Cluster`, `Resources` and the Kubernetes API, each behind the access layer.
    #[must_use]
    pub fn new(api: Router, trial_program: Option<&Path>) -> Self {
        Self {
            api,
            trial_program: trial_program.map(Arc::from),
            limiter: KeyedLimiter::new(RUNNING_MAX, RUNNING_PER_USER_MAX),
        }
    }

    async fn serve(&self, goal: Goal, request: Request<ManifestRequest>) -> Result<ManifestReply, ApiError> {
        let api = Loopback::for_caller(self.api.clone(), &request)?;
        let request = request.into_inner();
        check_size(&request)?;
        let trial_program = self.trial_program.clone();
        self.in_turn(Box::pin(async move {
            if let Some(program) = trial_program {
                trial::run(&program, &request).await?;
            }
            run(api, goal, request).await
        }))
        .await
    }

    async fn edit(&self, request: Request<api::EditObjectRequest>) -> Result<ManifestReply, ApiError> {
        let api = Loopback::for_caller(self.api.clone(), &request)?;
        let request = request.into_inner();
        if request.text.len().max(request.original.len()) > TEXT_BYTES_MAX {
            let reason = format!("is larger than {} MiB", TEXT_BYTES_MAX >> 20);
            return Err(ApiError::invalid("object", reason).hint("change it with `kubectl edit`"));
        }
        self.in_turn(Box::pin(async move {
            let edit = task::spawn_blocking(move || objects::Edit::parse(request)).await;
            let edit = edit.map_err(panicked)??;
            with_deadline(edit.run(&api)).await
        }))
        .await
    }

    /// Runs the work when it is the caller's turn.
    async fn in_turn<T: Send + 'static>(&self, work: BoxFuture<'static, Result<T, ApiError>>) -> Result<T, ApiError> {
        let call = Call::required()?;
        let Ok(turn) = timeout(WAIT_TIMEOUT, self.limiter.acquire(&call.authenticated)).await else {
            let error = ApiError::unavailable("server", "is busy with other manifests");
            return Err(error.hint("try again"));
        };
        // In its own task, so that a lost connection does not end an apply halfway.
        let running = task::spawn(async move {
            let _turn = turn;
            work.await
        });
        running.await.map_err(panicked)?
    }

    /// Runs a read with the API as the caller.
    async fn read<R, T: Send + 'static>(
        &self,
        request: Request<R>,
        read: fn(Loopback, R) -> BoxFuture<'static, Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let api = Loopback::for_caller(self.api.clone(), &request)?;
        self.in_turn(read(api, request.into_inner())).await
    }
}

#[tonic::async_trait]
impl Manifests for ManifestsService {
    async fn check(&self, request: Request<ManifestRequest>) -> RpcResult<ManifestReply> {
        respond(self.serve(Goal::Check, request).await)
    }

    async fn plan(&self, request: Request<ManifestRequest>) -> RpcResult<ManifestReply> {
        respond(self.serve(Goal::Plan, request).await)
    }

    async fn apply(&self, request: Request<ManifestRequest>) -> RpcResult<ManifestReply> {
        respond(self.serve(Goal::Apply, request).await)
    }

    async fn list_object_types(&self, request: Request<api::ListObjectTypesRequest>) -> RpcResult<api::ObjectTypes> {
        respond(self.read(request, |api, _| objects::types(api).boxed()).await)
    }

    async fn list_objects(&self, request: Request<api::ListObjectsRequest>) -> RpcResult<api::ObjectTable> {
        respond(self.read(request, |api, list| objects::list(api, list).boxed()).await)
    }

    async fn get_object(&self, request: Request<api::ObjectAddress>) -> RpcResult<api::ObjectText> {
        respond(
            self.read(request, |api, address| objects::get(api, address).boxed())
                .await,
        )
    }

    async fn edit_object(&self, request: Request<api::EditObjectRequest>) -> RpcResult<ManifestReply> {
        respond(self.edit(request).await)
    }
}

async fn run(api: Loopback, goal: Goal, request: ManifestRequest) -> Result<ManifestReply, ApiError> {
    let parsed = task::spawn_blocking(move || parse(request)).await;
    match parsed.map_err(panicked)?? {
        Parsed::Compose(project) => project.run(&api, goal).await,
        Parsed::Kubernetes(objects) => objects.run(&api, goal).await,
    }
}

fn parse(mut request: ManifestRequest) -> Result<Parsed, ApiError> {
    let source = Source {
        name: "manifest".to_string(),
        text: std::mem::take(&mut request.text),
    };
    Ok(match is_kubernetes(&source.text) {
        true => Parsed::Kubernetes(Box::new(kubernetes::Objects::parse(source, request)?)),
        false => Parsed::Compose(Box::new(compose::Project::parse(source, request)?)),
    })
}

fn check_size(request: &ManifestRequest) -> Result<(), ApiError> {
    if request.text.len() > TEXT_BYTES_MAX {
        return Err(too_large(format!("is larger than {} MiB", TEXT_BYTES_MAX >> 20)));
    }
    if prost::Message::encoded_len(request) - request.text.len() > OPTIONS_BYTES_MAX {
        let kib = OPTIONS_BYTES_MAX >> 10;
        return Err(too_large(format!("has more than {kib} KiB of variables and options")));
    }
    Ok(())
}

/// Runs the requests of a plan or an apply.
async fn with_deadline<T>(requests: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    timeout(REQUESTS_TIMEOUT, requests).await.unwrap_or_else(|_| {
        let reason = format!("was not processed within {} s", REQUESTS_TIMEOUT.as_secs());
        Err(ApiError::new(ErrorCode::Timeout, "manifest", reason).hint("plan it again to see what is left to apply"))
    })
}

fn too_large(reason: String) -> ApiError {
    ApiError::invalid("manifest", reason).hint("deploy it with `gantry apply`")
}

fn panicked(error: JoinError) -> ApiError {
    tracing::error!(%error, "failed to process a manifest");
    ApiError::internal("manifest", "failed to process it").hint("see the server's log")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(text: String) -> ManifestRequest {
        ManifestRequest {
            text,
            ..ManifestRequest::default()
        }
    }

    #[test]
    fn text_variables_and_objects_are_limited() {
        let mut largest = request("#".repeat(TEXT_BYTES_MAX));
        assert_eq!(check_size(&largest), Ok(()));
        largest.variables.insert("A".to_string(), "a".repeat(OPTIONS_BYTES_MAX));
        assert!(check_size(&largest).is_err());
        assert!(check_size(&request("#".repeat(TEXT_BYTES_MAX + 1))).is_err());
        let parses = |objects: usize| parse(request("kind: ConfigMap\n---\n".repeat(objects))).is_ok();
        assert!(parses(500) && !parses(501));
    }
}
