//! Checks, plans, applies and deletes Kubernetes manifests, as a client of the Kubernetes API.
//!
//! **Invariant:** an apply writes nothing until every object has passed a dry run, except for the namespaces and definitions without
//! which a dry run of the others is impossible.

mod change;
mod objects;
mod report;
mod session;

use gantry_kube_objects::decode::yaml_documents;
pub use gantry_kube_translate::migration;

pub use self::change::Change;
pub use self::objects::{Object, WORKLOADS, parse, validate};
pub use self::report::{Origin, Report};
pub use self::session::Session;

/// Returns whether a text is a Kubernetes manifest rather than a Compose file.
pub fn is_kubernetes(text: &str) -> bool {
    // No Compose file has these keys at its top level.
    const KEYS: [&str; 2] = ["apiVersion", "kind"];
    if !KEYS.iter().any(|key| text.contains(key)) {
        return false;
    }
    let documents = yaml_documents(text);
    KEYS.iter().any(|key| match &documents {
        Ok(documents) => documents.iter().any(|document| document.value.get(key).is_some()),
        Err(_) => text.lines().any(|line| line.starts_with(key)),
    })
}
