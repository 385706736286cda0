//! Prepares everything a container needs before it can start. Each step is idempotent.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use gantry_cgroup::Layout;
use gantry_docker::options::cgroup_v2_warning;
use gantry_image_spec::host_architecture;
use gantry_lifecycle::Failure;
use gantry_model::assignment::{NodeAssignment, ReplicaAssignment};
use gantry_model::cluster_network::CLUSTER_DOMAIN;
use gantry_model::phase::Phase;
use gantry_model::spec::{
    Container, ContainerSpec, DnsPolicy, JoinKind, JoinSource, Mount, MountKind, Propagation, UNUSED_TARGET_PREFIX,
    UserNamespace, WritableLayer, anonymous_prefix,
};
use gantry_model::{DurationMs, Name, ReplicaId};
use gantry_runtime::{HostFile, LaunchOptions, UserIds};

use super::error::PrepareError;
use super::template::TemplateContext;
use super::values::{Values, read_file_values, resolve_user};
use super::volumes::{CsiMounts, MountSteps, check_host_paths, check_present, prepare_shared};
use super::{devices, joins, project_files, seccomp};
use crate::container::files::{self, HostInfo};
use crate::container::image_mounts::mount_images;
use crate::data_dir::Record;
use crate::drivers::{
    LaunchNetwork, LaunchSpec, ReadyImage, ReadyMount, ReadySource, Sandbox, VolumeOwner, cdi, volumes,
};
use crate::host::capacity::host_name;
use crate::host::resolv_conf::ResolvConf;
use crate::host::{blocking, blocking_in_turn};
use crate::node::context::Shared;
use crate::pressure::oom_score_adj;

/// The label by which `compose down --volumes` finds the volumes of a project without its file.
const LABEL_PROJECT: &str = "com.docker.compose.project";

