//! State shared by the container actors: the drivers, and the name and port allocations.
//!
//! **Invariant:** the table lock is held only briefly, and never across an await.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_docker::filter::has_id;
use gantry_env::Env;
use gantry_model::container::NetworkMode;
use gantry_model::net::Ipv4Net;
use gantry_model::spec::{Mount, MountKind, PortSpec, Protocol};
use gantry_model::{ApiError, Cause, ReplicaId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::command::{Command, removed_error};
use super::docker_mounts::DockerMounts;
use super::journal::Journal;
use super::names;
use super::ports::{PortAllocator, cluster_owner};
use super::record::Record;
use super::relay::Relays;
use super::store::RecordStore;
use crate::container::attach::AttachRequest;
use crate::data_dir::Record as ReplicaRecord;
use crate::drivers::dns::DNS_PORT;
use crate::drivers::{Bridge, Runtime};
use crate::node::context::Shared;

/// Dependencies shared by the engine and its actors.
pub(crate) struct EngineContext {
    pub(crate) shared: Arc<Shared>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) bridge: Arc<dyn Bridge>,
    pub(crate) store: RecordStore,
    pub(crate) docker: DockerMounts,
    pub(crate) env: Arc<dyn Env>,
    /// The node's name in the cluster.
    pub(crate) node: String,
    /// The host's hostname.
    pub(crate) host_name: String,
    /// The node's event log.
    pub(crate) journal: Journal,
    pub(super) relays: Relays,
    /// Held while a local network is created or removed.
    pub(super) network_changes: tokio::sync::Mutex<()>,
    /// The gateway of the bridge network, once it has been looked up.
    pub(super) bridge_gateway: tokio::sync::OnceCell<gantry_netplan::Gateway>,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    containers: BTreeMap<ReplicaId, ContainerHandle>,
    names: BTreeMap<String, ReplicaId>,
    ports: PortAllocator,
}

/// A handle to a container's actor.
#[derive(Clone)]
pub(crate) struct ContainerHandle {
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) view: watch::Receiver<ContainerView>,
    /// Cancelled once a client has asked for the removal or waits for it.
    pub(super) removal_wanted: CancellationToken,
}

impl ContainerHandle {
    /// Returns the container's current record.
    pub(crate) fn record(&self) -> Arc<Record> {
        Arc::clone(&self.view.borrow().record)
    }

    /// Attaches a client to the current run, or else to the next one. Returns the number of exits before that run.
    pub(crate) async fn attach(&self, client: AttachRequest) -> Result<u64, ApiError> {
        let (exits, registered) = oneshot::channel();
        // If the actor has exited, this drops `exits`.
        drop(self.commands.send(Command::Attach { client, exits }).await);
        registered.await.map_err(|_| removed_error(self.record().id))
    }
}

/// A snapshot of a container's state.
#[derive(Debug, Clone)]
pub(crate) struct ContainerView {
    pub(crate) record: Arc<Record>,
    /// Whether the container has been removed.
    pub(crate) is_removed: bool,
    /// Whether it has exited, but still has its ports and networks.
    pub(crate) is_releasing: bool,
    /// Whether the latest change was a removal that failed. The state has the reason.
    pub(crate) has_failed_removal: bool,
}

/// The drivers for standalone containers.
pub(crate) struct EngineDrivers {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) bridge: Arc<dyn Bridge>,
    pub(crate) store: RecordStore,
    pub(crate) docker: DockerMounts,
}

