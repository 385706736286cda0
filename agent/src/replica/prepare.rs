//! Prepares everything a container needs before it can start. Each step is idempotent.

use std::sync::Arc;

use gantry_image_spec::host_architecture;
use gantry_lifecycle::Failure;
use gantry_model::DurationMs;
use gantry_model::assignment::{NodeAssignment, ReplicaAssignment};
use gantry_model::spec::{Container, ContainerSpec, Mount, MountKind, Propagation, anonymous_prefix};
use gantry_runtime::LaunchOptions;

use super::files::{self, DataError, HostInfo};
use super::project_files;
use super::template::TemplateContext;
use crate::disk::Record;
use crate::drivers::{
    InjectedFile, LaunchNetwork, LaunchSpec, ReadyMount, ReadySource, VolumeOwner, blocking, volumes,
};
use crate::facts::host_name;
use crate::pressure::oom_score_adj;
use crate::shared::Shared;

/// Waits until no replica of a deleted service of the same name uses the slot's data. The leader orders all other successions, but it
/// forgets the replicas of a service that is deleted while their node is unreachable.
async fn await_deleted_predecessor(shared: &Arc<Shared>, item: &ReplicaAssignment) {
    const POLL_INTERVAL: DurationMs = DurationMs(250);
    let is_predecessor = |Record { item: old, machine, .. }: &Record| {
        (&old.namespace, &old.service_name, old.slot) == (&item.namespace, &item.service_name, item.slot)
            && old.service != item.service
            && !machine.observed().phase.is_terminal()
    };
    while item.spec.is_single_writer() {
        let disk = Arc::clone(shared);
        let records = blocking(move || disk.disk.records()).await.unwrap_or_default();
        if !records.iter().any(is_predecessor) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL.to_std()).await;
    }
}

/// Prepares one of the replica's containers.
pub(super) async fn prepare_container(
    shared: &Arc<Shared>,
    item: &ReplicaAssignment,
    target: &Container,
) -> Result<LaunchSpec, Failure> {
    let (required, supported) = (item.required_version, shared.versions);
    if required > supported.max {
        return Err(Failure {
            reason: format!(
                "its spec requires cluster version {required}, but the agent supports {supported}: upgrade the agent"
            ),
            retryable: false,
        });
    }
    await_deleted_predecessor(shared, item).await;
    let id = item.spec.template.container_id(item.id, &target.name);
    // The first container goes by the name of the replica.
    let (name, volume_suffix) = if id == item.id {
        (item.name(), String::new())
    } else {
        (format!("{}/{}", item.name(), target.name), target.name.to_string())
    };
    let node = node(shared)?;
    let mut container = expand(item, &target.spec, &node)?;
    container
        .oom_score_adj
        .get_or_insert_with(|| oom_score_adj(&target.resources));
    let image = shared.drivers.images.ensure(&container).await?;
    project_files::prepare(shared, item, id, &mut container).await?;
    project_files::require_file_sources(&mut container, &image);
    let owner = VolumeOwner {
        id,
        namespace: Some(item.namespace.clone()),
        slot: item
            .spec
            .keeps_anonymous_volumes()
            .then(|| (anonymous_prefix(item.service, item.slot), volume_suffix)),
        external: item.spec.external_volumes.to_vec(),
    };
    let missing = project_files::missing_sources(&container);
    mount_shared_volumes(shared, item, target, &mut container).await?;
    let mounts = shared
        .drivers
        .volumes
        .ensure(&owner, &container.mounts, &image.config)
        .await?;
    warn_of_empty_mounts(shared, item, &node, &missing, &mounts);
    report_volumes(shared, item, &container);
    let network = attach(shared, item).await?;
    let hostname = container.hostname.clone().unwrap_or_else(|| default_hostname(item));
    let files = files(shared, item, &container, &node, &hostname)?;
    Ok(LaunchSpec {
        id,
        name,
        resources: target.resources.clone(),
        container,
        image,
        hostname,
        network,
        mounts,
        files,
        options: LaunchOptions {
            lease: shared.lease.plan(&item.spec),
            ..LaunchOptions::default()
        },
    })
}

/// Creates the replica's shared volumes that a container mounts, and adds them to its spec as bind mounts.
async fn mount_shared_volumes(
    shared: &Shared,
    item: &ReplicaAssignment,
    container: &Container,
    spec: &mut ContainerSpec,
) -> Result<(), Failure> {
    let template = &item.spec.template;
    for mount in container.shared_mounts.iter() {
        let Some(volume) = template.volumes.iter().find(|one| one.name == mount.volume) else {
            return Err(Failure {
                reason: format!("shared volume '{}' is not declared", mount.volume),
                retryable: false,
            });
        };
        let path = shared.drivers.volumes.ensure_shared(item.id, volume.clone()).await?;
        spec.mounts.push(Mount {
            target: mount.target.clone(),
            read_only: mount.read_only,
            kind: MountKind::Bind {
                source: path.to_string_lossy().into_owned(),
                create_host_path: false,
                propagation: Propagation::Rprivate,
            },
        });
    }
    Ok(())
}

