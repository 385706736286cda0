//! The service spec: replica count, containers, placement and networking.

mod storage;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use super::{
    Autoscale, Balance, Behavior, ContainerSpec, CronSpec, DataKind, DemandSpec, IngressRule, JobSpec, Join,
    JoinSource, NamespaceMode, Placement, PolicyRule, PortMode, PortSpec, ReplicaTemplate, RestartPolicy,
    RolloutEngine, SLEEP_AFTER, ScalingAlgorithm, Stateful,
};
use crate::boxed_or_default::static_default;
use crate::limits::REPLICAS_MAX;
use crate::net::Ipv4Net;
use crate::slot::Slot;
use crate::{BoxedOrDefault, ByteSize, DurationMs, MilliCpu, Name, SmallMap, Text};

/// The desired configuration of a service.
///
/// ```
/// use gantry_model::spec::{ContainerSpec, Mode, ServiceSpec};
///
/// let container = ContainerSpec { image: "nginx:1.27".into(), ..ContainerSpec::default() };
/// let spec = ServiceSpec { template: container.into(), ..ServiceSpec::default() };
/// assert!(spec.validate().is_ok());
///
/// // Scaling keeps the replicas, and any change of the template replaces them.
/// let mut changed = ServiceSpec { mode: Mode::Replicated { replicas: 3 }, ..spec.clone() };
/// assert!(!spec.replaces_replicas(&changed));
/// changed.template.first_mut().spec.read_only = true;
/// assert!(spec.replaces_replicas(&changed));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceSpec {
    /// Replicated, global or a job.
    pub mode: Mode,
    /// What each replica runs.
    pub template: ReplicaTemplate,
    /// How the images are pulled.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub image_pull: BoxedOrDefault<super::ImagePullSpec>,
    /// Where replicas may and should run.
    #[serde(default)]
    pub placement: BoxedOrDefault<Placement>,
    /// The restart policy.
    #[serde(default)]
    pub restart: BoxedOrDefault<RestartPolicy>,
    /// How a new revision is rolled out.
    #[serde(default)]
    pub update: BoxedOrDefault<RolloutEngine>,
    /// How a rollback is rolled out.
    #[serde(default)]
    pub rollback: BoxedOrDefault<RolloutEngine>,
    /// How the service's name resolves.
    #[serde(default)]
    pub endpoint_mode: EndpointMode,
    /// How connections are balanced across replicas.
    #[serde(default, skip_serializing_if = "Balance::is_default")]
    pub balance: Balance,
    /// Published ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortSpec>,
    /// Ports open to other services, for information.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub expose: BoxedOrDefault<Vec<String>>,
    /// Node-level names of the mounted volumes that are declared external, which `delete --volumes` keeps. Filled in by the
    /// control plane at `apply`. It is not part of the mounts, so that a change does not replace replicas.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub external_volumes: BoxedOrDefault<Vec<String>>,
    /// Size limits, backups and standby copies of the mounted volumes.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub volume_policies: BoxedOrDefault<Vec<super::VolumePolicy>>,
    /// Attached networks, by key in the application's `networks`. Empty only with `network_mode` `none` or `host`.
    #[serde(default)]
    pub networks: SmallMap<Name, NetworkAttachment>,
    /// Whether replicas use the host's network namespace (`network_mode: host`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_network: bool,
    /// The peers that may connect to the service. If absent, any peer on a shared network may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<Vec<PolicyRule>>,
    /// Conditions on other services that must hold before a replica starts.
    #[serde(default, skip_serializing_if = "SmallMap::is_empty")]
    pub depends_on: SmallMap<Name, Dependency>,
    /// Labels of the service (Compose's `deploy.labels`).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Incremented by `gantry service restart`, to create a new revision with the same content.
    #[serde(default)]
    pub restart_generation: u64,
    /// Number of revisions kept for rollback; [`crate::object::HISTORY_REVISIONS`] when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revisions_kept: Option<std::num::NonZeroU8>,
    /// Limits of a job.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub job: BoxedOrDefault<JobSpec>,
    /// If set, the job runs on a schedule, and each run is a separate job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cron: Option<Box<CronSpec>>,
    /// Autoscaling settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Box<Autoscale>>,
    /// Sleep, and the limit on concurrent requests.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub demand: BoxedOrDefault<DemandSpec>,
    /// Set if the replicas are not interchangeable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stateful: Option<Stateful>,
    /// Rules for the requests that every node's HTTP ingress routes to the replicas.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ingress: Vec<IngressRule>,
    /// The rules that differ from Docker's.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub behavior: BoxedOrDefault<Behavior>,
    /// Opaque metadata of the revision: the document that the template was translated from, if its translator must return that. Only
    /// the translator parses it. A change replaces the replicas, and the same document keeps the digests of its images.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub source: Text,
    /// The texts in this spec, such as the values of variables, that are [hidden](Self::concealed) from those who may only view it.
    /// An entry `NAME=VALUE` also hides the value in the messages of replicas.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub confidential: BoxedOrDefault<Vec<String>>,
}

