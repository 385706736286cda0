//! Copies a volume's directory tree to another node over a byte stream, while a container is writing to it.
//!
//! One call of [`send`] and one of [`receive`] make a *pass*. [`Pass::Live`] passes bring a staging directory close to
//! the source, and a [`Pass::Final`] pass over the stopped source makes it equal. A pass skips the files that have not
//! changed, and sends only the differing blocks of the other large files. To resume, run another pass. All functions
//! block, and need root to preserve owners.
//!
//! Preserved: content, holes, hard links, symlinks, FIFOs, sockets, device nodes, numeric owners, modes, modification
//! times and extended attributes, which include ACLs and file capabilities. Not preserved: access times, `chattr`
//! flags, shared or preallocated extents, and attributes that belong to the node, such as SELinux labels.
//!
//! **Invariant:** neither the trees nor the peer can cause an access outside the source and staging directories. Paths
//! are resolved by the kernel without symlinks (`tree.rs`), and the peer supplies single names only (`mirror.rs`).
//! **Invariant:** a file is skipped only if every write since it was read must have changed its stamp (`stamp.rs`).
//! **Invariant:** messages, directory listings and the table of hard links have fixed limits (`limits.rs`).
//! Out of scope: authentication, encryption, timeouts, and stopping the writers.

mod blocks;
mod control;
mod error;
#[cfg(test)]
mod hostile_peer;
mod index;
mod limits;
mod links;
mod listing;
mod metadata;
mod mirror;
mod receive;
mod send;
mod space;
mod stamp;
mod tree;
mod walk;
mod wire;

use serde::{Deserialize, Serialize};

pub use control::{Control, Progress};
pub use error::{Error, ErrorKind, Result};
pub use receive::receive;
pub use send::{SendOptions, send};
pub use space::{Usage, available, measure};

/// The kind of a pass, which the sender chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pass {
    /// The source may be changing. The copy is not consistent afterwards.
    Live,
    /// The caller has stopped all writers. After success the copy equals the source and is durable.
    Final,
}

/// The result of a successful pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Report {
    /// The kind of the pass.
    pub pass: Pass,
    /// The counters at its end.
    pub progress: Progress,
    /// Entries that were removed or replaced while the sender was reading them. Zero in a final pass.
    pub vanished: u64,
}