/// Reports the bind sources that were `missing` and now exist, and the anonymous volumes that replace deleted ones.
fn warn_of_empty_mounts(
    shared: &Shared,
    item: &ReplicaAssignment,
    node: &NodeAssignment,
    missing: &[String],
    mounts: &[ReadyMount],
) {
    let node = &node.name;
    for source in missing {
        let message =
            format!("bind source {source} did not exist on node {node} and was created as an empty directory");
        shared.outbox.warn(item.id, message);
    }
    for mount in mounts {
        if let ReadySource::Volume { path, .. } = &mount.source
            && shared.disk.take_deletion_mark(path)
        {
            let message = format!(
                "starts on node {node} without the previous data of the anonymous volume at {}: the volume was deleted",
                mount.target
            );
            shared.outbox.warn(item.id, message);
        }
    }
}

/// Reports the replica's volumes as in use, so that later replicas of the slot find them, even after the service is
/// recreated.
fn report_volumes(shared: &Shared, item: &ReplicaAssignment, container: &ContainerSpec) {
    let (volumes, now) = (volumes::named(Some(&item.namespace), container), shared.clock.now());
    if !volumes.is_empty() {
        let used = volumes.into_iter().map(|volume| (volume, now));
        shared
            .dynamic_info
            .send_modify(|dynamic_info| dynamic_info.volumes.extend(used));
    }
}

fn node(shared: &Shared) -> Result<NodeAssignment, Failure> {
    let node = shared.cluster_view.load().node.clone();
    node.ok_or_else(|| Failure {
        reason: "the node has not received its network configuration yet".to_string(),
        retryable: true,
    })
}

/// Returns a replica's container specs, main container first, with templates expanded where possible.
pub(crate) fn containers(shared: &Shared, item: &ReplicaAssignment) -> Vec<ContainerSpec> {
    let node = node(shared).ok();
    let try_expand = |container: &ContainerSpec| {
        let expanded = node.as_ref().and_then(|node| expand(item, container, node).ok());
        expanded.unwrap_or_else(|| container.clone())
    };
    item.spec.containers().map(try_expand).collect()
}

fn expand(
    item: &ReplicaAssignment,
    container: &ContainerSpec,
    node: &NodeAssignment,
) -> Result<ContainerSpec, Failure> {
    let values = TemplateContext {
        item,
        node,
        architecture: host_architecture(),
    };
    values.expand_container(container).map_err(|error| Failure {
        reason: error.to_string(),
        retryable: false,
    })
}

/// Containers on the host network also use the host's hostname.
fn default_hostname(item: &ReplicaAssignment) -> String {
    let of_node = item.spec.host_network.then(|| host_name().ok()).flatten();
    of_node.unwrap_or_else(|| item.id.to_string())
}

/// Attaches the replica to the cluster network. A replica without networks gets the host's (`network_mode: host`) or an
/// empty one (`none`).
async fn attach(shared: &Shared, item: &ReplicaAssignment) -> Result<LaunchNetwork, Failure> {
    if item.spec.host_network {
        return Ok(LaunchNetwork::Host);
    }
    if item.spec.networks.is_empty() {
        return Ok(LaunchNetwork::Empty);
    }
    let attached = shared.drivers.network.attach(item.id, item.address).await;
    attached.map(LaunchNetwork::Path).map_err(|problem| Failure {
        reason: format!("failed to set up the network: {problem}"),
        retryable: true,
    })
}

fn files(
    shared: &Shared,
    item: &ReplicaAssignment,
    container: &ContainerSpec,
    node: &NodeAssignment,
    hostname: &str,
) -> Result<Vec<InjectedFile>, Failure> {
    let own = |path| std::fs::read_to_string(path).unwrap_or_default();
    let host_info = HostInfo {
        hostname,
        address: (!item.spec.networks.is_empty()).then_some(item.address),
        gateway: node.subnet.address(1).unwrap_or_else(|| node.subnet.base()),
    };
    let mut files = match item.spec.host_network {
        true => files::resolution_of_node(container, hostname, (&own("/etc/hosts"), &own("/etc/resolv.conf"))),
        false => files::resolution(container, host_info),
    };
    let data = files::data(container, &shared.cluster_view.load().data).map_err(|error| Failure {
        reason: error.to_string(),
        retryable: matches!(error, DataError::NotReceived { .. }),
    })?;
    files.extend(data);
    Ok(files)
}
