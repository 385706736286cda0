//! Node pressure: reports a shortage of disk space, memory or process IDs as a node condition, and evicts replicas to end it. Also
//! evicts replicas whose writable layer or shared volume exceeds its limit. The agent decides alone, so this works without a server.
//!
//! **Invariant:** pressure never evicts a replica that has data on the node. It could only return to the same node.

mod policy;
mod signals;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_model::object::NodeCondition;
use gantry_model::phase::Phase;
use gantry_model::spec::ServiceSpec;
use gantry_model::{ByteSize, DurationMs, Name, ReplicaId, Timestamp};

use crate::config::{AgentConfig, EvictionConfig};
use crate::data_dir::trash;
use crate::drivers::containers::Containers;
use crate::drivers::volumes::SHARED;
use crate::host::blocking;
use crate::limits::PRESSURE_POLL_INTERVAL;
use crate::node::context::Shared;
use policy::{Candidate, Resource, Tracker};

pub(crate) use policy::oom_score_adj;

/// Interval between measurements of the writable layers, each of which walks their trees.
const LAYER_POLL_INTERVAL: DurationMs = DurationMs::secs(5);
/// How long the next eviction waits for the previous victim to stop, and for its files to be deleted.
const VICTIM_WAIT_MAX: DurationMs = DurationMs::secs(30);

/// Returns the free space below which the file system of `path` is under pressure.
pub(crate) fn disk_reserve_bytes(path: &Path) -> u64 {
    let total = rustix::fs::statvfs(path).map_or(0, |stat| stat.f_blocks.saturating_mul(stat.f_frsize));
    Resource::DiskSpace.threshold(total)
}

/// Watches the node's resources.
#[derive(Clone)]
pub(crate) struct Monitor {
    shared: Arc<Shared>,
    containers: Containers,
    data_dir: PathBuf,
    config: EvictionConfig,
    trackers: BTreeMap<Resource, Tracker>,
    /// The replica that pressure is evicting, and since when.
    victim: Option<(ReplicaId, Timestamp)>,
}

impl Monitor {
    pub(crate) fn new(config: &AgentConfig, shared: Arc<Shared>, containers: Containers) -> Self {
        Self {
            shared,
            containers,
            data_dir: config.data_dir.clone(),
            config: config.eviction,
            trackers: BTreeMap::new(),
            victim: None,
        }
    }

    /// Runs until cancelled. Measuring a large writable layer does not delay the response to pressure.
    pub(crate) async fn run(mut self) {
        let layers = self.clone();
        let limit_layers = async {
            loop {
                tokio::time::sleep(LAYER_POLL_INTERVAL.to_std()).await;
                layers.enforce_layer_limits().await;
            }
        };
        let watch_pressure = async {
            loop {
                tokio::time::sleep(PRESSURE_POLL_INTERVAL.to_std()).await;
                self.check().await;
                self.relieve().await;
            }
        };
        let ((), ()) = futures::future::join(limit_layers, watch_pressure).await;
    }

    /// Measures the resources once, and updates the node's conditions.
    pub(crate) async fn check(&mut self) {
        let data_dir = self.data_dir.clone();
        let containers = self.containers.clone();
        let readings = blocking(move || signals::read(&data_dir, &containers)).await;
        let now = self.shared.clock.now();
        for resource in Resource::ALL {
            let own = readings.iter().filter(|reading| reading.resource == resource);
            let tracker = self.trackers.entry(resource).or_default();
            let had_pressure = tracker.has_pressure;
            tracker.update(own.copied(), now);
            match (had_pressure, tracker.has_pressure) {
                (false, true) => tracing::warn!(?resource, "{} started", resource.condition()),
                (true, false) => tracing::info!(?resource, "{} ended", resource.condition()),
                (false, false) | (true, true) => {}
            }
        }
        let current = self.trackers.iter().filter(|(_, tracker)| tracker.has_pressure);
        let current = current.map(|(resource, _)| resource.condition());
        let dynamic_info = &self.shared.dynamic_info;
        dynamic_info.send_if_modified(|info| info.replace_conditions(NodeCondition::is_pressure, current));
    }

