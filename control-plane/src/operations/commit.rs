//! Optimistic concurrency for API writes: decide on a linearizable view, commit, and retry if a precondition fails.

use std::sync::atomic::Ordering;

use futures::FutureExt;
use gantry_kube_translate::check_immutable;
use gantry_leader::admission::{Decision, policy};
use gantry_leader::image_access;
use gantry_model::ApiError;
use gantry_state::{Op, Outcome, Precondition, PreconditionFailure, State, Transaction};
use gantry_telemetry::SPAN_TARGET;
use tracing::Instrument;

use super::{editors, tls_renewal, workloads};
use crate::context::current_call::Call;
use crate::context::{Context, Cost};
use crate::operations::dynamic_admission::{Extent, TransactionReview};
use crate::signatures::{self, WriteKind};

/// Maximum number of attempts. Each failed precondition means that another write succeeded, so the cluster makes
/// progress; more consecutive failures than this indicate a hot object.
const ATTEMPTS_MAX: usize = 16;

/// Decides on a view of the state. This is a trait object so that the commit path is compiled once, and not for each caller.
type Decide<'a> = &'a mut (dyn FnMut(&State) -> Result<Decision, ApiError> + Send);

/// The result of a successful commit.
#[derive(Debug)]
pub struct Committed {
    /// The committed decision.
    pub decision: Decision,
    /// The resulting revision, or the revision that was read if there was nothing to write.
    pub revision: u64,
}

impl Context {
    /// Commits the decision returned by `decide`, retrying on conflicts. The decision must pass webhooks, admission policies,
    /// Pod Security and quotas. The current [`Call`] must be allowed by the same view, and its audit record is committed with the decision.
    ///
    /// # Errors
    /// Returns errors from `decide`, the policy or the write, and `ErrorCode::Conflict` if every attempt conflicts with another
    /// write.
    pub async fn commit<F>(&self, mut decide: F) -> Result<Committed, ApiError>
    where
        F: FnMut(&State) -> Result<Decision, ApiError> + Send,
    {
        self.commit_checked(Cost::of_caller(), Extent::Everything, &mut decide)
            .await
    }

    /// Like [`Self::commit`], and returns the value that came with the committed decision.
    pub async fn commit_returning<T: Send, F>(&self, mut decide: F) -> Result<T, ApiError>
    where
        F: FnMut(&State) -> Result<(T, Decision), ApiError> + Send,
    {
        let mut returned = None;
        let committing = self.commit(|state| {
            let (value, decision) = decide(state)?;
            returned = Some(value);
            Ok(decision)
        });
        committing.await?;
        Ok(returned.expect("a successful commit has decided"))
    }

    async fn commit_checked(&self, cost: Cost, extent: Extent, decide: Decide<'_>) -> Result<Committed, ApiError> {
        let call = Call::current();
        let review = TransactionReview::new(self, extent, false);
        let mut admit = |state: &State| -> Result<Decision, ApiError> {
            if let Some(call) = &call {
                call.check_admitted(state, self.env.now())?;
            }
            let mut decision = decide(state)?;
            if review.is_none() {
                self.check_and_record(state, &mut decision)?;
            }
            Ok(decision)
        };
        let span = tracing::debug_span!(target: SPAN_TARGET, "commit");
        // Boxed, because the futures of the callers would otherwise be nested too deeply for the compiler.
        let committing = self
            .commit_with_retries(cost, &mut admit, review.as_ref(), WriteKind::Request)
            .boxed();
        let committed = committing.instrument(span).await?;
        if let Some(Op::Audit(record)) = committed.decision.transaction.ops.last() {
            crate::context::audit_queue::log(record);
            if let Some(call) = &call {
                call.is_recorded.store(true, Ordering::Relaxed);
            }
        }
        Ok(committed)
    }