static_default!(JobSpec, NamespaceMode, Placement, RestartPolicy, RolloutEngine);
static_default!(Vec<super::ProjectMount>, Vec<super::VolumePolicy>, Vec<String>);

// Large, rarely set fields are boxed, so that a spec with one container stays small.
const _: () = assert!(size_of::<ServiceSpec>() + size_of::<super::Container>() <= 1536);
// The allocator's next size class has 1,280 bytes.
const _: () = assert!(size_of::<super::Container>() <= 1024);

impl ServiceSpec {
    /// Returns whether only the rules of its containers restart them. As in Kubernetes, that does not count towards a backoff limit.
    #[must_use]
    pub fn has_free_restarts(&self) -> bool {
        self.restart.condition == super::RestartCondition::None && self.template.has_restart_rules()
    }

    /// Returns the first of the [numbered slots](Self::numbered_slots), even if the count is 0.
    #[must_use]
    pub fn first_slot(&self) -> Slot {
        Slot::Index(self.placement.slot_offset.saturating_add(1))
    }

    /// Iterates over the slots of a replicated service or job. A count above the limit is quarantined, but is still read to explain or
    /// delete its service.
    pub fn numbered_slots(&self) -> impl Iterator<Item = Slot> + use<> {
        let offset = self.placement.slot_offset;
        let count = self.mode.slots().unwrap_or(0).min(REPLICAS_MAX);
        (1..=count).map(move |number| Slot::Index(number.saturating_add(offset)))
    }

    /// Returns the position of a slot among the [numbered slots](Self::numbered_slots), from 0; `None` if it is not one of them.
    #[must_use]
    pub fn position_of(&self, slot: Slot) -> Option<u32> {
        let position = slot.index()?.checked_sub(self.placement.slot_offset)?;
        (position < self.mode.slots()?).then_some(position)
    }

    /// Iterates over all containers of a replica, init containers last.
    pub fn containers(&self) -> impl Iterator<Item = &ContainerSpec> {
        self.template.all().map(|container| &container.spec)
    }

    /// Iterates over the containers whose writable layers pass to the next replica of a slot that is stopped and started again.
    pub fn lasting_layers(&self) -> impl Iterator<Item = &super::Container> {
        let containers = self.template.long_running().filter(|_| !self.mode.is_job());
        containers.filter(|container| container.spec.writable_layer == super::WritableLayer::Keep)
    }

    /// Iterates mutably over all containers of a replica.
    pub fn containers_mut(&mut self) -> impl Iterator<Item = &mut ContainerSpec> {
        self.template.all_mut().map(|container| &mut container.spec)
    }

    /// Returns the config and secret versions that the containers mount.
    pub fn mounted_data(&self) -> impl Iterator<Item = crate::DataId> {
        let mounts = self
            .containers()
            .flat_map(|container| container.configs.iter().chain(&container.secrets));
        mounts.filter_map(|mount| mount.id)
    }

    /// Returns [`Self::mounted_data`], and the versions of the certificates that the ingress serves.
    pub fn data_versions(&self) -> impl Iterator<Item = crate::DataId> {
        let certificates = self.ingress.iter().flat_map(IngressRule::secrets);
        self.mounted_data().chain(certificates.filter_map(|secret| secret.id))
    }

