//! Transactions: batches of operations guarded by preconditions.

use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::audit::AuditRecord;
use gantry_model::event::EventKind;
use gantry_model::explain::Explanation;
use gantry_model::object::{ImageRecord, Preparation, RelocationRequest, ReplicaMetadata, Service, Slot, StopReason};
use gantry_model::phase::{Desired, Observed};
use gantry_model::spec::DeviceGrant;
use gantry_model::{NodeId, ObjectRef, ReplicaId, ServiceId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{Claim, Key, Object};

/// One log entry. It carries every timestamp and id that it needs, so applying it is deterministic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Transaction {
    /// The proposer's wall clock, recorded in events.
    pub at: Timestamp,
    /// Preconditions; if any fails, the transaction has no effect.
    pub require: Vec<Precondition>,
    /// Operations, applied in order.
    pub ops: Vec<Op>,
}

/// A condition that must hold for a transaction to take effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Precondition {
    /// The object does not exist.
    Absent(Key),
    /// The object exists and was last modified at the given revision.
    Unchanged {
        /// The object.
        key: Key,
        /// [`crate::Stored::modified`] of the view that the proposer decided on.
        modified: u64,
    },
    /// The replica exists and its metadata has this version. Unlike [`Self::Unchanged`], this ignores status reports.
    MetadataUnchanged {
        /// The replica.
        replica: ReplicaId,
        /// [`ReplicaMetadata::version`] of the view that the proposer decided on.
        version: u64,
    },
    /// The entry is committed in this Raft term. Rejects writes of a leader that has since been deposed.
    Term(u64),
    /// No service of that name exists in the namespace.
    ServiceNameFree(gantry_model::QualifiedName),
    /// No holder of the claim was written after the given revision, so the proposer has seen all holders.
    Unclaimed {
        /// The claim that the proposer is allocating.
        claim: Claim,
        /// [`crate::State::revision`] of the view that the proposer decided on.
        since: u64,
    },
    /// No service or stored route uses the config or secret, and no service or stored frontend is attached to the network.
    Unused(gantry_model::resource::ResourceKey),
    /// No stored resource of the kind was written after the given revision, so the proposer has seen all of them.
    NoneWritten {
        /// The kind.
        kind: gantry_model::resource::Kind,
        /// [`crate::State::revision`] of the view that the proposer decided on.
        since: u64,
    },
    /// Like [`Self::NoneWritten`], for the resources of one kind, type and namespace.
    NoneWrittenIn {
        /// Their key with an empty name.
        first: gantry_model::resource::ResourceKey,
        /// [`crate::State::revision`] of the view that the proposer decided on.
        since: u64,
    },
}

