//! `gantry cluster`: creates and joins clusters, and manages servers and tokens.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use gantry_client::{Client, Config, Context};
use gantry_control_plane::{InitConfig, SERVER_PORT, init};
use gantry_env::System;
use gantry_model::net::{AddressRange, Ipv4Net};
use gantry_model::object::{ClusterConfig, IngressNodes, Role};
use gantry_model::spec::{Rebalance, Strategy};
use gantry_model::version::VersionRange;
use gantry_model::{ApiError, DurationMs, Encryption, ErrorCode};
use gantry_pki::Token;
use gantry_proto::Convert;
use gantry_proto::api::change_server_request::Action;
use gantry_proto::api::{ChangeServerRequest, ClusterStatusReply, ServerStatus, UpdateClusterRequest};
use gantry_rpc::{Idempotency, RetryPolicy, enroll};
use serde_json::json;

use super::pools::Pools;
use super::provision;
use super::server::AdvertisedFile;
use super::{backup, ca, daemon, encryption, identity, pools, token};
use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Column, Table, age};

/// Long enough for one rotation to finish before the next, given that WireGuard rekeys a session every two minutes.
const TUNNEL_KEY_LIFETIME_MIN: DurationMs = DurationMs::secs(600);

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Initialize a cluster with this machine, or one reached over SSH, as its first server
    Init(Box<InitArgs>),
    /// Obtain a client identity using a user's or an admin's join token
    Join(JoinArgs),
    /// Show the servers, the leader, versions and object counts; fails without a quorum
    Status,
    /// Update cluster settings and print the result
    Update(UpdateArgs),
    /// Upgrade all servers and then all agents, one at a time
    Upgrade(super::upgrade::UpgradeArgs),
    /// Save the cluster's state to a file or a restic repository
    Backup(backup::BackupArgs),
    /// Create the first server of a lost cluster from a backup
    Restore(backup::RestoreArgs),
    /// Resume scheduling after a recovery, stopping the replicas that the recovered state lacks
    Resume,
    /// Manage join tokens
    #[command(subcommand)]
    Token(token::Command),
    /// List and revoke identities
    #[command(subcommand)]
    Identity(identity::Command),
    /// Show and rotate the certificate authority
    #[command(subcommand)]
    Ca(ca::Command),
    /// Manage the keys that encrypt the servers' files
    #[command(subcommand)]
    Encryption(encryption::Command),
    /// Give the unlock key, from stdin or a prompt, to the server on this machine
    Unlock(encryption::UnlockArgs),
    /// Promote a server to voter
    Promote(ServerArg),
    /// Demote a voter to a non-voting learner
    Demote(ServerArg),
    /// Remove a server from the cluster and revoke its identity
    Remove(ServerArg),
    /// Transfer leadership to another server
    TransferLeader(TransferArgs),
}

