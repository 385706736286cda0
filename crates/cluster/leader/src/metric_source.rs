//! Chooses the replica in which the [metric](gantry_model::spec::MetricTarget) of an autoscaled service is read.
//!
//! **Invariant:** a service without access to its node never has a command run, or a request sent, in a replica that has such access.

use gantry_model::Name;
use gantry_model::object::{Replica, Service};
use gantry_state::State;

use crate::admission::policy::{has_host_access, replica_has_host_access};

/// Why a metric cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoMetricSource {
    /// The source does not exist.
    #[error("there is no service {0}")]
    Missing(Name),
    /// The source has no replica to ask.
    #[error("{0} has no ready replica")]
    NotReady(Name),
    /// The source is more privileged.
    #[error("{0} has access to its node; read the number in a service without such access")]
    HostAccess(Name),
}

/// Returns the ready replica of `source` that is asked for `service`: the primary if it has roles, and else that of the lowest slot.
///
/// # Errors
/// Fails if there is none that may be asked.
pub fn metric_source<'a>(state: &'a State, service: &Service, source: &Name) -> Result<&'a Replica, NoMetricSource> {
    let found = state.service_named(&service.namespace, source);
    let found = found.ok_or_else(|| NoMetricSource::Missing(source.clone()))?;
    let is_privileged = has_host_access(state, service);
    if has_host_access(state, found) && !is_privileged {
        return Err(NoMetricSource::HostAccess(source.clone()));
    }
    let primary = state
        .primary(found)
        .map(|primary| primary.member().map(|member| member.id));
    // A replica of an earlier revision may be the only one that serves, as while an update is stuck.
    let usable = state.replicas_of(found.id).filter(|replica| {
        replica.is_endpoint()
            && (is_privileged || !replica_has_host_access(state, replica))
            && replica.node.is_some_and(|node| state.is_ready(node))
            && primary.is_none_or(|primary| primary == Some(replica.id))
    });
    let replica = usable.min_by_key(|replica| (replica.slot, replica.revision));
    replica.ok_or_else(|| NoMetricSource::NotReady(source.clone()))
}