/// One operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Op {
    /// Creates or replaces an object. A replica can only be created this way, never replaced.
    Put(Box<Object>),
    /// Deletes an object, if it exists. A replica with finalizers is only marked as terminated.
    Delete(Key),
    /// Places a pending replica; ignored if it is already placed or was deleted.
    Assign {
        /// The replica.
        replica: ReplicaId,
        /// The target node.
        node: NodeId,
        /// The allocated address.
        address: Ipv4Addr,
        /// The chosen devices.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        devices: Vec<DeviceGrant>,
        /// The reason for the placement.
        explanation: Option<Arc<Explanation>>,
    },
    /// Advances a replica's desired state; ignored if that would lower it. A replica with finalizers is stopped instead of removed.
    SetDesiredState {
        /// The replica.
        replica: ReplicaId,
        /// The new desired state.
        desired: Desired,
        /// The reason for the change.
        reason: StopReason,
    },
    /// Advances the desired state of an unreachable replica. Ignored if that would lower it, or if the node has since
    /// recovered: the replica may be serving again and must then be drained gracefully.
    EvictUnreachable {
        /// The replica.
        replica: ReplicaId,
        /// The new desired state.
        desired: Desired,
        /// The reason for the change.
        reason: StopReason,
        /// When the replica's node was marked down.
        down_since: Timestamp,
    },
    /// Lets a held replica receive traffic.
    EnableTraffic {
        /// The replica.
        replica: ReplicaId,
    },
    /// Records that proxies which watch the Kubernetes API may still send requests to a replica that is being stopped.
    MarkWatched {
        /// The replica.
        replica: ReplicaId,
    },
    /// Replaces a replica's metadata and nothing else, so it cannot undo a status report.
    SetMetadata {
        /// The replica.
        replica: ReplicaId,
        /// The metadata. Its version is set when it is applied.
        metadata: Box<ReplicaMetadata>,
    },
    /// Moves a replica to another slot or service of its namespace, without touching its containers. Ignored if that service does not exist.
    Transfer {
        /// The replica.
        replica: ReplicaId,
        /// Its new service.
        service: ServiceId,
        /// Its slot there.
        slot: Slot,
        /// A revision of that service with the replica's template.
        revision: u32,
    },
    /// Requests that a replica be replaced on a better node, unless that is in progress, or cancels that request.
    Relocate {
        /// The replica.
        replica: ReplicaId,
        /// `None` cancels the relocation.
        request: Option<Box<RelocationRequest>>,
    },
    /// Removes a replica's cancelled relocation, so that it may move again.
    ClearRelocation {
        /// The replica.
        replica: ReplicaId,
    },
    /// Sets what a node prepares for a replica's slot.
    Prepare {
        /// The replica.
        replica: ReplicaId,
        /// The preparation; `None` once it is no longer needed.
        preparation: Option<Box<Preparation>>,
    },
    /// Sets what the leader asks of a member. Since cluster version 16.
    SetMemberTasks {
        /// The replica.
        replica: ReplicaId,
        /// The tasks; `None` if there are none.
        tasks: Option<Box<gantry_model::member::MemberTasks>>,
    },
    /// Records an agent's status report, if it is newer.
    Observe {
        /// The replica.
        replica: ReplicaId,
        /// The report.
        observed: Observed,
    },
    /// Sets the explanation of a pending replica.
    Explain {
        /// The replica.
        replica: ReplicaId,
        /// The explanation; `None` once nothing blocks the replica.
        explanation: Option<Arc<Explanation>>,
    },
    /// Records that a node holds a complete image, creating the image record if needed. Ignored, with an event, if it
    /// exceeds the node's [`crate::ImageQuota`].
    AddImageLocation {
        /// The image. Its node sets are ignored, except for whether it is pinned on `node`.
        image: Box<ImageRecord>,
        /// The node that holds the image.
        node: NodeId,
    },
    /// Records that a node no longer holds an image. The record is deleted with its last location.
    RemoveImageLocation {
        /// The image's manifest digest.
        digest: String,
        /// The node that held the image.
        node: NodeId,
    },
    /// Marks a node down after its lease expired. Ignored if the node has since been removed, marked down or
    /// re-registered. Changes only the status, to preserve concurrent updates by users.
    MarkNodeDown {
        /// The node.
        node: NodeId,
        /// When the node became ready, as the leader saw it.
        ready_since: Timestamp,
    },
    /// Sets the stored times of past events that are [ahead of](Timestamp::is_ahead_of) the transaction's time back to it.
    ResetFutureTimes,
    /// Records an event.
    Record(NewEvent),
    /// Appends to the audit log. If it is the last audit record of the transaction, its user is the actor of the transaction's events.
    Audit(Box<AuditRecord>),
}

impl Op {
    /// Returns the operation that starts a relocation.
    #[must_use]
    pub fn relocate(replica: ReplicaId, request: RelocationRequest) -> Self {
        Self::Relocate {
            replica,
            request: Some(Box::new(request)),
        }
    }

