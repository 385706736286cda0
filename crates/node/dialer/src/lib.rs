//! Connects to the addresses that users supply: registries, `ADD` sources, backup repositories, webhooks, ACME servers, and
//! the external names behind the ingress.
//!
//! Servers and agents connect from their machine's network, which no network policy restricts and which local services trust.
//!
//! **Invariant:** a name is resolved once per connection, every address is checked, and only those addresses are connected to.
//! A redirect opens another connection, and is therefore checked too.
//!
//! An HTTP proxy resolves the name again, so it needs rules of its own. `cargo xtask tidy` rejects new connection code elsewhere.

mod dialer;
mod error;
mod fetch;
mod http;
mod namespace;
mod policy;
mod proxy;
mod target;
mod verifier;

pub use dialer::Dialer;
pub use error::{ConnectError, with_sources};
#[cfg(feature = "fuzzing")]
pub use fetch::fuzzing;
pub use fetch::worker::{JOB as FETCH_JOB, run as run_fetch_worker};
pub use fetch::{FetchBody, FetchError, Fetcher, InsecureVerifier, TlsSettings};
pub use http::{Connector, HttpClient, Stream};
pub use policy::{AddressClass, AddressPolicy, Refusal};
pub use proxy::Proxies;
pub use target::{Scheme, Target};
pub use verifier::{AltNames, ServerVerifier};
