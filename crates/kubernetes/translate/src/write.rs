//! One transaction, built from the decisions of several admission functions.
//!
//! **Invariant:** each step sees the effects of the earlier ones, and the preconditions refer to the state before the first.

use gantry_auth::{Attributes, Authorizer, Principal, Scope, resource, verb};
use gantry_env::Env;
use gantry_kube_objects::{FieldError, ResourceType, Status};
use gantry_leader::admission::{self, Decision, policy};
use gantry_model::resource::Kind;
use gantry_model::{ApiError, ErrorCode};
use gantry_state::{Key, Op, Outcome, Precondition, State, Transaction};
use serde_json::Value;

use crate::{ObjectKey, messages, stored_keys};

/// Maximum number of warnings of one request. Each becomes a response header.
const WARNINGS_MAX: usize = 32;

/// A write in progress.
pub struct Write<'a> {
    /// The source of time and ids.
    pub env: &'a dyn Env,
    /// The caller.
    pub principal: &'a Principal,
    /// The ports of the servers, which nothing may publish.
    pub server_ports: &'a [u16],
    base: &'a State,
    state: State,
    transaction: Transaction,
    warnings: Vec<String>,
    /// Pods of workloads, each with what the mutating webhooks have made of it; `None` if no such webhook matches pods.
    mutated_pods: Option<&'a [(Value, Value)]>,
    /// A pod that a step has not found there.
    unmutated_pod: Option<Value>,
}

impl<'a> Write<'a> {
    /// Starts a write on a view of the state.
    #[must_use]
    pub fn new(state: &'a State, env: &'a dyn Env, principal: &'a Principal, server_ports: &'a [u16]) -> Self {
        Self {
            env,
            principal,
            server_ports,
            base: state,
            state: state.clone(),
            transaction: Transaction::new(env.now(), Vec::new()),
            warnings: Vec::new(),
            mutated_pods: None,
            unmutated_pod: None,
        }
    }

    /// Makes the pods of workloads subject to mutating webhooks, and gives their answers so far. The write is complete only if
    /// [`Self::take_unmutated_pod`] then returns nothing; otherwise the caller must ask about that pod, and start again.
    pub const fn set_mutated_pods(&mut self, answers: &'a [(Value, Value)]) {
        self.mutated_pods = Some(answers);
    }

    /// Returns a pod that the mutating webhooks have yet to see.
    pub const fn take_unmutated_pod(&mut self) -> Option<Value> {
        self.unmutated_pod.take()
    }

    pub(crate) const fn mutates_pods(&self) -> bool {
        self.mutated_pods.is_some()
    }