/// Waits until no replica of a deleted service of the same name uses the slot's data. The leader orders all other successions, but it
/// forgets the replicas of a service that is deleted while their node is unreachable.
async fn await_deleted_predecessor(shared: &Arc<Shared>, item: &ReplicaAssignment) {
    const POLL_INTERVAL: DurationMs = DurationMs(250);
    let is_predecessor = |Record { item: old, machine, .. }: &Record| {
        // A rollback creates the service again with the same ID.
        let is_forgotten = || old.id != item.id && !shared.cluster_view.load().replicas.contains_key(&old.id);
        old.slot == item.slot
            && (old.service != item.service || is_forgotten())
            && !machine.observed().phase.is_terminal()
            // The end of a replica that is being removed is not saved.
            && !shared.outbox.phase(old.id).is_some_and(Phase::is_terminal)
    };
    while item.spec.is_single_writer() {
        let name = (item.namespace.clone(), item.service_name.clone());
        let records = shared.on_disk(move |disk| disk.records_of(&name.0, &name.1)).await;
        if !records.unwrap_or_default().iter().any(is_predecessor) {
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
) -> Result<LaunchSpec, PrepareError> {
    if let Some(runtime) = &item.spec.template.runtime {
        runtime.check_handler().map_err(PrepareError::blocked)?;
    }
    await_deleted_predecessor(shared, item).await;
    let id = item.spec.template.container_id(item.id, &target.name);
    // The first container goes by the name of the replica.
    let name = match id == item.id {
        true => item.name(),
        false => format!("{}/{}", item.name(), target.name),
    };
    let node = node(shared)?;
    inherit_layer(shared, item, target).await?;
    // The image was changed before the replica reached this node, and the leader has not pulled it yet.
    if item.spec.behavior.updates_images_in_place && target.spec.image_digest.is_none() {
        return Err(PrepareError::Blocked(format!(
            "waiting for image {}",
            target.spec.image
        )));
    }
    require_digests(&node, &item.namespace, &target.spec)?;
    if target.spec.writable_layer == WritableLayer::Discard && item.spec.behavior.temporary_anonymous_volumes() {
        shared.drivers.volumes.discard_anonymous(id).await?;
    }
    let Content {
        mut container,
        image,
        mut mounts,
    } = content(shared, item, target, &node).await?;
    warn_of_discarded_limits(shared, item, target).await;
    devices::add_granted(item, target, &mut container)?;
    check_granted_devices(shared, item, &container).await?;
    seccomp::load(Path::new(seccomp::PROFILES), &mut container).map_err(PrepareError::blocked)?;
    container
        .oom_score_adj
        .get_or_insert_with(|| oom_score_adj(&target.resources));
    // Populating a volume that an init container has left empty would undo its change of the owner or mode.
    if item
        .spec
        .template
        .init_containers
        .iter()
        .any(|init_container| init_container.has_volumes_of(&target.name))
    {
        mounts.iter_mut().for_each(disable_copy);
    }
    open_docker_socket(shared, item, id, &mut mounts)?;
    let network = attach(shared, item).await?;
    let mut owner = None;
    for join in target.joins.iter() {
        owner = owner.or(joins::network_owner(shared, item, join).await?);
    }
    let named = owner.as_ref().map_or(item, |owner| &owner.item);
    let hostname = container.hostname.clone().unwrap_or_else(|| default_hostname(named));
    let host_files = host_files(named, &container, &node, &hostname);
    let hostname = qualified_hostname(named, hostname);
    let data_files = files::data(&container, &shared.cluster_view.load().data)?;
    let mut sandbox = Sandbox::of(item.id, &item.spec.behavior);
    let user_ids = isolated_user_ids(shared, item, &node)?;
    if user_ids.is_some() {
        container.userns = UserNamespace::Auto { size: None };
        // Containers that see each other's processes expect their capabilities to apply to those too.
        if let Some(sandbox) = &mut sandbox {
            sandbox.shares_users |= sandbox.shares_processes;
        }
    }
    Ok(LaunchSpec {
        id,
        name,
        namespace: Some(item.namespace.clone()),
        resources: target.resources.clone(),
        container,
        image,
        hostname,
        network,
        mounts,
        host_files,
        data_files,
        sandbox,
        options: LaunchOptions {
            user_ids,
            lease: shared.lease.plan(&item.spec),
            adds_image_groups: item.spec.behavior.adds_image_groups,
            oom_kills_container: item.spec.behavior.oom_kills_container(),
            termination_log: target
                .termination_message
                .as_ref()
                .map(|message| PathBuf::from(&message.path)),
            ..LaunchOptions::default()
        },
    })
}

async fn warn_of_discarded_limits(shared: &Shared, item: &ReplicaAssignment, target: &Container) {
    if let Some(warning) = cgroup_v2_warning(&target.resources)
        && blocking(Layout::detect)
            .await
            .is_ok_and(|layout| layout.has_memory_v2())
    {
        shared.outbox.warn(item.id, warning.to_string());
    }
}

/// Makes a container wait for devices that are still in use, or whose CDI spec appears late after a boot. The leader decides when to
/// give up on the latter.
async fn check_granted_devices(
    shared: &Arc<Shared>,
    item: &ReplicaAssignment,
    container: &ContainerSpec,
) -> Result<(), PrepareError> {
    if item.pod.as_ref().is_none_or(|pod| pod.devices.is_empty()) {
        return Ok(());
    }
    devices::check_released(shared, item).await?;
    let names = container.cdi_devices.to_vec();
    blocking(move || cdi::check_present(&names))
        .await
        .map_err(PrepareError::blocked)
}

/// Returns the user IDs of the replica's namespace, if that is isolated.
fn isolated_user_ids(
    shared: &Shared,
    item: &ReplicaAssignment,
    node: &NodeAssignment,
) -> Result<Option<UserIds>, Failure> {
    if !node.isolated.contains_key(&item.namespace) {
        return Ok(None);
    }
    match shared.drivers.runtime.shared_user_ids(Some(&item.namespace)) {
        Ok(ids) => Ok(Some(ids)),
        Err(error) => Err(joins::retry(format!(
            "failed to allocate the user IDs of its namespace: {error}"
        ))),
    }
}

/// Gives a container the writable layer that it had in the replica's predecessor.
async fn inherit_layer(shared: &Shared, item: &ReplicaAssignment, target: &Container) -> Result<(), Failure> {
    let predecessors = item.pod.as_ref().map_or(&[][..], |pod| &pod.predecessors);
    if predecessors.is_empty() || !item.spec.lasting_layers().any(|other| other.name == target.name) {
        return Ok(());
    }
    let id_in = |replica: &ReplicaId| item.spec.template.container_id(*replica, &target.name);
    let sources = predecessors.iter().map(id_in).collect();
    let inherited = shared.drivers.runtime.inherit_layer(id_in(&item.id), sources).await;
    if !inherited.map_err(joins::retry)? {
        let message =
            "starts without the files that its predecessor wrote outside volumes: this node does not have them";
        shared.outbox.warn(item.id, message.to_string());
    }
    Ok(())
}

/// A container's spec with its placeholders and references resolved, its image and its mounts.
struct Content {
    container: ContainerSpec,
    image: ReadyImage,
    mounts: Vec<ReadyMount>,
}

/// Prepares the image and all mounts of a container, including those that it inherits.
fn content<'a>(
    shared: &'a Arc<Shared>,
    item: &'a ReplicaAssignment,
    target: &'a Container,
    node: &'a NodeAssignment,
) -> BoxFuture<'a, Result<Content, PrepareError>> {
    // Boxed, because it calls itself for the container whose volumes are inherited.
    Box::pin(prepare_content(shared, item, target, node))
}

