//! Server status and Raft membership changes.

use std::time::Duration;

use futures::future::join_all;
use gantry_model::object::{NodeStatus, Role, Service};
use gantry_model::version::VersionRange;
use gantry_model::{ApiError, ServerId};
use gantry_proto::Convert;
use gantry_proto::api::change_server_request::Action;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::{ChangeServerRequest, ClusterStatusReply, Empty, ServerStatus};
use gantry_raft::{Health, Member, Voting};
use gantry_rpc::{Remote, WithLimits};
use gantry_state::State;
use tonic::transport::Channel;

use super::version;
use crate::context::current_call::Call;
use crate::context::{Build, Context};
use crate::membership::{identities, revocation};

/// Maximum number of automatically promoted voters. More voters make every write wait for more disks with no benefit.
const VOTERS_AUTOMATIC_MAX: usize = 5;

/// How long a server waits for the leader before responding from its local state.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a status request waits for a quorum. It covers the election after a leader has died.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// A follower lags if it takes longer to store the entries that were committed before the status request.
const LAG_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the cluster status from the leader, the only server that knows which servers are reachable. Falls back to the local view,
/// in which the other servers are unknown.
pub async fn status_via_leader(context: &Context) -> ClusterStatusReply {
    let health = context.raft.health(QUORUM_TIMEOUT).await;
    if health.has_quorum()
        && let Some(mut leader) = leader(context)
        && let Ok(Ok(reply)) = tokio::time::timeout(QUORUM_TIMEOUT, leader.cluster_status(Empty {})).await
    {
        return reply.into_inner();
    }
    describe(context, health).await
}

/// Returns a client for the leader, unless this server is the leader or none is known.
pub fn leader(context: &Context) -> Option<ClusterClient<Channel>> {
    let leader = context.raft.leadership().borrow().leader.clone();
    let leader = leader.filter(|leader| leader.id != context.server)?;
    let channel = context.channels.channel(&leader.address, Remote::Server(leader.id));
    Some(ClusterClient::new(channel).with_limits())
}

/// Returns this server's view of the cluster status. Responds promptly even without a leader, because a removed server
/// never sees one again.
pub async fn status(context: &Context) -> ClusterStatusReply {
    describe(context, context.raft.health(LEADER_TIMEOUT).await).await
}

async fn describe(context: &Context, health: Health) -> ClusterStatusReply {
    let leader = health.leader;
    let is_leader = leader == Some(context.server);
    let lagging = match is_leader {
        true => lagging_followers(context).await,
        false => Vec::new(),
    };
    let state = context.raft.state();
    let members = context.raft.members();
    let server = |member: &Member| {
        let is_own = member.id == context.server;
        // A leader that has lost its quorum still has its last observations.
        let reachable = member.reachable.filter(|_| is_leader).or(is_own.then_some(true));
        let matched = member.matched.filter(|_| is_leader);
        let build = if is_own {
            Some(Build::own(context.raft.versions()))
        } else {
            // A server that does not respond may have been replaced by another release.
            context.peer_builds.get(member.id).filter(|_| reachable == Some(true))
        };
        ServerStatus {
            id: member.id.to_string(),
            address: member.address.clone(),
            voter: member.voting == Voting::Voter,
            leader: Some(member.id) == leader,
            matched: matched.unwrap_or_default(),
            reachable: reachable == Some(true),
            unknown: reachable.is_none(),
            lagging: lagging.contains(&member.id) || (is_own && health.lag > 0),
            cluster_versions: build.as_ref().map(|build| build.versions.to_proto()),
            release: build.map(|build| build.release).unwrap_or_default(),
        }
    };
    let servers: Vec<ServerStatus> = members.servers.iter().map(server).collect();
    let counts = state.counts();
    let (unknown, last_ready) = replicas_on_down_nodes(&state);
    let count = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
    ClusterStatusReply {
        name: state.cluster().map(|cluster| cluster.name.clone()).unwrap_or_default(),
        leader: leader.map(|id| id.to_string()).unwrap_or_default(),
        term: members.term,
        version: state.cluster_version().map_or(0, |version| version.0),
        available_version: version::available(&state, &servers).map(|version| version.0),
        servers,
        applied: state.revision(),
        recovery_hold: state
            .recovery_hold()
            .map(|hold| hold.reason.clone())
            .unwrap_or_default(),
        nodes_ready: count(counts.nodes_ready),
        nodes_down: count(counts.nodes_down),
        services: count(state.services().filter(|service| service.owner.is_none()).count() as u64),
        replicas_running: count(counts.replicas_running.saturating_sub(last_ready)),
        replicas_unknown: count(unknown),
        replicas_desired: count(state.services().map(|service| replicas_expected(&state, service)).sum()),
    }
}

