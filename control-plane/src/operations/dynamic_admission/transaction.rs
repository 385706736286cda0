//! Submits what a transaction changes to webhooks and policies, as Kubernetes objects.
//!
//! **Invariant:** the transaction that is proposed is the one that they have seen. The cluster's own transactions are never submitted.
//!
//! # Example
//!
//! A user scales a Compose service through the native API, in a cluster with webhooks. The handler has decided on a transaction.
//!
//! 1. [`Effects`] renders it as Kubernetes requests: an update of a Deployment and of its `scale`, and the creation of a pod.
//! 2. The mutating webhooks see each request. If one returns a patch, that is added to the transaction, and the requests are rendered
//!    again. A patch that the native object cannot take, such as a sidecar for the pod, denies the call.
//! 3. The policies and validating webhooks see each request of the final transaction. The first denial denies the whole call.

use std::sync::{Arc, Mutex, PoisonError};

use gantry_kube_objects::Status;
use gantry_kube_translate::Write;
use gantry_kube_translate::admission_review::{Effects, Request, amend};
use gantry_leader::admission::{Action, Change, Decision};
use gantry_model::ApiError;
use gantry_state::{State, Transaction};
use serde_json::Value;

use super::{Admission, Submission, native_error};
use crate::context::current_call::Call;
use crate::context::{Context, Cost, Rules};

/// What of a transaction has yet to pass admission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// The objects that it changes, and the pods that it starts.
    Everything,
    /// Only those pods, because the handler has submitted its object.
    Pods,
}

/// The admission of the transactions of one call.
pub struct TransactionReview<'a> {
    context: &'a Context,
    call: Arc<Call>,
    rules: Arc<Rules>,
    extent: Extent,
    is_dry_run: bool,
}

/// What a transaction looks like to webhooks and policies.
struct Rendered {
    /// The state with the transaction.
    after: State,
    requests: Vec<Request>,
}

/// A request whose object the mutating webhooks have changed.
struct Patch {
    request: Request,
    patched: Value,
}

impl<'a> TransactionReview<'a> {
    /// Returns `None` if the current task serves no user, or if no rule can match.
    pub fn new(context: &'a Context, extent: Extent, is_dry_run: bool) -> Option<Self> {
        let call = Call::current()?;
        if call.is_of_member() {
            return None;
        }
        let rules = context.admission_rules.get(&context.raft.shared_state())?;
        if extent == Extent::Pods && !rules.matches_pods() {
            return None;
        }
        Some(Self {
            context,
            call,
            rules,
            extent,
            is_dry_run,
        })
    }

    /// Adds the patches and the warnings of webhooks and policies to a decision on `state`.
    ///
    /// # Errors
    /// `ErrorCode::Denied` if one of them denies it, fails closed, or has a patch that cannot be carried out.
    pub async fn run(&self, state: &State, decision: &mut Decision) -> Result<(), ApiError> {
        if decision.transaction.ops.is_empty() {
            return Ok(());
        }
        let warnings = Mutex::default();
        let mut rendered = self.render(state, &decision.transaction).await?;
        let patches = self.collect_patches(&rendered, &warnings).await?;
        if !patches.is_empty() {
            decision.transaction = self
                .context
                .isolation
                .run(Cost::High, || self.patch(state, decision.transaction.clone(), patches))
                .await?;
            // Validation must see what will be stored.
            rendered = self.render(state, &decision.transaction).await?;
        }
        self.validate(&rendered, &warnings).await?;
        if let Some(first) = rendered.requests.first() {
            let warnings: Vec<String> = warnings.into_inner().unwrap_or_else(PoisonError::into_inner);
            warn(decision, first, warnings);
        }
        Ok(())
    }

