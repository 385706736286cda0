//! Runs a DNS server as a separate process (`gantry_daemon`), so that names resolve while no agent runs.
//!
//! **Invariant:** a process has its zone before it takes over the sockets, and its predecessor completes the queries
//! that it has received. An upgrade therefore fails no query.
//! **Invariant:** the process exits when its control socket is removed, without which it could not be updated, and when its broker
//! has exited.
//! **Invariant:** the process is confined before it reads a query.

use std::convert::Infallible;
use std::error::Error;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use gantry_daemon::{Control, Service, report_start_failure};
use gantry_netplan::{Zone, ZoneDelta};
use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{Broker, DnsServer, Upstreams};

/// Interval at which the process checks that its control socket exists.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The configuration of a DNS process. Its initial state is the [`ZoneDelta`] from an empty zone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsConfig {
    /// The address for UDP and TCP.
    pub listen: SocketAddr,
    /// The directory of the clients' network namespaces.
    pub namespaces: PathBuf,
}

/// A request to a DNS process. The response is sent once the new zone is served.
#[derive(Debug, Serialize, Deserialize)]
pub enum ZoneUpdate {
    /// Applies the delta to an empty zone.
    Replace(ZoneDelta),
    /// Applies the delta to the current zone.
    Change(ZoneDelta),
}

/// Runs a DNS process until another one replaces it or its control socket is removed. Errors are reported to the agent that has
/// started it.
///
/// `broker_arguments` make this executable call [`run_dns_broker`](super::run_dns_broker). `confine` may take away everything but the
/// right to read `/etc/resolv.conf`.
pub async fn run_dns_process(broker_arguments: &[&str], confine: fn() -> io::Result<()>) {
    if let Err(error) = serve(broker_arguments, confine).await {
        let cause = error.source().map(|source| format!(": {source}"));
        report_start_failure(&format!("{error}{}", cause.unwrap_or_default()));
    }
}

async fn serve(broker_arguments: &[&str], confine: fn() -> io::Result<()>) -> io::Result<()> {
    let (control, config, initial) = Control::from_stdin::<DnsConfig, ZoneDelta>()?;
    let mut zone = Zone::default();
    zone.apply(initial);
    let zone = Arc::new(ArcSwap::from_pointee(zone));
    let broker = Arc::new(Broker::spawn(broker_arguments, &config.namespaces)?);
    let server = DnsServer::adopt(
        control.take_over(),
        config.listen,
        Arc::clone(&zone),
        Upstreams::default(),
    )
    .await;
    let server = server.map_err(io::Error::other)?.with_broker(Arc::clone(&broker));
    let service = Arc::new(ZoneUpdates {
        zone,
        sockets: server.sockets()?,
    });
    let shutdown = CancellationToken::new();
    let socket_file = OnceLock::new();
    let prepare = || {
        // The confined process may not search the directory.
        let mut options = File::options();
        let file = options
            .read(true)
            .custom_flags(OFlag::O_PATH.bits())
            .open(control.path())?;
        socket_file.get_or_init(|| file);
        confine()
    };
    let controlled = async {
        let result = tokio::select! {
            result = control.serve(service, prepare, &shutdown) => result,
            () = wait_for_removal(&socket_file) => Ok(()),
            () = broker.exited() => Ok(()),
        };
        shutdown.cancel();
        result
    };
    // The first poll of `controlled` confines the process, or cancels `shutdown`.
    let served = async {
        if !shutdown.is_cancelled() {
            server.run(shutdown.cancelled()).await;
        }
    };
    let (result, ()) = tokio::join!(biased; controlled, served);
    result
}

async fn wait_for_removal(file: &OnceLock<File>) {
    let is_removed = |file: &File| file.metadata().is_ok_and(|metadata| metadata.nlink() == 0);
    while !file.get().is_some_and(is_removed) {
        tokio::time::sleep(SOCKET_CHECK_INTERVAL).await;
    }
}

struct ZoneUpdates {
    zone: Arc<ArcSwap<Zone>>,
    sockets: Vec<OwnedFd>,
}

impl Service for ZoneUpdates {
    type Request = ZoneUpdate;
    type Response = ();
    type Error = Infallible;

    async fn call(&self, update: ZoneUpdate) -> Result<(), Infallible> {
        let (mut zone, delta) = match update {
            ZoneUpdate::Replace(delta) => (Zone::default(), delta),
            ZoneUpdate::Change(delta) => (Zone::clone(&self.zone.load()), delta),
        };
        zone.apply(delta);
        self.zone.store(Arc::new(zone));
        Ok(())
    }

    fn sockets(&self) -> Vec<OwnedFd> {
        let duplicates = self.sockets.iter().filter_map(|socket| socket.try_clone().ok());
        duplicates.collect()
    }
}
