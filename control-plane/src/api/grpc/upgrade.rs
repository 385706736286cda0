//! The `gantry.api.v1.Upgrade` service: upgrades this server, or relays the call to the member that it names.
//!
//! **Invariant:** a server stops for an upgrade only while all servers are reachable and caught up.

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use gantry_model::ApiError;
use gantry_model::version::VersionRange;
use gantry_proto::api::upgrade_client::UpgradeClient;
use gantry_proto::api::upgrade_server::Upgrade;
use gantry_proto::api::{Empty, StartUpgradeRequest, UpgradeOptions, UpgradeStatus, UpgradeStatusRequest};
use gantry_rpc::status::to_error;
use gantry_rpc::{Remote, task};
use gantry_upgrade::{RUNNING_BINARY, Upgrader};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Streaming};

use super::{RpcResult, respond};
use crate::context::Context;
use crate::context::lookup;
use crate::membership::keys::LocalKeys;
use crate::operations::members;

/// How long a readiness check waits for a quorum.
const READY_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of the parts in which a server sends its own binary.
const PART_BYTES: u64 = 256 << 10;
/// The parts that are buffered for a member.
const PARTS_MAX: usize = 4;
/// The refusal of a server that cannot restart unattended.
const LOCKED: &str = "would stay locked, because it has no --unlock-key-file with the unlock key";

/// Implements the service.
pub struct UpgradeService {
    context: Arc<Context>,
    upgrader: Upgrader,
    keys: Arc<LocalKeys>,
}

/// Another member.
struct Peer {
    object: String,
    client: UpgradeClient<Channel>,
}

impl UpgradeService {
    /// Creates the service.
    #[must_use]
    pub const fn new(context: Arc<Context>, upgrader: Upgrader, keys: Arc<LocalKeys>) -> Self {
        Self {
            context,
            upgrader,
            keys,
        }
    }

    /// If this server is a new binary on trial, reports once it has kept up with a leader.
    pub async fn pass_trial(context: Arc<Context>) {
        Upgrader::pass_trial(move || is_ready(context.clone())).await;
    }

    /// Finds a member. Returns `None` for this server.
    fn peer(&self, member: &str) -> Result<Option<Peer>, ApiError> {
        let (address, remote) = match member.split_once('/') {
            Some(("server", id)) => {
                let members = self.context.raft.members();
                let server = members.servers.iter().find(|server| server.id.to_string() == id);
                let server = server.ok_or_else(|| ApiError::not_found(format!("server {id}"), "not found"))?;
                if server.id == self.context.server {
                    return Ok(None);
                }
                (server.address.clone(), Remote::Server(server.id))
            }
            Some(("node", name)) => {
                let state = self.context.raft.state();
                let node = lookup::node(&state, name)?;
                (node.address.clone(), Remote::Agent(node.id))
            }
            Some(_) | None => {
                let reason = format!("invalid member '{member}': expected server/ID or node/NAME");
                return Err(ApiError::invalid("upgrade", reason));
            }
        };
        Ok(Some(Peer {
            object: member.replacen('/', " ", 1),
            client: UpgradeClient::new(self.context.channels.uncached(&address, remote)),
        }))
    }

    async fn status(&self, request: UpgradeStatusRequest) -> Result<UpgradeStatus, ApiError> {
        let Some(mut peer) = self.peer(&request.member)? else {
            let mut status = self.upgrader.status(&request).await?;
            status.ready = is_ready(self.context.clone()).await;
            if status.refusal.is_empty() && self.keys.waits_for_unlock() {
                status.refusal = LOCKED.to_string();
            }
            return Ok(status);
        };
        let response = peer.client.get_upgrade_status(request).await;
        Ok(response.map_err(|status| to_error(&status, &peer.object))?.into_inner())
    }

