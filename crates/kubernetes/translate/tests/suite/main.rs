//! Kubernetes objects on the real admission, reconciler and scheduler, with simulated agents and a fake clock.
//!
//! The expectations were observed on Kubernetes 1.34, except in tests marked "Differs", whose differences `docs/reference/kubernetes` lists.

mod accounts;
mod addresses;
mod autoscalers;
mod budgets;
mod certificates;
mod claims;
mod class_volumes;
mod cluster;
mod cron_jobs;
mod csi_objects;
mod csi_placement;
mod deployments;
mod events;
mod flow_control;
mod gangs;
mod gateways;
mod in_place;
mod ingress_adoption;
mod ingress_migration;
mod ingress_nginx;
mod ingress_snippets;
mod ingress_traefik;
mod ingresses;
mod injection;
mod jobs;
mod namespaces;
mod native_operations;
mod native_quota;
mod node_agents;
mod node_failures;
mod ownership;
mod placement;
mod pod_metadata;
mod pod_status;
mod quota_admission;
mod quotas;
mod roles;
mod runtime_classes;
mod safety;
mod sleep;
mod slices;
mod stateful_sets;
mod static_volumes;
mod updates;