    /// Iterates over the secrets whose newest version the cluster itself uses: those of backups and of DNS providers.
    pub fn credentials(&self) -> impl Iterator<Item = &Name> {
        let backups = self.volume_policies.iter().filter_map(|policy| policy.backup.as_ref());
        let providers = self.ingress.iter().filter_map(|rule| rule.tls.as_ref()?.dns_secret());
        backups.map(|backup| &backup.secret).chain(providers)
    }

    /// Iterates over the configs and secrets whose current version the replicas use, with duplicates.
    pub fn referenced_data(&self) -> impl Iterator<Item = (DataKind, Name)> {
        let references = self.template.references();
        references.filter_map(|reference| Some((reference.kind, Name::long(&reference.name).ok()?)))
    }

    /// Returns the CPU and memory that a whole replica reserves; see [`ReplicaTemplate::peak`].
    #[must_use]
    pub fn reserved(&self) -> (MilliCpu, ByteSize) {
        let total = |amount: fn(&super::Resources) -> u64| {
            let own = self.template.resources.as_deref().map_or(0, amount);
            own.max(self.template.peak(amount))
        };
        (
            MilliCpu(total(|resources| resources.cpu_reservation.0)),
            ByteSize(total(|resources| resources.memory_reservation.0)),
        )
    }

    /// Returns the generic resources that a whole replica reserves, by kind, computed likewise. The size limits of its volumes count
    /// as `disk`.
    #[must_use]
    pub fn reserved_generic(&self) -> BTreeMap<&str, u64> {
        let mut all: BTreeMap<&str, u64> = BTreeMap::new();
        for reservation in self
            .template
            .all()
            .flat_map(|container| &container.resources.generic_reservations)
        {
            all.entry(&reservation.kind).or_insert_with(|| {
                self.template
                    .peak(|resources| resources.generic_amount(&reservation.kind))
            });
        }
        for (_, size) in self.volume_sizes() {
            let disk = all.entry("disk").or_default();
            *disk = disk.saturating_add(size.0);
        }
        all
    }

    /// Returns the devices that the containers request by CDI name.
    pub fn named_devices(&self) -> impl Iterator<Item = &str> {
        let by_name = self.containers().flat_map(|container| container.cdi_devices.iter());
        by_name.map(String::as_str)
    }

    /// Returns whether changing from `self` to `other` requires replacing the replicas.
    ///
    /// Counts, rollout settings, service labels, dependencies, constraints and routing-mesh ports apply to running
    /// replicas. Rules that are only evaluated at placement do not; see [`Placement::is_stricter_than`].
    #[must_use]
    pub fn replaces_replicas(&self, other: &Self) -> bool {
        if !self.behavior.updates_images_in_place || self.images().eq(other.images()) {
            return self.has_other_replicas(other);
        }
        let mut rest = other.clone();
        rest.source.clone_from(&self.source);
        for (container, own) in rest.containers_mut().zip(self.containers()) {
            container.image.clone_from(&own.image);
            container.image_digest.clone_from(&own.image_digest);
        }
        self.has_other_replicas(&rest)
    }

    fn has_other_replicas(&self, other: &Self) -> bool {
        let host_ports = |spec: &Self| -> Vec<PortSpec> {
            spec.ports
                .iter()
                .filter(|port| port.mode == PortMode::Host)
                .cloned()
                .collect()
        };
        let attached = |spec: &Self| -> Vec<(String, bool, BTreeMap<Name, Name>)> {
            spec.networks
                .values()
                .map(|attachment| (attachment.network.clone(), attachment.ipv6, attachment.links.clone()))
                .collect()
        };
        self.has_other_containers(other)
            || self.source != other.source
            || self.behavior != other.behavior
            // A container is bound to its node's lease when it starts.
            || self.is_exclusive() != other.is_exclusive()
            || self.is_leased() != other.is_leased()
            || self.volume_sizes().ne(other.volume_sizes())
            || self.restart_generation != other.restart_generation
            || std::mem::discriminant(&self.mode) != std::mem::discriminant(&other.mode)
            || attached(self) != attached(other)
            || self.host_network != other.host_network
            // The replicas may have mounted the device that the node stores for an external volume.
            || self.external_volumes.iter().any(|volume| !other.external_volumes.contains(volume))
            || (!other.mode.is_job() && other.placement.is_stricter_than(&self.placement))
            || host_ports(self) != host_ports(other)
            || self.ports.iter().any(|port| port.changed_target_in(&other.ports).is_some())
    }

