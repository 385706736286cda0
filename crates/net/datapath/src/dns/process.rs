//! Runs a DNS server as a separate process (`gantry_daemon`), so that names resolve while no agent runs.
//!
//! **Invariant:** a process has its zone before it takes over the sockets, and its predecessor completes the queries
//! that it has received. An upgrade therefore fails no query.
//! **Invariant:** the process exits when its control socket is removed, without which it could not be updated.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use gantry_daemon::{Control, Service, report_start_failure};
use gantry_netplan::{Zone, ZoneDelta};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{DnsServer, Upstreams};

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
pub async fn run_dns_process() {
    if let Err(error) = serve().await {
        let cause = error.source().map(|source| format!(": {source}"));
        report_start_failure(&format!("{error}{}", cause.unwrap_or_default()));
    }
}

async fn serve() -> io::Result<()> {
    let (control, config, initial) = Control::from_stdin::<DnsConfig, ZoneDelta>()?;
    let mut zone = Zone::default();
    zone.apply(initial);
    let zone = Arc::new(ArcSwap::from_pointee(zone));
    let server = DnsServer::adopt(
        control.take_over(),
        config.listen,
        Arc::clone(&zone),
        Upstreams::default(),
    )
    .await;
    let server = server.map_err(io::Error::other)?.with_namespaces(config.namespaces);
    let service = Arc::new(ZoneUpdates {
        zone,
        sockets: server.sockets()?,
    });
    let shutdown = CancellationToken::new();
    let controlled = async {
        let result = tokio::select! {
            // It enters the network namespaces of clients, which needs CAP_SYS_ADMIN.
            result = control.serve(service, || Ok(()), &shutdown) => result,
            () = wait_for_removal(control.path()) => Ok(()),
        };
        shutdown.cancel();
        result
    };
    let (result, ()) = tokio::join!(controlled, server.run(shutdown.cancelled()));
    result
}

async fn wait_for_removal(path: &Path) {
    loop {
        tokio::time::sleep(SOCKET_CHECK_INTERVAL).await;
        if !path.exists() {
            return;
        }
    }
}

struct ZoneUpdates {
    zone: Arc<ArcSwap<Zone>>,
    sockets: Vec<OwnedFd>,
}

impl Service for ZoneUpdates {
    type Request = ZoneUpdate;
    type Response = ();

    async fn call(&self, update: ZoneUpdate) -> Result<(), String> {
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
