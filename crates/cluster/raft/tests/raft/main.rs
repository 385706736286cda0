//! Integration tests with complete servers in one process, over a partitionable in-memory network.
//!
//! Each file covers one guarantee about a server's files or about a cluster. Out of scope: gRPC and real machines.

#![expect(clippy::unwrap_used, reason = "a helper that cannot continue fails its test")]

mod corruption;
mod damage;
mod disk;
mod encryption;
mod feed;
mod harness;
mod kill;
mod leadership;
mod members;
mod partition;
mod proposals;
mod recovery;
mod restart;
mod snapshots;
mod versions;