/// Returns how many replicas of a service are ready when nothing is wrong.
fn replicas_expected(state: &State, service: &Service) -> u64 {
    let spec = &service.spec;
    let counts = state.status_of(service.id).map(|status| status.replicas);
    let is_off = service.deleting || service.suspension.is_some();
    if is_off || spec.mode.is_job() || spec.cron.is_some() || spec.is_one_off() {
        return counts.map_or(0, |counts| counts.ready.into());
    }
    // The status lags behind a change of the count, but only it knows on which nodes a global service runs.
    let desired = spec.mode.slots().or(counts.map(|counts| counts.desired));
    let desired = desired.map_or_else(|| state.counts().replicas_for(spec.mode), u64::from);
    desired.saturating_sub(counts.map_or(0, |counts| counts.completed.into()))
}

/// Returns the followers that run but do not keep up. One whose disk stalls acknowledges no heartbeat, yet accepts connections.
async fn lagging_followers(context: &Context) -> Vec<ServerId> {
    let mut probes = Vec::new();
    for member in context.raft.members().servers {
        if member.reachable == Some(false) {
            probes.push(if_connectable(context, member));
        }
    }
    let (mut lagging, stalled) = tokio::join!(context.raft.lagging(LAG_TIMEOUT), join_all(probes));
    lagging.extend(stalled.into_iter().flatten());
    lagging
}

async fn if_connectable(context: &Context, member: Member) -> Option<ServerId> {
    let address = context.peer_addresses.resolve(member.id, &member.address);
    let probe = context.channels.probe(&address, Remote::Server(member.id));
    let result = tokio::time::timeout(LAG_TIMEOUT, probe).await;
    matches!(result, Ok(Ok(()))).then_some(member.id)
}

/// Counts the replicas on nodes that are down: those that had not terminated, and those that were ready.
fn replicas_on_down_nodes(state: &State) -> (u64, u64) {
    if state.counts().nodes_down == 0 {
        return (0, 0);
    }
    let down = state.nodes().filter(|node| node.status == NodeStatus::Down);
    let replicas = down.flat_map(|node| state.replicas_on(node.id));
    replicas.fold((0, 0), |(unknown, ready), replica| {
        (
            unknown + u64::from(!replica.observed.phase.is_terminal()),
            ready + u64::from(replica.is_endpoint()),
        )
    })
}

/// Promotes, demotes, removes or adds a server, or transfers leadership. Returns the resulting cluster status.
///
/// # Errors
/// Fails if the server is unknown or Raft rejects the change.
pub async fn change(context: &Context, request: &ChangeServerRequest) -> Result<ClusterStatusReply, ApiError> {
    Call::set_target(&request.server);
    let raft = &context.raft;
    // Reports a lost quorum as such, and finds a server that has just been added.
    raft.linearizable().await?;
    match request.action() {
        Action::Unspecified => {
            return Err(ApiError::invalid(
                format!("server {}", request.server),
                "no action specified",
            ));
        }
        Action::Promote => raft.promote_learner(find(context, &request.server)?).await?,
        Action::Demote => raft.demote(find(context, &request.server)?).await?,
        Action::Remove => {
            let removed = find(context, &request.server)?;
            Call::set_target(&format!("{removed} (server)"));
            remove(context, removed).await?;
            // A server that removes itself may never receive the new membership, and clients save this list.
            let mut reply = status_via_leader(context).await;
            let id = removed.to_string();
            reply.servers.retain(|server| server.id != id);
            return Ok(reply);
        }
        Action::TransferLeader if request.server.is_empty() => raft.transfer_leader(None).await?,
        Action::TransferLeader => raft.transfer_leader(Some(find(context, &request.server)?)).await?,
        Action::Add => add(context, request).await?,
    }
    Ok(status_via_leader(context).await)
}