    /// Compares the templates and the restart policies, apart from the two defaults that follow from how a Compose service scales: with
    /// `deploy.replicas` or `autoscale`, it is restarted after any exit, and replaced if it is unhealthy. Running replicas keep theirs.
    fn has_other_containers(&self, other: &Self) -> bool {
        let is_default =
            |spec: &Self| *spec.restart == RestartPolicy::default() || *spec.restart == RestartPolicy::of_compose();
        let is_implied = is_default(self) && is_default(other) && (self.scales() != other.scales());
        if self.restart != other.restart && !is_implied {
            return true;
        }
        if self.template == other.template {
            return false;
        }
        let mut template = other.template.clone();
        for (container, own) in template.all_mut().zip(self.template.all()) {
            container.keeps_unhealthy = own.keeps_unhealthy;
        }
        self.scales() == other.scales() || template != self.template
    }

    /// Returns the settings that decide the number of replicas.
    fn scales(&self) -> (Mode, Option<&Autoscale>) {
        (self.mode, self.autoscale.as_deref())
    }

    /// Returns whether its replicas report roles.
    #[must_use]
    pub fn has_roles(&self) -> bool {
        let replication = self.template.replication.as_deref();
        replication.is_some_and(|replication| replication.role.is_some())
    }

    /// Returns whether a planned change stops a replica only while all other members serve: the service's other slots, and those of
    /// its disruption group.
    #[must_use]
    pub fn takes_turns(&self) -> bool {
        self.template.replication.is_some() || self.placement.disruption_group.is_some()
    }

    /// Returns the number by which the service scales, if there is one.
    #[must_use]
    pub fn metric_target(&self) -> Option<&super::MetricTarget> {
        self.autoscale.as_ref()?.metric.as_ref()
    }

    /// Returns whether agents must measure the service's replicas.
    #[must_use]
    pub fn needs_replica_metrics(&self) -> bool {
        self.autoscale.as_deref().is_some_and(Autoscale::uses_replica_metrics)
    }

    /// Iterates over the images of all containers, each with its pinned digest.
    pub fn images(&self) -> impl Iterator<Item = (&String, &Option<String>)> {
        self.containers().flat_map(ContainerSpec::images)
    }

    /// Returns the image of the first container; empty for an invalid spec that has none.
    #[must_use]
    pub fn main_image(&self) -> &str {
        self.containers()
            .next()
            .map_or("", |container| container.image.as_str())
    }

    /// Returns the digest to which [`Self::main_image`] is pinned.
    #[must_use]
    pub fn main_digest(&self) -> Option<&str> {
        self.containers().next()?.image_digest.as_deref()
    }

    /// Iterates mutably over [`Self::images`].
    pub fn images_mut(&mut self) -> impl Iterator<Item = (&mut String, &mut Option<String>)> {
        self.containers_mut().flat_map(ContainerSpec::images_mut)
    }

    /// Returns whether a container runs or mounts the image, written as in the spec.
    #[must_use]
    pub fn uses_image(&self, image: &str) -> bool {
        self.images().any(|(candidate, _)| candidate == image)
    }

    /// Iterates over the joins of containers outside the replica, which determine its node.
    pub fn external_joins(&self) -> impl Iterator<Item = &Join> {
        let joins = self.template.all().flat_map(|container| container.joins.iter());
        joins.filter(|join| !matches!(join.source, JoinSource::Container(_)))
    }

    /// Iterates over the services that a container joins. May contain duplicates.
    pub fn joined_services(&self) -> impl Iterator<Item = &Name> {
        self.external_joins().filter_map(|join| match &join.source {
            JoinSource::Service { service, .. } => Some(service),
            JoinSource::Container(_) | JoinSource::Standalone(_) => None,
        })
    }

