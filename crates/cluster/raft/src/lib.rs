//! The replicated log: openraft over RocksDB, hosting [`gantry_state::State`].
//!
//! **Invariant:** a write that [`Replicated::propose`] acknowledged is on the disks of a majority and survives the loss
//! of any minority.
//! **Invariant:** a transaction is appended at most once. If the outcome cannot be determined, the caller gets
//! [`ProposeError::Unknown`] and there is no implicit retry.
//! **Invariant:** [`Replicated::linearizable`] returns a state that includes every write acknowledged before the call,
//! or an error.
//! **Invariant:** a term has one leader, so `Precondition::Term` rejects every write of a deposed leader. A handle from
//! [`Replicated::in_term`] adds it to each of its proposals.
//!
//! A server's files under [`Options::dir`]: `FORMAT` (layout version), `CLUSTER_VERSION`, `ORIGIN`, `log/` (RocksDB: entries, vote,
//! committed, purged) and `snapshots/` (the newest state as one checksummed file). [`Options::watermark`] records how far they
//! must reach, and [`Options::keys`] encrypts entries and snapshots. The directory itself is locked with `flock`.
//! Out of scope: gRPC and TLS (the caller supplies a [`Transport`]), what is written (`control-plane`), and its meaning
//! (`state`).

mod checksum;
mod cipher;
mod clock;
mod codec;
mod commit_coalescer;
mod dir;
mod error;
mod feed;
#[cfg(test)]
mod golden;
mod keyring;
mod leadership;
mod log_cache;
mod log_store;
mod machine;
mod members;
mod network;
mod new_cluster;
mod options;
mod proposal;
mod read_index_batcher;
mod recovery;
mod replicated;
mod resource_history;
mod rocksdb_version;
mod runtime;
mod segments;
mod snapshot;
mod stores;
#[cfg(test)]
mod suite;
mod transport;
mod types;
mod watermark;
pub mod wire;
mod write_batcher;

pub use checksum::{Checksum, object_hash};
pub use codec::{decode, encode_into};
pub use dir::check_version;
pub use error::{ChangeError, Damage, HandleError, OpenError, ProposeError, ReadError};
pub use feed::{ChangeFeed, FEED_UPDATES_MAX, FeedError, Update};
pub use keyring::Keyring;
pub use leadership::{Leader, Leadership};
pub use log_store::DiskStats;
pub use members::{Member, Members, Voting};
pub use new_cluster::{LocalHistory, read_history, write_new_cluster};
pub use options::Options;
pub use replicated::{Divergence, Health, Replicated};
pub use resource_history::{RESOURCE_HISTORY_BYTES, ResourceHistory, Topic};
pub use stores::discard_state;
pub use transport::{Peer, Transport, TransportError};
pub use types::PROPOSAL_BYTES_MAX;
