//! The half of the runs whose clients use the Kubernetes API.
//!
//! `steps` generates their actions from the objects of `manifests`, and `api` turns each into a transaction with the production
//! translator. Servers, nodes and faults are those of every other run. The property tests of the reconciler and the
//! scheduler use this module too.

pub mod api;
mod convergence;
mod manifests;
mod steps;

use gantry_model::spec::ServiceSpec;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use convergence::unfulfilled_workload;
pub use manifests::{AVAILABLE_MIN, PODS_MAX, ZONE};
pub(crate) use steps::{forced_rollback, generate};
pub use steps::{initial_requests, random_requests, repairs};

/// The namespace of all objects.
pub const NAMESPACE: &str = "default";

/// A request to the Kubernetes API. An object is named as `Kind/name`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Creates an object, or replaces its spec.
    Apply(Value),
    /// Sends a strategic merge patch for an object.
    Patch(String, Value),
    /// Deletes an object, and its dependents in the background.
    Delete(String),
    /// Deletes the pod at this position in the list of pods, modulo their number.
    DeletePod(usize),
    /// Evicts a pod that is chosen in the same way.
    EvictPod(usize),
}

/// The workloads of a run. The checks recognize them by a label, so that they do not depend on the translator that they test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// The only workload with a Service and a disruption budget.
    Deployment,
    /// It has claims in most runs.
    StatefulSet,
    /// It may be limited to [`ZONE`].
    DaemonSet,
    /// Its containers are never restarted.
    Job,
    /// A pod without an owner.
    Pod,
}

impl Workload {
    /// All workloads.
    pub const ALL: [Self; 5] = [
        Self::Deployment,
        Self::StatefulSet,
        Self::DaemonSet,
        Self::Job,
        Self::Pod,
    ];

    /// Returns the name of the object, which is also the label `workload` of its pods.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Deployment => "web",
            Self::StatefulSet => "db",
            Self::DaemonSet => "logs",
            Self::Job => "batch",
            Self::Pod => "solo",
        }
    }

    /// Returns `Kind/name`.
    #[must_use]
    pub fn object(self) -> String {
        format!("{self:?}/{}", self.name())
    }

    /// Returns the workload that a spec was translated from; `None` for the services of the other runs.
    #[must_use]
    pub fn of(spec: &ServiceSpec) -> Option<Self> {
        let label = spec.template.labels.get("workload")?;
        Self::ALL.into_iter().find(|workload| workload.name() == label)
    }
}
