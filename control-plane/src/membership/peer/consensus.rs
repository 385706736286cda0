//! The messages of elections and replication, to and from the types of `raft`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gantry_model::ServerId;
use gantry_proto::DecodeError;
use gantry_proto::api::Empty;
use gantry_proto::internal::{self as proto, append_reply, log_entry, snapshot_frame, transfer_leader_reply};
use gantry_raft::PROPOSAL_BYTES_MAX;
use gantry_raft::wire::{
    AppendRequest, AppendResponse, Entry, LogId, Membership, Payload, Proposal, ServerAddress, SnapshotHeader,
    SnapshotMeta, StoredMembership, TransferLeaderError, TransferLeaderRequest, Vote, VoteRequest, VoteResponse,
};

use super::compression;

/// Maximum total size of the decompressed entries of an append. A leader sends either one proposal, or a batch that is smaller than
/// the largest proposal.
const DECOMPRESSED_BYTES_MAX: u64 = 2 * PROPOSAL_BYTES_MAX as u64;

/// Returns a field that must be set. A `oneof` is also unset if its case is from a newer version.
pub fn required<T>(name: &str, field: Option<T>) -> Result<T, DecodeError> {
    field.ok_or_else(|| DecodeError::new("is missing or unknown").within(name))
}

pub fn encode_vote(vote: &Vote) -> Option<proto::RaftVote> {
    Some(proto::RaftVote {
        term: vote.leader_id.term,
        candidate: vote.leader_id.voted_for,
        committed: vote.committed,
    })
}

pub fn decode_vote(vote: Option<proto::RaftVote>) -> Result<Vote, DecodeError> {
    let vote = required("vote", vote)?;
    let mut decoded = Vote::new(vote.term, vote.candidate);
    decoded.committed = vote.committed;
    Ok(decoded)
}

fn encode_id(id: LogId) -> proto::LogId {
    proto::LogId {
        term: id.committed_leader_id().term,
        index: id.index,
    }
}

fn decode_id(id: proto::LogId) -> LogId {
    LogId::new_term_index(id.term, id.index)
}

fn encode_membership(membership: &Membership) -> proto::RaftMembership {
    let voters = |ids: &BTreeSet<u64>| proto::raft_membership::Voters {
        ids: ids.iter().copied().collect(),
    };
    let server = |(id, server): (&u64, &ServerAddress)| proto::RaftServerAddress {
        id: *id,
        address: server.address.clone(),
    };
    proto::RaftMembership {
        configs: membership.get_joint_config().iter().map(voters).collect(),
        servers: membership.nodes().map(server).collect(),
    }
}

fn decode_membership(membership: proto::RaftMembership) -> Result<Membership, DecodeError> {
    let configs = membership.configs.into_iter();
    let configs: Vec<BTreeSet<u64>> = configs.map(|voters| voters.ids.into_iter().collect()).collect();
    let server = |proto::RaftServerAddress { id, address }| (id, ServerAddress { address });
    let servers: BTreeMap<u64, ServerAddress> = membership.servers.into_iter().map(server).collect();
    Membership::new(configs, servers).map_err(DecodeError::new)
}

fn encode_entry(entry: &Entry) -> proto::LogEntry {
    let payload = match &entry.payload {
        Payload::Blank => log_entry::Payload::Blank(Empty {}),
        Payload::Membership(membership) => log_entry::Payload::Membership(encode_membership(membership)),
        Payload::Normal(proposal) => match compression::compress_proposal(proposal) {
            Some(compressed) => log_entry::Payload::CompressedTransaction(compressed),
            None => log_entry::Payload::Transaction(Bytes::copy_from_slice(proposal.encoded())),
        },
    };
    proto::LogEntry {
        id: Some(encode_id(entry.log_id)),
        payload: Some(payload),
    }
}

fn decode_entry(entry: proto::LogEntry) -> Result<Entry, DecodeError> {
    let normal = |bytes: Vec<u8>| Proposal::decode(bytes).map(Payload::Normal).map_err(DecodeError::new);
    let payload = match required("payload", entry.payload)? {
        log_entry::Payload::Blank(_) => Payload::Blank,
        log_entry::Payload::Membership(membership) => Payload::Membership(decode_membership(membership)?),
        log_entry::Payload::Transaction(bytes) => normal(bytes.to_vec())?,
        log_entry::Payload::CompressedTransaction(bytes) => normal(compression::decompress(&bytes)?)?,
    };
    let log_id = decode_id(required("id", entry.id)?);
    Ok(Entry { log_id, payload })
}