async fn prepare_content(
    shared: &Arc<Shared>,
    item: &ReplicaAssignment,
    target: &Container,
    node: &NodeAssignment,
) -> Result<Content, PrepareError> {
    let owner = volume_owner(item, target);
    let shared_mounts = prepare_shared(shared, item, target).await?;
    let mut container = expand(item, &target.spec, node)?;
    let sockets = take_docker_sockets(&target.spec, &mut container);
    check_host_paths(&container.mounts).await?;
    let image = shared
        .drivers
        .images
        .ensure(item.namespace.as_str(), &container)
        .await?;
    let mut names = volumes::named(Some(&item.namespace), &container);
    names.push(anonymous_prefix(item.service, item.slot));
    shared.volume_gate.wait_for(&names).await;
    check_present(shared, item, &container)?;
    project_files::prepare(shared, item, owner.id, &mut container).await?;
    project_files::require_file_sources(&mut container, &image);
    let missing = project_files::missing_sources(&container);
    container.mounts.extend(shared_mounts);
    resolve_user(&mut container, &image.config.user).map_err(PrepareError::blocked)?;
    let of_files = read_file_values(shared, item, &container).await?;
    // Fetching the image may have taken long, so the variables come from the newest assignments.
    Values::current(shared, item)
        .resolve(&mut container, &of_files)
        .map_err(PrepareError::blocked)?;
    let mut others = mount_images(&shared.drivers, item.namespace.as_str(), &container).await?;
    let csi = CsiMounts::take(shared, item, target, &mut container).await?;
    others.extend(sockets.into_iter().chain(csi.ready));
    for join in target.joins.iter() {
        if !join.kind.is_volumes() {
            continue;
        }
        let inherited = inherit(shared, (item, target), &join.source, &mut container, node).await;
        let inherited = inherited.map_err(|error| match error {
            PrepareError::Failed(failure) => joins::failure_of(join, failure).into(),
            blocked @ (PrepareError::Blocked(_) | PrepareError::Unmounted(_)) => blocked,
        });
        let mut targets = mount_targets(&container, &others);
        for mut mount in inherited? {
            let is_tmpfs = matches!(mount.source, ReadySource::Tmpfs { .. });
            if !is_tmpfs && targets.insert(PathBuf::from(&mount.target)) {
                mount.read_only |= join.kind == JoinKind::ReadOnlyVolumes;
                disable_copy(&mut mount);
                others.push(mount);
            }
        }
    }
    let mut config = Cow::Borrowed(&image.config);
    if !others.is_empty() {
        config.to_mut().volumes.retain(|path| !covers(&others, path));
    }
    let created = new_project_volumes(shared, item, &container);
    let steps = MountSteps::take(shared, item, target, &mut container.mounts);
    let mut mounts = shared
        .drivers
        .volumes
        .ensure(&owner, &container.mounts, &config)
        .await?;
    drop(config);
    for data in created {
        if let Err(failure) = volumes::label(&data, LABEL_PROJECT, &item.namespace) {
            tracing::warn!(replica = %item.id, reason = %failure.reason, "failed to label a volume");
        }
    }
    warn_of_empty_mounts(shared, item, node, &missing, &mounts);
    report_volumes(shared, item, &container);
    limit_volumes(shared, item, &container, &mounts).await;
    mounts.retain(|mount| !mount.target.starts_with(UNUSED_TARGET_PREFIX));
    mounts.extend(others);
    container.mounts.extend(csi.taken);
    Ok(Content {
        container,
        image,
        mounts: steps.apply(mounts).await?,
    })
}

/// Returns the targets that are taken, as a set, because a container can have and inherit thousands.
fn mount_targets(container: &ContainerSpec, others: &[ReadyMount]) -> BTreeSet<PathBuf> {
    let own = container.mounts.iter().map(|mount| &mount.target);
    let shipped = container.project_mounts.iter().filter_map(|mount| mount.target());
    let others = others.iter().map(|mount| &mount.target);
    let images = container.image_mounts.iter().map(|mount| &mount.target);
    own.chain(shipped)
        .chain(images)
        .chain(others)
        .map(PathBuf::from)
        .collect()
}

