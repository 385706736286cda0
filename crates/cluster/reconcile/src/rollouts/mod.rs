//! Decides which slots get another revision next, and when a rollout has completed, has failed or is rolled back.
//!
//! `rollout` replaces slots in batches, and `window` within a surge. The replacement of each slot is in `slots`.

pub(crate) mod exposure;
pub(crate) mod failures;
pub(crate) mod rollback;
pub(crate) mod rollout;
pub(crate) mod surplus;
pub(crate) mod test_job;
pub(crate) mod trial;
pub(crate) mod window;