    async fn start(&self, mut input: Streaming<StartUpgradeRequest>) -> Result<Empty, ApiError> {
        let mut options = gantry_upgrade::first_message(&mut input).await?;
        let peer = self.peer(&options.member)?;
        let state = self.context.raft.linearizable().await?;
        options.cluster_version = self.context.cluster(&state)?.config.version.0;
        drop(state);
        let from_server = std::mem::take(&mut options.from_server);
        if from_server && (peer.is_none() || self.upgrader.digest().await?.to_string() != options.digest) {
            let object = format!("binary {}", options.digest);
            return Err(ApiError::not_found(object, "must be uploaded"));
        }
        let Some(mut peer) = peer else {
            return self.upgrade_self(&options, input).await;
        };
        let (parts, receiver) = mpsc::channel(PARTS_MAX);
        // The channel is empty, and its receiver is alive.
        let _ = parts.try_send(StartUpgradeRequest {
            options: Some(options),
            ..StartUpgradeRequest::default()
        });
        if from_server {
            task::spawn_blocking(move || send_own_binary(&parts));
        } else {
            task::spawn(relay(input, parts));
        }
        let response = peer.client.start_upgrade(ReceiverStream::new(receiver)).await;
        response
            .map(Response::into_inner)
            .map_err(|status| to_error(&status, &peer.object))
    }

    async fn upgrade_self(
        &self,
        options: &UpgradeOptions,
        input: Streaming<StartUpgradeRequest>,
    ) -> Result<Empty, ApiError> {
        check_servers(&self.context).await?;
        let (staged, description) = self.upgrader.stage(options, input).await?;
        self.check_agents(description.versions)?;
        // The upload may have taken minutes.
        check_servers(&self.context).await?;
        if self.keys.waits_for_unlock() {
            let object = format!("server {}", self.context.server);
            return Err(ApiError::invalid(object, LOCKED).hint("add the key to that file"));
        }
        self.upgrader.activate(&staged)?;
        Ok(Empty {})
    }

    /// Checks that a server with these versions would accept every agent, even one that is down.
    fn check_agents(&self, versions: VersionRange) -> Result<(), ApiError> {
        let state = self.context.raft.state();
        for node in state.nodes() {
            versions.check_peer(format!("node {}", node.name), node.facts.cluster_versions)?;
        }
        Ok(())
    }
}

async fn is_ready(context: Arc<Context>) -> bool {
    let health = context.raft.health(READY_TIMEOUT).await;
    health.has_quorum() && health.lag == 0
}

async fn check_servers(context: &Context) -> Result<(), ApiError> {
    let status = members::status_via_leader(context).await;
    let reason = match status.servers.iter().find(|server| !server.reachable || server.lagging) {
        _ if status.leader.is_empty() => "there is no quorum".to_string(),
        Some(server) => format!("server {} is unreachable or lags", server.address),
        None => return Ok(()),
    };
    let object = format!("server {}", context.server);
    Err(ApiError::conflict(object, format!("cannot restart while {reason}"))
        .hint("repair or remove the servers that `gantry cluster status` flags"))
}

/// If either side fails, the stream ends early, and the member rejects the digest.
async fn relay(mut input: Streaming<StartUpgradeRequest>, parts: mpsc::Sender<StartUpgradeRequest>) {
    while let Ok(Some(part)) = input.message().await {
        if parts.send(part).await.is_err() {
            return;
        }
    }
}

fn send_own_binary(parts: &mpsc::Sender<StartUpgradeRequest>) {
    let Ok(file) = std::fs::File::open(RUNNING_BINARY) else {
        return;
    };
    loop {
        let mut data = Vec::new();
        let is_read = (&file)
            .take(PART_BYTES)
            .read_to_end(&mut data)
            .is_ok_and(|length| length > 0);
        let part = StartUpgradeRequest {
            options: None,
            data: data.into(),
        };
        if !is_read || parts.blocking_send(part).is_err() {
            return;
        }
    }
}

#[tonic::async_trait]
impl Upgrade for UpgradeService {
    async fn get_upgrade_status(&self, request: Request<UpgradeStatusRequest>) -> RpcResult<UpgradeStatus> {
        respond(self.status(request.into_inner()).await)
    }

    async fn start_upgrade(&self, request: Request<Streaming<StartUpgradeRequest>>) -> RpcResult<Empty> {
        respond(self.start(request.into_inner()).await)
    }
}
