//! The write path, which appends transactions to the log.

use std::convert::Infallible;
use std::time::Duration;

use gantry_state::{Outcome, Transaction};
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
    /// Proposes a transaction through the current leader. When this returns an outcome, this server's
    /// [`Replicated::state`] includes its effects, unless this server is still lagging at the deadline.
    ///
    /// # Errors
    /// See [`ProposeError`]; each variant states whether the transaction may have been applied.
    pub async fn propose(&self, transaction: Transaction) -> Result<Outcome, ProposeError> {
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
