//! Polls the listening ports and the connections of a replica, for its state machine.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_datapath::{Connections, ListeningPorts};
use gantry_lifecycle::{ANY_PORT, Event, LISTEN_TIMEOUT, ListenPhase, PortWait, PortWarning, list_ports};
use gantry_model::assignment::{FrontendAssignment, ReplicaAssignment};
use gantry_model::phase::StateReason;
use gantry_model::spec::{EndpointMode, Protocol, QUEUE_TIMEOUT, ServiceSpec};
use gantry_model::{DurationMs, ReplicaId};

use crate::limits::{
    CHECKED_PORT_POLL_INTERVAL, CONNECTIONS_POLL_INTERVAL, LINGER_MAX, LISTEN_POLL_INTERVAL, LISTEN_POLL_INTERVAL_SLOW,
    POLL_INTERVAL_FIRST,
};
use crate::node::cluster_view::ClusterView;
use crate::node::context::Shared;

/// Returns the TCP ports that the service publishes, that a container declares or that the ingress or Traefik sends requests to. The replica is ready when it
/// listens on them.
pub(super) fn ports(item: &ReplicaAssignment) -> BTreeSet<u16> {
    if item.spec.networks.is_empty() {
        return BTreeSet::new();
    }
    let ports = item.spec.ports.iter();
    let tcp = ports.filter(|port| port.protocol == Protocol::Tcp);
    let ingress = item.spec.ingress.iter().filter_map(|rule| rule.own_port());
    let declared = item.spec.template.ports();
    // Beside a check, a declared port is only documentation.
    let is_checked = item.spec.template.first().has_readiness_check();
    let declared = declared
        .filter(|port| port.protocol == Protocol::Tcp && !is_checked)
        .map(|port| port.port);
    let labels = item.spec.template.labels.iter().chain(&item.spec.labels);
    let labeled = labels.filter_map(|(key, value)| traefik_port(key, value).filter(|_| !is_checked));
    let known = tcp
        .map(|port| port.target)
        .chain(ingress)
        .chain(declared)
        .chain(labeled);
    let mut ports: BTreeSet<u16> = known.collect();
    // The connections that were held for a wake-up are released when it is ready, and would be refused.
    // A worker that its metric wakes may never listen.
    let holds_connections = item.spec.sleep_after().is_some() && item.spec.metric_target().is_none();
    if ports.is_empty() && item.spec.ports.is_empty() && !is_checked && holds_connections {
        ports.insert(ANY_PORT);
    }
    ports
}

/// Returns how long a started program may take to listen before it is assumed ready. If it can sleep, that is as long as its clients are held.
pub(super) fn listen_timeout(spec: &ServiceSpec) -> DurationMs {
    match spec.sleep_after() {
        Some(_) => spec.demand.queue_timeout.unwrap_or(QUEUE_TIMEOUT).max(LISTEN_TIMEOUT),
        None => LISTEN_TIMEOUT,
    }
}

/// Returns the TCP port in a label that specifies where Traefik connects.
fn traefik_port(key: &str, value: &str) -> Option<u16> {
    let key = key.to_ascii_lowercase();
    let is_tcp = key.starts_with("traefik.http.services.") || key.starts_with("traefik.tcp.services.");
    value
        .parse()
        .ok()
        .filter(|_| is_tcp && key.ends_with(".loadbalancer.server.port"))
}

/// Waits until the replica listens on all `ports` and returns `None`, or returns a new warning about the ports that are
/// still closed.
pub(super) async fn wait_listening(
    shared: &Shared,
    id: ReplicaId,
    ports: &BTreeSet<u16>,
    phase: ListenPhase,
    timeout: DurationMs,
) -> Option<PortWarning> {
    let mut pause = POLL_INTERVAL_FIRST;
    if !matches!(phase, ListenPhase::Starting) {
        pause = LISTEN_POLL_INTERVAL_SLOW;
    }
    let (reported, until, interval) = match phase {
        ListenPhase::Starting => (None, shared.clock.now().after(timeout), LISTEN_POLL_INTERVAL),
        ListenPhase::AssumedReady(reported) => (reported, shared.clock.now(), LISTEN_POLL_INTERVAL_SLOW),
    };
    loop {
        let warning = match shared.drivers.network.listening(id).await {
            Ok(listening) if ports.contains(&ANY_PORT) => {
                if !listening?.reachable.is_empty() || shared.clock.now() >= until {
                    return None;
                }
                back_off(&mut pause, interval).await;
                continue;
            }
            Ok(listening) => listen_warning(ports, &listening?),
            Err(error) => {
                tracing::warn!(%error, replica = %id, "failed to list the replica's listening ports");
                // A port that was closed stays so until it is seen to be open.
                reported.clone()
            }
        };
        if warning.is_none() || (warning != reported && shared.clock.now() >= until) {
            return warning;
        }
        back_off(&mut pause, interval).await;
    }
}

