//! The builds on one connection. Several calls take part in each, and arrive in any order.
//!
//! Buildx calls `Control.Solve` without a frontend and `Control.Status`. While both are pending, it names the frontend with
//! `LLBBridge.Solve` and confirms with `LLBBridge.Return`. Then the build runs within `Control.Solve`, whose cancellation stops it.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, PoisonError};

use bollard_buildkit_proto::moby::buildkit::v1::{SolveRequest, SolveResponse, StatusResponse, frontend};
use bollard_buildkit_proto::pb;
use gantry_model::ApiError;
use gantry_model::build::{BuildOutputKind, BuildResult};
use gantry_model::limits::truncate;
use prost::Message;
use sha2::{Digest as _, Sha256};
use tokio::sync::{mpsc, watch};
use tonic::Status;

use super::options::{Options, unsupported};
use super::progress::Progress;
use super::solve::Solver;
use crate::backend::Backend;
use crate::build::memory::{self, Reservation};
use crate::build::session;

/// Maximum number of builds that a connection remembers.
const JOBS_MAX: usize = 1024;

/// Maximum length of a build's ID, and of the error with which a client fails it. Both are kept after the call.
const ID_BYTES_MAX: usize = 128;
const ERROR_BYTES_MAX: usize = 2 << 10;

/// Progress messages that wait for the client.
const UPDATES_MAX: usize = 64;

/// With a build's ID, this stands for its result where a client expects an LLB graph.
const RESULT_SCHEME: &str = "gantry-build://";

/// What the calls of a build share.
#[derive(Default)]
struct State {
    frontend: Option<(frontend::SolveRequest, Reservation)>,
    /// Whether another build uses the result as a context.
    is_linked: bool,
    /// The argument of `LLBBridge.Return`.
    returned: Option<Result<(), Status>>,
    /// `Control.Solve` takes the sender, so the progress ends with that call.
    sender: Option<mpsc::Sender<StatusResponse>>,
    /// `Control.Status` takes the receiver.
    receiver: Option<mpsc::Receiver<StatusResponse>>,
    /// The digest of the result, if it is an image on the node.
    image: Option<String>,
    is_finished: bool,
}

type Job = watch::Sender<State>;

/// Finishes a job when `Control.Solve` returns or is cancelled, and releases the memory of its frontend.
struct Finish(Job, Option<Reservation>);

impl Drop for Finish {
    fn drop(&mut self) {
        self.0.send_modify(|state| state.is_finished = true);
        drop(self.1.take());
    }
}

/// The builds of a connection by ID.
pub struct Jobs {
    pub backend: Backend,
    jobs: Mutex<HashMap<String, Job>>,
}

impl Jobs {
    pub fn new(backend: Backend) -> Self {
        Self {
            backend,
            jobs: Mutex::default(),
        }
    }

