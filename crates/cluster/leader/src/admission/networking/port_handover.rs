//! Passes a published port from a service that a write deletes to one that it stores, as when a service is renamed.

use std::collections::BTreeSet;

use gantry_model::ApiError;
use gantry_model::object::Service;
use gantry_model::spec::{PortSpec, Protocol, ServiceSpec};
use gantry_state::Op;

use crate::admission::TransactionBuilder;

/// Frees the ports of those of the `leaving` services that have one which `specs` ask for. [`complete`] must follow.
pub(crate) fn begin<'a, 'b>(
    builder: &mut TransactionBuilder<'_>,
    leaving: impl Iterator<Item = &'a Service>,
    specs: impl Iterator<Item = &'b ServiceSpec>,
) -> Result<(), ApiError> {
    let wanted: BTreeSet<(Protocol, u16)> = specs.flat_map(|spec| &spec.ports).filter_map(number).collect();
    for service in leaving {
        if service
            .ports
            .iter()
            .filter_map(number)
            .any(|port| wanted.contains(&port))
        {
            builder
                .network
                .ports(&service.object(), service.id, &service.namespace, &[])?;
        }
    }
    Ok(())
}

/// Stops the deleted services from publishing the ports that the stored ones have taken.
pub(crate) fn complete(builder: &mut TransactionBuilder<'_>) {
    let staying = builder.services().filter(|service| !service.deleting);
    let taken: BTreeSet<(Protocol, u16)> = staying.flat_map(|service| &service.ports).filter_map(number).collect();
    let written = builder.ops.iter_mut().filter_map(Op::service_mut);
    for service in written.filter(|service| service.deleting) {
        // The two lists correspond by position.
        for (port, requested) in service.ports.iter_mut().zip(&service.spec.ports) {
            if requested.is_exclusive() && number(port).is_some_and(|port| taken.contains(&port)) {
                port.published = None;
            }
        }
    }
}

fn number(port: &PortSpec) -> Option<(Protocol, u16)> {
    Some((port.protocol, port.published?))
}
