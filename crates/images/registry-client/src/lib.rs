//! A registry client for pulls and pushes: OCI distribution 1.1 and the Docker Registry HTTP API v2.
//!
//! **Invariant:** every await has a timeout, every retry is bounded, and content from a registry is trusted only by
//! digest.
//!
//! **Invariant:** credentials are sent only to their own host, and to that host's token service over an equally secure
//! connection. They are never forwarded on a redirect to another host.
//!
//! **Invariant:** TLS is verified and plain HTTP is rejected, except where configured ([`Options::insecure`],
//! [`Options::plain_http`]) and on loopback addresses, which Docker has always allowed to be insecure.
//!
//! Out of scope: the image store (`image`) and the registry server.

mod backoff;
mod blob;
mod challenge;
mod client;
mod docker_config;
mod document;
mod download;
mod endpoint;
mod error;
mod headers;
pub mod limits;
mod manifest;
mod options;
mod payload;
mod progress;
#[cfg(target_os = "linux")]
mod pull;
#[cfg(target_os = "linux")]
mod push;
mod search;
mod settings;
mod tls;
mod transport;
mod upload;
mod verify;

pub use blob::BlobReader;
pub use client::Client;
pub use docker_config::DockerConfig;
pub use download::Downloader;
pub use error::{Cause, DistributionError, RequestTarget, Result};
pub use manifest::FetchedManifest;
pub use options::{Keychain, Options, Timing};
pub use progress::{Phase, Progress, Step};
#[cfg(target_os = "linux")]
pub use pull::{Platforms, PullRequest, Pulled, Reuse};
#[cfg(target_os = "linux")]
pub use push::{PushRequest, Pushed};
pub use search::Repository;
