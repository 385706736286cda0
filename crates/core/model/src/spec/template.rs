//! The replica template: the containers of a replica, which share its network namespace, host name and volumes.
//!
//! Init containers start one after the other; each must complete, or as a sidecar have started, before the next. Then
//! the containers start. At shutdown, sidecars and containers with `start_after` stop after the others.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;

use fnv::FnvHasher;
use serde::{Deserialize, Deserializer, Serialize};

use super::{
    ContainerPort, ContainerSpec, DataReference, FileSource, HealthTest, Hooks, Identity, Join, JoinSource, PodField,
    Probes, ProjectedFile, Projection, Protocol, Resources, TokenProjection, ValueSource,
};
use crate::boxed_or_default::static_default;
use crate::limits::MOUNTED_BYTES_MAX;
use crate::{BoxedOrDefault, ByteSize, DurationMs, Name, ReplicaId, StaticDefault};

/// The longest default drain: Kubernetes' default grace period, which is all that a request gets there.
const DRAIN_TIMEOUT_DEFAULT_MAX: DurationMs = DurationMs::secs(30);

/// The shortest default drain behind a proxy that watches the API. The agent waits 10 s for such a proxy, and 5 s for its connections
/// to become idle.
const WATCHED_DRAIN_TIMEOUT_DEFAULT_MIN: DurationMs = DurationMs::secs(15);

/// The maximum size of a config or secret, and so of what one entry of a projected volume stands for.
const PROJECTED_ENTRY_BYTES: usize = 1 << 20;

/// What each replica of a service runs. Any change replaces the replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaTemplate {
    /// Labels of the replicas, which frontends select by.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Init containers and sidecars, in start order.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "exact")]
    pub init_containers: Vec<Container>,
    /// The containers; at least one. The first is the default for `logs` and `exec`.
    #[serde(deserialize_with = "exact")]
    pub containers: Vec<Container>,
    /// Volumes that are created empty for each replica and deleted with it.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub volumes: BoxedOrDefault<Vec<SharedVolume>>,
    /// How long the stop signal waits for requests in flight. See [`Self::drain_timeout`] for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_timeout: Option<DurationMs>,
    /// The group that owns the files of shared volumes and of node-local volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fs_group: Option<u32>,
    /// The types of the [conditions](crate::object::ReplicaCondition) that must be true for a replica to be ready.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub readiness_gates: BoxedOrDefault<Vec<String>>,
    /// The names and the account of the replicas.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub identity: BoxedOrDefault<Identity>,
    /// The runtime that the replicas ask for; the built-in one when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime: Option<Box<RuntimeClass>>,
    /// What the containers reserve and may use together, of CPU and memory. It needs `behavior.containers_share_limits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Box<Resources>>,
    /// Set if the slots of a stateful service replicate each other's data. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Box<super::Replication>>,
}

/// The error for a [`RuntimeClass`] whose handler no node has.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "no runtime for {handler:?} is configured: the built-in one, which is no sandbox, has the names {}",
    RuntimeClass::HANDLERS.join(", ")
)]
pub struct UnknownHandler {
    handler: String,
}

/// A named choice of a container runtime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RuntimeClass {
    /// The name of the class. No replica is created while it does not exist.
    pub name: String,
    /// The name of its runtime; empty until the class is known.
    pub handler: String,
}

