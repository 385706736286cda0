//! Presents replicas as the containers that Compose would have created.
//!
//! **Invariant:** a running container that is no endpoint is `starting` or `unhealthy`, so that a proxy sends it no requests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU32;

use gantry_model::container::{Container, ContainerState, ContainerStatus, NetworkMembership, NetworkMode, RunSpec};
use gantry_model::object::{Replica, Service, Slot};
use gantry_model::phase::{Desired, Health, ObservedContainer, RunState, StateReason};
use gantry_model::spec::{self, ServiceSpec};
use gantry_model::{Name, ReplicaId};
use gantry_proto::api::{self, WorkloadImage};

use super::{Member, Workloads};

/// The most ports of one range in `expose` that are listed.
const RANGE_PORTS_MAX: usize = 256;

/// The network of a replica in the host network of another node. Proxies reach a container with the mode `host` through their own node.
const NODE_NETWORK: &str = "gantry-node";

/// A replica with what its containers have in common.
struct Placed<'a> {
    replica: &'a Replica,
    service: &'a Service,
    spec: &'a ServiceSpec,
    node: &'a str,
    /// The address of its node, if it uses the host's network.
    host_address: Option<IpAddr>,
    /// Whether it runs on the node of the socket.
    is_local: bool,
    /// Whether it has the name of its slot. As in Compose, the others have their id in front.
    has_name: bool,
}

/// Returns the long-running containers of the replicas that have a node.
pub(super) fn members(
    workloads: &Workloads,
    message: &api::Workloads,
    viewer: Option<ReplicaId>,
) -> BTreeMap<ReplicaId, Member> {
    let viewer = workloads.replicas.iter().find(|replica| Some(replica.id) == viewer);
    let mut replicas: Vec<&Replica> = workloads.replicas.iter().collect();
    replicas.sort_by_key(|replica| (replica.is_endpoint(), replica.is_active(), replica.created_at));
    let mut named_slots = BTreeSet::new();
    let mut members = BTreeMap::new();
    for replica in replicas.into_iter().rev() {
        let (Some(node), Some((service, spec))) = (replica.node, workloads.parents(replica)) else {
            continue;
        };
        let host_address = message
            .node_addresses
            .get(&node.to_string())
            .filter(|_| spec.host_network);
        let placed = Placed {
            replica,
            service,
            spec: &spec,
            node: message.node_names.get(&node.to_string()).map_or("", String::as_str),
            host_address: host_address.and_then(|address| address.parse().ok()),
            is_local: viewer.is_some_and(|viewer| viewer.node == replica.node),
            has_name: named_slots.insert((replica.service, replica.slot)),
        };
        let statuses = replica.observed.container_statuses(&spec.template);
        for container in spec.template.long_running() {
            let status = statuses.iter().find(|status| status.name == container.name);
            let image = container
                .spec
                .image_digest
                .as_ref()
                .and_then(|digest| message.images.get(digest));
            let member = placed.member(container, status, image);
            members.insert(member.container.id, member);
        }
    }
    members
}

