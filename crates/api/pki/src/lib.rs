//! The cluster's PKI: the CA, certificates, join tokens and identities on disk.
//!
//! **Invariant:** the CA determines everything in a certificate except the public key; id, role and lifetime never come
//! from a request.
//! **Invariant:** private keys are generated where they are used and are never transmitted.
//! Out of scope: TLS and connections (`rpc`), token storage (`state`), CA storage (`raft`).

pub mod account_token;
mod base32;
mod ca;
mod client_request;
mod continuity;
mod error;
mod front_proxy;
mod identity;
mod node_selector;
mod peer;
mod pem;
mod private_dir;
mod registry_secret;
mod renew;
mod request;
mod retry_secret;
mod token;

pub use ca::{CA_LIFETIME, CLOCK_SKEW_MAX, CertificateAuthority, Subject, Validity, is_host_name};
pub use client_request::ClientRequest;
pub use continuity::endorser;
pub use error::PkiError;
pub use front_proxy::FrontProxy;
pub use identity::{IDENTITY_FILE, Identity};
pub use node_selector::{node_selector, selected_node};
pub use peer::Peer;
pub use pem::{certificate_der, certificates_der, private_key_der};
pub use private_dir::ensure_private_dir;
pub use registry_secret::{AccessSecret, InvalidRegistrySecret, RegistrySecret};
pub use renew::renew_at;
pub use request::KeyRequest;
pub use retry_secret::RetrySecret;
pub use token::{CaDigest, InvalidCaDigest, TOKEN_PREFIX, Token, TokenError};

/// The name in the certificate of every server.
pub const SERVER_NAME: &str = "server.gantry";

/// The name in the certificate of every agent, for clients such as Prometheus that verify one name for many hosts.
pub(crate) const AGENT_NAME: &str = "agent.gantry";

/// The DNS suffix of the names that identify members.
pub(crate) const MEMBER_DOMAIN: &str = "gantry";

/// The name in the certificate of one member, such as `0123456789abc.agent.gantry`.
#[must_use]
pub fn member_name(role: gantry_model::object::Role, id: &str) -> String {
    format!("{}.{role}.{MEMBER_DOMAIN}", id.to_ascii_lowercase())
}
