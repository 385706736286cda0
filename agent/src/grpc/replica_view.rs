//! Presents cluster replicas as containers, for `gantry inspect`.

use std::net::IpAddr;

use gantry_model::container::{Container, ContainerState, ContainerStatus, NetworkMembership, NetworkMode, RunSpec};
use gantry_model::phase::{Observed, Phase};
use gantry_model::spec::{ContainerSpec, MountKind};
use gantry_model::{ApiError, ErrorCode};

use super::NodeService;
use crate::data_dir::Record;
use crate::drivers::volumes::name_on_node;
use crate::node::context::Shared;
use crate::replica::containers;

impl NodeService {
    /// Returns the API view of a standalone container or a replica.
    pub(super) fn inspect(&self, text: &str) -> Result<Container, ApiError> {
        match self.engine.inspect(text) {
            Err(error) if error.code == ErrorCode::NotFound => {
                let record = self.shared.disk.find_record(text)?.ok_or(error)?;
                Ok(to_container(&self.shared, &record, &self.node))
            }
            standalone => standalone,
        }
    }
}

/// Returns the replica as if it were a standalone container on this node.
fn to_container(shared: &Shared, record: &Record, node: &str) -> Container {
    let item = &record.item;
    let observed = record.machine.observed();
    let spec = &item.spec;
    let networks: Vec<NetworkMembership> = spec
        .networks
        .values()
        .map(|attachment| NetworkMembership::new(&attachment.network))
        .collect();
    let address = (!spec.host_network && observed.pid.is_some()).then_some(IpAddr::V4(item.address));
    let image = record.images.get(&spec.template.init_containers.len());
    let started = image.and_then(|image| image.digest).map(|digest| digest.to_string());
    let words = [
        &spec.template.first().spec.entrypoint,
        &spec.template.first().spec.command,
    ];
    Container {
        id: item.id,
        name: item.name(),
        node: node.to_string(),
        service: Some(format!("{}/{}", item.namespace, item.service_name)),
        image_digest: started
            .or(spec.template.first().spec.image_digest.clone())
            .unwrap_or_default(),
        image_pulled: false,
        command: words.into_iter().flatten().flatten().cloned().collect(),
        created_at: observed.started_at.get().unwrap_or(observed.at),
        address,
        addresses: networks
            .iter()
            .filter_map(|membership| Some((membership.network.clone(), address?)))
            .collect(),
        ports: spec.ports.clone(),
        state: state(observed),
        written: None,
        anonymous_volumes: shared.drivers.volumes.anonymous(item.id),
        spec: RunSpec {
            name: Some(item.name()),
            container: own_container(shared, record),
            resources: spec.template.first().resources.clone(),
            restart: spec.restart.clone().into_inner(),
            unless_stopped: false,
            volumes_from: Vec::new(),
            network: match spec.host_network {
                true => NetworkMode::Host,
                false => NetworkMode::Own(networks),
            },
            ports: spec.ports.clone(),
            publish_all: false,
            auto_remove: false,
            pull: Default::default(),
            platform: None,
        },
    }
}

/// Returns the container spec as it runs here, with on-node volume names.
fn own_container(shared: &Shared, record: &Record) -> ContainerSpec {
    let first = containers(shared, &record.item).into_iter().next();
    let mut container = first.unwrap_or_else(|| record.item.spec.template.first().spec.clone());
    for mount in &mut container.mounts {
        if let MountKind::Volume { name, node_name, .. } = &mut mount.kind {
            *node_name = name_on_node(Some(&record.item.namespace), name.as_ref(), node_name.as_deref());
        }
    }
    container
}

fn state(observed: &Observed) -> ContainerState {
    ContainerState {
        status: match observed.phase {
            _ if observed.is_paused() => ContainerStatus::Paused,
            _ if observed.pid.is_some() => ContainerStatus::Running,
            Phase::Running => ContainerStatus::Restarting,
            phase if phase.is_terminal() => ContainerStatus::Exited,
            _ => ContainerStatus::Created,
        },
        pid: observed.pid.map(std::num::NonZeroU32::get),
        started_at: observed.started_at.get(),
        finished_at: observed.last_exit.map(|exit| exit.at),
        exit_code: observed.last_exit.map(|exit| exit.code),
        oom_killed: observed.last_exit.is_some_and(|exit| exit.oom_killed),
        error: observed.message.to_string(),
        health: observed.health,
        restarts: observed.restarts,
        ..ContainerState::default()
    }
}
