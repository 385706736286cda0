//! Test servers. Each listens on its own loopback address and keeps its data directory until the test ends.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use futures::future::join_all;
use gantry_control_plane::{InitConfig, InitReport, JoinConfig, ServerConfig};
use gantry_env::System;
use gantry_model::object::ClusterConfig;
use gantry_model::version::VersionRange;
use gantry_model::{ApiError, DurationMs};
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::resource::Spec;
use gantry_proto::api::resources_client::ResourcesClient;
use gantry_proto::api::{ClusterStatusReply, Empty, Kind, ListRequest};
use gantry_rpc::{Credentials, Idempotency, ServerPool, WithLimits};
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Timeout for all test operations.
pub const DEADLINE: Duration = Duration::from_secs(30);

/// One server.
pub struct Server {
    pub address: SocketAddr,
    /// The versions with which the server is started.
    pub versions: VersionRange,
    dir: TempDir,
    running: Option<(JoinHandle<Result<(), ApiError>>, CancellationToken)>,
}

/// A cluster under test.
pub struct Cluster {
    pub servers: Vec<Server>,
    pub report: InitReport,
    pub pool: ServerPool,
}

/// Returns a loopback address that no other test server on this machine uses. On a shared address, a port that was just
/// free may be taken before the server binds it, typically by another test's outgoing connection.
fn unique_address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    // 127.128.0.0/9 is the half of the loopback network that contains no commonly used address.
    let address = Ipv4Addr::new(127, high | 0x80, low, NEXT.fetch_add(1, Ordering::Relaxed));
    SocketAddr::from((address, gantry_control_plane::SERVER_PORT))
}

impl Server {
    pub fn new() -> Self {
        Self {
            address: unique_address(),
            versions: VersionRange::CURRENT,
            dir: TempDir::new().expect("create temp dir"),
            running: None,
        }
    }

    pub fn start(&mut self, join: Option<JoinConfig>) {
        let shutdown = CancellationToken::new();
        let config = ServerConfig {
            names: Vec::new(),
            data_dir: self.dir.path().to_path_buf(),
            listen: self.address,
            advertise: self.address.to_string(),
            is_advertise_detected: false,
            join,
            versions: self.versions,
            unlock_key_file: None,
            remote_upgrade: gantry_upgrade::RemoteUpgrade::Refused("runs in a test"),
            backups: None,
            machine_pools: Vec::new(),
            snapshot_entries: None,
            force_new_cluster: false,
            allows_device_flow: true,
            console: &[],
            manifest_trial: None,
        };
        let task = tokio::spawn(gantry_control_plane::run(config, shutdown.clone()));
        self.running = Some((task, shutdown));
    }

    /// Gives a stopped server another address.
    pub fn relocate(&mut self) {
        self.address = unique_address();
    }

    /// Gives a stopped server an empty data directory.
    pub fn wipe(&mut self) {
        self.dir = TempDir::new().expect("create temp dir");
    }

    pub async fn stop(&mut self) {
        assert!(self.running.is_some(), "server is running");
        self.try_stop().await.expect("server stops cleanly");
    }

    /// Waits until the server exits on its own, and returns its error.
    pub async fn failure(&mut self) -> ApiError {
        let (task, _) = self.running.as_mut().expect("server is running");
        let ended = tokio::time::timeout(DEADLINE, task)
            .await
            .expect("server exits in time");
        self.running = None;
        ended
            .expect("server does not panic")
            .expect_err("server exits with an error")
    }

    /// Stops the server if it is running.
    async fn try_stop(&mut self) -> Result<(), String> {
        let Some((task, shutdown)) = self.running.take() else {
            return Ok(());
        };
        shutdown.cancel();
        match tokio::time::timeout(DEADLINE, task).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(error))) => Err(format!("server {} stopped with {error}", self.address)),
            Ok(Err(error)) => Err(format!("server {} panicked: {error}", self.address)),
            Err(_) => Err(format!("server {} did not stop within {DEADLINE:?}", self.address)),
        }
    }
}

