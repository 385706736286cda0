//! Decides what the replicas of a namespace use of its quotas, and whether another one fits.

pub(crate) mod gang_quota;
pub(crate) mod peak_usage;
pub(crate) mod quota_usage;
pub(crate) mod resource_quotas;
