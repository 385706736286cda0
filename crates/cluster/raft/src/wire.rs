//! The requests and responses between servers, and their limits. The [`crate::Transport`] encodes them.

use std::convert::Infallible;

use gantry_state::Outcome;
use openraft::errors::ForwardToLeader;

use crate::ChangeError;
use crate::types::TypeConfig;
pub use crate::types::{
    Entry, LogId, PROPOSAL_BYTES_MAX, Proposal, ServerAddress, SnapshotMeta, StoredMembership, Vote,
};

/// Maximum size of the entries in one append. gRPC rejects messages over 4 MiB by default.
pub(crate) const APPEND_BYTES_MAX: usize = 1024 * 1024;

/// Bytes of one chunk of a snapshot.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1024 * 1024;

const _: () = assert!(APPEND_BYTES_MAX <= PROPOSAL_BYTES_MAX && PROPOSAL_BYTES_MAX < 4 * 1024 * 1024);

/// The content of an [`Entry`].
pub type Payload = openraft::alias::EntryPayloadOf<TypeConfig>;
/// The voters and learners.
pub type Membership = openraft::Membership<u64, ServerAddress>;
/// Entries or a heartbeat of the leader.
pub type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
/// The response to an [`AppendRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendResponse {
    /// All entries are on the disk.
    Success,
    /// The log does not contain the entry that precedes them.
    Conflict,
    /// The server has this newer vote.
    HigherVote(Vote),
}
/// A candidate's request for a vote or a pre-vote.
pub type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
/// The response to a [`VoteRequest`].
pub type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
/// The leader's instruction to its successor to start an election immediately.
pub type TransferLeaderRequest = openraft::raft::TransferLeaderRequest<TypeConfig>;
/// Why a server rejects a [`TransferLeaderRequest`].
pub type TransferLeaderError = openraft::raft::TransferLeaderError<TypeConfig>;

/// A request to another server.
#[derive(Debug)]
pub enum Request {
    /// Entries or a heartbeat of the leader.
    Append(AppendRequest),
    /// A vote.
    Vote(VoteRequest),
    /// A pre-vote, which changes no state on the receiver.
    PreVote(VoteRequest),
    /// A leadership transfer.
    TransferLeader(TransferLeaderRequest),
    /// A transaction for the leader.
    Propose(Forwarded<Proposal>),
    /// A request for the index that a linearizable read must have applied.
    ReadIndex(Forwarded<()>),
    /// A membership change for the leader.
    ChangeMembers(Forwarded<Change>),
}

/// The response to the [`Request`] of the same name.
#[derive(Debug)]
pub enum Response {
    /// Whether the entries were stored.
    Append(AppendResponse),
    /// Whether the vote or pre-vote was granted.
    Vote(VoteResponse),
    /// Whether the successor starts an election.
    TransferLeader(Result<(), TransferLeaderError>),
    /// The outcome of the transaction; a rejection is an outcome too.
    Propose(Attempt<Outcome, Infallible>),
    /// The index.
    ReadIndex(Attempt<u64, Infallible>),
    /// Whether the change was committed.
    ChangeMembers(Attempt<(), ChangeError>),
}

/// A change of the membership or of the leader.
#[derive(Debug, Clone)]
pub enum Change {
    /// Adds a learner, or updates the address of a member.
    Add {
        /// The server.
        id: u64,
        /// Its address.
        address: String,
    },
    /// Makes a learner a voter.
    Promote {
        /// The server.
        id: u64,
    },
    /// Makes a voter a learner.
    Demote {
        /// The server.
        id: u64,
    },
    /// Removes a member.
    Remove {
        /// The server.
        id: u64,
    },
    /// Transfers leadership.
    Transfer {
        /// The successor; `None` for the most up-to-date voter.
        to: Option<u64>,
        /// The leader at the time of the request; 0 if unknown.
        from: u64,
    },
}

/// What precedes the chunks of a snapshot.
#[derive(Debug)]
pub struct SnapshotHeader {
    /// The leader's vote.
    pub vote: Vote,
    /// The last entry and the membership that the snapshot includes.
    pub meta: SnapshotMeta,
    /// The size of all chunks.
    pub bytes: u64,
}

/// A request forwarded to the leader.
#[derive(Debug)]
pub struct Forwarded<T> {
    /// The remaining timeout.
    pub timeout_ms: u64,
    /// The request.
    pub request: T,
}

/// The result of attempting a leader request on one server.
#[derive(Debug)]
pub enum Attempt<A, E> {
    /// The request succeeded.
    Done(A),
    /// Not started: this server is not the leader, or cannot act as leader right now.
    Redirect(Option<LeaderHint>),
    /// Started, but the outcome is unknown.
    Unknown(String),
    /// Failed permanently.
    Failed(E),
}

/// The presumed leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderHint {
    /// Its server ID.
    pub id: u64,
    /// Its address.
    pub server: ServerAddress,
}

impl LeaderHint {
    /// Returns the leader that a server names when it refuses a request, if it knows one.
    pub(crate) fn of(forward: ForwardToLeader<TypeConfig>) -> Option<Self> {
        Some(Self {
            id: forward.leader_id?,
            server: forward.leader_node?,
        })
    }
}