pub fn encode_append(to: ServerId, request: &AppendRequest) -> proto::AppendRequest {
    let entries = request.entries.iter();
    proto::AppendRequest {
        to: to.0,
        vote: encode_vote(&request.vote),
        previous: request.prev_log_id.map(encode_id),
        entries: entries.map(encode_entry).collect(),
        committed: request.leader_commit.map(encode_id),
    }
}

pub fn decode_append(request: proto::AppendRequest) -> Result<AppendRequest, DecodeError> {
    let sizes = request.entries.iter().map(|entry| match &entry.payload {
        Some(log_entry::Payload::CompressedTransaction(bytes)) => compression::original_size(bytes),
        _ => 0,
    });
    if sizes.fold(0, u64::saturating_add) > DECOMPRESSED_BYTES_MAX {
        return Err(DecodeError::new("the compressed entries are too large in total"));
    }
    let entries = request.entries.into_iter().map(decode_entry);
    Ok(AppendRequest {
        vote: decode_vote(request.vote)?,
        prev_log_id: request.previous.map(decode_id),
        entries: entries.collect::<Result<Vec<Entry>, DecodeError>>()?,
        leader_commit: request.committed.map(decode_id),
    })
}

pub fn encode_appended(response: AppendResponse) -> Option<append_reply::Outcome> {
    match response {
        AppendResponse::Success => Some(append_reply::Outcome::Success(Empty {})),
        AppendResponse::Conflict => Some(append_reply::Outcome::Conflict(Empty {})),
        AppendResponse::HigherVote(vote) => encode_vote(&vote).map(append_reply::Outcome::HigherVote),
    }
}

pub fn decode_appended(outcome: Option<append_reply::Outcome>) -> Result<AppendResponse, DecodeError> {
    Ok(match required("outcome", outcome)? {
        append_reply::Outcome::Success(_) => AppendResponse::Success,
        append_reply::Outcome::Conflict(_) => AppendResponse::Conflict,
        append_reply::Outcome::HigherVote(vote) => AppendResponse::HigherVote(decode_vote(Some(vote))?),
    })
}

/// Returns the request for a real vote.
pub fn encode_vote_request(to: ServerId, request: &VoteRequest) -> proto::VoteRequest {
    proto::VoteRequest {
        to: to.0,
        vote: encode_vote(&request.vote),
        last: request.last_log_id.map(encode_id),
        transfer_from: request.leadership_transfer_from.as_ref().and_then(encode_vote),
        pre_vote: false,
    }
}

pub fn decode_vote_request(request: &proto::VoteRequest) -> Result<VoteRequest, DecodeError> {
    Ok(VoteRequest {
        vote: decode_vote(request.vote)?,
        last_log_id: request.last.map(decode_id),
        leadership_transfer_from: request.transfer_from.map(|vote| decode_vote(Some(vote))).transpose()?,
    })
}

pub fn encode_voted(response: &VoteResponse) -> proto::VoteReply {
    proto::VoteReply {
        vote: encode_vote(&response.vote),
        granted: response.vote_granted,
        last: response.last_log_id.map(encode_id),
    }
}

pub fn decode_voted(reply: &proto::VoteReply) -> Result<VoteResponse, DecodeError> {
    Ok(VoteResponse {
        vote: decode_vote(reply.vote)?,
        vote_granted: reply.granted,
        last_log_id: reply.last.map(decode_id),
    })
}

pub fn encode_transfer(to: ServerId, request: &TransferLeaderRequest) -> proto::TransferLeaderRequest {
    proto::TransferLeaderRequest {
        to: to.0,
        vote: encode_vote(request.from_leader()),
        successor: *request.to_node_id(),
        last: request.last_log_id().copied().map(encode_id),
    }
}

pub fn decode_transfer(request: &proto::TransferLeaderRequest) -> Result<TransferLeaderRequest, DecodeError> {
    let vote = decode_vote(request.vote)?;
    let last = request.last.map(decode_id);
    Ok(TransferLeaderRequest::new(vote, request.successor, last))
}

pub fn encode_transferred(response: Result<(), TransferLeaderError>) -> proto::TransferLeaderReply {
    use transfer_leader_reply::{LogBehind, Outcome, VoteChanged};
    let outcome = match response {
        Ok(()) => Outcome::Accepted(Empty {}),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => Outcome::VoteChanged(VoteChanged {
            expected: encode_vote(&expected),
            actual: encode_vote(&actual),
        }),
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => Outcome::LogBehind(LogBehind {
            expected: expected.map(encode_id),
            actual: actual.map(encode_id),
        }),
    };
    proto::TransferLeaderReply { outcome: Some(outcome) }
}

