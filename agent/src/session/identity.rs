//! The agent's identity: loaded from disk, or issued by the cluster in exchange for a join token.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use gantry_env::{Backoff, Env, System};
use gantry_model::object::Role;
use gantry_model::system_ports::host_of;
use gantry_model::{ApiError, ErrorCode, NodeId};
use gantry_pki::{Identity, RetrySecret};
use gantry_proto::api::EnrollReply;
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{LocateImageRequest, PingRequest};
use gantry_rpc::local_address::route_to;
use gantry_rpc::renewal::Authority;
use gantry_rpc::status::{Rejection, is_lost_identity};
use gantry_rpc::{
    CONNECT_TIMEOUT, Credentials, Idempotency, RetryPolicy, ServerPool, WithLimits, enroll_again, enroll_with_secret,
    renewal,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::config::AgentConfig;
use crate::data_dir::Disk;
use crate::host::{blocking, faults};
use crate::session::membership;

/// Range of the delay between attempts to ask the servers whether they know this node.
const PROBE_DELAY_MIN: Duration = Duration::from_millis(500);
const PROBE_DELAY_MAX: Duration = Duration::from_secs(15);

/// A member of the cluster.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) id: NodeId,
    pub(crate) identity: Identity,
    /// Server addresses.
    pub(crate) servers: Vec<String>,
}

/// Returns the stored identity, or a new one if there is none or if it is rejected and a new token is given.
pub(crate) async fn establish(config: &AgentConfig, disk: &Disk, name: &str) -> Result<Member, ApiError> {
    let dir = disk.identity();
    if !Identity::exists(&dir) {
        // Joining would replace the node, whose replicas and volumes belong to its ID.
        if membership::has_joined(disk) && !membership::has_new_token(config, disk) {
            return Err(lost_identity(disk, "it is missing"));
        }
        return join(config, disk, name).await;
    }
    let loaded = blocking(move || Identity::load(&dir)).await;
    let identity = loaded.map_err(|error| lost_identity(disk, &error.to_string()))?;
    let mut servers = disk.load_servers();
    let has_lost_servers = servers.is_empty();
    let configured = config.join.iter().flat_map(|join| join.servers.iter());
    for server in configured {
        if !servers.contains(server) {
            servers.push(server.clone());
        }
    }
    if has_lost_servers {
        disk.restore_servers(&servers)?;
    }
    let member = member(identity, servers)?;
    let rejection = membership::rejection(disk, member.id, name);
    if membership::has_new_token(config, disk) && (rejection.is_some() || is_revoked(&member).await?) {
        tracing::info!(former = %member.id, "the cluster rejects this identity; joining as a new node");
        return join(config, disk, name).await;
    }
    rejection.map_or(Ok(member), Err)
}

/// Returns the error for an identity file that cannot be used.
fn lost_identity(disk: &Disk, cause: &str) -> ApiError {
    let path = disk.identity().join(gantry_pki::IDENTITY_FILE);
    ApiError::internal("agent", format!("failed to load {}: {cause}", path.display())).hint(
        "check that the disk is mounted, and restore the file from a backup; without one, delete the file and join as a new node, \
         with another --name and a new token from `gantry cluster token create agent`",
    )
}

/// Returns whether a server rejects the identity as revoked. Returns false if none responds in time.
async fn is_revoked(member: &Member) -> Result<bool, ApiError> {
    let servers = ServerPool::new(member.servers.clone(), Credentials::new(member.identity.clone())?);
    let requests = member.servers.iter().map(|address| {
        let mut client = SessionClient::new(servers.channel(address)).with_limits();
        async move { tokio::time::timeout(CONNECT_TIMEOUT, client.locate_image(LocateImageRequest::default())).await }
    });
    let responses = futures::future::join_all(requests).await;
    let mut rejections = responses.into_iter().filter_map(|response| response.ok()?.err());
    Ok(rejections.any(|status| Rejection::of(&status) == Some(Rejection::Revoked)))
}

async fn join(config: &AgentConfig, disk: &Disk, name: &str) -> Result<Member, ApiError> {
    let Some(join) = &config.join else {
        return Err(
            ApiError::invalid("agent", "no identity and no join token")
                .hint("start the agent with --join HOST:PORT --token-file FILE; create a token with `gantry cluster token create agent`"),
        );
    };
    let secret = RetrySecret::load_or_create(&config.data_dir, &System)?;
    let enrolling = enroll_with_secret(&join.servers, &join.token, name, &secret, RetryPolicy::DAEMON);
    let enrolled = gantry_rpc::systemd::supervised("joining the cluster", || async {}, enrolling).await?;
    let identity = enrolled.identity.clone();
    let dir = disk.identity();
    let mut servers = enrolled.servers;
    if servers.is_empty() {
        servers.clone_from(&join.servers);
    }
    disk.save_servers(|| servers.clone())?;
    membership::reset(disk)?;
    blocking(move || identity.save(&dir)).await?;
    membership::joined(config, disk)?;
    RetrySecret::delete(&config.data_dir)?;
    tracing::info!(
        cluster = enrolled.cluster_name,
        node = enrolled.identity.id,
        "joined the cluster"
    );
    member(enrolled.identity, servers)
}

fn member(identity: Identity, servers: Vec<String>) -> Result<Member, ApiError> {
    if identity.role != Role::Agent {
        let reason = format!("its identity has role {}", identity.role);
        return Err(
            ApiError::invalid("agent", reason).hint("join with a token from `gantry cluster token create agent`")
        );
    }
    let id = gantry_proto::parse_id("node id", &identity.id)?;
    Ok(Member { id, identity, servers })
}

