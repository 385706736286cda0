//! Starts a container from its record: prepares the image, volumes, network and files concurrently, then calls the
//! runtime.

use std::borrow::Cow;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use gantry_model::container::NetworkMode;
use gantry_model::spec::{NamespaceMode, PortSpec};
use gantry_model::{ApiError, ErrorCode};
use gantry_runtime::{HostFile, LaunchOptions, NamespacePeers};
use gantry_sys::path::Resolve;
use tokio::sync::Mutex;

use super::context::EngineContext;
use super::networks::{self, Attachment};
use super::record::{Addresses, Record};
use crate::container::attach::{AttachRequest, launch_attached};
use crate::container::files;
use crate::container::image_mounts::mount_images;
use crate::drivers::dns::DNS_PORT;
use crate::drivers::{
    LaunchFailure, LaunchNetwork, LaunchSpec, ReadyImage, ReadyMount, StartedContainer, VolumeOwner, volumes,
};
use crate::host::blocking;

/// Maximum size of a name resolution file copied from another container.
const RESOLUTION_BYTES_MAX: u64 = 1 << 20;

/// A successfully started container.
#[derive(Debug)]
pub(super) struct Launched {
    pub(super) running: StartedContainer,
    pub(super) addresses: Addresses,
    pub(super) ports: Vec<PortSpec>,
    /// Reused for the next start.
    pub(super) image: ReadyImage,
}

/// A start that has failed.
#[derive(Debug)]
pub(super) struct StartError {
    pub(super) failure: LaunchFailure,
    /// Whether one of the container's networks does not exist.
    pub(super) lacks_network: bool,
}

impl From<LaunchFailure> for StartError {
    fn from(failure: LaunchFailure) -> Self {
        let lacks_network = false;
        Self { failure, lacks_network }
    }
}

/// The network that was set up for a container.
struct NetworkSetup {
    network: LaunchNetwork,
    /// Set if the container has its own network attachment.
    attachment: Option<Attachment>,
    ports: Vec<PortSpec>,
    hostname: String,
}

/// Starts the container of a record. On failure, network resources remain until [`networks::release`] frees them.
pub(super) async fn launch(
    context: &EngineContext,
    mut record: Record,
    ready: Option<ReadyImage>,
    clients: Vec<AttachRequest>,
    dir_lock: &Mutex<()>,
) -> Result<Launched, StartError> {
    let store = context.store.clone();
    let saved = record.clone();
    let save = async move {
        let _guard = dir_lock.lock().await;
        let saved = blocking(move || store.save_starting(&saved)).await;
        saved.map_err(engine_failure)
    };
    super::links::apply(context, &mut record).map_err(engine_failure)?;
    let content = content(context, &record, ready);
    // Await all of them even if one fails: a half-finished operation could not be cleaned up.
    let (content, attachment, saved) = tokio::join!(content, network(context, &record), save);
    let (image, mut mounts) = content?;
    let attachment = attachment?;
    let () = saved?;
    let opened = context.docker.open(record.id, &mut mounts);
    opened.map_err(|error| LaunchFailure::not_run(format!("failed to create the Docker socket: {error}")))?;
    let options = options(context, &record).map_err(engine_failure)?;
    let launch = LaunchSpec {
        id: record.id,
        name: record.object(),
        namespace: None,
        container: record.spec.container.clone(),
        resources: record.spec.resources.clone(),
        image: image.clone(),
        hostname: attachment.hostname.clone(),
        network: attachment.network.clone(),
        mounts,
        host_files: injected_files(context, &record, &attachment),
        data_files: Vec::new(),
        sandbox: None,
        options,
    };
    let runtime = context.runtime.as_ref();
    let attempt = record.lifecycle.attempt();
    let running = launch_attached(clients, runtime, launch, attempt).await?;
    Ok(Launched {
        running,
        addresses: attachment
            .attachment
            .map(|attachment| attachment.addresses)
            .unwrap_or_default(),
        ports: attachment.ports,
        image,
    })
}

/// Returns a launch spec that is sufficient to assemble the rootfs of a container that has never started. Shared
/// namespaces and the network are omitted because they do not affect its files.
pub(super) async fn rootfs_spec(context: &EngineContext, mut record: Record) -> Result<LaunchSpec, ApiError> {
    let container = &mut record.spec.container;
    for mode in [
        &mut *container.pid,
        &mut *container.ipc,
        &mut *container.uts,
        &mut *container.cgroup,
    ] {
        if let NamespaceMode::Container(_) = mode {
            *mode = NamespaceMode::Private;
        }
    }
    let (image, mounts) = content(context, &record, None)
        .await
        .map_err(|failure| ApiError::conflict(record.object(), failure.reason))?;
    Ok(LaunchSpec {
        id: record.id,
        name: record.object(),
        namespace: None,
        container: record.spec.container,
        resources: record.spec.resources,
        image,
        hostname: record.id.to_string(),
        network: LaunchNetwork::Empty,
        mounts,
        host_files: Vec::new(),
        data_files: Vec::new(),
        sandbox: None,
        options: LaunchOptions::default(),
    })
}

fn engine_failure(error: ApiError) -> LaunchFailure {
    LaunchFailure::not_run(match error.hint.as_str() {
        "" => error.reason,
        hint => format!("{} ({hint})", error.reason),
    })
}

