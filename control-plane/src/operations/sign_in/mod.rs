//! Sign-in through OpenID Connect providers. See `docs/design/sign-in.md`.

mod flow;
pub mod providers;
mod recheck;
pub mod sessions;
mod shares;

pub use flow::{finish, options, start};
pub use recheck::RecheckSessions;
pub use sessions::sign_out;