// Arguments of `gantry cluster init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Server data directory
    #[arg(long, value_name = "DIR", default_value = daemon::SERVER_DIR)]
    data_dir: PathBuf,
    /// Address advertised to other machines [default: this machine's address, port 7600]
    #[arg(long, value_name = "HOST:PORT", value_parser = daemon::parse_advertised)]
    advertise: Option<String>,
    /// Human-readable cluster name
    #[arg(long, default_value = "gantry")]
    name: String,
    /// Address pool for replicas, divided into one subnet per node [default: 10.128.0.0/10, or another range if that
    /// overlaps a local network]
    #[arg(long, value_name = "CIDR")]
    replica_pool: Option<Ipv4Net>,
    /// Prefix length of each node's subnet
    #[arg(long, value_name = "BITS", default_value_t = ClusterConfig::default().node_prefix)]
    node_prefix: u8,
    /// Address pool for service virtual IPs [default: 10.96.0.0/12, or another range if that overlaps a local network]
    #[arg(long, value_name = "CIDR")]
    service_pool: Option<Ipv4Net>,
    /// Agent heartbeat interval
    #[arg(long, value_name = "DURATION", default_value_t = ClusterConfig::default().heartbeat)]
    heartbeat: DurationMs,
    /// Time without a heartbeat after which a node is marked down
    #[arg(long, value_name = "DURATION", default_value_t = ClusterConfig::default().lease)]
    lease: DurationMs,
    /// Validity period of server and agent certificates
    #[arg(long, value_name = "DURATION", default_value_t = ClusterConfig::default().certificate_lifetime)]
    certificate_lifetime: DurationMs,
    /// Number of nodes that store each tagged image
    #[arg(long, value_name = "NODES", default_value_t = ClusterConfig::default().image_copies)]
    image_copies: u32,
    /// Nodes that run the HTTP ingress and receive its TLS keys: auto (all but those that join while a rule has TLS), all, or
    /// labeled (gantry.ingress=true)
    #[arg(long, value_name = "NODES", default_value_t = ClusterConfig::default().ingress_nodes)]
    ingress_nodes: IngressNodes,
    /// Default placement strategy: binpack or spread
    #[arg(long, value_name = "STRATEGY", default_value_t = ClusterConfig::default().placement)]
    placement: Strategy,
    /// Default policy for moving replicas to new or recovered nodes: off, conservative or aggressive
    #[arg(long, value_name = "POLICY", default_value_t = ClusterConfig::default().rebalance)]
    rebalance: Rebalance,
    /// When to encrypt replica traffic between nodes: auto (between networks, and within one if the kernels have
    /// WireGuard), cross-subnet (only between networks), always or never
    #[arg(long, value_name = "MODE", default_value_t = ClusterConfig::default().encryption)]
    encryption: Encryption,
    /// Rotation interval for traffic encryption keys
    #[arg(long, value_name = "DURATION", default_value_t = ClusterConfig::default().tunnel_key_lifetime)]
    tunnel_key_lifetime: DurationMs,
    #[command(flatten)]
    remote: provision::init::SshArgs,
}

// Arguments of `gantry cluster update`.
#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// Default placement strategy: binpack or spread
    #[arg(long, value_name = "STRATEGY")]
    placement: Option<Strategy>,
    /// Default policy for moving replicas to better nodes: off, conservative or aggressive
    #[arg(long, value_name = "POLICY")]
    rebalance: Option<Rebalance>,
    /// Number of nodes that store each tagged image
    #[arg(long, value_name = "NODES")]
    image_copies: Option<u32>,
    /// Nodes that run the HTTP ingress and receive its TLS keys: auto (all but those that join while a rule has TLS), all, or
    /// labeled (gantry.ingress=true)
    #[arg(long, value_name = "NODES")]
    ingress_nodes: Option<IngressNodes>,
    /// Let pulls, builds, backups, webhooks and ACME connect to a loopback, link-local, node or pool address: IP, IP:PORT or a CIDR
    #[arg(long, value_name = "ADDRESS")]
    allow_address: Vec<AddressRange>,
    /// Remove an entry that --allow-address has added
    #[arg(long, value_name = "ADDRESS")]
    disallow_address: Vec<AddressRange>,
    /// Add an address pool for the subnets of new nodes
    #[arg(long, value_name = "CIDR")]
    add_replica_pool: Vec<Ipv4Net>,
    /// Add an address pool for the virtual IPs of new services
    #[arg(long, value_name = "CIDR")]
    add_service_pool: Vec<Ipv4Net>,
    /// Remove an address pool that no node or service uses
    #[arg(long, value_name = "CIDR")]
    remove_pool: Vec<Ipv4Net>,
    /// Agent heartbeat interval
    #[arg(long, value_name = "DURATION")]
    heartbeat: Option<DurationMs>,
    /// Time without a heartbeat after which a node is marked down
    #[arg(long, value_name = "DURATION")]
    lease: Option<DurationMs>,
    /// Time without a heartbeat after which servers may replace their leader, from 750ms to 10s; raise it for slow disks or links
    #[arg(long, value_name = "DURATION")]
    election_timeout: Option<DurationMs>,
    /// Maximum lifetime of new tokens of service accounts and users
    #[arg(long, value_name = "DURATION")]
    max_token_ttl: Option<DurationMs>,
    /// Raise the cluster version once all servers are upgraded; this ends the option to downgrade
    #[arg(long, value_name = "VERSION")]
    cluster_version: Option<u32>,
}

// Arguments of `gantry cluster join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// File with a token from `gantry user add` or `gantry cluster token create admin`, or - for stdin [default: the value of
    /// GANTRY_TOKEN]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Name shown by `gantry cluster identity ls` [default: the hostname]
    #[arg(long)]
    name: Option<String>,
    /// Server addresses
    #[arg(required = true, value_name = "HOST:PORT")]
    servers: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ServerArg {
    /// Server ID, ID prefix or address
    // Not named `server`: clap would treat it as the global --server and connect to that server.
    #[arg(value_name = "SERVER")]
    target: String,
}

