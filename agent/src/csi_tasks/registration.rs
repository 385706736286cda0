//! Finds drivers by their sockets in `plugins_registry`.
//!
//! **Invariant:** a driver is registered for as long as its socket exists, also while it or the agent restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use gantry_model::csi::CsiNodeDriver;
use gantry_proto::csi;
use gantry_proto::plugin_registration::registration_client::RegistrationClient;
use gantry_proto::plugin_registration::{Empty, PluginInfo, RegistrationStatus};
use gantry_rpc::task;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::csi::plugin::{CALL_TIMEOUT, Plugin, connect, describe, request, within};
use crate::csi::state::State;
use crate::csi::volume::{RETRY_DELAY_MAX, RETRY_DELAY_MIN};
use crate::csi::{journal, paths};
use crate::host::blocking;
use crate::node::context::Shared;

/// The interval of the scans while the directory cannot be watched, as when the machine has run out of inotify instances.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The longest name of a driver in the specification.
const NAME_BYTES_MAX: usize = 63;

/// A socket file. Its successor may get the same inode, so the time distinguishes them.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Socket {
    path: PathBuf,
    modified: (i64, i64),
}

/// Follows the directory, and saves the drivers for the next agent.
pub(super) async fn run(shared: Arc<Shared>) {
    tokio::join!(follow_sockets(&shared), save_plugins(&shared));
}

async fn follow_sockets(shared: &Arc<Shared>) {
    let dir = shared.kubelet_dirs.plugins_registry();
    let mut tasks: BTreeMap<Socket, AbortOnDropHandle<()>> = BTreeMap::new();
    loop {
        let events = watch(&dir);
        let listed = dir.clone();
        let sockets = blocking(move || list(&listed)).await;
        tasks.retain(|socket, _| sockets.contains(socket));
        shared.csi.state.send_modify(|state| {
            state
                .plugins
                .retain(|path, _| sockets.iter().any(|socket| socket.path == *path));
        });
        for socket in sockets {
            tasks.entry(socket).or_insert_with_key(|socket| {
                AbortOnDropHandle::new(task::spawn(serve(Arc::clone(shared), socket.path.clone())))
            });
        }
        match &events {
            Ok(events) => drop(events.readable().await),
            Err(_) => tokio::time::sleep(SCAN_INTERVAL).await,
        }
    }
}

/// Returns a descriptor that becomes readable at the next change of the directory.
#[expect(deprecated, reason = "sound for an owned descriptor; the replacement is unsafe")]
fn watch(dir: &Path) -> io::Result<AsyncFd<OwnedFd>> {
    let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    let changes = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVED_FROM | WatchFlags::MOVED_TO;
    inotify::add_watch(&events, dir, changes)?;
    AsyncFd::with_interest(events, Interest::READABLE)
}

fn list(dir: &Path) -> BTreeSet<Socket> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let visible = entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let sockets = visible.filter_map(|entry| {
        let status = fs::metadata(entry.path()).ok()?;
        status.file_type().is_socket().then(|| Socket {
            path: entry.path(),
            modified: (status.mtime(), status.mtime_nsec()),
        })
    });
    sockets.collect()
}

async fn save_plugins(shared: &Shared) {
    let mut saved = BTreeMap::new();
    loop {
        shared.csi.until(|state| state.plugins != saved).await;
        let plugins = shared.csi.state.borrow().plugins.clone();
        let dir = shared.csi.state.borrow().journal_dir.clone();
        saved = plugins.clone();
        if let Err(error) = blocking(move || journal::save(&dir, journal::DRIVERS_FILE, &plugins)).await {
            tracing::warn!(%error, "failed to save the CSI drivers");
        }
    }
}

