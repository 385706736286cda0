//! Unmodified Kubernetes clients against real clusters.

mod kubeconfig;
