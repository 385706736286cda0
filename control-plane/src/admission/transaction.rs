//! Submits what a transaction changes to webhooks and policies, as Kubernetes objects.
//!
//! **Invariant:** the transaction that is proposed is the one that they have seen. The cluster's own transactions are never submitted.

use std::sync::{Arc, Mutex, PoisonError};

use gantry_kube_objects::Status;
use gantry_kube_translate::Write;
use gantry_kube_translate::admission::{Effects, Request, amend};
use gantry_leader::admission::{Action, Change, Decision};
use gantry_model::ApiError;
use gantry_state::{State, Transaction};
use serde_json::Value;

use super::{Admission, Submission, native_error};
use crate::context::{Context, Cost, Rules};
use crate::current_call::Call;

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

impl<'a> TransactionReview<'a> {
    /// Returns `None` if the current task serves no user, or if no rule can match.
    pub fn new(context: &'a Context, extent: Extent, is_dry_run: bool) -> Option<Self> {
        let call = Call::current().filter(|call| !call.is_of_member())?;
        let rules = context.admission_rules.get(&context.raft.shared_state())?;
        (extent == Extent::Everything || rules.matches_pods()).then_some(Self {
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
        let (mut after, mut requests) = self.requests(state, &decision.transaction).await?;
        let mut patches = Vec::new();
        for request in &requests {
            if !request.is_mutated
                && let Some(admission) = self.admission(&after, request, &warnings)
            {
                let mut patched = request.new.clone();
                let mutated = admission.mutate(&request.old, &mut patched).await;
                mutated.map_err(|status| denial(request, &status))?;
                if patched != request.new {
                    patches.push((request.clone(), patched));
                }
            }
        }
        if !patches.is_empty() {
            let patch = || self.patch(state, decision.transaction.clone(), patches);
            decision.transaction = self.context.isolation.run(Cost::High, patch).await?;
            (after, requests) = self.requests(state, &decision.transaction).await?;
        }
        for request in &requests {
            if let Some(admission) = self.admission(&after, request, &warnings) {
                let validated = admission.validate(&request.old, &request.new).await;
                validated.map_err(|status| denial(request, &status))?;
            }
        }
        let warnings: Vec<String> = warnings.into_inner().unwrap_or_else(PoisonError::into_inner);
        if let Some(first) = requests.first() {
            warn(decision, first, warnings);
        }
        Ok(())
    }

    /// Returns the state with a transaction, and the requests that it implies.
    async fn requests(&self, state: &State, transaction: &Transaction) -> Result<(State, Vec<Request>), ApiError> {
        let render = || -> Result<(State, Vec<Request>), ApiError> {
            let effects = Effects::of(state, transaction)?;
            let mut requests = match self.extent {
                Extent::Everything => effects.objects(&|resource| self.rules.matches_writes(resource)),
                Extent::Pods => Vec::new(),
            };
            if self.rules.matches_pods() {
                requests.extend(effects.pods(self.extent == Extent::Everything));
            }
            Ok((effects.state().clone(), requests))
        };
        self.context.isolation.run(Cost::of_caller(), render).await
    }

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
            is_dry_run: self.is_dry_run || request.is_possibility,
        };
        Admission::new(self.context, &self.call, state, submission, warnings)
    }

    fn patch(
        &self,
        state: &State,
        transaction: Transaction,
        patches: Vec<(Request, Value)>,
    ) -> Result<Transaction, ApiError> {
        let ports = self.context.server_ports();
        let mut write = Write::new(state, self.context.env.as_ref(), &self.call.principal, &ports);
        let added = write.add(transaction);
        added.map_err(|status| ApiError::conflict("", status.message))?;
        for (request, patched) in patches {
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
