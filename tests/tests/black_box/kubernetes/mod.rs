//! Unmodified Kubernetes clients against real clusters.

mod accounts;
mod drains;
mod example;
mod extensions;
mod gangs;
pub(crate) mod gateways;
mod k9s;
mod kubeconfig;
mod manifests;
mod node_agents;
mod nodes;
mod operator;
mod versions;
mod webhooks;

mod storage;

mod workloads;

mod network;
mod streams;