/// Returns the source of a mount of the Docker socket until [`open_docker_socket`] has replaced it. Nothing can exist at its path.
fn unopened_socket() -> ReadySource {
    ReadySource::Bind {
        path: PathBuf::from("/dev/null/docker.sock"),
        propagation: Propagation::Rslave,
    }
}

fn socket_mount(mount: Mount) -> ReadyMount {
    ReadyMount {
        target: mount.target,
        read_only: mount.read_only,
        source: unopened_socket(),
    }
}

/// Removes the mounts of the Docker socket from the `expanded` form of a spec, and returns what replaces them. Admission has exempted
/// them by their `stored` form, so nothing but their target and mode may have an effect.
fn take_docker_sockets(stored: &ContainerSpec, expanded: &mut ContainerSpec) -> Vec<ReadyMount> {
    let mut sockets = Vec::new();
    for (original, mount) in stored.mounts.iter().zip(std::mem::take(&mut expanded.mounts)) {
        match original.is_docker_socket() {
            true => sockets.push(socket_mount(mount)),
            false => expanded.mounts.push(mount),
        }
    }
    sockets
}

/// Gives a container a Docker socket of its own, also if it has inherited the mount.
fn open_docker_socket(
    shared: &Shared,
    item: &ReplicaAssignment,
    id: ReplicaId,
    mounts: &mut [ReadyMount],
) -> Result<(), Failure> {
    let sockets: Vec<_> = mounts
        .iter_mut()
        .filter(|mount| mount.source == unopened_socket())
        .collect();
    if sockets.is_empty() {
        return Ok(());
    }
    let opened = shared.docker_sockets.open(item, id);
    let path = opened.map_err(|error| joins::retry(format!("failed to create the Docker socket: {error}")))?;
    for mount in sockets {
        mount.source = ReadySource::Bind {
            path: path.clone(),
            propagation: Propagation::Rslave,
        };
    }
    Ok(())
}

/// Returns the data directories of the named volumes that a container is about to create for its project.
fn new_project_volumes(shared: &Shared, item: &ReplicaAssignment, container: &ContainerSpec) -> Vec<PathBuf> {
    let mut names = volumes::named(Some(&item.namespace), container);
    names.retain(|name| !item.spec.behavior.claimed_volumes() && !item.spec.external_volumes.contains(name));
    let paths = names.iter().map(|name| shared.disk.volume_data(name));
    paths.filter(|data| !data.exists()).collect()
}

/// Sets or removes the size limits of a container's named volumes. The replica also starts if that fails.
async fn limit_volumes(shared: &Shared, item: &ReplicaAssignment, container: &ContainerSpec, mounts: &[ReadyMount]) {
    for name in volumes::named(Some(&item.namespace), container) {
        let size = item
            .spec
            .volume_policy(&item.namespace, &name)
            .and_then(|policy| policy.size);
        let mount = mounts
            .iter()
            .find(|mount| volumes::name_of(mount).as_ref() == Some(&name));
        let reason = match mount.map(|mount| &mount.source) {
            Some(ReadySource::Volume { path, .. }) => {
                let data = path.clone();
                let service = format!("{}/{}", item.namespace, item.service_name);
                let apply = move || volumes::quota::apply(&data, &service, size.map(|size| size.0));
                let Err(error) = blocking(apply).await else {
                    continue;
                };
                error.to_string()
            }
            _ if size.is_none() => continue,
            _ => "it has driver options".to_string(),
        };
        let message = match size {
            Some(size) => format!("the size of volume {name}, {size}, is reserved but not enforced: {reason}"),
            None => format!("volume {name} keeps its size limit: {reason}"),
        };
        tracing::warn!(replica = %item.id, "{message}");
        shared.outbox.warn(item.id, message);
    }
}

fn covers(mounts: &[ReadyMount], target: &str) -> bool {
    mounts.iter().any(|mount| Path::new(&mount.target) == Path::new(target))
}

fn disable_copy(mount: &mut ReadyMount) {
    if let ReadySource::Volume { no_copy, .. } = &mut mount.source {
        *no_copy = true;
    }
}