impl EngineContext {
    pub(super) fn new(
        shared: Arc<Shared>,
        drivers: EngineDrivers,
        env: Arc<dyn Env>,
        node: String,
        host_name: String,
    ) -> Self {
        Self {
            shared,
            runtime: drivers.runtime,
            bridge: drivers.bridge,
            store: drivers.store,
            docker: drivers.docker,
            journal: Journal::new(node.clone(), Arc::clone(&env)),
            env,
            node,
            host_name,
            relays: Relays::default(),
            network_changes: tokio::sync::Mutex::default(),
            bridge_gateway: tokio::sync::OnceCell::new(),
            table: Mutex::default(),
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves the requested name, or a generated one.
    pub(super) fn reserve_name(&self, id: ReplicaId, wanted: Option<&str>) -> Result<String, ApiError> {
        let mut table = self.table();
        let name = match wanted {
            Some(name) => {
                check_name(name)?;
                name.to_string()
            }
            None => names::generate(self.env.random_u64(), |name| table.names.contains_key(name)),
        };
        match table.names.get(&name) {
            Some(owner) if *owner != id => {
                let reason = format!("the name is already in use by container {owner}");
                Err(ApiError::conflict(format!("container {name}"), reason)
                    .caused_by(Cause::Taken)
                    .hint(format!("remove it with `gantry rm {name}`, or use another name")))
            }
            Some(_) | None => {
                table.names.insert(name.clone(), id);
                Ok(name)
            }
        }
    }

    /// Releases the container's name.
    pub(super) fn release_name(&self, id: ReplicaId, name: &str) {
        let mut table = self.table();
        if table.names.get(name) == Some(&id) {
            table.names.remove(name);
        }
    }

    pub(super) fn register(&self, id: ReplicaId, entry: ContainerHandle) {
        self.table().containers.insert(id, entry);
    }

    pub(super) fn unregister(&self, id: ReplicaId) {
        let mut table = self.table();
        table.containers.remove(&id);
        table.names.retain(|_, owner| *owner != id);
        table.ports.release(id);
    }

    /// Returns all containers, sorted by ID.
    pub(super) fn entries(&self) -> Vec<ContainerHandle> {
        self.table().containers.values().cloned().collect()
    }

    /// Returns whether a container other than `except` mounts the named volume.
    pub(super) fn is_mounted(&self, volume: &str, except: ReplicaId) -> bool {
        let is_match =
            |mount: &Mount| matches!(&mount.kind, MountKind::Volume { node_name: Some(name), .. } if name == volume);
        self.entries().iter().any(|entry| {
            let record = entry.record();
            record.id != except && record.spec.container.mounts.iter().any(is_match)
        })
    }

    /// Returns the IDs of all containers.
    pub(super) fn ids(&self) -> Vec<ReplicaId> {
        self.table().containers.keys().copied().collect()
    }

    /// Finds a container by name, ID or ID prefix.
    pub(super) fn find(&self, text: &str) -> Result<Option<(ReplicaId, ContainerHandle)>, ApiError> {
        let table = self.table();
        let plain = text.strip_prefix('/').unwrap_or(text);
        let entry = |id: ReplicaId| table.containers.get(&id).map(|entry| (id, entry.clone()));
        if let Some(id) = table.names.get(plain) {
            return Ok(entry(*id));
        }
        if let Some(found) = plain
            .parse()
            .ok()
            .or_else(|| ReplicaId::from_hex(plain))
            .and_then(entry)
        {
            return Ok(Some(found));
        }
        if plain.is_empty() {
            return Ok(None);
        }
        // A container that removes itself has released its name, but is still listed.
        if let Some((id, _)) = table.containers.iter().find(|(_, entry)| entry.record().name == plain) {
            return Ok(entry(*id));
        }
        let all = table.containers.iter();
        let mut matching = all.filter(|(id, entry)| has_id(**id, &entry.record().spec, plain));
        match (matching.next(), matching.next()) {
            (Some((id, _)), None) => Ok(entry(*id)),
            (None, _) => Ok(None),
            (Some(_), Some(_)) => {
                let reason = "the ID prefix matches multiple containers";
                Err(ApiError::invalid(format!("container {text}"), reason).hint("use a longer prefix"))
            }
        }
    }

    /// Allocates the host ports that a container publishes. `own` lists the addresses on which the agent serves DNS.
    pub(super) fn claim_ports(&self, record: &Record, own: &[IpAddr]) -> Result<Vec<PortSpec>, ApiError> {
        let services = self.shared.cluster_view.load();
        let external_owner = |protocol: Protocol, number: u16, host_ip| {
            cluster_owner(services.services.values().map(Arc::as_ref), protocol, number, host_ip)
                .map(|owner| format!("is already taken by {owner}"))
                .or_else(|| host_conflict(protocol, number, host_ip, own))
        };
        self.table()
            .ports
            .claim(record.id, &record.name, &record.spec.ports, &external_owner)
    }

    pub(super) fn release_ports(&self, id: ReplicaId) {
        self.table().ports.release(id);
    }

    pub(super) fn adopt_ports(&self, record: &Record) {
        self.table().ports.adopt(record.id, &record.name, &record.ports);
    }

    /// Returns the cluster's address pools, which standalone containers must avoid.
    pub(crate) fn cluster_pools(&self) -> Vec<Ipv4Net> {
        let cluster_view = self.shared.cluster_view.load();
        let node = cluster_view.node.as_ref();
        node.map(|node| node.pools()).unwrap_or_default()
    }

    /// Returns the PID of the init process of a running container or replica.
    pub(super) fn process_of(&self, text: &str) -> Result<u32, ApiError> {
        let pid = match self.find(text)? {
            Some((_, entry)) => entry.record().lifecycle.state.pid,
            None => self
                .replica(text)?
                .machine
                .observed()
                .pid
                .map(std::num::NonZeroU32::get),
        };
        pid.ok_or_else(|| {
            ApiError::conflict(
                format!("container {text}"),
                format!("cannot share the namespaces of {text}: it is not running"),
            )
            .hint("start it first")
        })
    }

    /// Loads the record of a replica by ID or name.
    fn replica(&self, text: &str) -> Result<ReplicaRecord, ApiError> {
        let found = self.shared.disk.find_record(text)?;
        found.ok_or_else(|| {
            let reason = format!("container {text} not found on this node");
            ApiError::not_found(format!("container {text}"), reason)
        })
    }

    /// Returns the network namespace of a running container (`None` for the host's) and its hostname.
    pub(super) fn network_of(&self, text: &str) -> Result<(Option<PathBuf>, String), ApiError> {
        let pid = self.process_of(text)?;
        let Some((id, entry)) = self.find(text)? else {
            return Ok((Some(namespace_of(pid)), text.to_string()));
        };
        let record = entry.record();
        let hostname = record.spec.hostname(id);
        match record.spec.network {
            NetworkMode::Host => Ok((None, self.host_name.clone())),
            NetworkMode::Own(_) | NetworkMode::Container(_) => Ok((Some(namespace_of(pid)), hostname)),
        }
    }
}

/// Maximum length of a container name. Names longer than a DNS label are not resolvable on networks.
const CONTAINER_NAME_MAX: usize = 255;

fn check_name(name: &str) -> Result<(), ApiError> {
    // At least two characters, as in Docker. A name must not parse as an ID.
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let has_valid_start = name.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
    let is_valid = has_valid_start && name.bytes().all(allowed) && (2..=CONTAINER_NAME_MAX).contains(&name.len());
    if is_valid && name.parse::<ReplicaId>().is_err() {
        return Ok(());
    }
    let reason = format!(
        "invalid name: expected 2 to {CONTAINER_NAME_MAX} characters from a-z, A-Z, 0-9, '_', '.', '-', starting with a letter or digit"
    );
    Err(ApiError::invalid(format!("container '{name}'"), reason))
}

/// Returns why a host port is unavailable, usually because a host program listens on it. `own` lists the addresses on
/// which the agent serves DNS; those do not conflict.
fn host_conflict(protocol: Protocol, number: u16, host_ip: Option<IpAddr>, own: &[IpAddr]) -> Option<String> {
    let address = SocketAddr::new(host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), number);
    let bound = match protocol {
        Protocol::Tcp => std::net::TcpListener::bind(address).map(drop),
        Protocol::Udp => std::net::UdpSocket::bind(address).map(drop),
    };
    match bound {
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse && number == DNS_PORT && host_ip.is_none() => {
            let other = listening(protocol, number)
                .into_iter()
                .find(|address| !own.contains(address))?;
            let hint = "use -p ADDRESS:53:53/udp to publish it on a single address";
            Some(format!(
                "is already taken by a DNS server on this node at {other}; {hint}"
            ))
        }
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            Some("is already taken by a program on this node".to_string())
        }
        Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => Some(format!(
            "cannot be published on {}, which is not a local address",
            address.ip()
        )),
        Ok(()) | Err(_) => None,
    }
}

