//! The dispatcher: computes each agent's assignments, sends deltas, and tracks acknowledgements.
//!
//! **Invariant:** this module is pure. The session task feeds it states and acknowledgements and sends the results.

mod acks;
mod addresses;
mod assignment_cache;
mod assignments;
mod cache;
mod csi;
mod default_certificate;
mod demand;
mod dual_stack;
mod endpoint_status;
mod frontends;
mod hashes;
mod ingress;
mod ingress_changes;
mod ingress_index;
mod members;
mod network_policy;
mod node_access;
mod overlaps;
mod peers;
mod pod_names;
mod port_fault;
mod redaction;
mod referrers;
mod routes;
mod sent;
mod set;
mod splits;
mod subscriptions;
mod targets;

pub use acks::Acknowledgements;
pub(crate) use assignment_cache::SharedAssignments;
pub use assignment_cache::common_assignment;
pub use assignments::assigned_state;
pub use cache::Cache;
pub use csi::csi_assignment;
pub use default_certificate::default_tls;
pub use endpoint_status::EndpointStatus;
pub(crate) use frontends::is_routed_everywhere;
pub use ingress::{
    has_rules as has_ingress_rules, is_unserved as is_ingress_unserved, runs_on as runs_ingress, service_rules,
};
pub use network_policy::build_egress;
pub use overlaps::Overlaps;
pub use peers::Page;
pub use port_fault::PortFault;
pub use routes::{attached_listener, listeners, maintenance_of, secret_version};
pub use sent::HashedAssignment;
pub use set::AssignmentDelta;
pub(crate) use set::NodeSet;
pub use splits::ready_held;
pub use subscriptions::{Pending, Subscriptions};
pub use targets::{Target, targets};
