//! Waits for the result of a command, with `--wait` or by default.
//!
//! The [`engine`] runs every wait, and owns its timeout and its retries. Services are its main subject: a [`Tracker`] watches
//! them, and [`view::View::progress`] alone decides how far each is from a [`Goal`].
//!
//! For example, `apply --wait` and `compose up --wait` both watch from the version of their write, and both fail when the leader rolls
//! that revision back. They differ in their goal: the first waits until the leader reports convergence, which includes the monitor
//! period, and the second returns as soon as the new replicas are healthy, as Compose does.

mod display;
pub mod engine;
mod seen;
mod services;
mod tracker;
pub mod view;

pub use seen::Goal;
pub use services::{WaitArgs, for_apply, for_deletion, for_writes};
pub use tracker::Tracker;
