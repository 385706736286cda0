//! Openraft's type configuration: the entry payload, its response, and server identities.

use gantry_state::Outcome;
use serde::{Deserialize, Serialize};

pub use crate::proposal::Proposal;

/// Maximum encoded size of a transaction. An append carries at least one entry, so it must fit into one message.
pub const PROPOSAL_BYTES_MAX: usize = 3 * 1024 * 1024;

/// No server has this ID, so a vote for it only uses up the term.
pub const NO_CANDIDATE: u64 = 0;

openraft::declare_raft_types!(
    /// One leader per term (`leader_id_std`): with openraft's default several could share a term, and a precondition on the
    /// term would let a deposed one write.
    pub TypeConfig:
        D = Proposal,
        R = Reply,
        NodeId = u64,
        Node = ServerAddress,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = crate::clock::ClockedTokio,
);

/// A log entry.
pub type Entry = openraft::alias::DefaultEntryOf<TypeConfig>;
/// The term and index of an entry.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// A term and the candidate voted for in it.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
/// A membership and the entry that set it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// The last entry and the membership that a snapshot includes.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub type Metrics = openraft::RaftMetrics<TypeConfig>;

/// The response to an applied entry; the outcome is `None` for entries without a transaction.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Reply {
    pub outcome: Option<Outcome>,
}

/// The address at which other servers reach a server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerAddress {
    /// `host:port`.
    pub address: String,
}