#[derive(Debug, Args)]
pub struct TransferArgs {
    /// Server to become the leader [default: any voter]
    #[arg(value_name = "SERVER")]
    target: Option<String>,
}

/// Runs a `gantry cluster` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let change = |action, server: &str| ChangeServerRequest {
        action: action as i32,
        server: server.to_string(),
        ..ChangeServerRequest::default()
    };
    match command {
        Command::Init(args) => match &args.remote.ssh {
            Some(destination) => {
                let flags = InitArgs::augment_args(clap::Command::new("init"));
                provision::init::run(global, destination, &args.remote, &flags).await
            }
            None => initialize(global, *args),
        },
        Command::Join(args) => join(global, &args).await,
        Command::Status => status(global).await,
        Command::Update(args) => update(global, &args).await,
        Command::Upgrade(args) => super::upgrade::run(global, &args).await,
        Command::Backup(args) => backup::backup(global, &args).await,
        Command::Restore(args) => backup::restore(global, args).await,
        Command::Resume => backup::resume(global).await,
        Command::Token(command) => token::run(global, command).await,
        Command::Identity(command) => identity::run(global, command).await,
        Command::Ca(command) => ca::run(global, command).await,
        Command::Encryption(command) => encryption::run(global, command).await,
        Command::Unlock(args) => encryption::unlock(&args).await,
        Command::Promote(arg) => change_server(global, change(Action::Promote, &arg.target)).await,
        Command::Demote(arg) => change_server(global, change(Action::Demote, &arg.target)).await,
        Command::Remove(arg) => change_server(global, change(Action::Remove, &arg.target)).await,
        Command::TransferLeader(args) => {
            let server = args.target.unwrap_or_default();
            change_server(global, change(Action::TransferLeader, &server)).await
        }
    }
}

fn check(args: &InitArgs, pools: Pools) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    if args.node_prefix <= pools.replicas.prefix() || args.node_prefix > 30 {
        let prefix = pools.replicas.prefix();
        errors.push(format!(
            "the node prefix must be longer than the pool's /{prefix} and at most 30 bits"
        ));
    }
    if pools.replicas.overlaps(pools.services) {
        errors.push("the replica and service pools overlap".to_string());
    }
    let timing = ClusterConfig {
        heartbeat: args.heartbeat,
        lease: args.lease,
        ..ClusterConfig::default()
    };
    errors.extend(timing.check_timing().err());
    if args.certificate_lifetime < DurationMs::secs(3600) {
        errors.push("the certificate lifetime must be at least one hour".to_string());
    }
    if args.tunnel_key_lifetime < TUNNEL_KEY_LIFETIME_MIN {
        errors.push("the tunnel key lifetime must be at least ten minutes".to_string());
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(ErrorCode::Invalid, "cluster settings", errors.join("; ")))
}

