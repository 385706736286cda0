//! Translates between Kubernetes objects and the state of the cluster. See `docs/design/kubernetes.md`.
