//! Access for CI jobs: the admin's rules, the exchange of a job's ID token for a session, and previews.

pub mod exchange;
pub mod previews;
pub mod rules;
