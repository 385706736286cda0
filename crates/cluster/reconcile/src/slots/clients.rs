//! Spares the clients of a stateless service when it scales in.
//!
//! Suppose that `web` goes from three replicas to one. The leader first has the agents count the connections of all three, and
//! [keeps the busiest](crate::workloads::renumber). The other two get no new clients. One of them still has a WebSocket, so it keeps
//! running until that has ended, for at most [`LONG_CONNECTIONS_WAIT_MAX`]. Then it stops as in an update.
//!
//! **Invariant:** nothing else waits for such a replica: an update, a scale-out, a drain and a stop all end its wait.

use gantry_model::DurationMs;
use gantry_model::object::{Availability, Replica, Service, StopCause};
use gantry_model::phase::Desired;
use gantry_model::spec::{EnvValue, Mode, Mount, MountKind, ServiceSpec};
use gantry_state::State;

use crate::builder::PlanBuilder;
use crate::slots::overlap::is_stateless;

/// How long a scale-in waits for long connections. It is the default deregistration delay of AWS's load balancers.
const LONG_CONNECTIONS_WAIT_MAX: DurationMs = DurationMs::secs(300);

/// How long a scale-in waits for the counts, which a silent node withholds.
const COUNT_WAIT_MAX: DurationMs = DurationMs::secs(2);

/// Interval at which a scale-in checks for the counts. They are no state, so they do not queue the service.
const COUNT_POLL_INTERVAL: DurationMs = DurationMs(20);

/// The same while it waits for long connections, which the agents count once a second.
const CONNECTIONS_POLL_INTERVAL: DurationMs = DurationMs(500);

/// Returns whether the service is a project's, keeps some replicas, and has nothing in which they differ but their slots.
pub(crate) fn has_equal_replicas(service: &Service) -> bool {
    let spec = &service.spec;
    let is_running = !service.deleting && service.suspension.is_none();
    is_running
        && matches!(spec.mode, Mode::Replicated { replicas: 1.. })
        && !spec.behavior.outside_project()
        && is_stateless(spec)
}

/// Returns whether a container is given a property of its replica, such as its slot, which must then stay the same.
pub(crate) fn knows_its_slot(spec: &ServiceSpec) -> bool {
    let names_task = |text: &str| text.contains(".Task.");
    spec.containers().any(|container| {
        let mut variables = container.environment.iter();
        variables.any(|variable| matches!(&variable.value, EnvValue::Text(text) if names_task(text)))
            || container.hostname.as_deref().is_some_and(names_task)
            || container.mounts.iter().flat_map(expanded_texts).any(names_task)
    })
}

/// Returns the texts of a mount in which placeholders are expanded.
fn expanded_texts(mount: &Mount) -> Vec<&str> {
    let mut texts = vec![mount.target.as_str()];
    match &mount.kind {
        MountKind::Bind { source, .. } => texts.push(source),
        MountKind::Volume { node_name, subpath, .. } => {
            texts.extend(node_name.iter().chain(subpath).map(String::as_str))
        }
        MountKind::Tmpfs { .. } => {}
    }
    texts
}

/// Returns the replicas whose connections a scale-in of the service depends on. There are none if it is not scaling in.
#[must_use]
pub fn replicas_to_count<'a>(state: &'a State, service: &Service) -> Vec<&'a Replica> {
    if !has_equal_replicas(service) {
        return Vec::new();
    }
    let mut replicas = Vec::from_iter(state.replicas_of(service.id));
    replicas.retain(|replica| replica.desired <= Desired::Drain && replica.holds_resources());
    let is_surplus = |replica: &&Replica| service.spec.position_of(replica.slot).is_none();
    if !replicas.iter().any(is_surplus) {
        return Vec::new();
    }
    // Once the surplus is chosen, the others no longer matter.
    if !replicas
        .iter()
        .any(|replica| is_surplus(replica) && replica.is_active())
    {
        replicas.retain(is_surplus);
    }
    replicas
}

/// Returns whether the choice of the replicas to remove should wait for the counts.
pub(crate) fn awaits_counts(builder: &mut PlanBuilder<'_>) -> bool {
    let now = builder.view.now;
    let is_recent = now.0.abs_diff(builder.service.updated_at.0) < COUNT_WAIT_MAX.0;
    let must_wait = is_recent && builder.view.acks.clients(builder.service).is_none();
    if must_wait {
        builder.requeue_at(now.after(COUNT_POLL_INTERVAL));
    }
    must_wait
}

/// Returns whether a replica that gets no new clients should keep running for its long connections.
pub(crate) fn awaits_long_connections(builder: &mut PlanBuilder<'_>, replica: &Replica) -> bool {
    let now = builder.view.now;
    let since = replica.desired_since.get().unwrap_or_default();
    if !may_linger(builder.view.state, builder.service, replica)
        || now.0.abs_diff(since.0) >= LONG_CONNECTIONS_WAIT_MAX.0
    {
        return false;
    }
    let counts = builder.view.acks.clients(builder.service);
    let must_wait = counts.is_none_or(|counts| counts.get(&replica.id).is_some_and(|clients| clients.long > 0));
    if must_wait {
        builder.requeue_at(now.after(CONNECTIONS_POLL_INTERVAL));
    }
    must_wait
}

/// Describes a replica that may be waiting for its long connections.
pub(crate) fn describe_wait(state: &State, service: &Service) -> Option<String> {
    let mut replicas = state.replicas_of(service.id);
    let replica = replicas.find(|replica| may_linger(state, service, replica))?;
    Some(format!(
        "{} stops when its connections have ended, after at most {LONG_CONNECTIONS_WAIT_MAX}",
        replica.name()
    ))
}

fn may_linger(state: &State, service: &Service, replica: &Replica) -> bool {
    if replica.desired != Desired::Drain || !replica.desired_reason.is(StopCause::ScaledIn) {
        return false;
    }
    let template = &service.spec.template;
    // A user who has limited the drain or the stop has decided how long connections get.
    let has_limit = template.drain_timeout.is_some()
        || template.drain_timeout() == DurationMs::ZERO
        || service.metadata.stop_timeout.is_some();
    let node = replica.node.and_then(|id| state.node(id));
    has_equal_replicas(service)
        && !has_limit
        && replica.revision == service.revision
        && service.spec.position_of(replica.slot).is_none()
        && node.is_some_and(|node| state.is_ready(node.id) && node.availability != Availability::Drain)
}