fn initialize(global: &Global, args: InitArgs) -> Outcome {
    let routes = pools::routes();
    let pools = Pools::choose(args.replica_pool, args.service_pool, &routes)?;
    check(&args, pools)?;
    Config::from(global).check_overwrite(None)?;
    pools.warnings(&routes).iter().for_each(|warning| output::note(warning));
    for (requested, chosen, defaults, kind) in [
        (
            args.replica_pool,
            pools.replicas,
            ClusterConfig::REPLICA_POOL,
            "replicas",
        ),
        (
            args.service_pool,
            pools.services,
            ClusterConfig::SERVICE_POOL,
            "services",
        ),
    ] {
        if requested.is_none() && chosen != defaults {
            output::note(&format!(
                "note: using {chosen} for {kind} because {defaults} overlaps a local network"
            ));
        }
    }
    let is_explicit = args.advertise.is_some();
    let advertise = match args.advertise {
        Some(advertise) => daemon::with_port(&advertise, SERVER_PORT),
        None => daemon::local_address(&[], SERVER_PORT),
    };
    let config = InitConfig {
        data_dir: args.data_dir.clone(),
        advertise: advertise.clone(),
        name: args.name.clone(),
        config: ClusterConfig {
            version: gantry_rpc::supported_versions()?.max,
            replica_pools: vec![pools.replicas],
            node_prefix: args.node_prefix,
            service_pools: vec![pools.services],
            heartbeat: args.heartbeat,
            lease: args.lease,
            certificate_lifetime: args.certificate_lifetime,
            placement: args.placement,
            rebalance: args.rebalance,
            image_copies: args.image_copies,
            ingress_nodes: args.ingress_nodes,
            encryption: args.encryption,
            tunnel_key_lifetime: args.tunnel_key_lifetime,
            max_token_ttl: ClusterConfig::default().max_token_ttl,
            election_timeout: None,
            previous_lease: None,
            allowed_addresses: Vec::new(),
        },
    };
    let report = init(&config, &System)?;
    // Save only an explicit address, because a detected one may change.
    if is_explicit {
        AdvertisedFile::of(&args.data_dir).write(&advertise);
    }
    let context = Context {
        cluster: args.name.clone(),
        servers: vec![advertise.clone()],
    };
    let dir = context.save(&Config::from(global), &report.admin)?;
    let json = json!({
        "cluster": args.name, "advertise": advertise, "context": dir,
        "server_token": report.server_token, "agent_token": report.agent_token,
        "tokens_expire_after_ms": report.tokens_expire_after,
    });
    let dir_flag = match args.data_dir.to_str() {
        Some(daemon::SERVER_DIR) => String::new(),
        _ => format!(" --data-dir {}", args.data_dir.display()),
    };
    output::object(global.output, &args.name, &json, || {
        format!(
            "Cluster {} is ready to start; your identity is in {}.\n\n\
             Start its first server here:\n    gantry server{dir_flag} --advertise {advertise}\n\n\
             Add other machines over SSH with `gantry node add USER@HOST`, or save a token in a private file there.\n\n\
             Agents, on this machine and others:\n    {}\n    gantry agent --join {advertise} --token-file FILE\n\n\
             Servers, on other machines:\n    {}\n    gantry server --join {advertise} --token-file FILE\n\n\
             The tokens are valid for {}; create more with `gantry cluster token create`.\n",
            args.name,
            dir.display(),
            report.agent_token,
            report.server_token,
            age::short(report.tokens_expire_after),
        )
    })?;
    Ok(())
}

async fn join(global: &Global, args: &JoinArgs) -> Outcome {
    let secret = daemon::read_token(args.token_file.as_deref())?;
    let token: Token = secret.parse().map_err(ApiError::from)?;
    if !matches!(token.role, Role::Admin | Role::User) {
        let role = token.role;
        let reason = format!("has role {role}, but this command requires a user or admin token");
        let hint = format!(
            "use it to start the {role}: `gantry {role} --join {} --token-file FILE`",
            args.servers[0]
        );
        return Err(ApiError::new(ErrorCode::Invalid, "join token", reason)
            .hint(hint)
            .into());
    }
    Config::from(global).check_overwrite(Some(token.ca_digest))?;
    if token.role == Role::User {
        Config::from(global).check_not_admin()?;
    }
    let servers: Vec<String> = args
        .servers
        .iter()
        .map(|server| daemon::with_port(server, SERVER_PORT))
        .collect();
    let retry = RetryPolicy::interactive(|error| output::note(&format!("{error}; retrying")));
    let name = args.name.clone().unwrap_or_else(daemon::host_name);
    let enrolled = enroll(&servers, &secret, &name, retry).await?;
    let context = Context {
        cluster: enrolled.cluster_name,
        servers: if enrolled.servers.is_empty() {
            servers
        } else {
            enrolled.servers
        },
    };
    let dir = context.save(&Config::from(global), &enrolled.identity)?;
    let user = if token.role == Role::User {
        user_name(global, &enrolled.identity.id).await
    } else {
        None
    };
    output::emit(&format!(
        "Joined cluster {} as {}; your identity is in {}.\n",
        context.cluster,
        user.as_ref().unwrap_or(&enrolled.identity.id),
        dir.display()
    ))?;
    Ok(())
}

/// Asks for the user of the context's identity, whose certificate holds only its ID.
async fn user_name(global: &Global, id: &str) -> Option<String> {
    let client = Client::open(global).await.ok()?;
    let reply = client.who_am_i().await.ok()?;
    // A bearer token in the environment takes precedence over the identity.
    (reply.credential == id).then_some(reply.user)
}