/// Returns the event for another listening port; `None` if there is none by the deadline, or the replica has no network of its own.
pub(super) async fn await_port(shared: Arc<Shared>, id: ReplicaId, wait: PortWait) -> Option<Event> {
    let polling = async {
        loop {
            // The health check runs on its own schedule too, so a failure only delays it.
            let listening = shared.drivers.network.listening(id).await.ok()??;
            let open_ports = listening.reachable.len() + listening.loopback.len();
            if open_ports > wait.open_ports {
                return Some(wait.opened(open_ports));
            }
            tokio::time::sleep(CHECKED_PORT_POLL_INTERVAL.to_std()).await;
        }
    };
    let timeout = wait.until.since(shared.clock.now());
    tokio::time::timeout(timeout.to_std(), polling).await.ok()?
}

/// Sleeps for `pause`, and doubles it up to `longest`.
async fn back_off(pause: &mut DurationMs, longest: DurationMs) {
    tokio::time::sleep(pause.to_std()).await;
    *pause = pause.doubled(1).min(longest);
}

/// Returns an actionable warning if some of `ports` are unreachable, or `None` if all have a listener.
fn listen_warning(ports: &BTreeSet<u16>, listening: &ListeningPorts) -> Option<PortWarning> {
    let closed: BTreeSet<u16> = ports.difference(&listening.reachable).copied().collect();
    if closed.is_empty() {
        return None;
    }
    let others: BTreeSet<u16> = listening.reachable.difference(ports).copied().collect();
    let is_on_loopback = closed.is_subset(&listening.loopback);
    let reason = match others.is_empty() && closed.is_disjoint(&listening.loopback) {
        true => StateReason::NotListening,
        false => StateReason::WrongPort,
    };
    let reason = (closed == *ports).then_some(reason);
    let closed = list_ports(&closed);
    let message = if is_on_loopback {
        format!("listens on {closed} on loopback only, which clients cannot reach: it must listen on 0.0.0.0")
    } else if others.is_empty() {
        format!("is not listening on published {closed}")
    } else {
        format!(
            "is not listening on published {closed}; it is listening on {}",
            list_ports(&others)
        )
    };
    Some(PortWarning { message, reason })
}

/// Returns whether a replica that is to stop has no connection, not even an idle one, and need not wait for a late one.
///
/// With `is_withdrawn`, all nodes have acknowledged its removal, so each connection that they had sent it has passed this node.
pub(super) async fn needs_no_drain(shared: &Shared, item: &ReplicaAssignment, is_withdrawn: bool) -> bool {
    let Some(frontend) = only_frontend(&shared.cluster_view.load(), item).filter(|_| !item.is_watched) else {
        return false;
    };
    // Without a successor, new connections are refused whether or not a late one is served.
    let is_last = frontend.endpoints.is_empty();
    // Other clients have resolved its address, and connect whenever they like.
    let is_balanced = is_withdrawn && frontend.endpoint_mode == EndpointMode::Vip && item.spec.stateful.is_none();
    let network = &shared.drivers.network;
    let is_unused = |count: Connections| count.open.is_empty() && count.sending == 0;
    (is_last || (is_balanced && !network.has_recent_clients(item.address).await))
        && network.connections(item.id).await.ok().flatten().is_some_and(is_unused)
}

/// Returns the frontend of the replica's service, unless the ingress or a frontend with a selector may also lead to the replica.
fn only_frontend(view: &ClusterView, item: &ReplicaAssignment) -> Option<Arc<FrontendAssignment>> {
    let own = view.services.get(&item.service)?;
    let mut frontends = view.services.values();
    let is_only = own.ingress.is_none()
        && item.spec.ingress.is_empty()
        && !frontends.any(|frontend| frontend.has_selector && frontend.namespace == item.namespace);
    is_only.then(|| Arc::clone(own))
}

/// Waits briefly for an exited container's unsent data to reach its clients, since it is lost when the network is
/// released.
pub(super) async fn linger(shared: &Shared, id: ReplicaId) {
    let until = shared.clock.now().after(LINGER_MAX);
    let mut pause = POLL_INTERVAL_FIRST;
    while shared.clock.now() < until {
        match shared.drivers.network.connections(id).await {
            Ok(Some(count)) if count.sending > 0 => back_off(&mut pause, CONNECTIONS_POLL_INTERVAL).await,
            Ok(_) | Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_lists_closed_ports_and_actual_listeners() {
        let listening = |reachable: &[u16], loopback: &[u16]| ListeningPorts {
            reachable: reachable.iter().copied().collect(),
            loopback: loopback.iter().copied().collect(),
        };
        let published = BTreeSet::from([80, 443]);
        let warning = |listening: ListeningPorts| {
            listen_warning(&published, &listening)
                .map(|found| found.message)
                .unwrap_or_default()
        };
        for (reachable, loopback, reason) in [
            (&[80, 8080][..], &[][..], None),
            (&[], &[9000], Some(StateReason::NotListening)),
            (&[8080], &[], Some(StateReason::WrongPort)),
            (&[], &[80], Some(StateReason::WrongPort)),
        ] {
            let found = listen_warning(&published, &listening(reachable, loopback)).expect("a warning");
            assert_eq!(found.reason, reason);
        }
        assert_eq!(warning(listening(&[80, 443, 9000], &[])), "");
        assert_eq!(
            warning(listening(&[80, 8080], &[9000])),
            "is not listening on published port 443; it is listening on port 8080"
        );
        assert_eq!(
            warning(listening(&[], &[80])),
            "is not listening on published ports 80, 443"
        );
        assert!(warning(listening(&[80], &[443])).starts_with("listens on port 443 on loopback only"));
    }
}