impl RuntimeClass {
    /// The handlers that mean an ordinary container in namespaces and cgroups.
    const HANDLERS: [&'static str; 3] = ["gantry", "runc", "crun"];

    /// Checks that nodes have the runtime. Another one may promise other isolation, so its containers never start.
    ///
    /// # Errors
    /// Names the handlers that exist.
    pub fn check_handler(&self) -> Result<(), UnknownHandler> {
        if Self::HANDLERS.contains(&self.handler.as_str()) {
            return Ok(());
        }
        Err(UnknownHandler {
            handler: self.handler.clone(),
        })
    }
}

/// Deserializes a list without spare capacity, which would quadruple the size of most specs.
fn exact<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Container>, D::Error> {
    Box::<[Container]>::deserialize(deserializer).map(Vec::from)
}

/// One container of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Container {
    /// The name, unique within the template.
    pub name: Name,
    /// Image, process, mounts and isolation.
    pub spec: ContainerSpec,
    /// Reservations and limits.
    #[serde(default)]
    pub resources: Resources,
    /// Init containers only: the container keeps running, and is restarted whenever it exits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sidecar: bool,
    /// Init containers only: it runs in the first replica that starts, and the others are created after that. It runs again for a
    /// changed spec, and when the service starts after a stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_once: bool,
    /// Before each start, the tag of its image is resolved again. The pinned digest is then only the fallback.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pulls_at_start: bool,
    /// A failing health check only marks the container unhealthy, as in Docker. Otherwise it is stopped as failed, as in Swarm.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_unhealthy: bool,
    /// An earlier entry of `containers` that must be ready before this one first starts. Like a sidecar, the container
    /// is then restarted according to `restart_condition`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_after: Option<Name>,
    /// It is enough that `start_after` has started, whatever its health.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starts_before_ready: bool,
    /// With `start_after`: which of its own exits restart it; all if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_condition: Option<super::RestartCondition>,
    /// The exit codes after which it restarts, in place of the service's restart condition. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarts_on: Option<Box<super::ExitCodes>>,
    /// The ports that it declares. A replica without a readiness check is ready when it listens on them.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub ports: BoxedOrDefault<Vec<ContainerPort>>,
    /// Probes. If any is set, the image's health check is not used.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub probes: BoxedOrDefault<Probes>,
    /// Lifecycle hooks.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub hooks: BoxedOrDefault<Hooks>,
    /// Where it leaves a message about its exit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub termination_message: Option<Box<TerminationMessage>>,
    /// Mounts of the template's volumes.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub shared_mounts: BoxedOrDefault<Vec<SharedMount>>,
    /// The volumes and namespaces of other containers that it uses.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub joins: BoxedOrDefault<Vec<Join>>,
}

/// The file in which a container leaves a message about its exit, as Kubernetes' `terminationMessagePath`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TerminationMessage {
    /// Absolute path inside the container. Every user can write the file.
    pub path: String,
    /// Whether the end of the log is the message of a container that fails and leaves the file empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub falls_back_to_log: bool,
}

/// A volume with the lifetime of one replica, like Kubernetes' `emptyDir`. It survives container restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedVolume {
    /// The name, unique within the template.
    pub name: Name,
    /// Whether the volume is a tmpfs instead of a directory on the node's disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub memory: bool,
    /// Maximum size. In memory, the default is half of the node's memory. On disk, a replica that exceeds it is evicted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<ByteSize>,
    /// The files that the node writes into it. Such a volume is in memory, and is mounted read-only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub projection: Option<Projection>,
    /// Set if a CSI driver provides it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub csi: Option<Box<crate::csi::CsiInlineVolume>>,
}

/// A mount of a [`SharedVolume`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedMount {
    /// Name of the volume.
    pub volume: Name,
    /// Absolute path inside the container.
    pub target: String,
    /// Whether the mount is read-only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// A part of the volume to mount instead of its root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subpath: Option<String>,
}

static_default!(Container, Hooks, Probes, Vec<SharedMount>, Vec<SharedVolume>);

impl Default for ReplicaTemplate {
    /// One default container.
    fn default() -> Self {
        Container::default().into()
    }
}

impl From<Container> for ReplicaTemplate {
    fn from(container: Container) -> Self {
        Self {
            labels: BTreeMap::new(),
            init_containers: Vec::new(),
            containers: vec![container],
            volumes: BoxedOrDefault::default(),
            drain_timeout: None,
            fs_group: None,
            resources: None,
            readiness_gates: BoxedOrDefault::default(),
            identity: BoxedOrDefault::default(),
            runtime: None,
            replication: None,
        }
    }
}

impl From<ContainerSpec> for ReplicaTemplate {
    /// One container named `main`.
    fn from(spec: ContainerSpec) -> Self {
        Self::from(Container {
            spec,
            ..Container::default()
        })
    }
}