/// Stops every server, even if the test failed, because a process that exits with an open database aborts.
impl Drop for Cluster {
    fn drop(&mut self) {
        let stopping = join_all(self.servers.iter_mut().map(Server::try_stop));
        let outcomes = tokio::task::block_in_place(|| Handle::current().block_on(stopping));
        if !std::thread::panicking() {
            assert_eq!(outcomes.into_iter().find_map(Result::err), None);
        }
    }
}

impl Cluster {
    /// Starts a cluster of `count` servers.
    pub async fn start(count: usize) -> Self {
        // Logs are shown for failed tests. `RUST_LOG` sets the level.
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let _ = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_test_writer()
            .try_init();
        let mut first = Server::new();
        let config = InitConfig {
            data_dir: first.dir.path().to_path_buf(),
            advertise: first.address.to_string(),
            name: "test".into(),
            config: ClusterConfig {
                lease: DurationMs::secs(2),
                ..ClusterConfig::default()
            },
        };
        let report = gantry_control_plane::init(&config, &System).expect("a new cluster");
        first.start(None);
        let credentials = Credentials::new(report.admin.clone()).expect("usable credentials");
        let pool = ServerPool::new(vec![first.address.to_string()], credentials);
        let mut cluster = Self {
            servers: vec![first],
            report,
            pool,
        };
        cluster.until(|status| !status.name.is_empty()).await;
        for _ in 1..count {
            cluster.add().await;
        }
        let addresses = cluster
            .servers
            .iter()
            .map(|server| server.address.to_string())
            .collect();
        cluster.pool.set_addresses(addresses);
        cluster
    }

    /// Adds a server and waits until it is a voter.
    pub async fn add(&mut self) {
        let mut server = Server::new();
        server.start(Some(JoinConfig {
            servers: vec![self.servers[0].address.to_string()],
            token: self.report.server_token.clone(),
        }));
        self.servers.push(server);
        let count = self.servers.len();
        self.until(|status| status.servers.iter().filter(|server| server.voter).count() == count)
            .await;
    }

    pub async fn status(&self) -> Result<ClusterStatusReply, ApiError> {
        self.pool
            .call(Idempotency::Idempotent, |channel| async move {
                ClusterClient::new(channel).with_limits().cluster_status(Empty {}).await
            })
            .await
    }

    /// Waits until the cluster status satisfies the predicate.
    pub async fn until(&self, predicate: impl Fn(&ClusterStatusReply) -> bool) -> ClusterStatusReply {
        let mut last = None;
        let waited = tokio::time::timeout(DEADLINE, async {
            loop {
                match self.status().await {
                    Ok(status) if predicate(&status) => return status,
                    other => last = Some(other),
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        match waited.await {
            Ok(status) => status,
            Err(_) => panic!("timed out waiting for the cluster status, last: {last:?}"),
        }
    }

    /// Returns the specs of all resources of a kind; none if no server responds.
    pub async fn list(&self, kind: Kind) -> Vec<Spec> {
        let call = |channel| async move {
            let request = ListRequest {
                kind: kind.into(),
                ..ListRequest::default()
            };
            ResourcesClient::new(channel).list(request).await
        };
        let page = self.pool.call(Idempotency::Idempotent, call).await.unwrap_or_default();
        page.resources
            .into_iter()
            .filter_map(|resource| resource.spec)
            .collect()
    }

    /// Returns the index of the leader.
    pub async fn leader(&self) -> usize {
        let status = self
            .until(|status| status.servers.iter().any(|server| server.leader))
            .await;
        let address = status
            .servers
            .iter()
            .find(|server| server.leader)
            .map(|server| server.address.clone());
        let position = self
            .servers
            .iter()
            .position(|server| Some(server.address.to_string()) == address);
        position.expect("the leader is a test server")
    }
}
