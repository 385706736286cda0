//! The state in memory that the tasks of an agent share: what the cluster has assigned to the node, and what the node reports back.

pub(crate) mod cluster_view;
pub(crate) mod context;
pub mod demand;
pub(crate) mod docker_sockets;
pub(crate) mod health;
pub(crate) mod ingress;
mod ingress_content;
pub(crate) mod lease;
pub(crate) mod one_off;
pub(crate) mod outbox;
pub(crate) mod pod_tokens;
pub(crate) mod report;
pub(crate) mod scans;
pub(crate) mod shutdown;
pub(crate) mod trials;