async fn content(
    context: &EngineContext,
    record: &Record,
    ready: Option<ReadyImage>,
) -> Result<(ReadyImage, Vec<ReadyMount>), LaunchFailure> {
    let container = &record.spec.container;
    let image = match ready {
        Some(image) => image,
        None => context.shared.drivers.images.ensure("", container).await?,
    };
    let owner = VolumeOwner {
        id: record.id,
        namespace: None,
        service: String::new(),
        slot: None,
        external: Vec::new(),
    };
    let mounts = context.docker.redirect(container.mounts.clone());
    let of_images = mount_images(&context.shared.drivers, "", container).await?;
    let mut config = Cow::Borrowed(&image.config);
    for mount in &of_images {
        let is_covered = |path: &str| Path::new(path) == Path::new(&mount.target);
        config.to_mut().volumes.retain(|path| !is_covered(path));
    }
    let mut mounts = context.shared.drivers.volumes.ensure(&owner, &mounts, &config).await?;
    drop(config);
    mounts.extend(of_images);
    report_volumes(context, record);
    Ok((image, mounts))
}

/// Reports new volumes to the cluster, since a manifest may refer to them as external.
fn report_volumes(context: &EngineContext, record: &Record) {
    let shared = &context.shared;
    let names = volumes::named(None, &record.spec.container);
    let now = shared.clock.now();
    shared.dynamic_info.send_if_modified(|dynamic_info| {
        let known = dynamic_info.volumes.len();
        for name in names {
            dynamic_info.volumes.entry(name).or_insert(now);
        }
        dynamic_info.volumes.len() > known
    });
}

async fn network(context: &EngineContext, record: &Record) -> Result<NetworkSetup, StartError> {
    let own_name = record.spec.container.hostname.clone();
    let on_no_network = |network, hostname| NetworkSetup {
        network,
        attachment: None,
        ports: Vec::new(),
        hostname,
    };
    match &record.spec.network {
        NetworkMode::Host => {
            let hostname = own_name.unwrap_or_else(|| context.host_name.clone());
            Ok(on_no_network(LaunchNetwork::Host, hostname))
        }
        NetworkMode::Container(other) => {
            let (path, hostname) = context.network_of(other).map_err(engine_failure)?;
            let network = path.map_or(LaunchNetwork::Host, LaunchNetwork::Path);
            Ok(on_no_network(network, hostname))
        }
        NetworkMode::Own(_) => {
            let hostname = record.spec.hostname(record.id);
            let own = match record.spec.ports.iter().any(|port| port.published == Some(DNS_PORT)) {
                true => networks::dns_addresses(context).await,
                false => Vec::new(),
            };
            let ports = match networks::are_internal(context, record.spec.network.memberships().iter()) {
                true => Vec::new(),
                false => context.claim_ports(record, &own).map_err(engine_failure)?,
            };
            let attachment = networks::attach(context, record, &ports).await;
            let attachment = attachment.map_err(|error| StartError {
                lacks_network: error.code == ErrorCode::NotFound,
                failure: LaunchFailure::not_run(error.to_string()),
            })?;
            let path = attachment
                .as_ref()
                .map(|attachment| LaunchNetwork::Path(attachment.namespace.clone()));
            Ok(NetworkSetup {
                network: path.unwrap_or(LaunchNetwork::Empty),
                attachment,
                ports,
                hostname,
            })
        }
    }
}

/// Reads the current name resolution files of the container whose network is shared. Symlinks cannot escape that
/// container's root.
pub(super) fn files_of_peer(context: &EngineContext, other: &str) -> Option<Vec<HostFile>> {
    let pid = context.process_of(other).ok()?;
    let root = File::open(format!("/proc/{pid}/root")).ok()?;
    let read = |target: &str| {
        // The container may have put a device of the node there, or a symlink to a file in /proc, whose size is 0 and which may block.
        let file = File::from(Resolve::InRoot.open_regular(&root, Path::new(target)).ok()?);
        let length = file.metadata().ok()?.len().min(RESOLUTION_BYTES_MAX);
        let mut content = String::new();
        let limited = file.take(length).read_to_string(&mut content);
        limited.ok().map(|_| files::file(target, content))
    };
    ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"]
        .map(read)
        .into_iter()
        .collect()
}

fn injected_files(context: &EngineContext, record: &Record, setup: &NetworkSetup) -> Vec<HostFile> {
    let container = &record.spec.container;
    let hostname = setup.hostname.as_str();
    let attachment = setup.attachment.as_ref();
    match &record.spec.network {
        NetworkMode::Host => {
            let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
            files::resolution_of_node(container, hostname, &hosts, networks::resolver_of(record, None))
        }
        NetworkMode::Container(other) if let Some(files) = files_of_peer(context, other) => files,
        NetworkMode::Own(_) | NetworkMode::Container(_) => {
            let resolver = networks::resolver_of(record, attachment);
            files::resolution(container, networks::host_info(record, hostname, attachment), resolver)
        }
    }
}

fn options(context: &EngineContext, record: &Record) -> Result<LaunchOptions, ApiError> {
    let container = &record.spec.container;
    let peer = |mode: &NamespaceMode| match mode {
        NamespaceMode::Container(other) => context.process_of(other).map(Some),
        NamespaceMode::Private | NamespaceMode::Shareable | NamespaceMode::Host | NamespaceMode::None => Ok(None),
    };
    Ok(LaunchOptions {
        peers: NamespacePeers {
            pid: peer(&container.pid)?,
            ipc: peer(&container.ipc)?,
            uts: peer(&container.uts)?,
            cgroup: peer(&container.cgroup)?,
        },
        console_size: Some((record.spec.terminal_rows, record.spec.terminal_columns))
            .filter(|size| container.tty && *size != (0, 0)),
        ..LaunchOptions::default()
    })
}