    /// Like [`Self::commit`], but with `is_dry_run` it only runs the checks, and returns the decision that it would commit.
    ///
    /// # Errors
    /// See [`Self::commit`].
    pub async fn commit_unless<F>(&self, is_dry_run: bool, decide: F) -> Result<Committed, ApiError>
    where
        F: FnMut(&State) -> Result<Decision, ApiError> + Send,
    {
        self.commit_at_cost(Cost::of_caller(), is_dry_run, decide).await
    }

    /// Like [`Self::commit_unless`], for a request whose cost is known.
    pub(crate) async fn commit_at_cost<F>(&self, cost: Cost, is_dry_run: bool, decide: F) -> Result<Committed, ApiError>
    where
        F: FnMut(&State) -> Result<Decision, ApiError> + Send,
    {
        self.commit_with(cost, Extent::Everything, is_dry_run, decide).await
    }

    /// Like [`Self::commit_at_cost`], and submits only `extent` to webhooks and admission policies.
    pub(crate) async fn commit_with<F>(
        &self,
        cost: Cost,
        extent: Extent,
        is_dry_run: bool,
        mut decide: F,
    ) -> Result<Committed, ApiError>
    where
        F: FnMut(&State) -> Result<Decision, ApiError> + Send,
    {
        if is_dry_run {
            self.dry_run(cost, extent, &mut decide).await
        } else {
            self.commit_checked(cost, extent, &mut decide).await
        }
    }

    async fn dry_run(&self, cost: Cost, extent: Extent, decide: Decide<'_>) -> Result<Committed, ApiError> {
        let state = self.raft.linearizable().await?;
        let mut decision = self.isolation.run(cost, || decide(&state)).await?;
        if let Some(review) = TransactionReview::new(self, extent, true) {
            review.run(&state, &mut decision).boxed().await?;
        }
        let check = || self.check_policy(&state, &mut decision);
        self.isolation.run(cost, check).await?;
        signatures::review(self, &state, &mut decision, WriteKind::DryRun)
            .boxed()
            .await?;
        let revision = state.revision();
        Ok(Committed { decision, revision })
    }

    /// Checks the policy, and adds the audit record of the current [`Call`].
    fn check_and_record(&self, state: &State, decision: &mut Decision) -> Result<(), ApiError> {
        self.check_policy(state, decision)?;
        if let Some(call) = Call::current() {
            if !call.has_host_access {
                image_access::check_project_files(state, &decision.transaction)?;
            }
            call.attach_record(&mut decision.transaction);
        }
        Ok(())
    }

    /// Subjects a decision to `immutable`, Pod Security and quotas, with the rights of the current [`Call`].
    ///
    /// # Errors
    /// Fails if one of them forbids the decision.
    pub(crate) fn check_policy(&self, state: &State, decision: &mut Decision) -> Result<(), ApiError> {
        let call = Call::current();
        let has_host_access = call.as_ref().is_some_and(|call| call.has_host_access);
        check_immutable(state, &decision.transaction)?;
        Call::check_images(call.as_deref(), state, decision)?;
        if has_host_access {
            policy::raise_levels(state, self.env.as_ref(), decision)?;
        } else if let Some(call) = &call {
            workloads::check_credentials(call, state, &decision.transaction)?;
        }
        policy::check_write(state, &mut decision.transaction, has_host_access)?;
        gantry_kube_translate::verbs::check_limits(state, &mut decision.transaction)?;
        gantry_kube_translate::csi_volumes::admit(state, decision)?;
        tls_renewal::check(state, &decision.transaction)?;
        editors::check(state, decision)
    }

    /// Like [`Self::commit`], without Pod Security, quotas and audit. Only for the leader's tasks that check each of their steps
    /// themselves, or that record the progress of a write that was checked.
    pub(crate) async fn commit_unchecked<F>(&self, mut decide: F) -> Result<Committed, ApiError>
    where
        F: FnMut(&State) -> Result<Decision, ApiError> + Send,
    {
        self.commit_with_retries(Cost::Low, &mut decide, None, WriteKind::Task)
            .await
    }

