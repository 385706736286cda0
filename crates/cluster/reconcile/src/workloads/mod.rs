//! Decides the life of a whole service by its mode: which slots it fills, which replicas belong to it, and when it stops or ends.

pub(crate) mod cron;
pub(crate) mod delete;
pub(crate) mod job;
pub(crate) mod job_end;
pub(crate) mod job_slot;
pub(crate) mod orphans;
pub(crate) mod renumber;
pub(crate) mod replica_adoption;
pub(crate) mod replicated;
pub(crate) mod suspend;