    /// Calls the mutating webhooks for each request that they have not seen yet.
    async fn collect_patches(
        &self,
        rendered: &Rendered,
        warnings: &Mutex<Vec<String>>,
    ) -> Result<Vec<Patch>, ApiError> {
        let mut patches = Vec::new();
        for request in &rendered.requests {
            if !request.is_mutated
                && let Some(admission) = self.admission(&rendered.after, request, warnings)
            {
                let mut patched = request.new.clone();
                admission
                    .mutate(&request.old, &mut patched)
                    .await
                    .map_err(|status| denial(request, &status))?;
                if patched != request.new {
                    let request = request.clone();
                    patches.push(Patch { request, patched });
                }
            }
        }
        Ok(patches)
    }

    /// Submits each request to the policies and validating webhooks, until one is denied.
    async fn validate(&self, rendered: &Rendered, warnings: &Mutex<Vec<String>>) -> Result<(), ApiError> {
        for request in &rendered.requests {
            if let Some(admission) = self.admission(&rendered.after, request, warnings) {
                admission
                    .validate(&request.old, &request.new)
                    .await
                    .map_err(|status| denial(request, &status))?;
            }
        }
        Ok(())
    }

    /// Renders a transaction off the async workers, because the cost grows with what the caller has written.
    async fn render(&self, state: &State, transaction: &Transaction) -> Result<Rendered, ApiError> {
        self.context
            .isolation
            .run(Cost::of_caller(), || self.render_blocking(state, transaction))
            .await
    }

    /// Renders only the types that a rule can match.
    fn render_blocking(&self, state: &State, transaction: &Transaction) -> Result<Rendered, ApiError> {
        let effects = Effects::of(state, transaction)?;
        let mut requests = match self.extent {
            Extent::Everything => effects.objects(&|resource| self.rules.matches_writes(resource)),
            Extent::Pods => Vec::new(),
        };
        if self.rules.matches_pods() {
            let is_native = self.extent == Extent::Everything;
            requests.extend(effects.pods(is_native));
        }
        Ok(Rendered {
            after: effects.state().clone(),
            requests,
        })
    }

    /// Returns the webhooks and policies whose rules match a request; `None` if there are none.
    fn admission<'r>(
        &'r self,
        state: &State,
        request: &'r Request,
        warnings: &'r Mutex<Vec<String>>,
    ) -> Option<Admission<'r>> {
        let submission = Submission {
            operation: request.operation,
            resource: request.resource,
            subresource: request.subresource,
            namespace: &request.key.namespace,
            name: &request.key.name,
            controller: request.controller.as_ref(),
            is_dry_run: self.is_dry_run || request.is_hypothetical,
        };
        Admission::new(self.context, &self.call, state, submission, warnings)
    }

    /// Returns the transaction with the patches carried out.
    fn patch(&self, state: &State, transaction: Transaction, patches: Vec<Patch>) -> Result<Transaction, ApiError> {
        let ports = self.context.server_ports();
        let mut write = Write::new(state, self.context.env.as_ref(), &self.call.principal, &ports);
        write
            .add(transaction)
            .map_err(|status| ApiError::conflict("", status.message))?;
        for Patch { request, patched } in patches {
            amend(&mut write, &request, patched).map_err(|status| {
                denial(&request, &status).hint(match request.restored {
                    Some(_) => "use `kubectl rollout undo`",
                    None => "deploy it with a Kubernetes manifest, or exclude it with a selector of the webhook",
                })
            })?;
        }
        Ok(write.finish().0)
    }
}

fn denial(request: &Request, status: &Status) -> ApiError {
    native_error(request.resource, &request.key, status)
}

/// Adds warnings to the first change of a decision, which is about the object that the user named.
fn warn(decision: &mut Decision, first: &Request, mut warnings: Vec<String>) {
    warnings.dedup();
    if decision.changes.is_empty() && !warnings.is_empty() {
        decision.changes.push(Change {
            action: Action::Unchanged,
            kind: "namespace",
            name: first.key.namespace.clone(),
            details: Vec::new(),
            warnings: Vec::new(),
            rollout: false,
        });
    }
    if let Some(change) = decision.changes.first_mut() {
        change.warnings.extend(warnings.into_iter().map(Into::into));
    }
}
