//! What the access log needs to know of a request, until its response completes.

use std::sync::Arc;

use gantry_model::ReplicaId;
use hyper::http::request::Parts;
use hyper::{Method, Uri, Version};

use crate::access_log::LogEntry;
use crate::client::Client;
use crate::context::Shared;
use crate::port::Port;
use crate::recent::Outcome;
use crate::stats::RouteStats;
use crate::target;

/// The access log data of a request, kept until its response completes.
pub(crate) struct AccessRecord {
    common: Arc<Shared>,
    client: std::net::IpAddr,
    port: Arc<Port>,
    scheme: &'static str,
    method: Method,
    host: String,
    uri: Uri,
    version: Version,
    started_us: u64,
    first_byte_us: u64,
    status: u16,
    service: String,
    replica: Option<ReplicaId>,
    attempts: u32,
    pub(crate) error: Option<String>,
    request_id: Option<String>,
}

impl AccessRecord {
    pub(crate) fn new(
        common: &Arc<Shared>,
        client: &Client,
        request: &Parts,
        trace: &RequestTrace,
        status: u16,
    ) -> Self {
        let host = target::host(request.version, &request.uri, &request.headers);
        Self {
            common: Arc::clone(common),
            client: client.origin.address,
            port: client.entrance.port(),
            scheme: client.origin.scheme(),
            method: request.method.clone(),
            host: host.unwrap_or_default().into_owned(),
            uri: request.uri.clone(),
            version: request.version,
            started_us: trace.started_us,
            first_byte_us: trace.first_byte_us,
            status,
            service: trace.service.clone(),
            replica: trace.replica,
            attempts: trace.attempts,
            error: None,
            request_id: trace.request_id.clone(),
        }
    }

    /// Writes the entry if the access log is enabled.
    pub(crate) fn write(&self, bytes: u64) {
        let Some(log) = &self.common.log else { return };
        log.write(&LogEntry {
            time_ms: self.common.env.now().0,
            client: self.client,
            port: self.port.number,
            gateway: self.port.gateway.as_deref(),
            method: self.method.as_str(),
            scheme: self.scheme,
            host: &self.host,
            path: self.uri.path_and_query().map_or("*", |path| path.as_str()),
            version: match self.version {
                Version::HTTP_10 => "1.0",
                Version::HTTP_2 => "2",
                _ => "1.1",
            },
            status: self.status,
            bytes,
            duration_us: self.common.env.monotonic_us().saturating_sub(self.started_us),
            first_byte_us: self.first_byte_us.saturating_sub(self.started_us),
            service: &self.service,
            replica: self.replica.map(|replica| replica.to_string()),
            attempts: self.attempts,
            error: self.error.as_deref(),
            request_id: self.request_id.as_deref(),
        });
    }
}

/// The routing and timing data collected for a request.
#[derive(Default)]
pub(crate) struct RequestTrace {
    pub(crate) started_us: u64,
    pub(crate) first_byte_us: u64,
    pub(crate) service: String,
    pub(crate) stats: Option<Arc<RouteStats>>,
    pub(crate) replica: Option<ReplicaId>,
    pub(crate) attempts: u32,
    pub(crate) request_id: Option<String>,
}

impl RequestTrace {
    /// Returns what the statistics count of a request that has ended. `status` is `None` if its client has left.
    pub(crate) fn outcome<'a>(&self, request: &'a Parts, status: Option<u16>) -> Outcome<'a> {
        Outcome {
            path: request.uri.path(),
            replica: self.replica,
            status,
            latency_us: self.first_byte_us.saturating_sub(self.started_us),
        }
    }
}
