//! Commits the write of one object.
//!
//! **Invariant:** a write that was prepared from a rendering of the object commits only if no client has written the object since.

use std::time::Duration;

use gantry_kube_objects::{Json, KubeKind, Status};
use gantry_kube_translate::{Object, ObjectKey, Write, status_of, verbs};
use gantry_leader::admission::Decision;
use gantry_model::{ApiError, ErrorCode};
use gantry_state::{Op, State};
use serde_json::Value;

use super::history;
use super::request::Request;
use super::response::{cluster_error, retryable};
use super::submission::mutate_pod;
use crate::context::Cost;
use crate::operations::dynamic_admission::Extent;
use crate::operations::plan::describe_moves;

/// How often a write is prepared again because another one changed its object first.
pub const ATTEMPTS_MAX: usize = 64;

/// How long a write waits for the cluster to accept it, such as for a deleted predecessor to stop. kubectl gives up after 32 s.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// Interval between the attempts during that time.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);

/// How many pods one write submits to mutating webhooks. It has one for each template that it translates.
const MUTATED_PODS_MAX: usize = 16;

/// A write that has passed validation.
pub struct Commit<'a> {
    pub request: &'a Request,
    /// The rendering that it was prepared from; `None` for a creation.
    pub old: Option<&'a Object>,
    pub key: &'a ObjectKey,
    pub is_dry_run: bool,
    pub cost: Cost,
}

/// The result of a commit that did not fail.
pub enum Outcome {
    /// The object afterwards, if it exists. Its version is 0 after a dry run of its creation.
    Done(Option<Object>),
    /// The object has changed, so the write must be prepared again.
    Stale,
}

/// How the last decision of an attempt ended.
enum Decided {
    /// The object, the revision of the state that was decided on, and the warnings.
    Accepted(Option<Object>, u64, Vec<String>),
    Stale,
    Refused(Status),
    /// The mutating webhooks must first see this pod of a workload.
    Unmutated(Value),
}