    /// Evicts at most one replica.
    async fn relieve(&mut self) {
        let now = self.shared.clock.now();
        if !self.config.is_enabled {
            return;
        }
        if let Some((id, at)) = self.victim {
            // The kernel frees memory and blocks asynchronously, so only the next measurement shows the effect of an eviction.
            if (!self.is_running(id) && !trash::is_deleting()) || now.since(at) >= VICTIM_WAIT_MAX {
                self.victim = None;
            }
            return;
        }
        for resource in Resource::ALL {
            let tracker = self.trackers.entry(resource).or_default();
            let Some(shortage) = tracker.take_due(resource.eviction_delay(self.config), now) else {
                continue;
            };
            if self.delete_history(resource, shortage.missing).await {
                return;
            }
            let candidates = self.candidates(resource).await;
            let Some(victim) = policy::victim(&candidates, shortage) else {
                continue;
            };
            let message = format!(
                "evicted because of {}: it used {}, reserved {} and has priority {}",
                resource.condition(),
                resource.format(victim.usage),
                resource.format(victim.reserved),
                victim.priority
            );
            self.evict(victim.id, message);
            self.victim = Some((victim.id, now));
            self.trackers.entry(resource).or_default().held_until = now.after(self.config.transition_period);
            return;
        }
    }

    /// Returns whether deleting history has freed any of a resource. That comes before any eviction.
    async fn delete_history(&self, resource: Resource, missing: u64) -> bool {
        let wanted = match resource {
            Resource::DiskSpace => ByteSize(missing),
            Resource::Inodes => ByteSize(missing.saturating_mul(gantry_history::FILE_BYTES.0)),
            Resource::Memory | Resource::Pids => return false,
        };
        self.shared.on_disk(move |disk| disk.history.reclaim(wanted)).await.0 > 0
    }

    async fn candidates(&self, resource: Resource) -> Vec<Candidate> {
        let replicas = self.replicas(|spec| !spec.has_local_data() && !spec.has_writable_copies());
        let containers = self.containers.clone();
        let measure = move |(id, spec): (ReplicaId, Arc<ServiceSpec>)| {
            let members = spec.template.container_ids(id);
            Candidate {
                id,
                priority: spec.placement.priority,
                usage: members
                    .map(|member| signals::usage(&containers, member, resource))
                    .sum(),
                reserved: resource.reserved_by(&spec),
            }
        };
        blocking(move || replicas.into_iter().map(measure).collect()).await
    }

    async fn enforce_layer_limits(&self) {
        for (id, spec) in self.replicas(|spec| {
            spec.containers()
                .any(|container| container.writable_layer_limit.is_some())
                || limited_volumes(spec).next().is_some()
        }) {
            let shared = Arc::clone(&self.shared);
            let measure = move || exceeded_limit(&|container| shared.disk.replica(container), id, &spec);
            if let Some(message) = blocking(measure).await {
                self.evict(id, message);
            }
        }
    }

    /// Returns the selected replicas that are running and have not been evicted.
    fn replicas(&self, is_selected: impl Fn(&ServiceSpec) -> bool) -> Vec<(ReplicaId, Arc<ServiceSpec>)> {
        let view = self.shared.cluster_view.load();
        let mut replicas: Vec<_> = view
            .running()
            .map(|replica| (replica.id, replica.extended_spec()))
            .filter(|(_, spec)| is_selected(spec))
            .collect();
        replicas.retain(|(id, _)| self.is_running(*id) && !self.shared.evictions.borrow().contains_key(id));
        replicas
    }

    fn is_running(&self, id: ReplicaId) -> bool {
        self.shared.outbox.phase(id) == Some(Phase::Running)
    }

    fn evict(&self, id: ReplicaId, message: String) {
        tracing::warn!(replica = %id, "{message}");
        self.shared.outbox.warn(id, message.clone());
        self.shared.evictions.send_modify(|evictions| {
            evictions.retain(|other, _| self.is_running(*other));
            evictions.insert(id, message);
        });
    }
}

