//! Per-node build executor: turns a Dockerfile's stage graph into layers and an image.
//!
//! [`Builder::build`] plans the build (`gantry-dockerfile`), fetches base images and builds the stages concurrently.
//! Each step has a content-based key, which the cache maps to a previously built layer. On a cache miss, commands run
//! in containers (`gantry-runtime`) and other steps run in-process on a mounted view of the layers. A step's changes
//! become a layer in the store (`gantry-image-store`).
//!
//! **Invariant:** only stages that the target needs are built, and context files are requested only when a step needs
//! them and the node does not have them.
//! **Invariant:** paths in an image or context are never resolved outside its root.
//! **Invariant:** secrets exist only in memory, never in a layer, key, record or log of this crate.
//! The API is synchronous: a build blocks the calling thread and spawns worker threads. Use [`Cancel`] to abort it.
//! Out of scope: Dockerfile parsing, the image store, registries and the client connection.

mod add;
mod allowance;
mod base;
mod build;
mod builder;
mod built;
mod cache;
mod cache_export;
mod cache_import;
mod cache_mounts;
mod cancel;
mod client;
mod contents;
mod copy;
mod emulation;
mod error;
mod git;
mod layout;
mod orphans;
mod overlay;
mod permits;
mod provenance;
mod quota;
mod result;
mod run;
mod step;
mod tree;
mod work;

pub use allowance::{MemoryPool, Reservation};
pub use builder::{Builder, BuilderConfig, PrunedCache, Usage};
pub use cache::{CacheRecord, ROOTS};
pub use cancel::Cancel;
pub use client::{BaseImageRequest, BaseImages, CacheRequest, Client, NetworkAttachment, Networks, UserRanges};
pub use contents::{Contents, Incoming};
pub use error::{BuildError, Result};
pub use orphans::remove_orphans;