pub fn decode_transferred(reply: proto::TransferLeaderReply) -> Result<Result<(), TransferLeaderError>, DecodeError> {
    use transfer_leader_reply::Outcome;
    Ok(match required("outcome", reply.outcome)? {
        Outcome::Accepted(_) => Ok(()),
        Outcome::VoteChanged(votes) => Err(TransferLeaderError::VoteChanged {
            expected: decode_vote(votes.expected)?,
            actual: decode_vote(votes.actual)?,
        }),
        Outcome::LogBehind(ids) => Err(TransferLeaderError::LogNotFlushed {
            expected: ids.expected.map(decode_id),
            actual: ids.actual.map(decode_id),
        }),
    })
}

pub fn encode_header(to: ServerId, header: &SnapshotHeader) -> proto::SnapshotFrame {
    let membership = &header.meta.last_membership;
    let frame = snapshot_frame::Frame::Header(snapshot_frame::Header {
        to: to.0,
        vote: encode_vote(&header.vote),
        last: header.meta.last_log_id.map(encode_id),
        membership_id: membership.log_id().map(encode_id),
        membership: Some(encode_membership(membership.membership())),
        size_bytes: header.bytes,
    });
    proto::SnapshotFrame { frame: Some(frame) }
}

/// Returns the recipient and the header in the first frame of a snapshot.
pub fn decode_header(first: Option<proto::SnapshotFrame>) -> Result<(ServerId, SnapshotHeader), DecodeError> {
    let Some(snapshot_frame::Frame::Header(header)) = first.and_then(|first| first.frame) else {
        return Err(DecodeError::new("a snapshot must start with its header"));
    };
    let membership = decode_membership(required("membership", header.membership)?)?;
    let decoded = SnapshotHeader {
        vote: decode_vote(header.vote)?,
        meta: SnapshotMeta {
            last_log_id: header.last.map(decode_id),
            last_membership: StoredMembership::new(header.membership_id.map(decode_id), membership),
        },
        bytes: header.size_bytes,
    };
    Ok((ServerId(header.to), decoded))
}

pub fn encode_chunk(chunk: Vec<u8>) -> proto::SnapshotFrame {
    let frame = match compression::compress_chunk(&chunk) {
        Some(compressed) => snapshot_frame::Frame::CompressedChunk(compressed),
        None => snapshot_frame::Frame::Chunk(chunk.into()),
    };
    proto::SnapshotFrame { frame: Some(frame) }
}

pub fn decode_chunk(frame: proto::SnapshotFrame) -> Result<Vec<u8>, DecodeError> {
    match required("frame", frame.frame)? {
        snapshot_frame::Frame::Header(_) => Err(DecodeError::new("a snapshot has only one header")),
        snapshot_frame::Frame::Chunk(chunk) => Ok(chunk.into()),
        snapshot_frame::Frame::CompressedChunk(chunk) => compression::decompress(&chunk),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_snapshot_with_a_joint_membership_round_trips() {
        let server = |id: u64| {
            (
                id,
                ServerAddress {
                    address: format!("server-{id}"),
                },
            )
        };
        let configs = vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])];
        let membership = Membership::new(configs, BTreeMap::from([1, 2, 3, 4].map(server))).unwrap();
        let header = SnapshotHeader {
            vote: Vote::new_committed(7, 2),
            meta: SnapshotMeta {
                last_log_id: Some(LogId::new_term_index(6, 90)),
                last_membership: StoredMembership::new(Some(LogId::new_term_index(5, 80)), membership),
            },
            bytes: 4096,
        };
        let (to, decoded) = decode_header(Some(encode_header(ServerId(4), &header))).unwrap();
        assert_eq!((to, decoded.vote, decoded.bytes), (ServerId(4), header.vote, 4096));
        assert_eq!(decoded.meta, header.meta);

        for chunk in [vec![1; 10], vec![1; 4096]] {
            assert_eq!(decode_chunk(encode_chunk(chunk.clone())), Ok(chunk));
        }
    }

    #[test]
    fn an_append_that_expands_beyond_the_limit_is_rejected() {
        let compressed = compression::compress_chunk(&vec![0; PROPOSAL_BYTES_MAX]).unwrap();
        let entry = proto::LogEntry {
            id: Some(encode_id(LogId::new_term_index(1, 1))),
            payload: Some(log_entry::Payload::CompressedTransaction(compressed)),
        };
        let is_too_large = |count: usize| {
            let request = proto::AppendRequest {
                vote: encode_vote(&Vote::new_committed(1, 1)),
                entries: vec![entry.clone(); count],
                ..proto::AppendRequest::default()
            };
            decode_append(request).is_err_and(|error| error.reason.contains("in total"))
        };
        assert_eq!([1, 3].map(is_too_large), [false, true]);
    }
}