/// Removes a server from the Raft membership and then revokes its identity.
async fn remove(context: &Context, server: ServerId) -> Result<(), ApiError> {
    identities::mark_leaving(context, server).await?;
    let removed = context.raft.remove(server).await;
    if server != context.server {
        removed?;
        // Waits until this server has applied the membership change.
        context.raft.linearizable().await?;
        return identities::revoke_removed_server(context, server).await;
    }
    // The leader revokes this server, which may close the connection before the response to the removal arrives.
    match removed {
        Err(error) if !revocation::is_removed(context).await => Err(error.into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Adds a server as a learner, which does not affect the quorum while it catches up, and then promotes it to voter.
async fn add(context: &Context, request: &ChangeServerRequest) -> Result<(), ApiError> {
    let id: ServerId = gantry_proto::parse_id("server", &request.server)?;
    if context.raft.state().is_revoked(&id.to_string()) {
        return Err(gantry_rpc::status::revoked(Role::Server, &id.to_string()));
    }
    let versions = VersionRange::from_proto(request.cluster_versions)?;
    let state = context.raft.linearizable().await?;
    versions.check_cluster(context.cluster(&state)?.config.version)?;
    if let Some(hold) = state.recovery_hold() {
        let reason = format!("accepts no server until its recovery is complete: {}", hold.reason);
        return Err(ApiError::conflict("cluster", reason));
    }
    let predecessor = predecessor(context, id, &request.address).await?;
    context.raft.add_server(id, request.address.clone()).await?;
    if let Some(predecessor) = predecessor {
        tracing::info!(%predecessor, server = %id, address = request.address, "replacing a reinstalled server");
        remove(context, predecessor).await?;
    }
    let voters = context.raft.members().voters().count();
    if voters < VOTERS_AUTOMATIC_MAX {
        context.raft.promote_learner(id).await?;
    }
    Ok(())
}

/// Returns the member whose address a reinstalled server has taken. It has lost its data, and would count towards the quorum forever.
async fn predecessor(context: &Context, id: ServerId, address: &str) -> Result<Option<ServerId>, ApiError> {
    let members = context.raft.members();
    let is_there = |member: &&Member| context.peer_addresses.resolve(member.id, &member.address) == address;
    let Some(member) = members.servers.iter().filter(is_there).find(|member| member.id != id) else {
        return Ok(None);
    };
    // Only the machine that responds at the address replaces its owner.
    let probed = context.channels.probe(address, Remote::Server(id)).await;
    probed.map_err(|failure| {
        let reason = format!(
            "belongs to server {}, and the new server does not respond there: {failure}",
            member.id
        );
        let hint = format!("correct --advertise, or run `gantry cluster remove {}`", member.id);
        ApiError::conflict(format!("address {address}"), reason).hint(hint)
    })?;
    Ok(Some(member.id))
}

/// Finds a server by ID, ID prefix or address.
fn find(context: &Context, name: &str) -> Result<ServerId, ApiError> {
    let members = context.raft.members();
    let is_match = |member: &&Member| {
        let id = member.id.to_string();
        id == name || member.address == name || (name.len() >= 3 && id.starts_with(name))
    };
    let found: Vec<ServerId> = members
        .servers
        .iter()
        .filter(is_match)
        .map(|member| member.id)
        .collect();
    match found.as_slice() {
        [only] => Ok(*only),
        [] => Err(
            ApiError::not_found(format!("server {name}"), "is not a member of the cluster")
                .hint("run `gantry cluster status` to list members"),
        ),
        _ => Err(ApiError::invalid(format!("server {name}"), "matches multiple servers")),
    }
}