/// Renews the certificate, and follows CA rotations, until shutdown. The join token, which may be empty, replaces one that is no longer valid
/// or that a recovered cluster does not know.
pub(crate) async fn renew_certificate(
    credentials: Credentials,
    disk: &Disk,
    (servers, token): (ServerPool, String),
    env: &dyn Env,
    shutdown: CancellationToken,
) {
    let renew = |csr_der: Vec<u8>| {
        let servers = servers.clone();
        let identity = credentials.identity();
        let token = token.as_str();
        let is_valid = identity.peer().is_ok_and(|peer| peer.is_valid_at(env.now()));
        async move {
            if !is_valid {
                return replace_certificate(&servers, token, &identity, csr_der).await;
            }
            let renewed = servers.renew(csr_der).await;
            faults::record_call("renew the certificate", &renewed);
            renewed
        }
    };
    let dir = disk.identity();
    let rejoin_and_follow_ca = async {
        if membership::is_new_token(disk, &token)
            && let Err(error) = Box::pin(rejoin_if_lost(&credentials, disk, &servers, &token, env)).await
        {
            tracing::error!(%error, "failed to join the recovered cluster; restart the agent with a new token");
        }
        renewal::follow_ca(&credentials, &dir, &servers, env).await;
    };
    tokio::select! {
        () = renewal::run(credentials.clone(), &dir, renew, env, shutdown) => {}
        () = rejoin_and_follow_ca => {}
    }
}

/// Adds the node's address to its certificate if that is also a server's. The servers grant it only once they find this agent
/// listening at the address that it has registered, so this waits for the first of the `sessions`.
pub(crate) async fn certify_server_address(
    credentials: Credentials,
    dir: PathBuf,
    servers: ServerPool,
    advertised: String,
    mut sessions: watch::Receiver<u64>,
) {
    let host = host_of(&advertised);
    if sessions.wait_for(|count| *count > 0).await.is_err() {
        return;
    }
    let names = credentials.identity().names().unwrap_or_default();
    let is_shared = host.parse::<IpAddr>().is_ok() && servers.addresses().iter().any(|server| host_of(server) == host);
    if is_shared && names.iter().all(|name| name != host) {
        let renew = |csr_der: Vec<u8>| servers.renew(csr_der);
        if let Err(error) = renewal::renew_once(&credentials, &dir, &renew).await {
            tracing::warn!(%error, "failed to add this machine's address to the certificate; the next renewal adds it");
        }
    }
}

/// Waits for a server, and enrolls under the same ID if the cluster was recovered from a state that lacks this node.
async fn rejoin_if_lost(
    credentials: &Credentials,
    disk: &Disk,
    servers: &ServerPool,
    token: &str,
    env: &dyn Env,
) -> Result<(), ApiError> {
    let ping = |channel: Channel| async move { SessionClient::new(channel).with_limits().ping(PingRequest {}).await };
    let mut backoff = Backoff::new(PROBE_DELAY_MIN, PROBE_DELAY_MAX);
    loop {
        match servers.call(Idempotency::Idempotent, ping).await {
            Err(error) if is_lost_identity(&error) => break,
            Err(error)
                if matches!(
                    error.code,
                    ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::Exhausted
                ) =>
            {
                tokio::time::sleep(backoff.next_delay(env)).await;
            }
            // The session reports any other refusal.
            Ok(_) | Err(_) => return Ok(()),
        }
    }
    let enroll = |csr_der: Vec<u8>| async move {
        let addresses = servers.addresses();
        let identity = credentials.identity();
        enroll_again(&addresses, token, &identity, csr_der).await
    };
    renewal::renew_once(credentials, &disk.identity(), &enroll).await?;
    tracing::info!("joined the recovered cluster");
    Ok(())
}

/// Obtains a certificate for the same node with a join token, since the servers do not accept the current one.
async fn replace_certificate(
    servers: &ServerPool,
    token: &str,
    identity: &Identity,
    csr_der: Vec<u8>,
) -> Result<EnrollReply, ApiError> {
    let replaced = if token.is_empty() {
        Err("there is no join token".to_string())
    } else {
        let addresses = servers.addresses();
        let enrolled = enroll_again(&addresses, token, identity, csr_der).await;
        enrolled.map_err(|error| format!("{}: {}", error.object, error.reason))
    };
    replaced.map_err(|cause| {
        let reason = format!("its certificate has expired or is not valid yet, and cannot be replaced: {cause}");
        ApiError::denied(format!("node {}", identity.id), reason).hint(
            "check the clock, then restart the agent with `--join HOST:PORT --token-file FILE` and a token from `gantry cluster token \
             create agent`; it keeps its ID and volumes. If the node was removed or the CA was rotated, first delete \
             identity/identity.pem in its data directory",
        )
    })
}

/// Returns the address to advertise: the configured one, or this host's source address towards the first server.
pub(crate) fn advertised(config: &AgentConfig, servers: &[String]) -> Result<String, ApiError> {
    if !config.advertise.is_empty() {
        return Ok(config.advertise.clone());
    }
    if !config.listen.ip().is_unspecified() {
        return Ok(config.listen.to_string());
    }
    let unknown = |reason: String| {
        ApiError::invalid("agent", reason).hint("set the address that other nodes use with --advertise")
    };
    let server = servers
        .first()
        .ok_or_else(|| unknown("failed to determine the local address".to_string()))?;
    let route = route_to(server.as_str()).map_err(|error| {
        unknown(format!(
            "failed to determine the local address towards {server}: {error}"
        ))
    })?;
    Ok(SocketAddr::new(route.source, config.listen.port()).to_string())
}
