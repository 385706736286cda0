//! The configuration and the counters that all workers share.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use gantry_env::Env;
use gantry_model::net::Ipv4Net;
use rustls::ServerConfig;

use crate::access_log::AccessLog;
use crate::certificates::CertificateResolver;
use crate::limits::Limits;

/// State shared by all workers.
pub(crate) struct Shared {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) limits: Limits,
    pub(crate) trusted: Vec<Ipv4Net>,
    pub(crate) certificates: Arc<CertificateResolver>,
    pub(crate) tls: Arc<ServerConfig>,
    pub(crate) log: Option<AccessLog>,
    pub(crate) connections: AtomicU64,
    /// Number of connections per client address, across all workers.
    pub(crate) by_client: Mutex<HashMap<IpAddr, usize>>,
    /// The HTTPS port for redirects, unless it is 443.
    pub(crate) https_port: Option<u16>,
    pub(crate) rejected_connections: AtomicU64,
    pub(crate) unrouted: AtomicU64,
}
