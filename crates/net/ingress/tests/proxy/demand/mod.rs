//! Balancing, queueing and sleep. The tests play the replicas, and so decide when a request ends.

mod balancing;
mod fixture;
mod queueing;
mod sleep;
mod trials;