impl ReplicaTemplate {
    /// Returns how long the stop signal waits for requests in flight; the grace period begins afterwards. The default is the longest
    /// grace period of the main containers, and at most 30 s.
    #[must_use]
    pub fn drain_timeout(&self) -> DurationMs {
        let mains = self.long_running().filter(|container| !container.is_auxiliary());
        let grace = mains.map(|container| container.spec.stop_grace()).max();
        let default = grace.unwrap_or_default().min(DRAIN_TIMEOUT_DEFAULT_MAX);
        self.drain_timeout.unwrap_or(default)
    }

    /// Returns the same for a [watched](crate::object::Replica::is_watched) replica. The grace period is unrelated to the delay
    /// of a proxy, so the default is at least 15 s, unless it is zero.
    #[must_use]
    pub fn watched_drain_timeout(&self) -> DurationMs {
        let timeout = self.drain_timeout();
        if self.drain_timeout.is_some() || timeout == DurationMs::ZERO {
            return timeout;
        }
        timeout.max(WATCHED_DRAIN_TIMEOUT_DEFAULT_MIN)
    }

    /// Returns the first of `containers`, or an empty container if the template is invalid and has none.
    #[must_use]
    pub fn first(&self) -> &Container {
        self.containers.first().unwrap_or_else(|| Container::static_default())
    }

    /// Returns the first of `containers`, adding an empty one if there is none.
    pub fn first_mut(&mut self) -> &mut Container {
        if self.containers.is_empty() {
            self.containers.push(Container::default());
        }
        &mut self.containers[0]
    }

    /// Iterates over `containers` and then `init_containers`.
    pub fn all(&self) -> impl Iterator<Item = &Container> + Clone {
        self.containers.iter().chain(&self.init_containers)
    }

    /// Iterates mutably over `containers` and then `init_containers`.
    pub fn all_mut(&mut self) -> impl Iterator<Item = &mut Container> {
        self.containers.iter_mut().chain(&mut self.init_containers)
    }

    /// Iterates over the containers and sidecars: all that run for the replica's lifetime.
    pub fn long_running(&self) -> impl Iterator<Item = &Container> + Clone {
        let sidecars = self.init_containers.iter().filter(|container| container.sidecar);
        self.containers.iter().chain(sidecars)
    }

