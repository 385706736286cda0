//! The client side of OpenID Connect. See `docs/design/sign-in.md`.
//!
//! **Invariant:** only an issuer that an admin has configured is contacted, never a URL from a token.
//! Out of scope: what a verified user may do (`access`), and sessions (`operations::sign_in`).

mod discovery;
mod flows;
mod http;
mod profile;
mod token;

use std::net::IpAddr;

use gantry_model::ApiError;

use crate::context::Context;
pub use crate::context::issuers::OidcError;
pub use discovery::discover;
pub use flows::{Client, Tokens};
pub use profile::Profile;
pub use token::{CLOCK_SKEW_MAX, Claims, has_audience, time_claim, unverified_claims, verify, verify_cached};

/// Counts a request by which an anonymous caller makes this server contact an issuer or write to its log.
///
/// # Errors
/// Fails if the address has sent too many.
pub fn throttle(context: &Context, source: IpAddr) -> Result<(), ApiError> {
    if context.issuers.admit(source, context.env.monotonic()) {
        return Ok(());
    }
    Err(ApiError::exhausted("sign-in", "too many attempts").hint("try again in a minute"))
}