fn volume_owner(item: &ReplicaAssignment, container: &Container) -> VolumeOwner {
    let id = item.spec.template.container_id(item.id, &container.name);
    let suffix = if id == item.id {
        String::new()
    } else {
        container.name.to_string()
    };
    VolumeOwner {
        id,
        namespace: Some(item.namespace.clone()),
        service: format!("{}/{}", item.namespace, item.service_name),
        slot: item
            .spec
            .keeps_anonymous_volumes()
            .then(|| (anonymous_prefix(item.service, item.slot), suffix)),
        external: item.spec.external_volumes.to_vec(),
    }
}

/// Servers verify the signatures of digests, so a rule forbids resolving a name on the node.
fn require_digests(node: &NodeAssignment, namespace: &Name, container: &ContainerSpec) -> Result<(), PrepareError> {
    let mut enforced = node.signature_rules.iter().filter(|rule| !rule.only_warns);
    if let Some(rule) = enforced.find(|rule| rule.applies_in(Some(namespace)))
        && let Some((image, _)) = container.images().find(|(_, digest)| digest.is_none())
    {
        let reason = format!("image {image} has no digest to verify for signature rule {}", rule.name);
        return Err(PrepareError::Blocked(reason));
    }
    Ok(())
}

/// Returns the mounts that `target` inherits from `source`, and adds the configs and secrets that it inherits to `spec`.
async fn inherit(
    shared: &Arc<Shared>,
    (item, target): (&ReplicaAssignment, &Container),
    source: &JoinSource,
    spec: &mut ContainerSpec,
    node: &NodeAssignment,
) -> Result<Vec<ReadyMount>, PrepareError> {
    let volumes = &shared.drivers.volumes;
    let missing = |name: &Name| Failure {
        reason: format!("it has no container '{name}'"),
        retryable: false,
    };
    match source {
        JoinSource::Container(name) => {
            let template = &item.spec.template;
            let other = content(
                shared,
                item,
                template.get(name.as_str()).ok_or_else(|| missing(name))?,
                node,
            )
            .await?;
            let first = template
                .init_containers
                .iter()
                .find(|init_container| init_container.has_volumes_of(name));
            if first.is_some_and(|first| first.name == target.name) {
                populate_volumes(shared, &item.namespace, &other).await?;
            }
            for (own, inherited) in [
                (&mut spec.configs, other.container.configs),
                (&mut spec.secrets, other.container.secrets),
            ] {
                for mount in inherited {
                    if own.iter().all(|existing| existing.target != mount.target) {
                        own.push(mount);
                    }
                }
            }
            Ok(other.mounts)
        }
        JoinSource::Service { service, container } => {
            let item = joins::first_replica(shared, &item.namespace, service).await?.item;
            let other = item
                .spec
                .template
                .get(container.as_str())
                .ok_or_else(|| missing(container))?;
            let mut spec = expand(&item, &other.spec, node)?;
            let mut config = shared
                .drivers
                .images
                .ensure(item.namespace.as_str(), &spec)
                .await?
                .config;
            let is_shared = |path: &str| {
                other
                    .shared_mounts
                    .iter()
                    .any(|mount| Path::new(&mount.target) == Path::new(path))
            };
            config.volumes.retain(|path| !spec.mounts_at(path) && !is_shared(path));
            spec.mounts.retain(|mount| {
                matches!(
                    mount.kind,
                    MountKind::Volume {
                        name: None,
                        node_name: None,
                        device: None,
                        ..
                    }
                )
            });
            let owner = volume_owner(&item, other);
            shared
                .volume_gate
                .wait_for(&[anonymous_prefix(item.service, item.slot)])
                .await;
            let mut mounts = volumes.ensure(&owner, &spec.mounts, &config).await?;
            if owner.slot.is_some() {
                return Ok(mounts);
            }
            // Those of a job are deleted with its replica, unless they have a name.
            for mount in &mut mounts {
                let named = volumes.share(owner.id, mount.target.clone()).await;
                named.map_err(joins::retry)?;
                if let ReadySource::Volume { path, .. } = &mut mount.source {
                    *path = path.canonicalize().map_err(joins::retry)?;
                }
            }
            Ok(mounts)
        }
        JoinSource::Standalone(name) => {
            let engine = joins::standalone(shared)?;
            let inherited = engine.shared_mounts(name, &spec.mounts).await;
            let inherited = inherited.map_err(joins::standalone_failure)?.into_iter();
            // The replica gets the socket of a service, never the node's engine.
            let (sockets, mounts): (Vec<Mount>, Vec<Mount>) = inherited.partition(Mount::is_docker_socket);
            let owner = VolumeOwner {
                namespace: None,
                ..volume_owner(item, target)
            };
            let mut config = shared
                .drivers
                .images
                .ensure(item.namespace.as_str(), spec)
                .await?
                .config;
            config.volumes.clear();
            let mut mounts = volumes.ensure(&owner, &mounts, &config).await?;
            mounts.extend(sockets.into_iter().map(socket_mount));
            Ok(mounts)
        }
    }
}