impl Commit<'_> {
    /// Commits what `step` adds to a write. `step` returns the object as it will read back.
    pub async fn run<F>(&self, step: F) -> Result<Outcome, Status>
    where
        F: Fn(&mut Write<'_>) -> Result<Option<Object>, Status> + Sync,
    {
        let env = &self.request.context.env;
        let started = env.monotonic().to_std();
        let mut mutated_pods = Vec::new();
        loop {
            match self.attempt(&step, &mutated_pods).await? {
                Decided::Unmutated(_) if mutated_pods.len() == MUTATED_PODS_MAX => return Ok(Outcome::Stale),
                Decided::Unmutated(pod) => {
                    let mutated = mutate_pod(self.request, &pod, self.is_dry_run)
                        .await
                        .map_err(|status| {
                            let why = format!("its pods are not admitted: {status}");
                            Status::forbidden(self.request.resource(), &self.key.name, why)
                        })?;
                    mutated_pods.push((pod, mutated));
                }
                Decided::Accepted(object, _, warnings) => {
                    self.request.warn(warnings);
                    return Ok(Outcome::Done(object));
                }
                Decided::Stale => return Ok(Outcome::Stale),
                Decided::Refused(status) if status.code != 503 => return Err(status),
                Decided::Refused(status) if env.monotonic().to_std() > started + WAIT_MAX => {
                    return Err(retryable(status));
                }
                Decided::Refused(_) => tokio::time::sleep(WAIT_INTERVAL).await,
            }
        }
    }

    async fn attempt<F>(&self, step: &F, mutated_pods: &[(Value, Value)]) -> Result<Decided, Status>
    where
        F: Fn(&mut Write<'_>) -> Result<Option<Object>, Status> + Sync,
    {
        let context = &self.request.context;
        let _guard = if self.request.resource().built_in_kind() == KubeKind::Ingress && !self.is_dry_run {
            Some(context.ingress_writes.lock(&self.key.namespace).await)
        } else {
            None
        };
        let principal = &self.request.call.principal;
        let ports = context.server_ports();
        let mut decided = Decided::Stale;
        let declined = ApiError::invalid("", "");
        let decide = |state: &State| {
            let mut write = Write::new(state, context.env.as_ref(), principal, &ports);
            let rules = context.admission_rules.get(state);
            if rules.is_some_and(|rules| rules.mutates_pods()) {
                write.set_mutated_pods(mutated_pods);
            }
            let result = self.is_current(state).then(|| step(&mut write));
            decided = match (write.take_unmutated_pod(), result) {
                (Some(pod), _) => Decided::Unmutated(pod),
                (None, None) => Decided::Stale,
                (None, Some(Err(status))) => Decided::Refused(status),
                (None, Some(Ok(object))) => {
                    let (transaction, warnings) = write.finish();
                    decided = Decided::Accepted(object, state.revision(), warnings);
                    return Ok(Decision::from(transaction));
                }
            };
            Err(declined.clone())
        };
        let committed = context
            .commit_with(self.cost, Extent::Pods, self.is_dry_run, decide)
            .await;
        if let (Ok(committed), Decided::Accepted(_, _, warnings)) = (&committed, &mut decided) {
            warnings.extend(committed.decision.warnings());
            warnings.extend(self.planned_moves(&committed.decision).await?);
        }
        match (committed, &mut decided) {
            (Ok(committed), Decided::Accepted(Some(object), decided_at, _)) if object.version > *decided_at => {
                let previous = self.old.map_or(0, |old| old.version);
                object.version = if self.is_dry_run { previous } else { committed.revision };
            }
            (Err(error), _) if error != declined => return Err(self.failure(error)),
            _ => {}
        }
        Ok(decided)
    }

    /// Describes the moves that would make room, for a dry run with `planMoves=true`. Other dry runs do not pay for scheduling.
    async fn planned_moves(&self, decision: &Decision) -> Result<Vec<String>, Status> {
        let request = self.request;
        let is_wanted = self.is_dry_run && request.query.text("planMoves") == "true";
        let written = decision.transaction.ops.iter().find_map(Op::service);
        let Some(service) = written.filter(|_| is_wanted) else {
            return Ok(Vec::new());
        };
        let state = request.linearizable().await?;
        let env = request.context.env.as_ref();
        let describe = || Ok(describe_moves(env, &state, decision, &service.namespace));
        request.compute(Cost::High, describe).await
    }

    fn is_current(&self, state: &State) -> bool {
        self.old.is_none_or(|old| {
            let current = verbs::get(state, self.request.resource(), self.key);
            current.is_some_and(|current| {
                current.written == old.written && current.value.at("metadata.uid") == old.value.at("metadata.uid")
            })
        })
    }

    /// Converts an error of Pod Security, a quota, the admission of pods or Raft.
    fn failure(&self, error: ApiError) -> Status {
        let resource = self.request.resource();
        let name = &self.key.name;
        match error.code {
            ErrorCode::Conflict => Status::conflict(resource, name, error),
            ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::Internal => cluster_error(error),
            ErrorCode::Invalid
            | ErrorCode::NotFound
            | ErrorCode::AlreadyExists
            | ErrorCode::Denied
            | ErrorCode::Exhausted => status_of(resource, name, &error),
        }
    }
}

/// Returns the error for a write that is based on an outdated object.
pub fn modified(request: &Request, name: &str) -> Status {
    let why = "the object has been modified; please apply your changes to the latest version and try again";
    Status::conflict(request.resource(), name, why)
}

/// Returns whether a client that has this version of an object has seen every change of it.
///
/// The records behind an object can change without changing the object, and watchers are not sent that version. It is therefore the
/// renderings that are compared. Once the history has expired, only the status in a `submitted` object can show that it is current.
pub async fn is_latest(
    request: &Request,
    version: &str,
    submitted: Option<&Value>,
    object: &Object,
    state: &State,
) -> Result<bool, Status> {
    let decoded = gantry_kube_translate::version::decode(version);
    let Some((revision, _)) = decoded.filter(|(revision, _)| (object.written..=state.revision()).contains(revision))
    else {
        return Ok(false);
    };
    if revision >= object.version {
        return Ok(true);
    }
    let compare = || {
        let resource = request.resource();
        let Ok((past, _)) = history::rewind(&request.context, resource, state.clone(), revision) else {
            return Ok(submitted.is_some_and(|submitted| submitted.at("status") == object.value.at("status")));
        };
        let seen = verbs::get(&past, resource, &ObjectKey::of(&object.value));
        Ok(seen.is_some_and(|seen| seen.value == object.value))
    };
    request.compute(Cost::of_caller(), compare).await
}
