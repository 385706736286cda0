//! A test network. Hosts are network namespaces joined by a bridge in its own namespace, and replicas are servers in
//! theirs.
//!
//! A host is a thread with its own network and mount namespace. Nothing is visible outside, and everything is cleaned
//! up when the thread exits, however the test ends. Needs root.

#![expect(dead_code, reason = "each test binary uses only part of the lab")]

pub mod anchor;
mod wait;

use std::collections::BTreeMap;
use std::fs::File;
use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::process::Command;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use gantry_datapath::{Config, NetworkError, NodeDatapath, Report};
use gantry_env::{Env, System};
use gantry_model::assignment::{Endpoint, FrontendAssignment, NodeAssignment};
use gantry_model::object::ServiceNetwork;
use gantry_model::spec::{PortMode, PortSpec, Protocol};
use gantry_model::{Name, NodeId, ReplicaId, ServiceId, TunnelKey};
use gantry_netplan::{LocalReplica, NodeNetwork, Peer, Plan};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

pub use wait::{eventually, repeat_after_timeouts};

/// Longer than any response takes here, but short enough to detect a lost packet (a retransmission takes a second).
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);
/// A rejection must arrive well before the client would retransmit.
pub const REJECT_TIMEOUT: Duration = Duration::from_millis(900);
/// An exchange of a few hundred packets that takes longer than this has hung.
pub const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The default network of replicas.
pub const NETWORK: &str = "shop_default";
/// First host index, in a node's subnet, of replicas on the default network.
const FIRST_ADDRESS: u64 = 2;
/// First host index of replicas on other networks.
const FIRST_OTHER_ADDRESS: u64 = 100;
/// A service ID that no test uses.
const ALL_MEMBERS_ID: u64 = 9_999;

type Job = Box<dyn FnOnce() -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// A simulated host: a thread in its own namespaces that runs submitted jobs.
pub struct Machine {
    pub name: String,
    jobs: Option<mpsc::UnboundedSender<Job>>,
    thread: Option<JoinHandle<()>>,
    namespace: PathBuf,
}