/// Fills the empty volumes of a container from its image, as its first start would, for an init container that runs before.
async fn populate_volumes(shared: &Shared, namespace: &Name, content: &Content) -> Result<(), Failure> {
    let fillable = content.mounts.iter().filter_map(|mount| match &mount.source {
        ReadySource::Volume { path, no_copy, .. } => (!no_copy).then(|| (mount.target.clone(), path.clone())),
        ReadySource::Bind { .. } | ReadySource::Tmpfs { .. } => None,
    });
    let fillable: Vec<_> = fillable.collect();
    if fillable.is_empty() {
        return Ok(());
    }
    let image = shared
        .drivers
        .volumes
        .mount_image(content.image.layers.clone(), None)
        .await?;
    let helpers = shared.drivers.images.helpers(namespace);
    blocking_in_turn("populate", namespace.as_str(), move || match &image {
        ReadySource::Volume { path: root, .. } => fillable
            .iter()
            .try_for_each(|(target, volume)| volumes::image::populate(&helpers, root, target, volume)),
        ReadySource::Bind { .. } | ReadySource::Tmpfs { .. } => Ok(()),
    })
    .await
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
    let volumes = volumes::named(Some(&item.namespace), container);
    let now = shared.clock.wall();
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
    let own = || item.spec.template.identity.host_name(item.id, item.slot);
    of_node.or_else(own).unwrap_or_else(|| item.id.to_string())
}

/// Returns the domain of a replica that has a subdomain.
fn domain(item: &ReplicaAssignment) -> Option<String> {
    let subdomain = item.spec.template.identity.subdomain.as_ref()?;
    Some(format!("{subdomain}.{}.svc.{CLUSTER_DOMAIN}", item.namespace))
}

fn qualified_hostname(item: &ReplicaAssignment, hostname: String) -> String {
    let is_qualified = item.spec.template.identity.is_hostname_qualified && !item.spec.host_network;
    match domain(item).filter(|_| is_qualified) {
        Some(domain) => format!("{hostname}.{domain}"),
        None => hostname,
    }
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
    attached.map(LaunchNetwork::Path).map_err(|error| Failure {
        reason: format!("failed to set up the network: {error}"),
        retryable: true,
    })
}

fn host_files(
    item: &ReplicaAssignment,
    container: &ContainerSpec,
    node: &NodeAssignment,
    hostname: &str,
) -> Vec<HostFile> {
    // The subdomain appears only in `/etc/hosts`, where `hostname -f` finds it. A container's own host name is complete.
    let mut container = Cow::Borrowed(container);
    if let Some(domain) = domain(item).filter(|_| container.hostname.is_none()) {
        container.to_mut().domainname = Some(domain);
    }
    let container = &*container;
    let host_info = HostInfo {
        hostname,
        address: (!item.spec.networks.is_empty()).then(|| item.own_address()),
        gateway: node.subnet.address(1).unwrap_or_else(|| node.subnet.base()),
    };
    let resolv_conf = resolv_conf(item, container, host_info.gateway).to_string();
    let of_node = item
        .spec
        .host_network
        .then(|| std::fs::read_to_string("/etc/hosts").unwrap_or_default());
    match of_node {
        hosts if item.spec.behavior.managed_hosts_file() => {
            files::managed_resolution(container, host_info, hosts.as_deref(), resolv_conf)
        }
        Some(hosts) => files::resolution_of_node(container, hostname, &hosts, resolv_conf),
        None => files::resolution(container, host_info, resolv_conf),
    }
}

fn resolv_conf(item: &ReplicaAssignment, container: &ContainerSpec, gateway: Ipv4Addr) -> ResolvConf {
    let node = ResolvConf::of_node();
    let is_attached = !item.spec.host_network && !item.spec.networks.is_empty();
    match container.dns_policy {
        DnsPolicy::Inherit if is_attached => node.on_cluster_network(container, gateway),
        _ if is_attached => node
            .behind_gateway(gateway)
            .by_policy(container, &item.namespace, gateway),
        _ => node.by_policy(container, &item.namespace, gateway),
    }
}
