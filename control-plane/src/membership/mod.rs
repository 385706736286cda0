//! How a server becomes and stays a member of a cluster, and how it admits and revokes other members.
//!
//! `init`, `join` and `restore` create a server's first state. `enrollment`, `renewal`, `revocation` and `keys` keep certificates and keys
//! current. `peer` and `address` connect the servers with each other.

pub mod address;
pub mod config;
pub mod enrollment;
pub mod identities;
pub mod init;
pub mod join;
pub mod keys;
pub mod peer;
pub mod renewal;
pub mod restore;
pub mod revocation;
