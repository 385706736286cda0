//! The server side of the OCI distribution protocol (1.1): paths, headers, ranges, pagination, errors and
//! authentication.
//!
//! | module | contents |
//! |---|---|
//! | `backend` | the interface to storage (manifests, blobs, uploads) and authorization |
//! | `path` | request routing |
//! | `serve` | request handling: authentication, authorization, dispatch |
//! | `manifests`, `blobs`, `uploads`, `lists`, `token` | the operations |
//! | `error` | protocol errors |
//!
//! **Invariant:** nothing is read or written before the caller is authenticated and authorized.
//!
//! **Invariant:** blobs are streamed. Only manifests, whose size is bounded, are held in memory.
//!
//! Out of scope: content storage and replication (`control-plane`, `agent`), TLS and connections (`rpc`).

mod access;
mod backend;
mod blobs;
mod error;
mod exchange;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod lists;
mod manifests;
mod path;
mod serve;
mod token;
mod uploads;

pub use access::{Access, Allowed, Login, Scope};
pub use backend::{
    Backend, ByteStream, IssuedToken, Manifest, ManifestTarget, Referrer, Repository, StoredManifest, UploadChunk,
};
pub use error::{Code, RegistryError};
pub use gantry_model::limits::MANIFEST_BYTES_MAX;
pub use manifests::embedded_media_type;
pub use serve::{login, router};
pub use token::parse_scopes;

/// Maximum entries per page of a list, regardless of what the client requests.
pub const PAGE_MAX: usize = 10_000;
