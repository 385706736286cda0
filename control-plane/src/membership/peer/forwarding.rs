//! The messages of requests that are forwarded to the leader, to and from the types of `raft`.

use std::convert::Infallible;

use gantry_model::ServerId;
use gantry_proto::DecodeError;
use gantry_proto::api::Empty;
use gantry_proto::internal::change_members_failure::{Lagging, Reason};
use gantry_proto::internal::change_members_request::{Change as WireChange, Transfer};
use gantry_proto::internal::forwarded_reply::{Outcome as Reply, Redirect, TermMismatch};
use gantry_proto::internal::{ChangeMembersFailure, ForwardedReply, RaftServerAddress};
use gantry_raft::ChangeError;
use gantry_raft::wire::{Attempt, Change, LeaderHint, ServerAddress};
use gantry_state::{Outcome, PreconditionFailure};

use super::consensus::required;

pub fn encode_change(change: Change) -> WireChange {
    match change {
        Change::Add { id, address } => WireChange::Add(RaftServerAddress { id, address }),
        Change::Promote { id } => WireChange::Promote(id),
        Change::Demote { id } => WireChange::Demote(id),
        Change::Remove { id } => WireChange::Remove(id),
        Change::Transfer { to, from } => WireChange::Transfer(Transfer {
            successor: to,
            leader: from,
        }),
    }
}

pub fn decode_change(change: Option<WireChange>) -> Result<Change, DecodeError> {
    Ok(match required("change", change)? {
        WireChange::Add(RaftServerAddress { id, address }) => Change::Add { id, address },
        WireChange::Promote(id) => Change::Promote { id },
        WireChange::Demote(id) => Change::Demote { id },
        WireChange::Remove(id) => Change::Remove { id },
        WireChange::Transfer(transfer) => Change::Transfer {
            to: transfer.successor,
            from: transfer.leader,
        },
    })
}

pub fn encode_proposed(attempt: Attempt<Outcome, Infallible>) -> ForwardedReply {
    let done = |outcome| match outcome {
        Outcome::Committed { revision } => Reply::Index(revision),
        Outcome::Rejected(PreconditionFailure::Term { expected, actual }) => {
            Reply::TermMismatch(TermMismatch { expected, actual })
        }
        Outcome::Rejected(PreconditionFailure::Failed) => Reply::ApplyFailed(Empty {}),
        Outcome::Rejected(conflict) => Reply::Conflict(conflict.to_string()),
    };
    encode(attempt, done, |never| match never {})
}

pub fn decode_proposed(reply: ForwardedReply) -> Attempt<Outcome, Infallible> {
    let rejected = |failure| Attempt::Done(Outcome::Rejected(failure));
    match reply.outcome {
        Some(Reply::Index(revision)) => Attempt::Done(Outcome::Committed { revision }),
        Some(Reply::TermMismatch(TermMismatch { expected, actual })) => {
            rejected(PreconditionFailure::Term { expected, actual })
        }
        Some(Reply::ApplyFailed(_)) => rejected(PreconditionFailure::Failed),
        Some(Reply::Conflict(conflict)) => rejected(PreconditionFailure::Reported(conflict)),
        other => decode_unfinished(other),
    }
}

pub fn encode_read_index(attempt: Attempt<u64, Infallible>) -> ForwardedReply {
    encode(attempt, Reply::Index, |never| match never {})
}

pub fn decode_read_index(reply: ForwardedReply) -> Attempt<u64, Infallible> {
    match reply.outcome {
        Some(Reply::Index(index)) => Attempt::Done(index),
        other => decode_unfinished(other),
    }
}

pub fn encode_changed(attempt: Attempt<(), ChangeError>) -> ForwardedReply {
    let failed = |error| {
        let reason = match error {
            ChangeError::NoLeader { waited_ms } => Reason::NoLeaderMs(waited_ms),
            ChangeError::NotFound(id) => Reason::NotFound(id.0),
            ChangeError::NotVoter(id) => Reason::NotVoter(id.0),
            ChangeError::LastVoter(id) => Reason::LastVoter(id.0),
            ChangeError::Lagging { id, lag } => Reason::Lagging(Lagging {
                server: id.0,
                entries: lag,
            }),
            ChangeError::NoSuccessor => Reason::NoSuccessor(Empty {}),
            ChangeError::Rejected(reason) => Reason::Rejected(reason),
            ChangeError::Stopped(reason) => Reason::Stopped(reason),
        };
        Reply::ChangeFailed(ChangeMembersFailure { reason: Some(reason) })
    };
    encode(attempt, |()| Reply::Changed(Empty {}), failed)
}

pub fn decode_changed(reply: ForwardedReply) -> Attempt<(), ChangeError> {
    match reply.outcome {
        Some(Reply::Changed(_)) => Attempt::Done(()),
        Some(Reply::ChangeFailed(failure)) => Attempt::Failed(match failure.reason {
            Some(Reason::NoLeaderMs(waited_ms)) => ChangeError::NoLeader { waited_ms },
            Some(Reason::NotFound(id)) => ChangeError::NotFound(ServerId(id)),
            Some(Reason::NotVoter(id)) => ChangeError::NotVoter(ServerId(id)),
            Some(Reason::LastVoter(id)) => ChangeError::LastVoter(ServerId(id)),
            Some(Reason::Lagging(lagging)) => ChangeError::Lagging {
                id: ServerId(lagging.server),
                lag: lagging.entries,
            },
            Some(Reason::NoSuccessor(_)) => ChangeError::NoSuccessor,
            Some(Reason::Rejected(reason)) => ChangeError::Rejected(reason),
            Some(Reason::Stopped(reason)) => ChangeError::Stopped(reason),
            None => ChangeError::Rejected("see the log of the leader".to_string()),
        }),
        other => decode_unfinished(other),
    }
}

fn encode<A, E>(
    attempt: Attempt<A, E>,
    done: impl FnOnce(A) -> Reply,
    failed: impl FnOnce(E) -> Reply,
) -> ForwardedReply {
    let outcome = match attempt {
        Attempt::Done(response) => done(response),
        Attempt::Failed(failure) => failed(failure),
        Attempt::Unknown(reason) => Reply::Unknown(reason),
        Attempt::Redirect(hint) => Reply::Redirect(Redirect {
            leader: hint.map(|hint| RaftServerAddress {
                id: hint.id,
                address: hint.server.address,
            }),
        }),
    };
    ForwardedReply { outcome: Some(outcome) }
}

/// Decodes the outcomes that all requests share. Any other leaves it unknown whether the request was executed.
fn decode_unfinished<A, E>(outcome: Option<Reply>) -> Attempt<A, E> {
    match outcome {
        Some(Reply::Redirect(redirect)) => Attempt::Redirect(redirect.leader.map(|leader| LeaderHint {
            id: leader.id,
            server: ServerAddress {
                address: leader.address,
            },
        })),
        Some(Reply::Unknown(reason)) => Attempt::Unknown(reason),
        _ => Attempt::Unknown("unexpected response".to_string()),
    }
}
