//! Unmodified Kubernetes clients against real clusters.

mod example;
mod kubeconfig;
mod manifests;

mod workloads;