    /// Commits the next step of a leader's task like [`Self::commit_unchecked`], if the local state has one. Returns whether it wrote.
    pub(crate) async fn commit_step<F>(&self, step: F) -> Result<bool, ApiError>
    where
        F: Fn(&State) -> Transaction + Send + Sync,
    {
        if step(&self.raft.state()).ops.is_empty() {
            return Ok(false);
        }
        let committed = self.commit_unchecked(|state| Ok(step(state).into())).await?;
        Ok(!committed.decision.transaction.ops.is_empty())
    }

    /// With a review, this also checks the policy, which must see what webhooks have changed.
    async fn commit_with_retries(
        &self,
        cost: Cost,
        decide: Decide<'_>,
        review: Option<&TransactionReview<'_>>,
        kind: WriteKind,
    ) -> Result<Committed, ApiError> {
        // The fast path decides again after an error, which would call a webhook that denies or hangs twice.
        if review.is_none()
            && let Some(committed) = self.commit_as_leader(cost, decide).await?
        {
            return Ok(committed);
        }
        let mut last = String::new();
        for _ in 0..ATTEMPTS_MAX {
            let state = self.raft.linearizable().await?;
            let mut decision = self.isolation.run(cost, || decide(&state)).await?;
            if let Some(review) = review {
                review.run(&state, &mut decision).boxed().await?;
                let check = || self.check_and_record(&state, &mut decision);
                self.isolation.run(cost, check).await?;
            }
            if decision.transaction.ops.is_empty() {
                return Ok(Committed {
                    decision,
                    revision: state.revision(),
                });
            }
            signatures::review(self, &state, &mut decision, kind).boxed().await?;
            match self.raft.propose(decision.transaction.clone()).await? {
                Outcome::Committed { revision } => return Ok(Committed { decision, revision }),
                Outcome::Rejected(rejection @ PreconditionFailure::Failed) => {
                    return Err(ApiError::internal("", rejection.to_string()).hint("see the server log"));
                }
                Outcome::Rejected(rejection) => last = rejection.to_string(),
            }
        }
        Err(ApiError::conflict("", format!("{last} ({ATTEMPTS_MAX} consecutive attempts)")).hint("try again"))
    }

    /// Fast path on the leader that skips the read-index round, because the write itself confirms the view. Returns
    /// `None` if nothing was written, since a no-op or an error is then based on an unconfirmed view.
    async fn commit_as_leader(&self, cost: Cost, decide: Decide<'_>) -> Result<Option<Committed>, ApiError> {
        let Some((state, term)) = self.view_as_leader().await else {
            return Ok(None);
        };
        // This server may lead again in a later term, whose controller would commit the write of an earlier one.
        if !self.raft.can_commit_in(term) {
            return Ok(None);
        }
        let decided = self.isolation.run(cost, || decide(&state)).await;
        let Some(decision) = decided.ok().filter(|decision| !decision.transaction.ops.is_empty()) else {
            return Ok(None);
        };
        // The signatures of new images are looked for on a confirmed view.
        if signatures::needs_review(&state, &decision.transaction) {
            return Ok(None);
        }
        let write = decision.transaction.clone().requiring(Precondition::Term(term));
        let proposed = if let Some(term) = self.term.load_full()
            && let Some(proposed) = term.fast_path.offer(&write, state.revision()).await
        {
            proposed?
        } else {
            self.raft.propose(write).await?
        };
        Ok(match proposed {
            Outcome::Committed { revision } => Some(Committed { decision, revision }),
            Outcome::Rejected(_) => None,
        })
    }

    /// Returns the state and the term if this server leads. A call that has already waited for Raft does not wait again: the
    /// leader applies each later write before it is acknowledged.
    async fn view_as_leader(&self) -> Option<(State, u64)> {
        if Call::current().is_some_and(|call| call.is_synchronized) {
            let leadership = self.raft.leadership();
            let leadership = leadership.borrow();
            return leadership.is_leader.then(|| (self.raft.state(), leadership.term));
        }
        self.raft.as_leader().await
    }
}
