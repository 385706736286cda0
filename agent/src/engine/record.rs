//! The persisted form of a standalone container, stored in `containers/ID/record.json`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use gantry_lifecycle::{ContainerAction, ContainerEvent, ContainerPolicy, Role};
use gantry_model::container::{Container, NetworkMembership, RunSpec};
use gantry_model::net::MacAddress;
use gantry_model::phase::Health;
use gantry_model::spec::PortSpec;
use gantry_model::{ReplicaId, Timestamp};
use serde::{Deserialize, Serialize};

use super::status::ContainerLifecycle;
use crate::data_dir::ImageMetadata;

/// Everything that the next agent needs to adopt a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Record {
    /// The container ID.
    pub(crate) id: ReplicaId,
    /// The container name, unique on the node.
    pub(crate) name: String,
    /// The requested spec, with the image pinned to a digest.
    pub(crate) spec: RunSpec,
    /// Manifest digest of the image.
    pub(crate) image_digest: String,
    /// Image settings that are needed while the container runs.
    pub(crate) image: ImageMetadata,
    /// The effective command.
    pub(crate) command: Vec<String>,
    /// Creation time.
    pub(crate) created_at: Timestamp,
    /// The currently allocated addresses.
    #[serde(default)]
    pub(crate) addresses: Addresses,
    /// The published ports while running, with host port numbers resolved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) ports: Vec<PortSpec>,
    /// The lifecycle state.
    pub(crate) lifecycle: ContainerLifecycle,
}

impl Record {
    /// Iterates over the manifest digests of the container's image and of the images that it mounts.
    pub(crate) fn image_digests(&self) -> impl Iterator<Item = &String> {
        let mounts = self.spec.container.image_mounts.iter();
        std::iter::once(&self.image_digest).chain(mounts.filter_map(|mount| mount.image_digest.as_ref()))
    }

    /// Returns the API view of the container.
    pub(crate) fn to_container(&self, node: &str) -> Container {
        Container {
            image_digest: self.image_digest.clone(),
            command: self.command.clone(),
            created_at: self.created_at,
            address: self.on_networks().next().map(|(_, address)| address),
            addresses: self.on_networks().collect(),
            // Without a network, it keeps its ports, but they lead nowhere.
            ports: self
                .addresses
                .published()
                .map(|_| self.ports.clone())
                .unwrap_or_default(),
            state: self.lifecycle.state.clone(),
            ..Container::new(self.id, self.name.clone(), node.to_string(), self.spec.clone())
        }
    }

    /// Returns the networks on which the container has an address, in join order.
    pub(crate) fn on_networks(&self) -> impl Iterator<Item = (String, IpAddr)> {
        let joined = self.spec.network.memberships().iter();
        joined.filter_map(|joined| Some((joined.network.clone(), self.addresses.on(joined)?.into())))
    }

    /// Returns the lifecycle settings.
    pub(crate) fn policy(&self) -> ContainerPolicy {
        ContainerPolicy {
            skips_early_checks: self.spec.docker_config.is_some(),
            ..ContainerPolicy::new(Role::Standalone, &self.spec.container, self.spec.restart.clone())
        }
    }

    /// Passes an event to the container's state machine.
    pub(crate) fn step(&mut self, event: ContainerEvent, now: Timestamp) -> Vec<ContainerAction> {
        let policy = self.policy();
        let is_checked = self.lifecycle.state.health != Health::None;
        let actions = self.lifecycle.step(event, &policy, now);
        // Docker's clients stop to wait for a container's health when it is unhealthy.
        if is_checked && self.spec.docker_config.is_some() && !self.lifecycle.has_process() {
            self.lifecycle.state.health = Health::Unhealthy;
        }
        actions
    }

    /// Returns the container's name for messages, e.g. `container web`.
    pub(crate) fn object(&self) -> String {
        format!("container {}", self.name)
    }
}

/// The addresses of a running container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Addresses {
    /// The address on the node's bridge network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) bridge: Option<Ipv4Addr>,
    /// The address on all cluster networks that it has joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<Ipv4Addr>,
    /// The MAC address that was chosen for the interface on those networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_mac: Option<MacAddress>,
    /// The static addresses by network, whether requested or assigned.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) static_addresses: BTreeMap<String, Ipv4Addr>,
}

impl Addresses {
    /// Returns the address on a joined network.
    pub(crate) fn on(&self, joined: &NetworkMembership) -> Option<Ipv4Addr> {
        match joined.is_bridge() {
            true => self.bridge,
            false => self.static_addresses.get(&joined.network).copied().or(self.cluster),
        }
    }

    /// Returns the address that published ports forward to.
    pub(super) fn published(&self) -> Option<Ipv4Addr> {
        self.bridge.or(self.cluster)
    }
}
