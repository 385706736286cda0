//! Per-node build executor: turns a Dockerfile's stage graph into layers and an image.
//!
//! [`Builder::build`] plans the build (`gantry-dockerfile`), fetches base images and builds the stages concurrently.
//! Each step has a content-based key, which the cache maps to a previously built layer. On a cache miss, commands run
//! in containers (`gantry-runtime`) and other steps in a helper (`gantry-helper`), on a mounted view of the layers. A step's
//! changes become a layer in the store (`gantry-image-store`).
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
mod file_steps;
mod git;
mod jobs;
mod layout;
mod listings;
mod orphans;
mod overlay;
mod permits;
mod provenance;
mod result;
mod run;
mod step;
mod tree;
mod work;

pub use builder::{Builder, BuilderConfig, PrunedCache, Usage};
pub use cache::{CacheRecord, ROOTS};
pub use cancel::Cancel;
pub use client::{BaseImageRequest, BaseImages, CacheRequest, Client, NetworkAttachment, Networks, UserRanges};
pub use contents::{Contents, Incoming};
pub use error::{BuildError, Result};
pub use listings::{Listing, Listings};
pub use orphans::remove_orphans;

use gantry_helper::Handler;

/// The jobs that builds send to their helpers.
pub const JOBS: &[Handler] = &[
    Handler::of::<jobs::DigestFiles>(),
    Handler::of::<jobs::DigestTree>(),
    Handler::of::<jobs::FetchFile>(),
    Handler::of::<jobs::PackTree>(),
    Handler::of::<jobs::ResolvePath>(),
    Handler::of::<jobs::CopyPart>(),
    Handler::of::<jobs::LookUpOwner>(),
    Handler::of::<jobs::WriteFiles>(),
    Handler::of::<run::RemoveStubs>(),
];
