//! Executes single checks of probes, and lifecycle hooks. When they run and what follows is up to `gantry_lifecycle`.
//!
//! **Invariant:** a connection from the node's network leads to the replica's own address, unless the spec names a host, which Pod
//! Security forbids.

mod error;
mod protocols;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use gantry_model::assignment::ReplicaAssignment;
use gantry_model::limits::truncate;
use gantry_model::spec::{ExecHook, Hook, HttpGet, ProbeAction};
use gantry_model::{DurationMs, ReplicaId};
use gantry_runtime::ExecSpec;
use tokio::net::{TcpSocket, TcpStream};
use url::Url;

use self::error::{ActionError, ProbeError};
use crate::drivers::Runtime;
use crate::limits::{HOOK_TIMEOUT, PROBE_OUTPUT_MAX};

/// The status of a check that could not be executed or timed out, as in Docker.
const NOT_EXECUTED: i32 = -1;

/// The most requests that one check makes by following redirects, as in the kubelet.
const REQUESTS_MAX: usize = 10;

/// A running container.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    /// The runtime that runs it.
    pub(crate) runtime: &'a dyn Runtime,
    /// The container's id.
    pub(crate) id: ReplicaId,
    /// How network actions reach it.
    pub(crate) route: Route,
}

/// Where the network actions of a container connect to, and from where.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    address: Ipv4Addr,
    is_from_node: bool,
}

impl Route {
    /// The loopback address of the container.
    pub(crate) const LOOPBACK: Self = Self {
        address: Ipv4Addr::LOCALHOST,
        is_from_node: false,
    };

    /// Returns the route to the address that clients use, or to the loopback address if that is unknown.
    pub(crate) fn to(item: &ReplicaAssignment) -> Self {
        let is_from_node = item.spec.behavior.probes_from_node();
        let address = match item.pod.as_ref().and_then(|pod| pod.host_ip) {
            Some(IpAddr::V4(address)) if item.spec.host_network && is_from_node => address,
            _ if item.spec.host_network || item.spec.networks.is_empty() => return Self::LOOPBACK,
            _ => item.address,
        };
        Self { address, is_from_node }
    }
}

/// Runs one check. Returns its status, which is 0 for a success, and its output or the reason for the failure. A network
/// action that succeeds has an output only as a warning.
pub(crate) async fn run_probe(target: Target<'_>, action: &ProbeAction, timeout: DurationMs) -> (i32, String) {
    let result = match action {
        ProbeAction::Exec(command) => {
            let spec = ExecSpec {
                args: command.clone(),
                ..ExecSpec::default()
            };
            let result = target.runtime.exec(target.id, spec, timeout).await;
            return result.unwrap_or_else(|error| (NOT_EXECUTED, error.reason));
        }
        ProbeAction::Http(request) => target.get(request, timeout).await,
        ProbeAction::Fail(reason) => Err(ActionError::Declared { reason: reason.clone() }),
        ProbeAction::Tcp { host, port } => {
            let result = within(timeout, target.connect(host.as_deref(), *port)).await;
            result
                .map(|_| String::new())
                .map_err(|source| ActionError::Tcp { port: *port, source })
        }
        ProbeAction::Grpc { port, service } => {
            let check = async { protocols::grpc(target.connect(None, *port).await?, service).await };
            let result = within(timeout, check).await;
            result
                .map(|()| String::new())
                .map_err(|source| ActionError::Grpc { port: *port, source })
        }
    };
    match result {
        Ok(warning) => (0, truncate(&warning, PROBE_OUTPUT_MAX).to_string()),
        Err(error) => (1, truncate(&error.to_string(), PROBE_OUTPUT_MAX).to_string()),
    }
}

/// Runs a command, or sends a request, and returns its output or the body of its response.
pub(crate) async fn read_output(
    target: Target<'_>,
    action: &ProbeAction,
    timeout: DurationMs,
) -> Result<String, ActionError> {
    let ProbeAction::Http(request) = action else {
        return match run_probe(target, action, timeout).await {
            (0, output) => Ok(output),
            (NOT_EXECUTED, reason) => Err(ActionError::Declared { reason }),
            (status, output) => Err(ActionError::ExitedWithOutput {
                program: "the command".to_string(),
                status,
                output: output.trim().to_string(),
            }),
        };
    };
    let exchange = async {
        let response = protocols::http(target.connect(None, request.port).await?, request).await?;
        match response.status.is_success() {
            true => Ok(String::from_utf8_lossy(&response.body).into_owned()),
            false => Err(ProbeError::HttpStatus {
                status: response.status.as_u16(),
            }),
        }
    };
    within(timeout, exchange).await.map_err(|source| ActionError::Http {
        request: Box::new(request.clone()),
        source,
    })
}

/// Runs hooks in order until one fails, and returns the reason for that. A command outlives a dropped future, but not
/// its container.
pub(crate) async fn run_hooks(target: Target<'_>, hooks: &[Hook]) -> Result<(), ActionError> {
    for hook in hooks {
        match hook {
            Hook::Exec(command) => target.execute(command).await?,
            Hook::Http(request) => target.get(request, HOOK_TIMEOUT).await.map(drop)?,
            Hook::Fail(reason) => return Err(ActionError::Declared { reason: reason.clone() }),
            Hook::Sleep(duration) => tokio::time::sleep(duration.to_std()).await,
        }
    }
    Ok(())
}