/// Returns the status message for a replica that uses too much disk space. `dir` returns the directory of a container.
fn exceeded_limit(dir: &dyn Fn(ReplicaId) -> PathBuf, id: ReplicaId, spec: &ServiceSpec) -> Option<String> {
    let covers_replica = spec.behavior.storage_limits_cover_replica();
    let total_limit = spec
        .template
        .peak_of_containers(|container| container.spec.writable_layer_limit.map_or(0, |limit| limit.0));
    let has_total_limit = covers_replica && total_limit > 0;
    let mut total = 0_u64;
    for container in spec.template.all() {
        let limit = container.spec.writable_layer_limit;
        if limit.is_none() && !has_total_limit {
            continue;
        }
        let name = &container.name;
        let dir = dir(spec.template.container_id(id, name));
        let mut used = ByteSize(signals::written(&dir.join("bundle")).0);
        let mut what = "writable layer";
        if covers_replica {
            used.0 = used.0.saturating_add(signals::tree_usage(&dir.join("log")).0);
            what = "writable layer and log";
        }
        if let Some(limit) = limit.filter(|limit| used > *limit) {
            return Some(format!(
                "evicted because the {what} of container {name} used {used}, more than its limit of {limit}"
            ));
        }
        total = total.saturating_add(used.0);
    }
    let volumes = dir(id).join(SHARED);
    if has_total_limit {
        let used = ByteSize(total.saturating_add(signals::tree_usage(&volumes).0));
        let limit = ByteSize(total_limit);
        if used > limit {
            return Some(format!(
                "evicted because its containers and volumes used {used}, more than the containers' total limit of {limit}"
            ));
        }
    }
    exceeded_volume_limit(&volumes, spec)
}

/// Returns the shared volumes on disk that have a size.
fn limited_volumes(spec: &ServiceSpec) -> impl Iterator<Item = (&Name, ByteSize)> {
    let on_disk = spec.template.volumes.iter().filter(|volume| !volume.memory);
    on_disk.filter_map(|volume| Some((&volume.name, volume.size?)))
}

/// Returns the status message for a replica with a shared volume in `dir` that is too large.
fn exceeded_volume_limit(dir: &Path, spec: &ServiceSpec) -> Option<String> {
    limited_volumes(spec).find_map(|(name, limit)| {
        let used = ByteSize(signals::tree_usage(&dir.join(name.as_str())).0);
        (used > limit).then(|| format!("evicted because volume {name} used {used}, more than its limit of {limit}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_counts_the_termination_message_and_may_count_logs_and_volumes() {
        for (path, covers_replica, expected) in [
            ("bundle/files", false, Some("writable layer of")),
            ("log", false, None),
            ("log", true, Some("writable layer and log of")),
            ("shared/cache", false, None),
            ("shared/cache", true, Some("total limit")),
        ] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir_all(dir.path().join(path)).unwrap();
            std::fs::write(dir.path().join(path).join("file"), vec![1_u8; 2 << 20]).unwrap();
            let mut spec = ServiceSpec::default();
            spec.template.first_mut().spec.writable_layer_limit = Some(ByteSize::mib(1));
            if covers_replica {
                spec.behavior.semantics = gantry_model::spec::Semantics::Kubernetes;
            }
            let message = exceeded_limit(&|_| dir.path().to_path_buf(), ReplicaId(1), &spec);
            assert_eq!(message.is_some(), expected.is_some(), "{path}");
            assert!(message.unwrap_or_default().contains(expected.unwrap_or_default()));
        }
    }

    #[test]
    fn a_shared_volume_on_disk_is_measured_against_its_size() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("cache")).unwrap();
        std::fs::write(dir.path().join("cache/file"), vec![1_u8; 2 << 20]).unwrap();
        for (size, memory, is_exceeded) in [(1, false, true), (8, false, false), (1, true, false)] {
            let mut spec = ServiceSpec::default();
            let volumes = serde_json::json!([{"name": "cache", "memory": memory, "size": ByteSize::mib(size)}]);
            spec.template.volumes = serde_json::from_value(volumes).unwrap();
            assert_eq!(exceeded_volume_limit(dir.path(), &spec).is_some(), is_exceeded);
        }
    }
}