/// Registers the driver behind a socket, and passes each decision of the leader on to it.
async fn serve(shared: Arc<Shared>, socket: PathBuf) {
    let plugin = identify_eventually(&socket).await;
    let name = plugin.name.clone();
    tracing::info!(driver = %name, "CSI driver registered");
    shared
        .csi
        .state
        .send_modify(|state| state.register(socket.clone(), plugin));
    let mut sent: Option<RegistrationStatus> = None;
    loop {
        shared
            .csi
            .until(|state| decision(state, &name).is_some_and(|status| Some(status) != sent))
            .await;
        sent = decision(&shared.csi.state.borrow(), &name);
        if let Some(status) = sent.clone()
            && let Err(error) = within(CALL_TIMEOUT, notify(&socket, status)).await
        {
            tracing::warn!(driver = %name, error = %describe(&error), "NotifyRegistrationStatus failed");
        }
    }
}

fn decision(state: &State, driver: &str) -> Option<RegistrationStatus> {
    let refusal = state.assignment.refused_drivers.get(driver);
    let is_decided = refusal.is_some() || state.assignment.drivers.contains_key(driver);
    (state.is_current && is_decided).then(|| RegistrationStatus {
        plugin_registered: refusal.is_none(),
        error: refusal.cloned().unwrap_or_default(),
    })
}

async fn notify(socket: &Path, status: RegistrationStatus) -> Result<(), Status> {
    let mut client = RegistrationClient::new(connect(socket).await?);
    client.notify_registration_status(request(status)).await?;
    Ok(())
}

async fn identify_eventually(socket: &Path) -> Plugin {
    let mut delay = RETRY_DELAY_MIN;
    let mut logged = String::new();
    loop {
        let error = match within(CALL_TIMEOUT, identify(socket)).await {
            Ok(plugin) => return plugin,
            Err(status) => describe(&status),
        };
        // A socket exists a moment before its owner listens.
        if delay > RETRY_DELAY_MIN && error != logged {
            tracing::warn!(socket = %socket.display(), %error, "failed to register a plugin");
            logged = error;
        }
        tokio::time::sleep(delay.to_std()).await;
        delay = delay.doubled(1).min(RETRY_DELAY_MAX);
    }
}

/// The registrar is sent any failure, so that its log shows it.
async fn identify(socket: &Path) -> Result<Plugin, Status> {
    let mut client = RegistrationClient::new(connect(socket).await?);
    let info = client.get_info(request(Empty {})).await?.into_inner();
    let identified = query_driver(socket, info).await;
    if let Err(status) = &identified {
        let status = RegistrationStatus {
            plugin_registered: false,
            error: describe(status),
        };
        // The usual registrar exits instead of responding.
        drop(notify(socket, status).await);
    }
    identified
}

async fn query_driver(socket: &Path, info: PluginInfo) -> Result<Plugin, Status> {
    check(&info)?;
    let mut plugin = Plugin {
        name: info.name,
        endpoint: match info.endpoint.trim_start_matches("unix://") {
            "" => socket.to_path_buf(),
            path => PathBuf::from(path),
        },
        ..Plugin::default()
    };
    let mut client = plugin.client().await?;
    let node = client.node_get_info(request(csi::Empty {})).await?.into_inner();
    let offered = client.node_get_capabilities(request(csi::Empty {})).await?.into_inner();
    plugin.info = CsiNodeDriver {
        node_id: node.node_id,
        topology: node.accessible_topology.unwrap_or_default().segments,
        volumes_max: u32::try_from(node.max_volumes_per_node).ok().filter(|limit| *limit > 0),
    };
    plugin.capabilities = offered
        .capabilities
        .into_iter()
        .filter_map(|offer| Some(offer.rpc?.value))
        .collect();
    Ok(plugin)
}

fn check(info: &PluginInfo) -> Result<(), Status> {
    let mut versions = info.supported_versions.iter();
    if info.kind != "CSIPlugin" || !versions.any(|version| version.trim_start_matches('v').starts_with("1.")) {
        return Err(Status::unimplemented(format!(
            "unsupported plugin {} {:?}: expected a CSIPlugin of version 1",
            info.kind, info.supported_versions
        )));
    }
    if !paths::is_file_name(&info.name) || info.name.len() > NAME_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "invalid driver name {:?}: expected a domain name of at most {NAME_BYTES_MAX} characters",
            info.name
        )));
    }
    Ok(())
}