async fn status(global: &Global) -> Outcome {
    let client = Client::open(global).await?;
    let mut reply = client.status().await?;
    if reply.leader.is_empty() && client.add_servers(&Config::from(global), &reply) {
        reply = client.status().await?;
    }
    if !reply.leader.is_empty() {
        return show(global, &reply);
    }
    // The list of servers may be out of date, so it is not saved.
    output::object(global.output, &reply.name, &status_json(&reply), || {
        format_status(&reply)
    })?;
    let reason = "no quorum: no server that responds has a leader with a majority of the servers";
    let hint = "bring back a majority of the servers; `gantry doctor` shows why they do not respond";
    Err(ApiError::new(ErrorCode::Unavailable, "cluster", reason)
        .hint(hint)
        .into())
}

async fn update(global: &Global, args: &UpdateArgs) -> Outcome {
    let request = UpdateClusterRequest {
        placement: args.placement.as_ref().map(Convert::to_proto),
        rebalance: args.rebalance.as_ref().map(Convert::to_proto),
        heartbeat_ms: args.heartbeat.map(|duration| duration.0),
        lease_ms: args.lease.map(|duration| duration.0),
        election_timeout_ms: args.election_timeout.map(|duration| duration.0),
        max_token_ttl_ms: args.max_token_ttl.map(|duration| duration.0),
        version: args.cluster_version,
        image_copies: args.image_copies,
        ingress_nodes: args.ingress_nodes.as_ref().map(Convert::to_proto),
        allow_addresses: args.allow_address.iter().map(ToString::to_string).collect(),
        disallow_addresses: args.disallow_address.iter().map(ToString::to_string).collect(),
        add_replica_pools: args.add_replica_pool.iter().map(ToString::to_string).collect(),
        add_service_pools: args.add_service_pool.iter().map(ToString::to_string).collect(),
        remove_pools: args.remove_pool.iter().map(ToString::to_string).collect(),
    };
    // A repeated removal fails.
    let idempotency = match args.disallow_address.is_empty() {
        true => Idempotency::Idempotent,
        false => Idempotency::NonIdempotent,
    };
    let client = Client::open(global).await?;
    let reply = client
        .call(idempotency, |mut cluster| {
            let request = request.clone();
            async move { cluster.update_cluster(request).await }
        })
        .await?;
    let config = ClusterConfig::from_proto(reply).map_err(ApiError::from)?;
    let is_timing_set = args.lease.or(args.election_timeout).is_some();
    let safe_lease = DurationMs(config.election_timeout().0 * 3);
    if is_timing_set && config.lease < safe_lease {
        output::note(&format!(
            "warning: exclusive replicas may stop whenever the leader fails; raise --lease to at least {safe_lease}"
        ));
    }
    let lines = config.changeable().map(|(name, value)| format!("{name:<17}{value}\n"));
    output::object(global.output, "cluster", &json!(config), || lines.concat())?;
    Ok(())
}

async fn change_server(global: &Global, request: ChangeServerRequest) -> Outcome {
    let client = Client::open(global).await?;
    let reply = client
        .call(Idempotency::NonIdempotent, |mut cluster| {
            let request = request.clone();
            async move { cluster.change_server(request).await }
        })
        .await?;
    // A server that has removed itself no longer reaches the leader.
    if reply.leader.is_empty()
        && let Ok(current) = client.status().await
        && !current.leader.is_empty()
    {
        return show(global, &current);
    }
    show(global, &reply)
}

fn show(global: &Global, reply: &ClusterStatusReply) -> Outcome {
    Context::from_status(reply).update_servers(&Config::from(global));
    output::object(global.output, &reply.name, &status_json(reply), || format_status(reply))?;
    Ok(())
}

pub(super) fn status_json(reply: &ClusterStatusReply) -> serde_json::Value {
    let servers: Vec<_> = reply.servers.iter().map(server_json).collect();
    json!({
        "name": reply.name, "quorum": !reply.leader.is_empty(), "leader": reply.leader, "term": reply.term, "applied": reply.applied,
        "servers": servers, "version": reply.version, "available_version": reply.available_version,
        "nodes_ready": reply.nodes_ready, "nodes_down": reply.nodes_down, "services": reply.services,
        "replicas_running": reply.replicas_running, "replicas_desired": reply.replicas_desired,
        "replicas_unknown": reply.replicas_unknown, "recovery_hold": reply.recovery_hold,
    })
}