    /// Returns whether the service is a one-off command.
    #[must_use]
    pub fn is_one_off(&self) -> bool {
        self.job.one_off.is_some()
    }

    /// Returns the service of which this is a one-off command.
    #[must_use]
    pub fn one_off_of(&self) -> Option<&Name> {
        self.job.one_off.as_ref().map(|one_off| &one_off.service)
    }

    /// Returns the idle time after which the service sleeps; `None` if it never does.
    #[must_use]
    pub fn sleep_after(&self) -> Option<DurationMs> {
        let scales_to_zero = self.autoscale.as_deref().is_some_and(|autoscale| {
            autoscale.min == 0 && autoscale.algorithm == ScalingAlgorithm::Demand && autoscale.uses_metrics()
        });
        let sleep_after = self.demand.sleep_after.or(scales_to_zero.then_some(SLEEP_AFTER));
        sleep_after.filter(|_| matches!(self.mode, Mode::Replicated { .. }))
    }
}

/// The service mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Mode {
    /// A fixed number of replicas.
    Replicated {
        /// Desired count.
        replicas: u32,
    },
    /// One replica on every eligible node.
    Global,
    /// Runs to completion a fixed number of times.
    ReplicatedJob {
        /// Desired number of completions.
        completions: u32,
        /// Maximum number of concurrent replicas.
        parallelism: u32,
    },
    /// Runs to completion once on every eligible node.
    GlobalJob,
}

impl Default for Mode {
    /// One replica.
    fn default() -> Self {
        Self::Replicated { replicas: 1 }
    }
}

impl Mode {
    /// Returns the number of replicas or job completions; `None` where there is one per node.
    #[must_use]
    pub const fn slots(self) -> Option<u32> {
        match self {
            Self::Replicated { replicas: slots } | Self::ReplicatedJob { completions: slots, .. } => Some(slots),
            Self::Global | Self::GlobalJob => None,
        }
    }

    /// Returns whether replicas are expected to run to completion.
    #[must_use]
    pub const fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }
}

/// How a service's name resolves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndpointMode {
    /// To one virtual IP, balanced in the kernel.
    #[default]
    Vip,
    /// To the addresses of all ready replicas, round robin.
    Dnsrr,
    /// Not at all: the service has no frontend, and is reached only through frontends that select its replicas.
    None,
}

/// How a service is attached to a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkAttachment {
    /// Aliases of the service on the network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// Names that only this service resolves, each with the name on the network that it stands for.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<Name, Name>,
    /// The network's name in the cluster, filled in when the application is resolved: `namespace_key`, or its shared name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub network: String,
    /// Whether the network has no external connectivity. Applies to all members if any member sets it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// Whether the network is dual-stack.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// Whether standalone containers may attach.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attachable: bool,
    /// A static virtual IP, instead of one from the cluster's pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv4_address: Option<Ipv4Addr>,
    /// The manifest's subnet that contains the static address; no node may have an address in it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<Ipv4Net>,
    /// A static IPv6 virtual IP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_address: Option<Ipv6Addr>,
    /// The network policy. If several members set one, a connection that any of them allows is allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<Vec<PolicyRule>>,
}

impl NetworkAttachment {
    /// Returns the network's name in the cluster, for a service in `namespace` that refers to it as `key`.
    #[must_use]
    pub fn name_in(&self, namespace: &Name, key: &Name) -> String {
        if self.network.is_empty() {
            format!("{namespace}_{key}")
        } else {
            self.network.clone()
        }
    }
}

/// A startup dependency on another service of the application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Dependency {
    /// The condition to wait for.
    pub condition: DependencyCondition,
    /// A replica is restarted when the other service is updated.
    #[serde(default)]
    pub restart: bool,
    /// When false, the other service may be missing or failed.
    pub required: bool,
}

/// Compose's conditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DependencyCondition {
    /// At least one replica is running.
    #[serde(rename = "service_started")]
    Started,
    /// At least one replica is healthy.
    #[serde(rename = "service_healthy")]
    Healthy,
    /// The replicas exited with code 0.
    #[serde(rename = "service_completed_successfully")]
    CompletedSuccessfully,
}