impl Target<'_> {
    async fn connect(self, host: Option<&str>, port: u16) -> Result<TcpStream, ProbeError> {
        let peer = match host {
            Some(host) => resolve(host, port).await?,
            None => (self.route.address, port).into(),
        };
        let socket = match self.route.is_from_node {
            true => TcpSocket::new_v4()?,
            false => self.runtime.socket(self.id).await.map_err(ProbeError::Socket)?,
        };
        Ok(socket.connect(peer).await?)
    }

    /// Returns a warning, which is usually empty.
    async fn get(self, request: &HttpGet, timeout: DurationMs) -> Result<String, ActionError> {
        let result = within(timeout, self.follow(request.clone())).await;
        result.map_err(|source| ActionError::Http {
            request: Box::new(request.clone()),
            source,
        })
    }

    async fn follow(self, mut request: HttpGet) -> Result<String, ProbeError> {
        let host = request.host.clone().unwrap_or_else(|| self.route.address.to_string());
        for _ in 0..REQUESTS_MAX {
            let stream = self.connect(request.host.as_deref(), request.port).await?;
            let location = protocols::http(stream, &request).await?.location;
            let Some(location) = location.filter(|_| request.follows_redirects) else {
                return Ok(String::new());
            };
            match redirected(&request, &host, &location) {
                Some(next) => request = next,
                None => return Ok(format!("did not follow the redirect to {location}")),
            }
        }
        Err(ProbeError::TooManyRedirects)
    }

    async fn execute(self, hook: &ExecHook) -> Result<(), ActionError> {
        let spec = ExecSpec {
            args: hook.command.clone(),
            env: hook
                .environment
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect(),
            user: hook.user.as_ref().map(|user| match &user.group {
                Some(group) => format!("{}:{group}", user.user),
                None => user.user.clone(),
            }),
            cwd: hook.working_dir.as_ref().map(PathBuf::from),
            privileged: hook.privileged,
            ..ExecSpec::default()
        };
        let program = hook.command.first().map_or("", String::as_str);
        match self.runtime.exec(self.id, spec, HOOK_TIMEOUT).await {
            Ok((0, _)) => Ok(()),
            Ok((status, output)) => match output.trim() {
                "" => Err(ActionError::Exited {
                    program: program.to_string(),
                    status,
                }),
                output => Err(ActionError::ExitedWithOutput {
                    program: program.to_string(),
                    status,
                    output: output.to_string(),
                }),
            },
            Err(error) => Err(ActionError::Exec {
                program: program.to_string(),
                source: Box::new(error),
            }),
        }
    }
}

/// Resolves a name as the node does.
async fn resolve(host: &str, port: u16) -> Result<SocketAddr, ProbeError> {
    let found = tokio::net::lookup_host((host, port)).await;
    let mut addresses = found.map_err(|source| ProbeError::Resolve {
        host: host.to_string(),
        source,
    })?;
    addresses
        .find(SocketAddr::is_ipv4)
        .ok_or_else(|| ProbeError::NoAddress { host: host.to_string() })
}

/// Returns the request that follows a redirect from `host`, unless that leads to another host.
fn redirected(request: &HttpGet, host: &str, location: &str) -> Option<HttpGet> {
    let scheme = if request.tls { "https" } else { "http" };
    let current = Url::parse(&format!("{scheme}://{host}:{}{}", request.port, request.path)).ok()?;
    let next = current.join(location).ok()?;
    if next.host() != current.host() || !matches!(next.scheme(), "http" | "https") {
        return None;
    }
    Some(HttpGet {
        port: next.port_or_known_default()?,
        path: next[url::Position::BeforePath..url::Position::AfterQuery].to_string(),
        tls: next.scheme() == "https",
        ..request.clone()
    })
}

async fn within<T>(timeout: DurationMs, action: impl Future<Output = Result<T, ProbeError>>) -> Result<T, ProbeError> {
    // Boxed, because the TLS and HTTP states would enlarge the future of every worker.
    let result = tokio::time::timeout(timeout.to_std(), Box::pin(action)).await;
    result.unwrap_or(Err(ProbeError::Timeout { timeout }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_without_a_network_is_never_probed_from_the_node() {
        let mut item = crate::testing::replica(1);
        let spec = std::sync::Arc::make_mut(&mut item.spec);
        spec.behavior.semantics = gantry_model::spec::Semantics::Kubernetes;
        spec.networks = Default::default();
        assert!(!Route::to(&item).is_from_node);
    }

    #[test]
    fn a_redirect_is_followed_only_on_the_same_host() {
        let request = HttpGet {
            port: 8080,
            path: "/app/health".to_string(),
            ..HttpGet::default()
        };
        for (location, expected) in [
            ("/login?next=1#top", Some((false, 8080, "/login?next=1"))),
            ("ready", Some((false, 8080, "/app/ready"))),
            ("https://10.128.0.7/", Some((true, 443, "/"))),
            ("http://0.0.0.0/", None),
            ("//example.com/", None),
            ("ftp://10.128.0.7/", None),
        ] {
            let next = redirected(&request, "10.128.0.7", location);
            let found = next.as_ref().map(|next| (next.tls, next.port, next.path.as_str()));
            assert_eq!(found, expected, "{location}");
        }
    }
}
