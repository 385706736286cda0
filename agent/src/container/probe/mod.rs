//! Executes single checks of probes, and lifecycle hooks. When they run and what follows is up to `gantry_lifecycle`.
//!
//! **Invariant:** a connection is made from inside the container's network namespace to its own address, so a spec
//! cannot reach anything that its container could not.

mod protocols;

use std::net::Ipv4Addr;
use std::path::PathBuf;

use gantry_model::assignment::ReplicaAssignment;
use gantry_model::limits::truncate;
use gantry_model::spec::{ExecHook, Hook, HttpGet, ProbeAction};
use gantry_model::{DurationMs, ReplicaId};
use gantry_runtime::ExecSpec;
use tokio::net::TcpStream;

use crate::drivers::Runtime;
use crate::limits::{HOOK_TIMEOUT, PROBE_OUTPUT_MAX};

/// The status of a check that could not be executed or timed out, as in Docker.
const NOT_EXECUTED: i32 = -1;

/// A running container.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    /// The runtime that runs it.
    pub(crate) runtime: &'a dyn Runtime,
    /// The container's id.
    pub(crate) id: ReplicaId,
    /// The address that network actions connect to; see [`address`].
    pub(crate) address: Ipv4Addr,
}

/// Returns the address that clients use, or the loopback address if the replica has none of its own.
pub(crate) fn address(item: &ReplicaAssignment) -> Ipv4Addr {
    if item.spec.host_network || item.spec.networks.is_empty() {
        Ipv4Addr::LOCALHOST
    } else {
        item.address
    }
}

/// Runs one check. Returns its status, which is 0 for a success, and its output or the reason for the failure.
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
        ProbeAction::Tcp { port } => {
            let result = within(timeout, target.connect(*port)).await;
            result.map(drop).map_err(|reason| format!("TCP port {port}: {reason}"))
        }
        ProbeAction::Grpc { port, service } => {
            let check = async { protocols::grpc(target.connect(*port).await?, service).await };
            let result = within(timeout, check).await;
            result.map_err(|reason| format!("gRPC port {port}: {reason}"))
        }
    };
    match result {
        Ok(()) => (0, String::new()),
        Err(reason) => (1, truncate(&reason, PROBE_OUTPUT_MAX).to_string()),
    }
}

/// Runs hooks in order until one fails, and returns the reason for that. A command outlives a dropped future, but not
/// its container.
pub(crate) async fn run_hooks(target: Target<'_>, hooks: &[Hook]) -> Result<(), String> {
    for hook in hooks {
        match hook {
            Hook::Exec(command) => target.execute(command).await?,
            Hook::Http(request) => target.get(request, HOOK_TIMEOUT).await?,
            Hook::Sleep(duration) => tokio::time::sleep(duration.to_std()).await,
        }
    }
    Ok(())
}

impl Target<'_> {
    async fn connect(self, port: u16) -> Result<TcpStream, String> {
        let socket = self.runtime.socket(self.id).await.map_err(|error| error.reason)?;
        let connected = socket.connect((self.address, port).into()).await;
        connected.map_err(|error| error.to_string())
    }

    async fn get(self, request: &HttpGet, timeout: DurationMs) -> Result<(), String> {
        let check = async { protocols::http(self.connect(request.port).await?, request).await };
        let result = within(timeout, check).await;
        result.map_err(|reason| format!("{request}: {reason}"))
    }

    async fn execute(self, hook: &ExecHook) -> Result<(), String> {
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
                "" => Err(format!("{program} exited with code {status}")),
                output => Err(format!("{program} exited with code {status}: {output}")),
            },
            Err(error) => Err(format!("{program}: {}", error.reason)),
        }
    }
}

async fn within<T>(timeout: DurationMs, action: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    // Boxed, because the TLS and HTTP states would enlarge the future of every worker.
    let result = tokio::time::timeout(timeout.to_std(), Box::pin(action)).await;
    result.unwrap_or_else(|_| Err(format!("timed out after {timeout}")))
}
