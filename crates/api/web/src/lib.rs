//! Connects browsers to the public API: the console's files, sessions, gRPC-Web and the terminal's WebSocket.
//! See `docs/design/console.md`.
//!
//! The same [`gateway()`] runs in every server, in front of its access layer, and in the [`Proxy`] of `gantry console`.
//!
//! **Invariant:** this crate authorizes nothing. Every call becomes an ordinary gRPC call of the public API.
//! Out of scope: the content of the files (`control-plane/console`).

mod assets;
mod callback;
mod frames;
mod gateway;
mod links;
mod proxy;
mod refusal;
mod session;
mod terminal;

pub use assets::{Assets, Files, pages};
pub use callback::Callback;
pub use gateway::{Backend, gateway, session_secret};
pub use proxy::Proxy;