    fn job(&self, id: &str) -> Result<Job, Status> {
        if id.len() > ID_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "the ID of a build exceeds {ID_BYTES_MAX} bytes"
            )));
        }
        let mut jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        if jobs.len() >= JOBS_MAX && !jobs.contains_key(id) {
            jobs.retain(|_, job| !job.borrow().is_finished);
            if jobs.len() >= JOBS_MAX {
                return Err(Status::resource_exhausted("too many builds on one connection"));
            }
        }
        let job = jobs.entry(id.to_string()).or_insert_with(|| {
            let (sender, receiver) = mpsc::channel(UPDATES_MAX);
            Job::new(State {
                sender: Some(sender),
                receiver: Some(receiver),
                ..State::default()
            })
        });
        Ok(job.clone())
    }

    /// Returns the progress of a build.
    pub fn status(&self, id: &str) -> Result<mpsc::Receiver<StatusResponse>, Status> {
        let mut receiver = None;
        self.job(id)?.send_modify(|state| receiver = state.receiver.take());
        receiver.ok_or_else(|| Status::failed_precondition(format!("build {id} is already being watched")))
    }

    /// Records the frontend of a build, and returns a reference to its future result.
    pub fn define(&self, id: &str, request: frontend::SolveRequest) -> Result<frontend::SolveResponse, Status> {
        if request.frontend.is_empty() {
            // Buildx looks for a policy file in a remote context in this way, and continues after this wording. The build checks that.
            return Err(Status::unimplemented(
                "solver for LLB not found: Gantry builds only Dockerfiles",
            ));
        }
        let reservation = memory::reserve_for(&request).map_err(exhausted)?;
        self.job(id)?
            .send_modify(|state| state.frontend = Some((request, reservation)));
        let reference = frontend::Ref {
            id: id.to_string(),
            def: Some(definition(id)),
        };
        Ok(frontend::SolveResponse {
            r#ref: String::new(),
            result: Some(frontend::Result {
                result: Some(frontend::result::Result::Ref(reference)),
                ..frontend::Result::default()
            }),
        })
    }

    /// Keeps the result of a build as an image. Buildx evaluates only the targets that others depend on.
    pub fn evaluate(&self, id: &str) -> Result<(), Status> {
        self.job(id)?.send_modify(|state| state.is_linked = true);
        Ok(())
    }

    /// Lets a build start, or fails it with the client's error.
    pub fn release(&self, id: &str, request: frontend::ReturnRequest) -> Result<(), Status> {
        let outcome = request.error.map_or(Ok(()), |error| {
            Err(Status::new(
                error.code.into(),
                truncate(&error.message, ERROR_BYTES_MAX),
            ))
        });
        self.job(id)?.send_modify(|state| state.returned = Some(outcome));
        Ok(())
    }

    pub async fn solve(&self, mut request: SolveRequest) -> Result<SolveResponse, Status> {
        let job = self.job(&request.r#ref)?;
        let mut sender = None;
        job.send_modify(|state| sender = state.sender.take());
        let sender = sender.ok_or_else(|| Status::already_exists("a build with this ID has already started"))?;
        let mut finish = Finish(job.clone(), None);
        if request.definition.is_some() {
            return Err(Status::unimplemented(
                "LLB is not supported: Gantry builds only Dockerfiles",
            ));
        }
        if request.frontend.is_empty() {
            until(&job, |state| state.returned.is_some()).await;
            job.borrow().returned.clone().transpose()?;
            let mut frontend = None;
            job.send_modify(|state| frontend = state.frontend.take());
            // Without a frontend, the client has only asked for the capabilities.
            let Some((frontend, reservation)) = frontend else {
                return Ok(SolveResponse::default());
            };
            finish.1 = Some(reservation);
            request.frontend = frontend.frontend;
            request.frontend_attrs = frontend.frontend_opt;
            request.frontend_inputs = frontend.frontend_inputs;
        }
        let failed = |error: ApiError| Status::unknown(error.to_string());
        let mut options = Options::parse(&request).map_err(failed)?;
        self.check_policy(&request).await.map_err(failed)?;
        self.link(&mut options, &request.frontend_inputs)
            .await
            .map_err(failed)?;
        if job.borrow().is_linked && options.request.output == BuildOutputKind::Discard {
            options.request.output = BuildOutputKind::Image;
        }
        let output = options.request.output;
        let is_watched = || job.borrow().receiver.is_none();
        let mut solver = Solver {
            backend: &self.backend,
            session: session::find(&self.backend.caller, &request.session)
                .await
                .map_err(failed)?,
            progress: Progress::new(&request.r#ref),
            updates: sender,
            is_watched: &is_watched,
        };
        let result = solver.run(options).await;
        let result = result.map_err(|error| solver.progress.error(&error))?;
        if output == BuildOutputKind::Image {
            job.send_modify(|state| state.image = Some(result.digest.clone()));
        }
        Ok(response(result, output))
    }

    /// Fails if the client restricts the sources of the build, because nothing would enforce that.
    async fn check_policy(&self, request: &SolveRequest) -> Result<(), ApiError> {
        let has_rules = request
            .source_policy
            .as_ref()
            .is_some_and(|policy| !policy.rules.is_empty());
        let has_verifier = match request.source_policy_session.as_str() {
            "" => false,
            id => session::find(&self.backend.caller, id).await?.has_policy().await,
        };
        if has_rules || has_verifier || request.proxy_network {
            return Err(unsupported(
                "a build policy",
                "add --policy disabled=true to build without it",
            ));
        }
        Ok(())
    }

    /// Replaces the contexts that are other targets of `docker buildx bake` with their images, once those are built.
    async fn link(&self, options: &mut Options, inputs: &HashMap<String, pb::Definition>) -> Result<(), ApiError> {
        for (name, source) in options.contexts.clone() {
            let Some(input) = source.strip_prefix("input:") else {
                continue;
            };
            let object = format!("build context '{name}'");
            let job = inputs.get(input).and_then(build_of).and_then(|id| self.job(&id).ok());
            let job =
                job.ok_or_else(|| unsupported(format!("LLB as {object}"), "use a directory, an image or a target"))?;
            until(&job, |state| state.is_finished).await;
            let image = job.borrow().image.clone();
            let image = image
                .ok_or_else(|| ApiError::invalid(object, "its target has failed, or its output is not an image"))?;
            options.contexts.remove(&name);
            let reference = format!("docker-image://localhost/target@{image}");
            options.request.spec.additional_contexts.insert(name, reference);
        }
        Ok(())
    }
}

/// Converts the failure to reserve memory.
pub fn exhausted(error: ApiError) -> Status {
    Status::resource_exhausted(error.to_string())
}

async fn until(job: &Job, condition: fn(&State) -> bool) {
    let mut changes = job.subscribe();
    // `job` is a sender, so the channel stays open.
    while !condition(&job.borrow()) && changes.changed().await.is_ok() {}
}

/// Returns an LLB graph that consists of a reference to a build.
fn definition(id: &str) -> pb::Definition {
    let source = pb::Op {
        op: Some(pb::op::Op::Source(pb::SourceOp {
            identifier: format!("{RESULT_SCHEME}{id}"),
            attrs: BTreeMap::new(),
        })),
        ..pb::Op::default()
    };
    let source = source.encode_to_vec();
    let digest = format!("sha256:{:x}", base16ct::HexDisplay(&Sha256::digest(&source)));
    let terminal = pb::Op {
        inputs: vec![pb::Input {
            digest: digest.clone(),
            index: 0,
        }],
        ..pb::Op::default()
    };
    pb::Definition {
        def: vec![source, terminal.encode_to_vec()],
        metadata: BTreeMap::from([(digest, pb::OpMetadata::default())]),
        source: None,
    }
}

/// The inverse of [`definition`].
fn build_of(definition: &pb::Definition) -> Option<String> {
    let [source, _] = definition.def.as_slice() else {
        return None;
    };
    let pb::op::Op::Source(source) = pb::Op::decode(source.as_slice()).ok()?.op? else {
        return None;
    };
    source.identifier.strip_prefix(RESULT_SCHEME).map(str::to_string)
}

fn response(result: BuildResult, output: BuildOutputKind) -> SolveResponse {
    // As in Docker, an image on the node is identified by its ID. Compose recreates containers whose image has another.
    let local = if output == BuildOutputKind::Image {
        result.config_digest.clone()
    } else {
        result.digest
    };
    let mut exporter_response = HashMap::from([
        (
            "containerimage.digest".to_string(),
            result.pushed_digest.unwrap_or(local),
        ),
        ("containerimage.config.digest".to_string(), result.config_digest),
        ("image.name".to_string(), result.references.join(",")),
    ]);
    exporter_response.retain(|_, value| !value.is_empty());
    SolveResponse { exporter_response }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::backend::Scope;
    use crate::testing::FakeApi;

    #[test]
    fn what_a_connection_remembers_is_bounded() {
        let jobs = Jobs::new(FakeApi::default().backend(Scope::Node));
        assert_eq!(
            jobs.evaluate(&"x".repeat(129)).unwrap_err().code(),
            Code::InvalidArgument
        );
        let request = frontend::SolveRequest {
            frontend: "x".repeat(1 << 20),
            ..frontend::SolveRequest::default()
        };
        let refusal = (0..100).find_map(|id| jobs.define(&id.to_string(), request.clone()).err());
        assert_eq!(refusal.map(|status| status.code()), Some(Code::ResourceExhausted));
        drop(jobs);
        assert!(memory::reserve_for(&request).is_ok());
    }
}