impl Placed<'_> {
    fn member(
        &self,
        own: &spec::Container,
        status: Option<&ObservedContainer>,
        image: Option<&WorkloadImage>,
    ) -> Member {
        let replica = self.replica;
        let id = self.spec.template.container_id(replica.id, &own.name);
        let is_first = id == replica.id;
        let service = match (is_first, &own.start_after) {
            (true, _) => self.spec.one_off_of().unwrap_or(&replica.service_name).to_string(),
            // It was a service with `network_mode: service:NAME`.
            (false, Some(_)) => own.name.to_string(),
            (false, None) => format!("{}-{}", replica.service_name, own.name),
        };
        let mut run = self.run_spec(own, is_first);
        run.container.labels.extend(self.labels(&service));
        if let Some(image) = image {
            run.exposed_ports.extend(image.exposed_ports.clone());
            for (key, value) in image.labels.clone() {
                run.container.labels.entry(key).or_insert(value);
            }
        }
        let mut container = Container::new(id, self.name(id, &service), self.node.to_string(), run);
        container.service = Some(format!("{}/{}", replica.namespace, replica.service_name));
        container.created_at = replica.created_at;
        container.image_digest = own.spec.image_digest.clone().unwrap_or_default();
        container.image.id = image.map(|image| image.config_digest.clone()).unwrap_or_default();
        container.command = own
            .spec
            .entrypoint
            .iter()
            .chain(&own.spec.command)
            .flatten()
            .cloned()
            .collect();
        container.state = status.map(|status| state(replica, status)).unwrap_or_default();
        container.state.pid = replica
            .observed
            .pid
            .map(NonZeroU32::get)
            .filter(|_| is_first && is_up(&container));
        if is_up(&container) {
            let network = &container.spec.network;
            let joined = network.memberships().iter().map(|joined| joined.network.clone());
            let names = joined.chain((*network == NetworkMode::Host).then(|| network.name()));
            let address = self.host_address.or(replica.address.map(IpAddr::V4));
            container.addresses = names.filter_map(|name| Some((name, address?))).collect();
            container.address = address.filter(|_| !container.addresses.is_empty());
            container.ports.clone_from(&container.spec.ports);
        }
        Member {
            container,
            namespace: replica.namespace.clone(),
            service: replica.service_name.clone(),
            replica: replica.id,
            sidecar: (!is_first).then(|| own.name.clone()),
        }
    }

    fn name(&self, id: ReplicaId, service: &str) -> String {
        let namespace = &self.replica.namespace;
        let name = match self.replica.slot {
            _ if self.spec.is_one_off() => format!("{namespace}-{service}-run-{}", id.to_short_hex()),
            Slot::Index(number) => format!("{namespace}-{service}-{number}"),
            Slot::Node(_) => format!("{namespace}-{service}-{}", self.node),
        };
        match self.has_name {
            true => name,
            false => format!("{}_{name}", id.to_short_hex()),
        }
    }

    /// Returns the labels that replace those of the spec, so that no project can pose as another.
    fn labels(&self, service: &str) -> [(String, String); 6] {
        let number = self.replica.slot.index().unwrap_or(0) + 1;
        let one_off = if self.spec.is_one_off() { "True" } else { "False" };
        [
            ("com.docker.compose.project", self.replica.namespace.to_string()),
            ("com.docker.compose.service", service.to_string()),
            ("com.docker.compose.container-number", number.to_string()),
            ("com.docker.compose.oneoff", one_off.to_string()),
            ("com.docker.compose.config-hash", self.replica.revision.to_string()),
            ("gantry.node", self.node.to_string()),
        ]
        .map(|(key, value)| (key.to_string(), value))
    }

    fn run_spec(&self, own: &spec::Container, is_first: bool) -> RunSpec {
        let membership = |attachment: &spec::NetworkAttachment| {
            let aliases = attachment.aliases.iter().filter(|_| is_first && self.has_name);
            NetworkMembership {
                aliases: aliases.filter_map(|alias| Name::new(alias.as_str()).ok()).collect(),
                ..NetworkMembership::new(attachment.network.clone())
            }
        };
        let mut run = RunSpec::new(own.spec.clone());
        run.resources.clone_from(&own.resources);
        run.restart = self.spec.restart.clone().into_inner();
        run.network = match self.spec.host_network {
            true if self.is_local => NetworkMode::Host,
            true => NetworkMode::Own(vec![NetworkMembership::new(NODE_NETWORK)]),
            false => NetworkMode::Own(self.spec.networks.values().map(membership).collect()),
        };
        let declared = own.ports.iter().map(|port| format!("{}/{}", port.port, port.protocol));
        run.exposed_ports = declared.collect();
        if is_first {
            run.container.labels.extend(self.spec.template.labels.clone());
            run.ports.clone_from(&self.service.ports);
            let targets = run
                .ports
                .iter()
                .map(|port| format!("{}/{}", port.target, port.protocol));
            run.exposed_ports.extend(targets);
            run.exposed_ports
                .extend(self.spec.expose.iter().flat_map(|text| expand_range(text)));
        }
        run
    }
}

/// Returns whether the container has a process.
pub(super) fn is_up(container: &Container) -> bool {
    matches!(
        container.state.status,
        ContainerStatus::Running | ContainerStatus::Paused
    )
}

/// Turns `80` or `53-54/udp` into ports of the form `80/tcp`.
fn expand_range(text: &str) -> Vec<String> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let (Ok(first), Ok(last)) = (first.parse::<u16>(), last.parse::<u16>()) else {
        return Vec::new();
    };
    let ports = (first..=last).take(RANGE_PORTS_MAX);
    ports
        .map(|port| format!("{port}/{}", protocol.to_lowercase()))
        .collect()
}

