//! The write path, which appends transactions to the log.

use std::convert::Infallible;
use std::time::Duration;

use gantry_state::{Outcome, Precondition, PreconditionFailure, Transaction};
use tokio::sync::oneshot;

use crate::replicated::Inner;
use crate::replicated::leader::{Deadline, LeaderRequest, Routed};
use crate::types::Proposal;
use crate::wire::{Attempt, Forwarded, PROPOSAL_BYTES_MAX, Request, Response};
use crate::{ProposeError, Replicated};

impl LeaderRequest for Proposal {
    const RETRY_AFTER: Option<Duration> = None;
    type Response = Outcome;
    type Failure = Infallible;

    fn forwarded(self, timeout_ms: u64) -> Request {
        Request::Propose(Forwarded {
            timeout_ms,
            request: self,
        })
    }

    fn attempt_in(response: Response) -> Option<Attempt<Outcome, Infallible>> {
        let Response::Propose(attempt) = response else {
            return None;
        };
        Some(attempt)
    }

    async fn attempt(self, inner: &Inner, timeout: Duration) -> Attempt<Outcome, Infallible> {
        let (responder, response) = oneshot::channel();
        let write = async {
            inner.writes.send((self, responder)).await.ok()?;
            response.await.ok()
        };
        match tokio::time::timeout(timeout, write).await {
            Err(_) => Attempt::Unknown("a majority of the servers did not store it in time".to_string()),
            Ok(Some(attempt)) => attempt,
            Ok(None) => Attempt::Unknown(inner.stopped().unwrap_or_else(|| "the server has stopped".to_string())),
        }
    }
}

impl Replicated {
    /// Returns a handle whose proposals commit only in `term`, for what a server does as the leader of that term.
    ///
    /// Any other handle forwards a proposal to whichever server leads by then. A leader that has stalled would thereby have its
    /// successor commit what it has decided from outdated reports.
    #[must_use]
    pub fn in_term(&self, term: u64) -> Self {
        Self {
            inner: self.inner.clone(),
            term: Some(term),
        }
    }

    /// Returns a handle without the limit of [`Replicated::in_term`].
    #[must_use]
    pub fn in_any_term(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            term: None,
        }
    }

    /// Returns whether this handle can commit in `term`.
    #[must_use]
    pub fn can_commit_in(&self, term: u64) -> bool {
        self.term.is_none_or(|own| own == term)
    }

    /// Proposes a transaction through the current leader. When this returns an outcome, this server's
    /// [`Replicated::state`] includes its effects, unless this server is still lagging at the deadline.
    ///
    /// # Errors
    /// See [`ProposeError`]; each variant states whether the transaction may have been applied. A transaction that requires its term
    /// itself is rejected like any other, instead of failing with [`ProposeError::Deposed`].
    pub async fn propose(&self, mut transaction: Transaction) -> Result<Outcome, ProposeError> {
        let lacks_term = |term: &u64| !transaction.require.contains(&Precondition::Term(*term));
        let Some(term) = self.term.filter(lacks_term) else {
            return self.propose_to_leader(transaction).await;
        };
        // It comes first, because callers retry after any other failed precondition.
        transaction.require.insert(0, Precondition::Term(term));
        match self.propose_to_leader(transaction).await? {
            Outcome::Rejected(PreconditionFailure::Term { expected, .. }) if expected == term => {
                Err(ProposeError::Deposed { term })
            }
            outcome => Ok(outcome),
        }
    }

    async fn propose_to_leader(&self, transaction: Transaction) -> Result<Outcome, ProposeError> {
        let proposal = encoded(transaction)?;
        let timeout = Duration::from_millis(self.inner.options.deadline_ms);
        let deadline = Deadline::after(timeout);
        match self.inner.route_to_leader(proposal, timeout).await {
            Routed::Done(outcome) => {
                if let Outcome::Committed { revision } = outcome {
                    self.inner.wait_applied(revision, deadline.remaining()).await;
                }
                Ok(outcome)
            }
            Routed::Failed(never) => match never {},
            Routed::NoLeader => Err(ProposeError::NoLeader {
                waited_ms: self.inner.options.deadline_ms,
            }),
            Routed::Unknown(reason) => Err(ProposeError::Unknown { reason }),
            Routed::Stopped(reason) => Err(ProposeError::Stopped { reason }),
        }
    }
}

fn encoded(transaction: Transaction) -> Result<Proposal, ProposeError> {
    // Encoding into memory only fails for unserializable types, and the state has none.
    let proposal = Proposal::new(transaction).map_err(|_| ProposeError::TooLarge { bytes: 0 })?;
    match proposal.bytes() {
        bytes if bytes > PROPOSAL_BYTES_MAX => Err(ProposeError::TooLarge { bytes }),
        _ => Ok(proposal),
    }
}