    /// Returns the container or init container with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Container> {
        self.all().find(|container| container.name.as_str() == name)
    }

    /// Returns the shared volume with this name.
    #[must_use]
    pub fn volume(&self, name: &Name) -> Option<&SharedVolume> {
        self.volumes.iter().find(|volume| volume.name == *name)
    }

    /// Iterates over the names of the secrets that the drivers of its inline volumes get.
    pub fn csi_secrets(&self) -> impl Iterator<Item = &str> {
        self.volumes
            .iter()
            .filter_map(|volume| volume.csi.as_ref()?.publish_secret.as_deref())
    }

    /// Adds a shared volume, unless there is one with its name.
    pub fn declare(&mut self, volume: &SharedVolume) {
        if self.volume(&volume.name).is_none() {
            self.volumes.push(volume.clone());
        }
    }

    /// Iterates over the declared ports of the containers and then of the sidecars.
    pub fn ports(&self) -> impl Iterator<Item = &ContainerPort> {
        self.long_running().flat_map(|container| container.ports.iter())
    }

    /// Returns the number of the first port with this name.
    #[must_use]
    pub fn port_named(&self, name: &str, protocol: Protocol) -> Option<u16> {
        let found = self.ports().find(|port| port.name == name && port.protocol == protocol);
        found.map(|port| port.port)
    }

    /// Iterates over the files of all projected volumes.
    pub fn projected_files(&self) -> impl Iterator<Item = &ProjectedFile> {
        let projections = self.volumes.iter().filter_map(|volume| volume.projection.as_ref());
        projections.flat_map(|projection| &projection.files)
    }

    /// Iterates over the references to configs and secrets, with duplicates.
    pub fn references(&self) -> impl Iterator<Item = &DataReference> {
        let variables = self.all().flat_map(|container| {
            let keys = container.spec.environment.sources().filter_map(|value| match value {
                ValueSource::Key { source, .. } => Some(source),
                ValueSource::Field(_) | ValueSource::File(_) => None,
            });
            container.spec.env_from.iter().map(|all| &all.source).chain(keys)
        });
        variables.chain(self.projected_files().filter_map(|file| file.source.reference()))
    }

    /// Returns whether a container decides by its exit code whether it restarts.
    #[must_use]
    pub fn has_restart_rules(&self) -> bool {
        self.all().any(|container| container.restarts_on.is_some())
    }

    /// Returns whether a container has a variable from a file.
    #[must_use]
    pub fn reads_env_files(&self) -> bool {
        self.all()
            .any(|container| container.spec.environment.file_keys().next().is_some())
    }

    /// Returns the different tokens of the service account in the volumes.
    #[must_use]
    pub fn tokens(&self) -> BTreeSet<&TokenProjection> {
        self.projected_files().filter_map(|file| file.source.token()).collect()
    }

    /// Returns whether a variable, file or readiness gate may need a value that [the leader assigns](crate::assignment::PodAssignment).
    #[must_use]
    pub fn uses_assigned_values(&self) -> bool {
        let mut values = self.all().flat_map(|container| container.spec.environment.sources());
        values.any(|value| matches!(value, ValueSource::Field(_)))
            || self.projected_files().any(|file| file.source.reference().is_none())
            || !self.readiness_gates.is_empty()
    }

    /// Returns a container's id on the node: the replica's id for the first container, and otherwise one derived from it
    /// and the name, so that it need not be stored.
    #[must_use]
    pub fn container_id(&self, replica: ReplicaId, name: &Name) -> ReplicaId {
        if *name == self.first().name {
            return replica;
        }
        // 64-bit FNV-1a: a fixed function, so that ids are stable across upgrades.
        let mut hasher = FnvHasher::default();
        hasher.write(&replica.0.to_le_bytes());
        hasher.write(name.as_str().as_bytes());
        ReplicaId(hasher.finish())
    }

    /// Iterates over the ids of all containers of a replica, in the order of [`Self::all`].
    pub fn container_ids(&self, replica: ReplicaId) -> impl Iterator<Item = ReplicaId> {
        self.all()
            .map(move |container| self.container_id(replica, &container.name))
    }

    /// Returns the largest total of `amount` over the containers that run at the same time. An init container runs
    /// together with the sidecars before it.
    #[must_use]
    pub fn peak(&self, amount: impl Fn(&Resources) -> u64) -> u64 {
        self.peak_of_containers(|container| amount(&container.resources))
    }

    /// Like [`Self::peak`], for any amount of a container.
    #[must_use]
    pub fn peak_of_containers(&self, amount: impl Fn(&Container) -> u64) -> u64 {
        let mut running = 0_u64;
        let mut peak = 0;
        for container in &self.init_containers {
            let total = running.saturating_add(amount(container));
            peak = total.max(peak);
            if container.sidecar {
                running = total;
            }
        }
        let amounts = self.containers.iter().map(amount);
        amounts.fold(running, u64::saturating_add).max(peak)
    }

    /// Returns the sizes that the volumes in memory can reach; `None` is unlimited. Their content outlives the limit of the container
    /// that wrote it.
    pub fn memory_volume_sizes(&self) -> impl Iterator<Item = Option<u64>> {
        let volumes = self.volumes.iter();
        volumes
            .filter(|volume| volume.memory && volume.projection.is_none())
            .map(|volume| volume.size.map(|size| size.0))
            .chain([Some(self.projected_size())])
    }

    /// Returns the size that the projected volumes can reach. The node writes them, so no container's limit binds them.
    #[must_use]
    pub fn projected_size(&self) -> u64 {
        // A config or secret can grow without a write of the service. Credentials and short fields are not counted.
        let large = self.projected_files().filter(|file| {
            file.source.reference().is_some()
                || matches!(
                    file.source,
                    FileSource::Field(PodField::Labels | PodField::Annotation { .. } | PodField::Annotations { .. })
                )
        });
        (large.count() * PROJECTED_ENTRY_BYTES).min(MOUNTED_BYTES_MAX) as u64
    }
}

