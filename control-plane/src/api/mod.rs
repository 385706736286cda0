//! What clients connect to: gRPC, the Kubernetes API, the Docker API, the console, metrics and health checks.
//!
//! Only `server` calls these modules. They translate requests into `operations`, so `grpc` and `kubernetes` do not import each other.

pub mod accounts;
pub mod console;
pub mod docker;
pub mod grpc;
pub mod health;
pub mod kubernetes;
pub mod metrics;
