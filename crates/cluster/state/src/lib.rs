//! The replicated state machine: tables, indexes, transactions and change records.
//!
//! **Invariant:** [`State::apply`] depends only on the state and the log entry: no clock, no randomness, no iteration
//! over unordered maps. Servers that applied the same entries have equal states and equal values of
//! [`State::fingerprint`].
//! **Invariant:** transactions are atomic.
//! **Invariant:** a replica's observed phase and desired state only increase, and its node and address never change.
//!
//! The tables are persistent maps. Cloning the whole [`State`] costs a few pointer copies, so every reader gets a
//! consistent snapshot without a lock.
//! Out of scope: replicating and storing entries (`raft`), deciding what to write (`reconcile`, `scheduler`).

mod accessors;
mod addresses;
mod agent_runs;
mod allocation_index;
mod apply;
mod archive;
mod audit;
mod backups;
mod change;
mod claims;
mod counts;
mod csi;
mod csi_index;
mod data;
mod data_paths;
mod encoding;
mod frontends;
mod future_times;
mod gangs;
mod generated_names;
mod history;
mod image_locations;
mod image_quota;
mod index;
mod ingress_drains;
mod intern;
mod invariant;
mod modified_files;
mod object;
mod owner_index;
mod pending_inserts;
mod preparations;
mod primary;
mod recoverable_volumes;
mod registry;
mod releases;
mod replica_labels;
mod replica_spec;
mod resources;
mod rewind;
mod scaling_events;
mod sign_in;
mod snapshot;
mod stored_form;
mod tables;
mod transaction;
mod trie;
mod volume_copies;
mod volume_faults;
mod volume_moves;
mod volumes;

use std::sync::Arc;

use archive::Archive;
use audit::AuditLog;
use history::History;
use index::Indexes;
use tables::Tables;

pub use allocation_index::Claim;
pub use change::Change;
pub use counts::ClusterCounts;
pub use frontends::{Backend, Claimant, Frontend, Source};
pub use history::EVENTS_KEPT;
pub use image_quota::ImageQuota;
pub use invariant::Violation;
pub use object::{Key, Object, RegistryKey, RegistryObject, SignInKey, SignInObject, Table};
pub use primary::Primary;
pub use snapshot::{SNAPSHOT_FORMAT, SnapshotError};
pub use stored_form::StoredForm;
pub use tables::Stored;
pub use transaction::{NewEvent, Op, Outcome, Precondition, PreconditionFailure, Transaction};
pub use trie::Trie;
pub use volumes::VolumeClaim;

/// The replicated state of the cluster. Clones are cheap and independent.
#[derive(Debug, Clone, Default)]
pub struct State {
    /// Index of the last entry applied.
    revision: u64,
    objects: Tables,
    history: Arc<History>,
    archive: Archive,
    audit: Arc<AuditLog>,
    /// Shared as a whole, like both logs, because a request clones the state several times and each collection has a reference count.
    indexes: Arc<Indexes>,
}
