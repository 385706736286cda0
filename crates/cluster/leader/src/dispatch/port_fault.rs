//! Finds the backends whose replicas are ready, but do not listen on the port that a rule leads to.
//!
//! An agent examines only the ports that a service's own spec names. For any other, the declarations are the only evidence.

use std::collections::BTreeSet;

use gantry_model::spec::{Protocol, WeightedBackend};
use gantry_state::{Claimant, State};

use super::routes::named_frontend;
use super::targets::targets;

/// What is wrong with the port of a backend, with a description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortFault {
    /// The agents report that no replica listens on it.
    Closed(String),
    /// They report that for some replicas, or the replicas declare only other ports.
    Doubtful(String),
}

impl PortFault {
    /// Examines a backend of a rule of `route`.
    #[must_use]
    pub fn of(state: &State, route: Claimant<'_>, backend: &WeightedBackend, transport: Protocol) -> Option<Self> {
        let reference = backend.target.as_ref().filter(|_| transport == Protocol::Tcp)?;
        let named = match reference.frontend {
            None => route.frontend()?,
            Some(_) => named_frontend(state, route.namespace, reference)?,
        };
        let frontend = state.alias_target(named).unwrap_or(named);
        let mut mappings = frontend.vip_ports.iter();
        let mapping = mappings.find(|mapping| (mapping.port, mapping.protocol) == (reference.port, transport));
        let served = targets(state, frontend).into_iter().filter(|target| target.is_served);
        let faults = Vec::from_iter(served.map(|target| {
            let replica = target.replica?;
            let spec = &state.effective_spec(replica)?;
            let port = mapping.map_or(Some(reference.port), |mapping| target.port(mapping))?;
            let mut declared = BTreeSet::from_iter(spec.ports.iter().map(|published| published.target));
            let is_examined = declared.contains(&port) || spec.ingress.iter().any(|rule| rule.own_port() == Some(port));
            declared.extend(spec.template.ports().map(|listed| listed.port));
            let observed = &replica.observed;
            let report = format!("replica {} {}", replica.name(), observed.message);
            if observed.has_closed_ports() && (is_examined || declared.contains(&port)) {
                return Some(Self::Closed(report));
            }
            if is_examined {
                // A ready replica with one container has a message only while some of its ports are closed.
                return (replica.is_ready() && observed.containers.is_empty() && !observed.message.is_empty())
                    .then_some(Self::Doubtful(report));
            }
            declared.extend(
                spec.expose
                    .iter()
                    .filter_map(|text| text.split('/').next()?.parse::<u16>().ok()),
            );
            let others = Vec::from_iter(declared.iter().map(u16::to_string)).join(", ");
            let reason = format!("replica {} does not declare port {port}, only {others}", replica.name());
            (!declared.is_empty() && !declared.contains(&port)).then_some(Self::Doubtful(reason))
        }));
        let is_closed = faults.iter().all(|fault| matches!(fault, Some(Self::Closed(_))));
        let (Self::Closed(reason) | Self::Doubtful(reason)) = faults.into_iter().flatten().next()?;
        Some(if is_closed {
            Self::Closed(reason)
        } else {
            Self::Doubtful(reason)
        })
    }
}
