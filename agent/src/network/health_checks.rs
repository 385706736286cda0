//! Serves the health check ports of frontends as kube-proxy does, so that a load balancer finds the nodes that have endpoints.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::{NodeId, ServiceId};
use gantry_netplan::NodeNetwork;
use gantry_rpc::task::JoinSetExt;
use hyper::header::{CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::host::faults::Attempts;

/// Maximum number of open connections of a port. Its clients are not authenticated, so a new one preempts the oldest.
const CONNECTIONS_MAX: usize = 128;

/// Pause after a failed `accept`, as when no file descriptor is left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Maximum duration of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which a port that could not be opened is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The servers of the health check ports. Each ends when its sender is dropped.
#[derive(Default)]
pub(crate) struct HealthChecks {
    /// The frontends at the last update.
    frontends: OrdMap<ServiceId, Arc<FrontendAssignment>>,
    servers: BTreeMap<(ServiceId, u16), watch::Sender<Report>>,
}

/// What a port reports.
#[derive(Clone)]
struct Report {
    frontend: Arc<FrontendAssignment>,
    node: NodeId,
    /// Whether the node's packet rules are up to date.
    is_applied: bool,
}

impl HealthChecks {
    /// Opens and closes ports to match the network, and updates what they report.
    pub(crate) fn update(&mut self, network: &NodeNetwork, is_applied: bool) {
        let before = std::mem::replace(&mut self.frontends, network.services.clone());
        let wanted = |id: &ServiceId| {
            let frontend = network.services.get(id)?;
            let traffic = &frontend.traffic;
            let port = traffic.health_check_port.filter(|_| !traffic.has_other_proxy)?;
            let report = Report {
                frontend: Arc::clone(frontend),
                node: network.node,
                is_applied,
            };
            Some((port, report))
        };
        self.servers.retain(|(id, port), server| {
            let current = wanted(id).filter(|(current, _)| current == port);
            current.map(|(_, report)| server.send_replace(report)).is_some()
        });
        for change in before.diff(&network.services) {
            if let DiffItem::Add(id, _) | DiffItem::Update { new: (id, _), .. } = change
                && let Some((port, report)) = wanted(id)
            {
                self.servers.entry((*id, port)).or_insert_with(|| start(port, report));
            }
        }
    }
}

fn start(port: u16, report: Report) -> watch::Sender<Report> {
    let (sender, mut reports) = watch::channel(report);
    gantry_rpc::task::spawn(async move {
        tokio::select! {
            () = serve(port, reports.clone()) => {}
            () = async { while reports.changed().await.is_ok() {} } => {}
        }
    });
    sender
}

/// Never returns.
async fn serve(port: u16, reports: watch::Receiver<Report>) {
    let attempts = Attempts::new(format!("serve health check port {port}"));
    loop {
        let Err(error) = accept(port, &reports, &attempts).await;
        attempts.failed(&error);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn accept(port: u16, reports: &watch::Receiver<Report>, attempts: &Attempts) -> std::io::Result<Infallible> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
    attempts.succeeded();
    let mut connections = JoinSet::new();
    let mut newest = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        newest.push_back(connections.spawn_boxed(answer(stream, reports.clone())));
        if newest.len() > CONNECTIONS_MAX
            && let Some(oldest) = newest.pop_front()
        {
            oldest.abort();
        }
    }
}

async fn answer(stream: TcpStream, reports: watch::Receiver<Report>) {
    let service = service_fn(move |_| std::future::ready(Ok::<_, Infallible>(reports.borrow().response())));
    let serving = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    // A failed connection concerns only its client.
    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, serving).await;
}

impl Report {
    fn response(&self) -> Response<String> {
        let frontend = &self.frontend;
        let endpoints = frontend.endpoints.iter();
        let count = endpoints.filter(|endpoint| endpoint.node == self.node).count();
        let body = json!({
            "service": {"namespace": frontend.namespace.as_str(), "name": frontend.name.as_str()},
            "localEndpoints": count,
            "serviceProxyHealthy": self.is_applied,
        });
        let mut response = Response::new(format!("{body:#}"));
        if count == 0 || !self.is_applied {
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert("x-load-balancing-endpoint-weight", HeaderValue::from(count));
        response
    }
}