impl Machine {
    pub fn start(name: &str) -> Self {
        let (jobs, mut queue) = mpsc::unbounded_channel::<Job>();
        let (ready, started) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).expect("datapath tests run as root");
            let none: Option<&str> = None;
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).expect("mounts can be made private");
            let namespace = format!("/proc/{}/task/{}/ns/net", std::process::id(), nix::unistd::gettid());
            ready.send(PathBuf::from(namespace)).expect("the test waits");
            let runtime = runtime();
            let local = tokio::task::LocalSet::new();
            local.block_on(&runtime, async move {
                while let Some(job) = queue.recv().await {
                    tokio::task::spawn_local(job());
                }
            });
        });
        let namespace = started.recv().expect("the machine starts");
        let machine = Self {
            name: name.to_string(),
            jobs: Some(jobs),
            thread: Some(thread),
            namespace,
        };
        machine.ip("link set lo up");
        machine
    }

    /// Runs a future on the machine and waits for its value.
    pub fn run<T, F>(&self, work: impl FnOnce() -> F + Send + 'static) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        let (sender, receiver) = std::sync::mpsc::channel();
        let job: Job = Box::new(move || {
            let future = work();
            Box::pin(async move {
                let _ = sender.send(future.await);
            })
        });
        self.jobs
            .as_ref()
            .expect("the machine is running")
            .send(job)
            .expect("the machine runs");
        receiver.recv().expect("the work on the machine did not panic")
    }

    /// Starts a future on the machine.
    pub fn spawn<F>(&self, work: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        let job: Job = Box::new(move || Box::pin(work()));
        let jobs = self.jobs.as_ref().expect("the machine is running");
        jobs.send(job).expect("the machine runs");
    }

    /// Runs a command that must succeed and returns its output.
    pub fn command(&self, line: &str) -> String {
        let output = self.try_command(line);
        let output = output.unwrap_or_else(|error| panic!("{}: {line}: {error}", self.name));
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{}: {line}: {errors}", self.name);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub fn try_command(&self, line: &str) -> io::Result<std::process::Output> {
        let words: Vec<String> = line.split_whitespace().map(str::to_string).collect();
        // Use another thread, so that the node is not blocked. Threads inherit the namespaces of the machine's thread.
        let run = move || Command::new(&words[0]).args(&words[1..]).output();
        self.run(move || async move { tokio::task::spawn_blocking(run).await? })
    }

    pub fn ip(&self, line: &str) -> String {
        self.command(&format!("ip {line}"))
    }

    /// Runs a future inside the network namespace mounted at `path` on this machine.
    pub fn inside<T, F>(&self, path: &std::path::Path, work: impl FnOnce() -> F + Send + 'static) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        in_namespace(&self.open(path), work)
    }

    fn open(&self, path: &std::path::Path) -> Arc<File> {
        let path = path.to_path_buf();
        Arc::new(
            self.run(move || async move { File::open(path) })
                .expect("the namespace has a file"),
        )
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.jobs.take();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn runtime() -> tokio::runtime::Runtime {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("the runtime starts")
}

fn in_namespace<T, F>(namespace: &Arc<File>, work: impl FnOnce() -> F + Send + 'static) -> T
where
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    let namespace = Arc::clone(namespace);
    let thread = std::thread::spawn(move || {
        setns(&*namespace, CloneFlags::CLONE_NEWNET).expect("the namespace can be entered");
        runtime().block_on(work())
    });
    thread.join().expect("the work in the namespace did not panic")
}

/// A replica: a namespace with servers on TCP and UDP port 80 that respond with `<name> <client address>`.
pub struct Replica {
    pub id: ReplicaId,
    pub node: NodeId,
    pub address: Ipv4Addr,
    pub path: PathBuf,
    pub name: String,
    namespace: Arc<File>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Replica {
    pub fn serve(node: &Node, id: ReplicaId, address: Ipv4Addr, path: PathBuf) -> Self {
        let name = format!("r{}", id.0);
        let namespace = node.machine.open(&path);
        let (stop, stopped) = oneshot::channel();
        let (ready, started) = std::sync::mpsc::channel();
        let response = name.clone();
        let entered = Arc::clone(&namespace);
        let thread = std::thread::spawn(move || {
            setns(&*entered, CloneFlags::CLONE_NEWNET).expect("the namespace can be entered");
            drop(entered);
            runtime().block_on(async move {
                let tcp = TcpListener::bind("[::]:80").await.expect("port 80 is free");
                let udp = UdpSocket::bind("[::]:80").await.expect("port 80 is free");
                ready.send(()).expect("the test waits");
                tokio::select! {
                    () = serve_tcp(tcp, &response) => {}
                    () = serve_udp(udp, &response) => {}
                    _ = stopped => {}
                }
            });
        });
        started.recv().expect("the servers start");
        let stop = Some(stop);
        let thread = Some(thread);
        Self {
            id,
            node: node.id,
            address,
            path,
            name,
            namespace,
            stop,
            thread,
        }
    }

    /// Runs a future in the replica's namespace.
    pub fn run<T, F>(&self, work: impl FnOnce() -> F + Send + 'static) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        in_namespace(&self.namespace, work)
    }

    pub fn endpoint(&self) -> Endpoint {
        Endpoint {
            earlier_ports: Default::default(),
            replica: self.id,
            node: self.node,
            address: self.address,
            slot: gantry_model::object::Slot::Index(self.id.0 as u32),
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.stop.take();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

pub async fn serve_tcp(listener: TcpListener, name: &str) {
    loop {
        let Ok((mut stream, from)) = listener.accept().await else {
            continue;
        };
        let response = format!("{name} {}", from.ip().to_canonical());
        tokio::spawn(async move {
            let _ = stream.write_all(response.as_bytes()).await;
            // Keep responding until the client disconnects, so that a test can hold a connection open.
            let mut rest = [0; 16];
            while let Ok(1..) = stream.read(&mut rest).await {
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
    }
}

pub async fn serve_udp(socket: UdpSocket, name: &str) {
    let mut buffer = [0; 16];
    loop {
        if let Ok((_, from)) = socket.recv_from(&mut buffer).await {
            let _ = socket
                .send_to(format!("{name} {}", from.ip().to_canonical()).as_bytes(), from)
                .await;
        }
    }
}

/// Connects to a server and returns its name and the client address that it saw.
pub async fn request_tcp(to: SocketAddr) -> io::Result<(String, IpAddr)> {
    let exchange = async {
        let mut stream = TcpStream::connect(to).await?;
        let mut buffer = [0; 64];
        let length = stream.read(&mut buffer).await?;
        io::Result::Ok(buffer[..length].to_vec())
    };
    parse(&timeout(RESPONSE_TIMEOUT, exchange).await??)
}

/// Sends `bytes` bytes to a server, which responds to every few of them. Returns the number of bytes received.
pub async fn exchange(to: SocketAddr, bytes: usize) -> io::Result<usize> {
    let stream = timeout(RESPONSE_TIMEOUT, TcpStream::connect(to)).await??;
    let (mut reader, mut writer) = stream.into_split();
    let send = async move {
        writer.write_all(&vec![b'?'; bytes]).await?;
        writer.shutdown().await
    };
    let mut received = Vec::new();
    let all = async { tokio::try_join!(send, reader.read_to_end(&mut received)) };
    timeout(EXCHANGE_TIMEOUT, all).await??;
    Ok(received.len())
}

pub async fn request_udp(to: SocketAddr) -> io::Result<(String, IpAddr)> {
    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).await?;
    request_udp_from(&socket, to).await
}

pub async fn request_udp_from(socket: &UdpSocket, to: SocketAddr) -> io::Result<(String, IpAddr)> {
    timeout(RESPONSE_TIMEOUT, exchange_udp(socket, to)).await?
}

/// Sends one datagram and waits for the response, without a timeout.
pub async fn exchange_udp(socket: &UdpSocket, to: SocketAddr) -> io::Result<(String, IpAddr)> {
    // Connect the socket, so that an ICMP rejection becomes an error.
    socket.connect(to).await?;
    socket.send(b"?").await?;
    let mut buffer = [0; 64];
    let length = socket.recv(&mut buffer).await?;
    parse(&buffer[..length])
}

fn parse(response: &[u8]) -> io::Result<(String, IpAddr)> {
    let text = String::from_utf8_lossy(response);
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, format!("invalid response '{text}'"));
    let (name, address) = text.split_once(' ').ok_or_else(invalid)?;
    Ok((name.to_string(), address.parse().map_err(|_| invalid())?))
}

/// A machine with a datapath.
pub struct Node {
    pub machine: Machine,
    pub id: NodeId,
    pub address: Ipv4Addr,
    pub datapath: Arc<NodeDatapath>,
    pub network: NodeNetwork,
    pub config: Config,
    /// Whether new replicas get IPv6.
    pub ipv6: bool,
    next_address: u64,
    next_other_address: u64,
    _run_dir: tempfile::TempDir,
}

impl Node {
    fn start(number: u8, count: u8) -> Self {
        let machine = Machine::start(&format!("node{number}"));
        let run_dir = tempfile::tempdir().expect("create a temporary directory");
        let config = Config {
            run_dir: run_dir.path().join("netns"),
            key_dir: Some(run_dir.path().join("keys")),
            // Runs the `tunnel_daemon` entry point in the encryption tests.
            tunnel_daemon_args: Some(["--exact", "tunnel_daemon", "--ignored"].map(String::from).into()),
            ..Config::default()
        };
        let own = config.clone();
        let datapath = machine.run(move || async move { NodeDatapath::new(own) });
        let node = NodeAssignment {
            id: NodeId(u64::from(number)),
            name: machine.name.clone(),
            subnet: format!("10.128.{number}.0/24").parse().expect("valid CIDR"),
            replica_pools: vec!["10.128.0.0/10".parse().expect("valid CIDR")],
            service_pools: vec!["10.192.0.0/16".parse().expect("valid CIDR")],
            allowed_addresses: Vec::new(),
            dns_rules: Vec::new(),
            signature_rules: Vec::new(),
            isolated: Default::default(),
            // Unlike the default, this does not depend on the kernel.
            encryption: gantry_model::Encryption::CrossSubnet,
            key_epoch: Default::default(),
            labels: BTreeMap::new(),
            attached: Default::default(),
            user_defined: Default::default(),
            static_addresses: Default::default(),
            refused_addresses: Default::default(),
            volume_moves: Vec::new(),
            recovery: None,
            unverified_volumes: Vec::new(),
            sleeping_volumes: Default::default(),
            is_ingress_draining: false,
            csi: None,
            images_to_prepare: Vec::new(),
            internal: Default::default(),
        };
        let mut network = NodeNetwork::new(&node);
        network.add_service(all_members(count));
        for peer in (1..=count).filter(|peer| *peer != number) {
            let subnet = format!("10.128.{peer}.0/24").parse().expect("valid CIDR");
            let address = IpAddr::V4(underlay_address(peer));
            network
                .peers
                .insert(NodeId(u64::from(peer)), Peer::new(subnet, address));
        }
        Self {
            machine,
            id: node.id,
            address: underlay_address(number),
            datapath: Arc::new(datapath.expect("the datapath opens")),
            network,
            config,
            ipv6: false,
            next_address: FIRST_ADDRESS,
            next_other_address: FIRST_OTHER_ADDRESS,
            _run_dir: run_dir,
        }
    }

    pub fn plan(&self) -> Plan {
        self.network.plan()
    }

    /// Applies the plan. As in the agent, that is repeated if `nft` times out on a busy machine.
    pub fn apply(&self) -> Report {
        let apply = || {
            let datapath = Arc::clone(&self.datapath);
            let plan = self.plan();
            self.machine.run(move || async move { datapath.apply(&plan).await })
        };
        let is_timeout = |error: &NetworkError| matches!(error, NetworkError::ProgramTimeout { .. });
        repeat_after_timeouts(apply, is_timeout).expect("the plan is applied")
    }

    /// Attaches a replica to network `shop_default` in namespace `shop` and starts its servers.
    pub fn replica(&mut self, id: u64) -> Replica {
        self.replica_on(id, "shop", &[NETWORK])
    }

    pub fn replica_on(&mut self, id: u64, namespace: &str, networks: &[&str]) -> Replica {
        let id = ReplicaId(id);
        let next = if networks == [NETWORK] {
            &mut self.next_address
        } else {
            &mut self.next_other_address
        };
        let address = self.network.subnet.address(*next).expect("the subnet is large enough");
        *next += 1;
        self.plan_replica(id, namespace, networks, address);
        let path = self.attach(id, address);
        Replica::serve(self, id, address, path)
    }

    /// Adds the replica to the plan and applies it.
    pub fn plan_replica(&mut self, id: ReplicaId, namespace: &str, networks: &[&str], address: Ipv4Addr) {
        let local = LocalReplica {
            stable_addresses: Vec::new(),
            dns: Vec::new(),
            links: Default::default(),
            ipv6: self.ipv6,
            address,
            namespace: Name::new(namespace).expect("valid name"),
            networks: networks.iter().map(ToString::to_string).collect(),
        };
        // An address belongs to one replica at a time.
        let others = self.network.replicas.clone().into_iter();
        self.network.replicas = others.filter(|(_, other)| other.address != address).collect();
        self.network.replicas.insert(id, local);
        self.apply();
    }

    pub fn attach(&self, id: ReplicaId, address: Ipv4Addr) -> PathBuf {
        let datapath = Arc::clone(&self.datapath);
        let attached = self
            .machine
            .run(move || async move { datapath.attach(id, address).await });
        attached.expect("the replica is attached")
    }

    /// Simulates an agent restart. The new datapath has not applied anything yet.
    pub fn restart(&mut self) {
        let config = self.config.clone();
        let datapath = self.machine.run(move || async move { NodeDatapath::new(config) });
        self.datapath = Arc::new(datapath.expect("the datapath opens"));
    }

    fn init_encryption(&self) {
        let datapath = Arc::clone(&self.datapath);
        self.machine
            .run(move || async move { datapath.init_encryption().await });
    }

    /// Repairs drift, as the agent does, until the returned sender is dropped.
    pub fn repair_drift(&self) -> oneshot::Sender<()> {
        let (stop, stopped) = oneshot::channel::<()>();
        let datapath = Arc::clone(&self.datapath);
        let plan = self.plan();
        self.machine.spawn(move || async move {
            let repair_drift = async {
                loop {
                    let drift = datapath.wait_for_drift().await;
                    datapath.repair(&plan, drift).await.expect("repair succeeds");
                }
            };
            tokio::select! {
                () = repair_drift => {}
                _ = stopped => {}
            }
        });
        stop
    }

    /// Returns the number of subnets that the rules list as reachable through a tunnel.
    pub fn reached(&self) -> usize {
        let table = format!("{}_tunnels", self.config.table);
        let set = self.machine.try_command(&format!("nft list set ip {table} reached"));
        String::from_utf8_lossy(&set.expect("nft runs").stdout)
            .matches("/24")
            .count()
    }

    /// Returns the MTU of the route to another node's replicas, if set.
    pub fn mtu_to(&self, number: u8) -> Option<u32> {
        let route = self.machine.ip(&format!("route show 10.128.{number}.0/24"));
        route.split_once(" mtu ")?.1.trim().parse().ok()
    }

    pub fn teardown(&self) {
        let datapath = Arc::clone(&self.datapath);
        let torn_down = self.machine.run(move || async move { datapath.teardown().await });
        torn_down.expect("teardown succeeds");
    }
}

/// Builds a service whose members are all addresses that can be on the default network.
fn all_members(nodes: u8) -> FrontendAssignment {
    let hosts = FIRST_ADDRESS..FIRST_OTHER_ADDRESS;
    let addresses =
        (1..=nodes).flat_map(|node| hosts.clone().map(move |host| Ipv4Addr::new(10, 128, node, host as u8)));
    let mut all_members = service(ALL_MEMBERS_ID, "everyone", &[]);
    all_members.networks = [(NETWORK.to_string(), ServiceNetwork::default())].into();
    all_members.members = BTreeMap::from([(NETWORK.to_string(), addresses.collect())]);
    all_members
}

pub fn underlay_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, number)
}

/// Returns a machine's IPv6 underlay address.
pub fn underlay_ipv6(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 0x77, 0, 0, 0, 0, 0, u16::from(address.octets()[3]))
}

/// Nodes and one external machine on a shared network.
pub struct Lab {
    pub nodes: Vec<Node>,
    pub outside: Machine,
    switch: Machine,
}

/// Address of the external machine.
pub const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);

impl Lab {
    /// Starts nodes 1 to `count` and applies empty plans.
    pub fn start(count: u8) -> Self {
        let switch = Machine::start("switch");
        switch.ip("link add br0 type bridge");
        switch.ip("link set br0 up");
        let nodes: Vec<Node> = (1..=count).map(|number| Node::start(number, count)).collect();
        for node in &nodes {
            connect_to_switch(&switch, &node.machine, node.address);
        }
        let outside = Machine::start("outside");
        connect_to_switch(&switch, &outside, OUTSIDE);
        for node in &nodes {
            node.apply();
        }
        Self { nodes, outside, switch }
    }

    /// Recreates a node's underlay interface.
    pub fn plug(&self, node: &Node) {
        connect_to_switch(&self.switch, &node.machine, node.address);
    }

    /// Adds a service to every node and applies it.
    pub fn publish(&mut self, service: &FrontendAssignment) {
        for node in &mut self.nodes {
            node.network.add_service(service.clone());
            node.apply();
        }
    }

    pub fn apply(&self) {
        for node in &self.nodes {
            node.apply();
        }
    }

    /// Enables IPv6 on all machines and on the default network. Replicas attached afterwards are dual-stack.
    pub fn enable_ipv6(&mut self) {
        for node in &mut self.nodes {
            node.ipv6 = true;
            for (_, service) in node.network.services.clone() {
                let mut service = FrontendAssignment::clone(&service);
                service.networks.values_mut().for_each(|network| network.ipv6 = true);
                node.network.add_service(service);
            }
        }
        let machines = self.nodes.iter().map(|node| (&node.machine, node.address));
        for (machine, address) in machines.chain([(&self.outside, OUTSIDE)]) {
            machine.ip(&format!("addr add {}/64 dev eth0 nodad", underlay_ipv6(address)));
        }
        self.apply();
    }

    /// Puts a router between all nodes and the external machine.
    pub fn insert_router(&self) {
        self.switch.command("sysctl -w net.ipv4.ip_forward=1");
        self.switch.command("sysctl -w net.ipv4.conf.all.send_redirects=0");
        self.switch.ip("addr add 10.77.0.254/24 dev br0");
        self.switch.command("sysctl -w net.ipv4.conf.br0.send_redirects=0");
        let machines = self.nodes.iter().map(|node| (&node.machine, node.address));
        for (machine, address) in machines.chain([(&self.outside, OUTSIDE)]) {
            machine.ip(&format!("addr del {address}/24 dev eth0"));
            machine.ip(&format!("addr add {address}/32 dev eth0"));
            machine.ip("route add 10.77.0.254 dev eth0");
            machine.ip("route add default via 10.77.0.254");
        }
    }

    /// Drops all traffic between nodes except WireGuard packets.
    pub fn drop_plaintext(&self) {
        let nodes: Vec<String> = self.nodes.iter().map(|node| node.address.to_string()).collect();
        let nodes = nodes.join(", ");
        self.switch.command("nft add table bridge tap");
        for hook in ["forward", "input"] {
            let chain = format!("add chain bridge tap {hook} {{ type filter hook {hook} priority 0 ; }}");
            self.switch.command(&format!("nft {chain}"));
            for clear in ["udp dport != { 7603, 7604 }", "meta l4proto != udp"] {
                let rule = format!("ip saddr {{ {nodes} }} ip daddr {{ {nodes} }} {clear} drop");
                self.switch.command(&format!("nft add rule bridge tap {hook} {rule}"));
            }
        }
    }

    /// Generates keys on every node and distributes them.
    pub fn exchange_keys(&mut self) {
        self.nodes.iter().for_each(Node::init_encryption);
        self.distribute_keys();
    }

    /// Distributes every node's current keys to the other nodes.
    pub fn distribute_keys(&mut self) {
        let keys: Vec<[Option<TunnelKey>; 2]> = self.nodes.iter().map(|node| node.datapath.tunnels().keys).collect();
        for node in &mut self.nodes {
            for (id, mut peer) in node.network.peers.clone() {
                peer.keys = keys[id.0 as usize - 1];
                // All nodes share one kernel.
                peer.has_kernel_wireguard = node.datapath.tunnels().is_in_kernel;
                node.network.peers.insert(id, peer);
            }
        }
        self.apply();
        assert!(keys.iter().flatten().all(Option::is_some), "every node can encrypt");
    }

    /// Makes the underlay drop packets whose source is not a node address, as cloud networks do.
    pub fn filter_source_addresses(&self) {
        for command in [
            "add table bridge cloud",
            "add chain bridge cloud forward { type filter hook forward priority 0 ; }",
            "add rule bridge cloud forward ip saddr != 10.77.0.0/24 drop",
            "add chain bridge cloud input { type filter hook input priority 0 ; }",
            "add rule bridge cloud input ip saddr != 10.77.0.0/24 drop",
        ] {
            self.switch.command(&format!("nft {command}"));
        }
    }

    /// Silently drops packets larger than `bytes` to and from a node.
    pub fn limit_mtu(&self, node: &Node, bytes: u32) {
        // A link accepts four bytes more than its MTU, for a VLAN tag.
        self.switch
            .ip(&format!("link set p{} mtu {}", { node.id.0 }, bytes - 4));
        // Keep the bridge MTU high, or the router would send ICMP errors. Only an explicitly set MTU does not follow
        // the ports' MTU.
        self.switch.ip("link set br0 mtu 1501");
    }

    /// Waits until every node reaches every other one through its tunnel.
    pub fn connect_tunnels(&self) {
        let _repairing: Vec<_> = self.nodes.iter().map(Node::repair_drift).collect();
        for node in &self.nodes {
            eventually("a node's tunnels are reachable", || {
                node.reached() + 1 == self.nodes.len()
            });
        }
    }
}

fn connect_to_switch(switch: &Machine, machine: &Machine, address: Ipv4Addr) {
    let port = format!("p{}", address.octets()[3]);
    let namespace = machine.namespace.display();
    switch.ip(&format!("link add {port} type veth peer name eth0 netns {namespace}"));
    switch.ip(&format!("link set {port} master br0 up"));
    machine.ip(&format!("addr add {address}/24 dev eth0"));
    machine.ip("link set eth0 up");
}

/// Builds a service in namespace `shop` on network `shop_default`, with the VIP `10.192.0.<id>`.
pub fn service(id: u64, name: &str, endpoints: &[&Replica]) -> FrontendAssignment {
    let network = ServiceNetwork {
        vip: Some(vip(id)),
        names: vec![name.to_string()],
        ..ServiceNetwork::default()
    };
    let identity = serde_json::json!({"id": ServiceId(id), "namespace": "shop", "name": name, "endpoint_mode": "vip"});
    FrontendAssignment {
        networks: [(NETWORK.to_string(), network)].into(),
        endpoints: endpoints.iter().map(|replica| replica.endpoint()).collect(),
        ..serde_json::from_value(identity).expect("valid service")
    }
}

pub fn vip(id: u64) -> Ipv4Addr {
    Ipv4Addr::new(10, 192, 0, id as u8)
}

pub fn port(published: u16, protocol: Protocol, mode: PortMode) -> PortSpec {
    PortSpec {
        target: 80,
        published: Some(published),
        published_last: None,
        protocol,
        mode,
        host_ip: None,
        interface: None,
        name: None,
    }
}

/// Creates an MTU black hole, and asserts that large packets still pass between two replicas and from outside to the
/// second replica.
pub fn assert_black_hole_is_detected(lab: &mut Lab, overhead: std::ops::RangeInclusive<u32>) {
    const BYTES: u32 = 1440;
    lab.enable_ipv6();
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let mut web = service(1, "web", &[&two]);
    web.ports = vec![port(8080, Protocol::Udp, PortMode::Ingress)];
    lab.publish(&web);
    lab.limit_mtu(&lab.nodes[1], BYTES);
    let _repairing: Vec<_> = lab.nodes.iter().map(Node::repair_drift).collect();
    let is_right = |mtu| overhead.contains(&BYTES.saturating_sub(mtu));
    eventually("the expected MTU", || lab.nodes[0].mtu_to(2).is_some_and(is_right));
    // Use UDP, because TCP is not segmented on virtual links.
    let send = |to: SocketAddr| async move {
        let socket = UdpSocket::bind("[::]:0").await?;
        socket.send_to(&[0; 4_000], to).await?;
        timeout(RESPONSE_TIMEOUT, socket.recv(&mut [0; 64])).await?
    };
    for address in [IpAddr::V4(two.address), gantry_netplan::mapped_ipv6(two.address).into()] {
        eventually("a replica gets a response", || {
            first.run(move || send((address, 80).into())).is_ok()
        });
    }
    let published = SocketAddr::from((underlay_address(1), 8080));
    eventually("an external client gets a response", || {
        lab.outside.run(move || send(published)).is_ok()
    });
}

/// Returns the duration of the work and its result.
pub async fn timed<T>(work: impl Future<Output = T>) -> (Duration, T) {
    let start = System.monotonic().0;
    let result = work.await;
    (Duration::from_millis(System.monotonic().0 - start), result)
}

/// Sorts the lines of a ruleset, because an incrementally built table orders its chains differently from one created at
/// once.
pub fn sorted_lines(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = text.lines().map(str::to_string).collect();
    lines.sort_unstable();
    lines
}