    /// Returns what the mutating webhooks have made of a pod, or notes that they must be asked.
    pub(crate) fn mutated_pod(&mut self, pod: &Value) -> Option<&'a Value> {
        let found = self.mutated_pods?.iter().find(|(asked, _)| asked == pod);
        if found.is_none() {
            self.unmutated_pod = Some(pod.clone());
        }
        found.map(|(_, answer)| answer)
    }

    /// Returns whether the write stores a service.
    pub(crate) fn has_services(&self) -> bool {
        self.transaction.ops.iter().any(|op| op.service().is_some())
    }

    /// Returns the state with the steps so far. Cloning it is cheap.
    #[must_use]
    pub const fn state(&self) -> &State {
        &self.state
    }

    /// Adds a step that was decided on [`Self::state`].
    ///
    /// # Errors
    /// Fails with 500 if a precondition of the step does not hold on that state.
    pub fn add(&mut self, step: Transaction) -> Result<(), Status> {
        if !step.ops.is_empty()
            && let (Outcome::Rejected(failure), _) = self.state.apply_or_reject(self.state.revision() + 1, 0, &step)
        {
            return Err(Status::internal(failure));
        }
        for precondition in step.require {
            self.require(precondition);
        }
        self.transaction.ops.extend(step.ops);
        Ok(())
    }

    /// Adds a decision and its warnings.
    ///
    /// # Errors
    /// See [`Self::add`].
    pub fn add_decision(&mut self, decision: Decision) -> Result<(), Status> {
        for warning in decision.changes.iter().flat_map(|change| &change.warnings) {
            self.warn(messages::warning(warning));
        }
        self.add(decision.transaction)
    }

    /// Adds operations that have no preconditions of their own.
    ///
    /// # Errors
    /// See [`Self::add`].
    pub fn add_ops(&mut self, ops: Vec<Op>) -> Result<(), Status> {
        self.add(Transaction::new(self.env.now(), ops))
    }

    /// Checks `step` against Pod Security as the caller's own write, and keeps only its warnings.
    ///
    /// # Errors
    /// Fails if the step fails, or with the result of `denied` if a policy forbids it.
    pub(crate) fn dry_run(
        &mut self,
        step: impl FnOnce(&mut Write<'_>) -> Result<(), Status>,
        denied: impl FnOnce(&ApiError) -> Status,
    ) -> Result<(), Status> {
        let mut trial = Write::new(&self.state, self.env, self.principal, self.server_ports);
        step(&mut trial)?;
        let (transaction, warnings) = trial.finish();
        let changes = Vec::new();
        let mut decision = Decision { transaction, changes };
        let host_access = Attributes::new(verb::USE, resource::HOST_ACCESS, Scope::Cluster);
        let has_host_access = Authorizer::new(self.state.rbac()).allows(self.principal, &host_access);
        let raised = if has_host_access {
            policy::raise_levels(&self.state, self.env, &mut decision)
        } else {
            Ok(())
        };
        let checked =
            raised.and_then(|()| policy::check_write(&self.state, &mut decision.transaction, has_host_access));
        checked.map_err(|error| denied(&error))?;
        for warning in warnings {
            self.warn(warning);
        }
        Ok(())
    }

    /// Returns whether the caller may use a verb on an object of a resource, which is given by its group and its plural name.
    pub(crate) fn allows(&self, verb: &str, (group, plural): (&str, &str), namespace: &str, name: &str) -> bool {
        let request = Attributes {
            api_group: group.to_string(),
            ..Attributes::new(verb, plural, Scope::of(namespace)).named(name)
        };
        Authorizer::new(self.state.rbac()).allows(self.principal, &request)
    }

    /// Checks that the caller may change what binds a namespace. No role within the namespace allows that.
    pub(crate) fn authorize_namespace_update(&self, namespace: &str) -> Result<(), ApiError> {
        let update = Attributes::new(verb::UPDATE, Kind::Namespace.plural(), Scope::Cluster).named(namespace);
        Authorizer::new(self.state.rbac()).authorize(self.principal, &update)
    }

    /// Makes the write conflict with a concurrent change, creation or deletion of an object that it has read.
    pub fn depend_on(&mut self, key: Key) {
        self.require(admission::unchanged(self.base, key));
    }

    /// Makes the write conflict with a concurrent creation or change of any object of a type in a namespace.
    pub fn depend_on_all(&mut self, resource: &ResourceType, namespace: &str) {
        self.require(Precondition::NoneWrittenIn {
            first: stored_keys::key_of(resource, &ObjectKey::new(namespace, "")),
            since: self.base.revision(),
        });
    }

    /// Adds a warning for the caller.
    pub fn warn(&mut self, warning: impl Into<String>) {
        let warning = warning.into();
        if self.warnings.contains(&warning) {
            return;
        }
        match self.warnings.len() {
            ..WARNINGS_MAX => self.warnings.push(warning),
            WARNINGS_MAX => self.warnings.push("further warnings are omitted".to_string()),
            _ => {}
        }
    }

    /// Returns whether the write changes nothing so far.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.transaction.ops.is_empty()
    }

    /// Returns the transaction and the warnings.
    #[must_use]
    pub fn finish(self) -> (Transaction, Vec<String>) {
        (self.transaction, self.warnings)
    }

    /// A precondition that only holds because of an earlier step is implied by those of that step.
    fn require(&mut self, mut precondition: Precondition) {
        if let Precondition::Unclaimed { since, .. } = &mut precondition {
            *since = self.base.revision().min(*since);
        }
        if self.base.check_precondition(&precondition, 0).is_none() {
            self.transaction.require.push(precondition);
        }
    }
}

/// Converts an error of the native API about an object. 503 means that a retry may succeed.
#[must_use]
pub fn status_of(resource: &ResourceType, name: &str, error: &ApiError) -> Status {
    let message = messages::error(name, error);
    match error.code {
        // A 404 or 409 would be taken to be about the object itself.
        ErrorCode::Invalid | ErrorCode::NotFound | ErrorCode::AlreadyExists | ErrorCode::Conflict => {
            let cause = FieldError::new("spec", "FieldValueInvalid", "Invalid value", &message);
            Status::invalid(resource, name, &[cause])
        }
        ErrorCode::Denied | ErrorCode::Exhausted => Status::forbidden(resource, name, message),
        ErrorCode::Unavailable => Status::new(503, "ServiceUnavailable", error.to_string()),
        ErrorCode::Timeout => Status::new(504, "Timeout", error.to_string()),
        ErrorCode::Internal => Status::internal(error),
    }
}