impl Default for Container {
    /// An empty container named `main`.
    fn default() -> Self {
        Self::new(Name::new("main").expect("a valid name"), ContainerSpec::default())
    }
}

impl Container {
    /// Returns a container without limits, probes or hooks.
    #[must_use]
    pub fn new(name: Name, spec: ContainerSpec) -> Self {
        Self {
            name,
            spec,
            resources: Resources::default(),
            sidecar: false,
            runs_once: false,
            pulls_at_start: false,
            keeps_unhealthy: false,
            start_after: None,
            starts_before_ready: false,
            restart_condition: None,
            restarts_on: None,
            ports: BoxedOrDefault::default(),
            probes: BoxedOrDefault::default(),
            hooks: BoxedOrDefault::default(),
            termination_message: None,
            shared_mounts: BoxedOrDefault::default(),
            joins: BoxedOrDefault::default(),
        }
    }

    /// Returns whether the container supports the others: it is restarted whenever it exits, and stops after them.
    #[must_use]
    pub fn is_auxiliary(&self) -> bool {
        self.sidecar || self.start_after.is_some()
    }

    /// Returns whether the spec has a probe or health check that must succeed before the container is ready. The image
    /// may have one as well.
    #[must_use]
    pub fn has_readiness_check(&self) -> bool {
        let check = self.spec.healthcheck.as_ref();
        self.probes.startup.is_some()
            || self.probes.readiness.is_some()
            || check.is_some_and(|check| check.test != HealthTest::Disabled)
    }

    /// Returns whether the container mounts the volumes of `other`, a container of the same replica.
    #[must_use]
    pub fn has_volumes_of(&self, other: &Name) -> bool {
        let mut volumes = self.joins.iter().filter(|join| join.kind.is_volumes());
        volumes.any(|join| matches!(&join.source, JoinSource::Container(name) if name == other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MilliCpu;

    fn container(name: &str, cpu: u64, sidecar: bool) -> Container {
        let mut container = Container::new(Name::new(name).expect("valid name"), ContainerSpec::default());
        container.resources.cpu_reservation = MilliCpu(cpu);
        container.sidecar = sidecar;
        container
    }

    #[test]
    fn only_the_first_container_has_the_replica_id() {
        let mut template = ReplicaTemplate::from(container("web", 0, false));
        template.containers.push(container("logs", 0, false));
        template.init_containers.push(container("proxy", 0, true));
        let ids = |replica| template.container_ids(ReplicaId(replica)).collect::<Vec<_>>();
        let other = ids(8);
        let ids = ids(7);
        assert_eq!(ids[0], ReplicaId(7));
        assert!(ids[1] != ids[0] && ids[1] != ids[2] && ids[1] != other[1]);
    }

    #[test]
    fn peak_counts_an_init_container_with_the_sidecars_before_it() {
        let peak = |init_containers| {
            let template = ReplicaTemplate {
                init_containers,
                ..container("web", 100, false).into()
            };
            template.peak(|resources| resources.cpu_reservation.0)
        };
        assert_eq!(peak(vec![container("a", 500, false), container("b", 10, true)]), 500);
        assert_eq!(peak(vec![container("b", 10, true), container("a", 500, false)]), 510);
        assert_eq!(peak(vec![container("a", 50, false), container("b", 10, true)]), 110);
    }

    #[test]
    fn stored_template_has_no_spare_capacity_and_may_be_empty() {
        let stored = serde_json::to_string(&ReplicaTemplate::default()).expect("JSON");
        let template: ReplicaTemplate = serde_json::from_str(&stored).expect("valid JSON");
        assert_eq!(template.containers.capacity(), 1);
        let empty: ReplicaTemplate = serde_json::from_str(r#"{"containers":[]}"#).expect("valid JSON");
        assert_eq!(*empty.first(), Container::default());
    }
}
