//! Decides the writes that change all objects of a project in one transaction: an apply, and a rollback to a release.

pub(super) mod apply;
pub(super) mod external;
pub mod project_rollback;
pub(super) mod single;