fn state(replica: &Replica, observed: &ObservedContainer) -> ContainerState {
    let status = match observed.state {
        _ if replica.observed.phase.is_terminal() => ContainerStatus::Exited,
        RunState::Terminated => ContainerStatus::Exited,
        RunState::Running if observed.reason == Some(StateReason::Paused) => ContainerStatus::Paused,
        RunState::Running => ContainerStatus::Running,
        RunState::Waiting if observed.started_at.is_some() => ContainerStatus::Restarting,
        RunState::Waiting => ContainerStatus::Created,
    };
    let has_served = replica.observed.ready_since.get().is_some() && !replica.held;
    let health = match observed.health {
        _ if observed.state != RunState::Running || status == ContainerStatus::Exited => Health::None,
        own if replica.is_endpoint() => own,
        _ if replica.desired > Desired::Run => Health::Unhealthy,
        own @ (Health::Starting | Health::Unhealthy) => own,
        Health::Healthy if has_served => Health::Unhealthy,
        Health::Healthy | Health::None => Health::Starting,
    };
    ContainerState {
        status,
        health,
        started_at: observed.started_at,
        finished_at: observed.last_exit.map(|exit| exit.at),
        exit_code: observed.last_exit.map(|exit| exit.code),
        oom_killed: observed.last_exit.is_some_and(|exit| exit.oom_killed),
        restarts: observed.restarts,
        ..ContainerState::default()
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::object::ChangedImage;

    use super::super::sample::{message, name, replica, workloads};
    use super::*;
    use crate::budget::Budget;

    #[test]
    fn a_container_has_the_changed_image_of_its_replica() {
        let mut changed = replica(1);
        let image = ChangedImage {
            container: name("main"),
            image: "web:2".to_string(),
            digest: Some("sha256:3".to_string()),
            pull: Default::default(),
        };
        changed.extra.metadata.changes.images.push(image);
        let workloads = workloads(&[changed]);
        let container = &workloads.members[&ReplicaId(1)].container;
        assert_eq!(container.spec.container.image, "web:2");
        assert_eq!(container.image_digest, "sha256:3");
    }

    #[test]
    fn a_replica_in_the_host_network_has_the_address_of_its_node() {
        for (viewer, network) in [(Some(ReplicaId(1)), "host"), (None, NODE_NETWORK)] {
            let mut message = message(&[replica(1)]);
            message.revisions[0].spec.as_mut().unwrap().host_network = true;
            let workloads = Workloads::decode(message, viewer, &Budget::default()).unwrap();
            let container = &workloads.members[&ReplicaId(1)].container;
            assert_eq!(container.spec.network.name(), network);
            assert_eq!(container.addresses[network].to_string(), "192.0.2.3");
        }
    }

    #[test]
    fn a_replica_has_the_name_labels_and_ports_of_a_compose_container() {
        let workloads = workloads(&[replica(1)]);
        let container = &workloads.members[&ReplicaId(1)].container;
        assert_eq!(container.name, "shop-web-1");
        let labels = &container.spec.container.labels;
        assert_eq!(labels["com.docker.compose.project"], "shop");
        assert_eq!(labels["traefik.enable"], "true");
        assert_eq!(labels["vendor"], "acme");
        assert_eq!(
            Vec::from_iter(&container.spec.exposed_ports),
            ["53/udp", "54/udp", "80/tcp"]
        );
        assert_eq!(container.addresses["shop_default"].to_string(), "10.0.0.1");
    }

    #[test]
    fn only_an_endpoint_looks_healthy() {
        let health = |change: fn(&mut Replica)| {
            let mut changed = replica(1);
            change(&mut changed);
            workloads(&[changed]).members[&ReplicaId(1)].container.state.health
        };
        assert_eq!(health(|_| {}), Health::None);
        assert_eq!(health(|replica| replica.observed.ready = false), Health::Starting);
        assert_eq!(health(|replica| replica.held = true), Health::Starting);
        assert_eq!(health(|replica| replica.desired = Desired::Drain), Health::Unhealthy);
    }

    #[test]
    fn the_endpoint_of_a_slot_has_its_names() {
        let mut old = replica(1);
        old.desired = Desired::Drain;
        let workloads = workloads(&[old, replica(2)]);
        let shop = Name::new("shop").unwrap();
        let find = |name: &str| {
            workloads
                .find(&shop, name)
                .map(Member::target)
                .map_err(|error| error.status.as_u16())
        };
        for name in ["shop-web-1", "/shop-web-1", "frontend", &ReplicaId(2).to_hex()] {
            assert_eq!(find(name), Ok(format!("shop/{}", ReplicaId(2))), "{name}");
        }
        assert_eq!(find("000000000000_shop-web-1"), Ok(format!("shop/{}", ReplicaId(1))));
        assert_eq!((find("0000"), find("other")), (Err(400), Err(404)));
    }
}
