//! Resolves the tag of a container that pulls at each start, and has its node pull the image if the tag has moved.
//!
//! **Invariant:** an answer of a registry is used only for requests that arrived before the registry was asked. Replicas that start
//! together thus share one, and none misses an earlier push.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use gantry_leader::tasks::pulls::{Pull, PullAtStart};
use gantry_model::object::Node;
use gantry_model::{ApiError, Digest, DurationMs, ErrorCode, ImageReference, Name, NodeId, ReplicaId, ServiceId};
use gantry_proto::internal::{PullAtStartReply, PullAtStartRequest};
use gantry_rpc::task;
use gantry_state::State;
use tokio::sync::Semaphore;

use crate::agents::image_resolver;
use crate::context::Context;
use crate::leader_tasks::{find_in_cluster, transfer};
use crate::registry::resolve_cluster_reference;

/// How long a start waits for a registry's answer, and one call for a transfer.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Maximum number of references that are resolved at a time, each for another namespace. Each may hold a manifest of 4 MiB.
const RESOLUTIONS_MAX: usize = 8;

/// The answers for one namespace by service, reference and architecture, each with the time at which the registry was asked.
type Answers = tokio::sync::Mutex<BTreeMap<(ServiceId, String, String), (DurationMs, Result<Digest, ApiError>)>>;

type Transfer = Shared<BoxFuture<'static, Result<(), ApiError>>>;

/// The resolutions and transfers in progress on this server.
pub(super) struct Pulls {
    answers: Mutex<BTreeMap<Name, Weak<Answers>>>,
    resolutions: Semaphore,
    transfers: Mutex<BTreeMap<(NodeId, ServiceId, Digest), Transfer>>,
}

impl Pulls {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            answers: Mutex::default(),
            resolutions: Semaphore::new(RESOLUTIONS_MAX),
            transfers: Mutex::default(),
        })
    }

    /// Serves the agent of `node`. A failure is part of the reply, since another server would only repeat it.
    pub(super) async fn serve(
        self: &Arc<Self>,
        context: &Arc<Context>,
        node: NodeId,
        request: &PullAtStartRequest,
    ) -> PullAtStartReply {
        let (digest, error) = match self.pull(context, node, request).await {
            Ok(digest) => (digest.unwrap_or_default(), String::new()),
            Err(error) => (String::new(), error.reason),
        };
        PullAtStartReply { digest, error }
    }

    /// Returns the digest, or `None` while the node is still pulling.
    async fn pull(
        self: &Arc<Self>,
        context: &Arc<Context>,
        node: NodeId,
        request: &PullAtStartRequest,
    ) -> Result<Option<String>, ApiError> {
        let replica: ReplicaId = gantry_proto::parse_id("replica_id", &request.replica_id)?;
        let state = context.raft.linearizable().await?;
        let start = PullAtStart::of(&state, node, replica, &request.container);
        let start = start.filter(|start| {
            request
                .image
                .parse::<ImageReference>()
                .is_ok_and(|image| image == start.pull.reference)
        });
        let (start, node) = start
            .zip(state.node(node).cloned())
            .ok_or_else(|| ApiError::conflict("", "the replica has no such container on this node"))?;
        let known = match resolve_cluster_reference(context, &start.pull.reference.to_string()) {
            Some(name) if start.pull.reference.digest().is_none() => Some(find_in_cluster(&state, &start.pull, &name)?),
            Some(_) | None => start.known_digest(&state),
        };
        drop(state);
        let digest = if let Some(digest) = known {
            digest
        } else {
            let digest = self.resolve(context, &start.pull, &node).await?;
            if digest.to_string() != start.current {
                let transfer = self.begin_transfer(context, &start.pull, node, digest);
                let Ok(result) = tokio::time::timeout(WAIT_MAX, transfer).await else {
                    return Ok(None);
                };
                result?;
            }
            digest.to_string()
        };
        if digest != start.current {
            crate::signatures::require(context, start.pull.service, &request.image, &digest).await?;
            let store = |state: &State| Ok(start.store(state, context.env.now(), &digest));
            context.commit_unchecked(store).await?;
        }
        Ok(Some(digest))
    }

    /// The requests of a namespace take turns, so that its slow registry does not delay the others.
    async fn resolve(&self, context: &Context, pull: &Pull, node: &Node) -> Result<Digest, ApiError> {
        let arrived_at = context.env.monotonic();
        let answers = self.answers_of(&pull.namespace);
        let key = (pull.service, pull.reference.to_string(), node.facts.arch.clone());
        let ask = async {
            let mut answers = answers.lock().await;
            if let Some((_, answer)) = answers.get(&key).filter(|(asked_at, _)| *asked_at > arrived_at) {
                return answer.clone();
            }
            let _permit = self.resolutions.acquire().await.expect("the semaphore is never closed");
            let resolver = trusted_resolver(&context.raft.state(), pull)?;
            let asked_at = context.env.monotonic();
            let resolved = image_resolver::resolve(context, pull, resolver.as_ref(), node).await;
            let answer = resolved.map(|resolved| resolved.image);
            answers.insert(key, (asked_at, answer.clone()));
            answer
        };
        let answer = tokio::time::timeout(WAIT_MAX, Box::pin(ask)).await;
        answer.unwrap_or_else(|_| {
            Err(ApiError::new(
                ErrorCode::Timeout,
                "",
                "the registry did not respond in time",
            ))
        })
    }

    fn answers_of(&self, namespace: &Name) -> Arc<Answers> {
        let mut all = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, answers| answers.strong_count() > 0);
        let answers: Arc<Answers> = all.get(namespace).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(namespace.clone(), Arc::downgrade(&answers));
        answers
    }

    /// Returns the transfer of an image to a node, which continues between the calls that wait for it.
    fn begin_transfer(self: &Arc<Self>, context: &Arc<Context>, pull: &Pull, node: Node, digest: Digest) -> Transfer {
        let key = (node.id, pull.service, digest);
        let mut transfers = self.transfers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(running) = transfers.get(&key) {
            return running.clone();
        }
        let pulls = Arc::clone(self);
        let context = Arc::clone(context);
        let pull = pull.clone();
        let run = async move {
            let result = transfer(&context, &pull, &node, digest).await;
            pulls
                .transfers
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .remove(&key);
            result
        };
        let running = run.boxed().shared();
        transfers.insert(key, running.clone());
        drop(task::spawn(running.clone().map(drop)));
        running
    }
}

fn trusted_resolver(state: &State, pull: &Pull) -> Result<Option<Node>, ApiError> {
    let service = state.service(pull.service);
    let service = service.ok_or_else(|| ApiError::conflict("", "the service was deleted"))?;
    Ok(Pull::resolver(state, service)?.cloned())
}