/// Returns the addresses on which host programs listen on a port, from the kernel's socket tables (proc_pid_net(5)).
fn listening(protocol: Protocol, number: u16) -> Vec<IpAddr> {
    // Listening TCP sockets and unconnected UDP sockets.
    let (files, state) = match protocol {
        Protocol::Tcp => (["/proc/net/tcp", "/proc/net/tcp6"], "0A"),
        Protocol::Udp => (["/proc/net/udp", "/proc/net/udp6"], "07"),
    };
    let texts = files.map(|path| std::fs::read_to_string(path).unwrap_or_default());
    let lines = texts.iter().flat_map(|text| text.lines().skip(1));
    let bound = lines.filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let (address, port) = fields.next()?.split_once(':')?;
        let is_match = u16::from_str_radix(port, 16) == Ok(number) && fields.nth(1) == Some(state);
        is_match.then(|| socket_address(address))?
    });
    bound.collect()
}

/// Parses an address given as hexadecimal 32-bit words in native byte order.
fn socket_address(text: &str) -> Option<IpAddr> {
    let words = text.as_bytes().chunks(8).map(|word| {
        let word = std::str::from_utf8(word).ok()?;
        u32::from_str_radix(word, 16).map(u32::to_ne_bytes).ok()
    });
    let bytes: Vec<u8> = words.collect::<Option<Vec<_>>>()?.concat();
    let ipv4 = <[u8; 4]>::try_from(bytes.as_slice()).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(bytes.as_slice()).map(IpAddr::from))
        .ok()
}

/// Returns the path of a process's network namespace.
pub(super) fn namespace_of(pid: u32) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/ns/net"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_kernel_socket_addresses() {
        let read = |text| socket_address(text).map(|address| address.to_string());
        assert_eq!(read("3500007F").as_deref(), Some("127.0.0.53"));
        assert_eq!(read("00000000000000000000000001000000").as_deref(), Some("::1"));
        assert_eq!(read("xyz"), None);
        let socket = std::net::TcpListener::bind("127.0.0.1:0").expect("free");
        let port = socket.local_addr().expect("bound").port();
        assert_eq!(listening(Protocol::Tcp, port), [IpAddr::from([127, 0, 0, 1])]);
        assert_eq!(listening(Protocol::Udp, port), [] as [IpAddr; 0]);
    }
}
