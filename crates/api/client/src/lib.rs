//! A client for the Gantry API.
//!
//! A [`Config`] selects a saved [`Context`]. A [`Client`] authenticates with its certificate or a bearer token, renews
//! the certificate, and fails over between servers. An [`Engine`] addresses one node.
//!
//! ```no_run
//! use gantry_client::{Client, Config};
//! use gantry_model::ApiError;
//! use gantry_model::resource::Kind;
//!
//! async fn print_users() -> Result<(), ApiError> {
//!     let client = Client::open(Config::default()).await?;
//!     for user in client.list_resources(Kind::User, "").await? {
//!         println!("{}", user.metadata.name);
//!     }
//!     Ok(())
//! }
//! ```
//!
//! **Invariant:** this crate parses no arguments and prints nothing.
//!
//! Out of scope: TLS and the retry schedule (`gantry-rpc`).

mod client;
mod context;
mod engine;
mod error;

pub use client::calls::{AccessCalls, CapacityCalls, CiCalls, ClusterCalls, KeysCalls, LoginCalls, ResourcesCalls};
pub use client::{
    Client, EventWatch, KubernetesRequest, KubernetesResponse, Listed, ProjectDirectory, Query, Update, Watch,
    diagnose, next_message, reply_of, stream_error,
};
pub use context::{AGENT_RUN_DIR, Config, Context, SHARED_CONTEXT, docker, named, session};
pub use engine::{AGENT_SOCKET, DOCKER_SOCKET, Engine};
pub use error::file_error;