    /// Returns the replica that the operation modifies or deletes.
    pub(crate) const fn replica(&self) -> Option<ReplicaId> {
        match self {
            Self::Delete(Key::Replica(replica))
            | Self::Assign { replica, .. }
            | Self::SetDesiredState { replica, .. }
            | Self::EvictUnreachable { replica, .. }
            | Self::EnableTraffic { replica }
            | Self::MarkWatched { replica }
            | Self::SetMetadata { replica, .. }
            | Self::Transfer { replica, .. }
            | Self::Relocate { replica, .. }
            | Self::ClearRelocation { replica }
            | Self::Prepare { replica, .. }
            | Self::SetMemberTasks { replica, .. }
            | Self::Observe { replica, .. }
            | Self::Explain { replica, .. } => Some(*replica),
            Self::Put(_)
            | Self::Delete(_)
            | Self::AddImageLocation { .. }
            | Self::RemoveImageLocation { .. }
            | Self::MarkNodeDown { .. }
            | Self::ResetFutureTimes
            | Self::Record(_)
            | Self::Audit(_) => None,
        }
    }

    /// Creates or replaces an object.
    pub fn put(object: impl Into<Object>) -> Self {
        Self::Put(Box::new(object.into()))
    }

    /// Returns the object that the operation creates or replaces.
    #[must_use]
    pub fn object(&self) -> Option<&Object> {
        let Self::Put(object) = self else { return None };
        Some(object)
    }

    /// Returns the service that the operation creates or replaces.
    #[must_use]
    pub fn service(&self) -> Option<&Service> {
        self.object()?.as_service()
    }

    /// Like [`Self::service`], for a change of that service.
    pub fn service_mut(&mut self) -> Option<&mut Service> {
        let Self::Put(object) = self else { return None };
        match object.as_mut() {
            Object::Service(service) => Some(service),
            _ => None,
        }
    }
}

/// An event to record; the transaction supplies its sequence number and time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewEvent {
    /// The affected object.
    pub object: ObjectRef,
    /// What happened.
    pub kind: EventKind,
    /// Human-readable message.
    pub message: String,
    /// The user whose call caused the event. Set from [`Op::Audit`] when the transaction is applied.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub actor: String,
    /// See [`gantry_model::event::Event::related`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub related: Option<Box<ObjectRef>>,
}

impl NewEvent {
    /// Creates an event.
    pub fn new(object: ObjectRef, kind: EventKind, message: impl Into<String>) -> Self {
        Self {
            object,
            kind,
            message: message.into(),
            actor: String::new(),
            related: None,
        }
    }
}

/// The result of applying a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Outcome {
    /// The transaction took effect.
    Committed {
        /// The resulting revision, which is the entry's log index.
        revision: u64,
    },
    /// The transaction had no effect.
    Rejected(PreconditionFailure),
}

/// The reason that a transaction was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(deny_unknown_fields)]
pub enum PreconditionFailure {
    /// An object exists that must not.
    #[error("{0} already exists")]
    Exists(Key),
    /// A required object was deleted.
    #[error("{0} no longer exists")]
    Gone(Key),
    /// An object changed since it was read.
    #[error("{0} was modified concurrently")]
    Changed(Key),
    /// The proposer is no longer leader.
    #[error("proposed in term {expected}, committed in term {actual}")]
    Term {
        /// The proposer's term.
        expected: u64,
        /// The entry's term.
        actual: u64,
    },
    /// The service name is taken.
    #[error("service {0} already exists")]
    NameTaken(gantry_model::QualifiedName),
    /// Another service may have claimed the resource first.
    #[error("{0} was allocated concurrently")]
    Claimed(Claim),
    /// One of the conflicts above, as the leader reported it to the server that forwarded the transaction.
    #[error("{0}")]
    Reported(String),
    /// Applying it panicked; a retry would fail in the same way.
    #[error("internal error: the change cannot be applied")]
    Failed,
}

impl Transaction {
    /// A transaction without preconditions.
    #[must_use]
    pub fn new(at: Timestamp, ops: Vec<Op>) -> Self {
        Self {
            at,
            require: Vec::new(),
            ops,
        }
    }

    /// Adds a precondition.
    #[must_use]
    pub fn requiring(mut self, precondition: Precondition) -> Self {
        self.require.push(precondition);
        self
    }
}
