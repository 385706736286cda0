//! Has nodes pull the images that services wait for.
//!
//! **Invariant:** the request specifies the digest to pull (`image_resolver`), and a result with another digest is a failed attempt.
//!
//! Out of scope: what is pulled where, and how results are stored (`gantry_leader::tasks::pulls`). A transfer ends
//! with the term; the node keeps what it has downloaded, and the next leader starts again from the stored state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gantry_leader::catalog::record_pull;
use gantry_leader::image_access;
use gantry_leader::tasks::pulls::{Pull, awaiting_images};
use gantry_model::object::Node;
use gantry_model::{ApiError, Digest, ErrorCode, ImageReference, ServiceId, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::PullImageRequest;
use gantry_proto::internal::PutManifestRequest;
use gantry_registry_client::FetchedManifest;
use gantry_rpc::status::to_error;
use gantry_state::{Change, Object, State};
use tokio::sync::{Mutex, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::agents::client::{agent, engine};
use crate::agents::image_resolver::{self, credentials};
use crate::agents::node_images;
use crate::context::Context;
use crate::registry::resolve_cluster_reference;
use crate::runner::{Activation, Changes, Jobs, Next, Schedule, Task, Trigger};
use crate::signatures;

/// Maximum concurrent pulls in the cluster.
const PULLS_MAX: usize = 32;

/// Maximum concurrent pulls for one namespace, so that its slow registry does not delay the others.
const NAMESPACE_PULLS_MAX: usize = 4;

/// Maximum number of references that are resolved at a time, each for another namespace. Each may hold a manifest of 4 MiB.
const RESOLUTIONS_MAX: usize = 8;

/// Time for resolving a reference, so that a registry that sends slowly does not keep its turn.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between checks for due attempts while services wait.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time without progress after which an attempt fails. Unpacking a large layer reports none.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Wait before another attempt if a result could not be stored.
const STORE_BACKOFF: Duration = Duration::from_secs(1);

/// Starts the pulls that are due.
pub struct PullImages {
    queue: Queue,
    attempts: Jobs<ServiceId>,
    resolutions: Arc<Semaphore>,
}

impl Default for PullImages {
    fn default() -> Self {
        Self {
            queue: Queue::default(),
            attempts: Jobs::default(),
            resolutions: Arc::new(Semaphore::new(RESOLUTIONS_MAX)),
        }
    }
}

#[tonic::async_trait]
impl Task for PullImages {
    fn schedule(&self) -> Schedule {
        Schedule::new(
            "image-pulls",
            Trigger::Changes(|change| waiting_service(change).is_some()),
        )
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        // Before the state is read, which must have their results.
        for attempt in self.attempts.take_finished() {
            self.queue.running.remove(&attempt.key);
        }
        let (state, changes) = activation.take_changes().await;
        match changes {
            Changes::Known(changes) => self.queue.waiting.extend(changes.iter().filter_map(waiting_service)),
            Changes::Unknown => self.queue.resync(&state),
        }
        for running in self.queue.start_due(&state, context.env.now()) {
            let service = running.pull.service;
            let context = context.clone();
            let resolutions = self.resolutions.clone();
            let attempting = async move { attempt(&context, running, &resolutions).await };
            self.attempts.spawn(activation, service, attempting);
        }
        Ok(match self.queue.waiting.is_empty() {
            true => Next::Idle,
            false => Next::Within(POLL_INTERVAL),
        })
    }
}

/// Returns the service that waits for a pull after a change, if any.
fn waiting_service(change: &Change) -> Option<ServiceId> {
    match change.after.as_deref()? {
        Object::Service(service) if service.next_pull().is_some() => Some(service.id),
        Object::Replica(replica) if awaiting_images(replica).next().is_some() => Some(replica.service),
        _ => None,
    }
}

/// The services that may wait for a pull, and the pulls in progress.
#[derive(Default)]
struct Queue {
    waiting: BTreeSet<ServiceId>,
    running: BTreeMap<ServiceId, Running>,
}

#[derive(Clone)]
struct Running {
    pull: Pull,
    /// Shared by the pulls of a namespace, which resolve their references in turn.
    turn: Arc<Mutex<()>>,
    obsolete: CancellationToken,
}

impl Queue {
    fn resync(&mut self, state: &State) {
        let waiting = state.services().filter(|service| service.next_pull().is_some());
        self.waiting.extend(waiting.map(|service| service.id));
        let waiting = state
            .replicas()
            .filter(|replica| awaiting_images(replica).next().is_some());
        self.waiting.extend(waiting.map(|replica| replica.service));
    }

    /// Cancels the pulls that are no longer needed, and returns those to start.
    fn start_due(&mut self, state: &State, now: Timestamp) -> Vec<Running> {
        let next = |id: ServiceId| state.service(id).and_then(|service| Pull::of(state, service));
        for (id, running) in &self.running {
            if next(*id).as_ref() != Some(&running.pull) {
                running.obsolete.cancel();
            }
        }
        self.waiting.retain(|id| next(*id).is_some());
        let mut started = Vec::new();
        for service in self.waiting.iter().filter_map(|id| state.service(*id)) {
            let in_namespace = self
                .running
                .values()
                .filter(|running| running.pull.namespace == service.namespace);
            if self.running.len() >= PULLS_MAX
                || in_namespace.count() >= NAMESPACE_PULLS_MAX
                || self.running.contains_key(&service.id)
            {
                continue;
            }
            // The services of a namespace that share an image take turns, and the later ones find it in the cluster. The pull of
            // another namespace may be queued behind its slow ones.
            let is_shared = |pull: &Pull| {
                let mut others = self.running.values().map(|running| &running.pull);
                others.any(|other| other.namespace == pull.namespace && other.reference == pull.reference)
            };
            let Some(pull) = next(service.id).filter(|pull| pull.is_due(state, now) && !is_shared(pull)) else {
                continue;
            };
            let sibling = self
                .running
                .values()
                .find(|other| other.pull.namespace == pull.namespace);
            let running = Running {
                turn: sibling.map(|sibling| Arc::clone(&sibling.turn)).unwrap_or_default(),
                pull,
                obsolete: CancellationToken::new(),
            };
            started.push(running.clone());
            self.running.insert(service.id, running);
        }
        started
    }
}

/// Makes one attempt and stores its result.
async fn attempt(context: &Context, running: Running, resolutions: &Semaphore) {
    let Running { pull, turn, obsolete } = running;
    let env = context.env.as_ref();
    let cluster_name = resolve_cluster_reference(context, &pull.reference.to_string());
    let result = if let Some(name) = cluster_name {
        take_from_cluster(context, &pull, &name).await
    } else {
        match obsolete
            .run_until_cancelled(obtain(context, &pull, &turn, resolutions))
            .await
        {
            None => return,
            Some(Ok(digest)) => {
                let store = |state: &State| record_pull(state, env, &pull, &digest);
                context.commit_unchecked(store).await.map(drop)
            }
            Some(Err(error)) => Err(error),
        }
    };
    if let Err(error) = result {
        tracing::warn!(image = %pull.reference, %error, "failed to pull an image");
        let store = |state: &State| Ok(pull.failed(state, env, &error));
        if let Err(error) = context.commit_unchecked(store).await {
            tracing::warn!(image = %pull.reference, %error, "failed to record a failed pull");
            tokio::time::sleep(STORE_BACKOFF).await;
        }
    }
}

/// Completes a pull from the cluster's own registry.
async fn take_from_cluster(context: &Context, pull: &Pull, name: &str) -> Result<(), ApiError> {
    let digest = find_in_cluster(&context.raft.linearizable().await?, pull, name)?;
    require_signature(context, pull, &digest).await?;
    let store = |state: &State| pull.succeeded(state, context.env.as_ref(), &digest);
    context.commit_unchecked(store).await.map(drop)
}

async fn require_signature(context: &Context, pull: &Pull, digest: &str) -> Result<(), ApiError> {
    signatures::require(context, pull.service, &pull.reference.to_string(), digest).await
}

/// Resolves the name that a reference to the cluster's own registry stands for.
pub(crate) fn find_in_cluster(state: &State, pull: &Pull, name: &str) -> Result<String, ApiError> {
    let reference = name.parse::<ImageReference>().ok();
    let digest = reference.and_then(|reference| image_access::resolve_exactly(state, &pull.namespace, &reference));
    digest.ok_or_else(|| {
        let reason = format!(
            "is not in the cluster's registry, or not shared with namespace {}",
            pull.namespace
        );
        ApiError::not_found(format!("image {name}"), reason).hint("push it first")
    })
}

/// Returns the digest of the image, once a node has it.
async fn obtain(context: &Context, pull: &Pull, turn: &Mutex<()>, resolutions: &Semaphore) -> Result<String, ApiError> {
    let state = context.raft.state();
    if let Some(digest) = pull.known_digest(&state) {
        require_signature(context, pull, &digest).await?;
        return Ok(digest);
    }
    if !pull.asks_registry {
        let reason = "it is not in the cluster, and cannot be pulled with its name or pull policy";
        return Err(ApiError::not_found("", reason).hint("add it with `gantry build` or `gantry image load`"));
    }
    let service = state.service(pull.service);
    let service = service.ok_or_else(|| ApiError::conflict("", "the service was deleted"))?;
    let node = pull.node(&state, service)?.clone();
    let resolver = Pull::resolver(&state, service)?.cloned();
    drop(state);
    let resolved = {
        let _turn = turn.lock().await;
        let _permit = resolutions.acquire().await.expect("the semaphore is never closed");
        let resolving = image_resolver::resolve(context, pull, resolver.as_ref(), &node);
        tokio::time::timeout(RESOLVE_TIMEOUT, resolving).await
    };
    let resolved = resolved.map_err(|_| {
        let reason = format!("the registry sent no manifest within {} s", RESOLVE_TIMEOUT.as_secs());
        ApiError::new(ErrorCode::Timeout, "", reason)
    })??;
    transfer(context, pull, &node, resolved.image).await?;
    // The image now has a record, in which the evidence is stored.
    require_signature(context, pull, &resolved.image.to_string()).await?;
    if let Some(index) = resolved.pinned_index {
        store_index(context, &node, index).await?;
    }
    Ok(resolved.image.to_string())
}

/// An error of the node, unlike one of the registry, does not concern the image, so the next attempt may succeed.
fn node_failure(node: &Node, reason: &str) -> ApiError {
    ApiError::unavailable("", format!("node {}: {reason}", node.name))
}

fn check_digest(node: &Node, reported: &str, expected: Digest) -> Result<(), ApiError> {
    if reported == expected.to_string() {
        return Ok(());
    }
    Err(node_failure(node, &format!("reported another image than {expected}")))
}

/// Stores the index that a reference pins, so that each agent can check the image against it.
async fn store_index(context: &Context, node: &Node, index: FetchedManifest) -> Result<(), ApiError> {
    let request = PutManifestRequest {
        manifest: index.bytes,
        ..PutManifestRequest::default()
    };
    let mut client = agent(context, node);
    let response = tokio::time::timeout(STALL_TIMEOUT, client.put_manifest(request)).await;
    let response = response.map_err(|_| node_failure(node, "did not respond"))?;
    let stored = response.map_err(|status| node_failure(node, &to_error(&status, "").reason))?;
    let stored = stored.into_inner();
    check_digest(node, &stored.digest, index.digest)?;
    node_images::images(context, node.id, &[stored]).await
}

/// Has a node pull an image, unless that violates a signature rule.
pub(crate) async fn transfer(context: &Context, pull: &Pull, node: &Node, digest: Digest) -> Result<(), ApiError> {
    require_signature(context, pull, &digest.to_string()).await?;
    let object = format!("node {}", node.name);
    let unavailable = |reason: &str| node_failure(node, reason);
    let request = PullImageRequest {
        reference: pull.requested(&context.raft.state(), digest),
        registry_auth: credentials(pull).to_proto(),
        namespace: pull.namespace.to_string(),
        ..PullImageRequest::default()
    };
    let mut client = engine(context, node);
    let stalled = |_| unavailable("the pull made no progress");
    let response = tokio::time::timeout(STALL_TIMEOUT, client.pull_image(request)).await;
    let response = response.map_err(stalled)?;
    let mut steps = response
        .map_err(|status| unavailable(&to_error(&status, &object).reason))?
        .into_inner();
    loop {
        let step = tokio::time::timeout(STALL_TIMEOUT, steps.message()).await;
        let step = step.map_err(stalled)?.map_err(|status| to_error(&status, &object))?;
        let step = step.ok_or_else(|| unavailable("the pull ended without a result"))?;
        if let Some(image) = step.result.and_then(|result| result.images.into_iter().next()) {
            return check_digest(node, &image.digest, digest);
        }
    }
}
