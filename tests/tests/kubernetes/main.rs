//! Unmodified Kubernetes clients against real clusters.

mod accounts;
mod example;
mod kubeconfig;
mod manifests;

mod storage;

mod workloads;

mod network;
mod streams;