const fn server_state(server: &ServerStatus) -> &'static str {
    match (server.unknown, server.reachable, server.lagging) {
        (true, _, _) => "unknown",
        (false, _, true) => "lagging",
        (false, false, false) => "unreachable",
        (false, true, false) => "reachable",
    }
}

fn server_json(server: &ServerStatus) -> serde_json::Value {
    json!({
        "id": server.id, "address": server.address, "voter": server.voter, "leader": server.leader,
        "matched": server.matched, "reachable": server.reachable, "status": server_state(server),
        "release": server.release, "cluster_versions": cluster_versions(server),
    })
}

fn cluster_versions(server: &ServerStatus) -> Option<VersionRange> {
    VersionRange::from_proto(server.cluster_versions?).ok()
}

fn format_status(reply: &ClusterStatusReply) -> String {
    let leader = match reply.leader.as_str() {
        "" => "no quorum and no leader; last known state".to_string(),
        leader => format!("leader {leader}, term {}", reply.term),
    };
    let mut table = Table::new(vec![
        Column::new("SERVER"),
        Column::new("ADDRESS"),
        Column::new("ROLE"),
        Column::new("STATUS"),
        Column::new("LOG"),
        Column::new("VERSION"),
    ]);
    for server in &reply.servers {
        let role = match (server.leader, server.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let log = if server.matched == 0 {
            String::new()
        } else {
            server.matched.to_string()
        };
        let cells = [
            server.id.clone(),
            server.address.clone(),
            role.into(),
            server_state(server).into(),
            log,
            cluster_versions(server)
                .map(|versions| output::version(&server.release, versions))
                .unwrap_or_default(),
        ];
        table.push(server.id.as_str(), cells, serde_json::Value::Null);
    }
    let unknown = match reply.replicas_unknown {
        0 => String::new(),
        count => format!(", {count} unknown"),
    };
    let paused = match reply.recovery_hold.as_str() {
        "" => String::new(),
        reason => format!("\nPaused     {reason}"),
    };
    let raise = reply
        .available_version
        .map(|next| format!(", can be raised with `gantry cluster update --cluster-version {next}`"));
    format!(
        "Cluster {}: {leader}, revision {}\nVersion    {}{}\nNodes      {} ready, {} down\nServices   {}\nReplicas   {} of {} ready{unknown}{paused}\n\n{}",
        reply.name,
        reply.applied,
        reply.version,
        raise.unwrap_or_default(),
        reply.nodes_ready,
        reply.nodes_down,
        reply.services,
        reply.replicas_running,
        reply.replicas_desired,
        table.render(true)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_formatted_as_summary_and_table() {
        let server = |id: &str, leader, voter, reachable: bool, matched| ServerStatus {
            id: id.to_string(),
            address: format!("{id}:7600"),
            voter,
            leader,
            matched,
            reachable,
            unknown: id == "dd",
            lagging: id == "cc",
            release: "0.1.0".to_string(),
            cluster_versions: reachable.then_some(gantry_proto::api::VersionRange { min: 3, max: 4 }),
        };
        let reply = ClusterStatusReply {
            name: "prod".to_string(),
            leader: "aa".to_string(),
            term: 3,
            servers: vec![
                server("aa", true, true, true, 12),
                server("bb", false, false, false, 0),
                server("cc", false, true, true, 3),
                server("dd", false, true, false, 0),
            ],
            applied: 12,
            nodes_ready: 2,
            nodes_down: 1,
            services: 4,
            replicas_running: 7,
            replicas_desired: 9,
            replicas_unknown: 2,
            version: 3,
            available_version: Some(4),
            recovery_hold: String::new(),
        };
        let expected = "\
Cluster prod: leader aa, term 3, revision 12
Version    3, can be raised with `gantry cluster update --cluster-version 4`
Nodes      2 ready, 1 down
Services   4
Replicas   7 of 9 ready, 2 unknown

SERVER   ADDRESS   ROLE      STATUS        LOG   VERSION
aa       aa:7600   leader    reachable     12    0.1.0 (3-4)
bb       bb:7600   learner   unreachable   -     -
cc       cc:7600   voter     lagging       3     0.1.0 (3-4)
dd       dd:7600   voter     unknown       -     -
";
        assert_eq!(format_status(&reply), expected);
    }
}
