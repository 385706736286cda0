//! The configuration and the counters that all workers share.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use gantry_env::Env;
use gantry_model::net::Cidr;
use tokio_util::sync::CancellationToken;

use crate::access_log::AccessLog;
use crate::budget::Account;
use crate::demand::Demand;
use crate::evidence::Trials;
use crate::limits::Limits;
use crate::protection::ProtectionState;
use crate::server_tls::ClientPolicy;
use crate::spool::Spool;

/// State shared by all workers.
pub(crate) struct Shared {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) limits: Limits,
    pub(crate) trusted: Vec<Cidr>,
    /// The peers whose connections start with a PROXY protocol header.
    pub(crate) proxy_protocol: Vec<Cidr>,
    /// The protocols besides WebSocket to which a connection may be upgraded.
    pub(crate) upgrades: Vec<String>,
    /// The policy of the listeners that do not ask for a client certificate.
    pub(crate) any_client: ClientPolicy,
    pub(crate) protection: ProtectionState,
    pub(crate) demand: Arc<Demand>,
    pub(crate) trials: Arc<Trials>,
    /// Cancelled once no further table is to be expected.
    pub(crate) updates_ended: CancellationToken,
    pub(crate) log: Option<AccessLog>,
    pub(crate) spool: Arc<Spool>,
    /// Open connections and UDP sessions.
    pub(crate) connections: AtomicU64,
    /// All open requests.
    pub(crate) requests: Account,
    /// Stands for the namespace of the requests without a rule.
    pub(crate) unrouted_requests: Account,
    /// What each client has open, across all workers.
    pub(crate) by_client: Mutex<HashMap<IpAddr, ClientLoad>>,
    /// The HTTPS port for redirects, unless it is 443.
    pub(crate) https_port: Option<u16>,
    pub(crate) rejected_connections: AtomicU64,
    pub(crate) unrouted: AtomicU64,
}

/// What one client has open.
#[derive(Default)]
pub(crate) struct ClientLoad {
    pub(crate) connections: usize,
    /// Each connection has a clone, so that a request takes no lock.
    pub(crate) requests: Account,
}
