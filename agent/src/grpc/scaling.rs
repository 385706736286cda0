//! Answers the leader's questions for scaling: the number that a replica reports, and the clients that it has.

use std::net::IpAddr;

use gantry_datapath::Connection;
use gantry_model::spec::ProbeAction;
use gantry_model::{ApiError, DurationMs, ReplicaId};
use gantry_proto::Convert;
use gantry_proto::internal::count_clients_reply::Count;
use gantry_proto::internal::{CountClientsReply, CountClientsRequest, ReadMetricReply, ReadMetricRequest};

use crate::container::probe::{Route, Target, read_output};
use crate::node::cluster_view::ClusterView;
use crate::node::context::Shared;

/// A connection without data for this long is idle. Keep-alive messages of streams are more frequent, since proxies cut them otherwise.
const IDLE_AFTER: DurationMs = DurationMs::secs(60);

/// An exchange that has taken this long is a stream or a slow request.
const LONG_EXCHANGE: DurationMs = DurationMs::secs(1);

/// Runs the command or sends the request. Its own failure is part of the reply.
pub(super) async fn read_metric(shared: &Shared, request: ReadMetricRequest) -> Result<ReadMetricReply, ApiError> {
    let id = ReplicaId(request.replica);
    let action =
        ProbeAction::from_proto(request.action).map_err(|error| ApiError::invalid("metric", error.to_string()))?;
    let item = shared.cluster_view.load().replicas.get(&id).cloned();
    let item = item.ok_or_else(|| ApiError::not_found(format!("replica {id}"), "is not assigned to this node"))?;
    let template = &item.spec.template;
    let target = Target {
        runtime: shared.drivers.runtime.as_ref(),
        id: template.container_id(id, &template.first().name),
        route: Route::to(&item),
    };
    let mut reply = ReadMetricReply::default();
    match read_output(target, &action, DurationMs(request.timeout_ms)).await {
        Ok(output) => reply.output = output,
        Err(error) => reply.error = error.to_string(),
    }
    Ok(reply)
}

pub(super) async fn count_clients(shared: &Shared, request: &CountClientsRequest) -> CountClientsReply {
    let view = shared.cluster_view.load_full();
    let narrow = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let mut counts = Vec::new();
    for replica in request.replicas.iter().copied() {
        let Ok(Some(connections)) = shared.drivers.network.connections(ReplicaId(replica)).await else {
            continue;
        };
        let long = connections
            .open
            .iter()
            .filter(|connection| is_long(connection, is_of_ingress(&view, connection.remote)));
        counts.push(Count {
            replica,
            long: narrow(long.count()),
            open: narrow(connections.open.len()),
        });
    }
    CountClientsReply { counts }
}

/// Returns whether a stop would cut something. A pool's connection, which is idle or has quick exchanges, can be opened again. The ingress
/// closes those to a replica that gets no more requests, so what it keeps open is a stream, even if both sides take turns.
fn is_long(connection: &Connection, is_of_ingress: bool) -> bool {
    let Connection { received, sent, .. } = connection;
    if received.silence < sent.silence {
        return received.silence >= LONG_EXCHANGE || is_of_ingress;
    }
    let is_streaming = received.silence.saturating_sub(sent.silence) >= LONG_EXCHANGE;
    sent.silence < IDLE_AFTER && (is_streaming || is_of_ingress)
}

/// Returns whether an address is a node's own in the network of the replicas.
fn is_of_ingress(view: &ClusterView, address: IpAddr) -> bool {
    let own = view.node.iter().map(|node| node.subnet);
    let mut subnets = own.chain(view.peers.values().map(|peer| peer.subnet));
    subnets.any(|subnet| subnet.address(1).map(IpAddr::V4) == Some(address.to_canonical()))
}
