//! Sign-in through OpenID Connect providers. See `docs/design/sign-in.md`.

mod flow;
pub mod providers;
mod recheck;
pub mod sessions;
mod shares;

pub use flow::{finish, options, start};
pub use recheck::recheck_sessions;
pub use sessions::sign_out;
