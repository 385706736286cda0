//! The steps between a manifest and the requests that deploy it, which the CLI and the server's `Manifests` service share.
//!
//! **Invariant:** the cluster is reached only through [`Cluster`], and so with the permissions of the user who deploys.
//!
//! Out of scope: reading files, building images and printing (`cli`); parsing Compose (`gantry-compose`).

mod cluster;
pub mod kubernetes;
pub mod pulls;
pub mod shared_data;

pub use cluster::Cluster;
