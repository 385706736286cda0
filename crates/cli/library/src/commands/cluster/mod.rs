//! `gantry cluster`: creates and joins clusters, and manages servers and tokens.

mod addresses;
mod ca;
mod consolidate;
mod encryption;
mod identity;
mod resume;
mod token;
mod upgrade;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use gantry_client::{Client, Config, Context};
use gantry_model::dns_rule::DnsRule;
use gantry_model::floating_pool::FloatingRange;
use gantry_model::net::{AddressRange, Ipv4Net};
use gantry_model::object::{ClusterConfig, IngressNodes, Role};
use gantry_model::spec::{Rebalance, Strategy};
use gantry_model::system_ports::SERVER_PORT;
use gantry_model::{ApiError, DurationMs};
use gantry_pki::Token;
use gantry_proto::Convert;
use gantry_proto::api::change_server_request::Action;
use gantry_proto::api::{ChangeServerRequest, UpdateClusterRequest};
use gantry_rpc::{Idempotency, RetryPolicy, enroll};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::workflows::ingress_nodes::IngressView;
use crate::workflows::status::{show, status};
use crate::{address, output, prompt};

/// `gantry cluster …`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Obtain a client identity using a user's or an admin's join token
    Join(JoinArgs),
    /// Show the servers, the leader, versions and object counts; fails without a quorum
    Status,
    /// Update cluster settings and print the result
    Update(Box<UpdateArgs>),
    /// Move replicas to empty as many nodes as possible
    Consolidate(consolidate::ConsolidateArgs),
    /// List the floating addresses, and the nodes that hold them
    Addresses,
    /// Upgrade all servers and then all agents, one at a time
    Upgrade(upgrade::UpgradeArgs),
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
    /// Promote a server to voter
    Promote(ServerArg),
    /// Demote a voter to a non-voting learner
    Demote(ServerArg),
    /// Remove a server from the cluster and revoke its identity
    Remove(ServerArg),
    /// Transfer leadership to another server
    TransferLeader(TransferArgs),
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
    /// Continuously move replicas to empty as many nodes as possible
    #[arg(long, value_name = "POLICY", value_parser = ["on", "off"])]
    consolidate: Option<String>,
    /// Number of node failures for which consolidation keeps room on the nodes in use
    #[arg(long, value_name = "NODES")]
    headroom: Option<u32>,
    /// Number of nodes that store each tagged image
    #[arg(long, value_name = "NODES")]
    image_copies: Option<u32>,
    /// Nodes that run the HTTP ingress and receive its TLS keys: auto (all but those that join while a rule has TLS), all, or
    /// labeled (gantry.ingress=true)
    #[arg(long, value_name = "NODES")]
    ingress_nodes: Option<IngressNodes>,
    /// Default certificate for ingress hosts without their own: a secret as NAMESPACE/NAME, or none
    #[arg(long, value_name = "SECRET")]
    default_tls: Option<String>,
    /// Namespaces that may use the default certificate, separated by commas, or '*' for all
    #[arg(long, value_name = "NAMESPACES", value_delimiter = ',', requires = "default_tls")]
    default_tls_for: Vec<String>,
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
    /// Add unused addresses of the nodes' network as floating addresses for gateways and load balancers: IP, FIRST-LAST or a CIDR
    #[arg(long, value_name = "RANGE")]
    add_floating_pool: Vec<FloatingRange>,
    /// Remove floating addresses that are not in use
    #[arg(long, value_name = "RANGE")]
    remove_floating_pool: Vec<FloatingRange>,
    /// Give IPv6 addresses to pods, Services and all networks that are not internal
    #[arg(long, value_name = "SWITCH", value_parser = ["on", "off"])]
    dual_stack: Option<String>,
    /// Resolve a name in replicas like another name, or to an IPv4 address; *.NAME stands for all names below NAME
    #[arg(long, value_name = "NAME=TARGET", value_parser = DnsRule::rewrite)]
    dns_rewrite: Vec<DnsRule>,
    /// Forward the replicas' queries for a zone to its own servers: IP or IP:PORT, separated by commas
    #[arg(long, value_name = "ZONE=SERVERS", value_parser = DnsRule::stub_zone)]
    dns_stub_zone: Vec<DnsRule>,
    /// Remove a DNS rewrite or stub zone
    #[arg(long, value_name = "NAME")]
    remove_dns_rule: Vec<String>,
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
        Command::Join(args) => join(global, &args).await,
        Command::Status => status(global).await,
        Command::Update(args) => update(global, &args).await,
        Command::Consolidate(args) => consolidate::run(global, &args).await,
        Command::Addresses => addresses::list(global).await,
        Command::Upgrade(args) => upgrade::run(global, &args).await,
        Command::Resume => resume::resume(global).await,
        Command::Token(command) => token::run(global, command).await,
        Command::Identity(command) => identity::run(global, command).await,
        Command::Ca(command) => ca::run(global, command).await,
        Command::Encryption(command) => encryption::run(global, command).await,
        Command::Promote(arg) => change_server(global, change(Action::Promote, &arg.target)).await,
        Command::Demote(arg) => change_server(global, change(Action::Demote, &arg.target)).await,
        Command::Remove(arg) => change_server(global, change(Action::Remove, &arg.target)).await,
        Command::TransferLeader(args) => {
            let server = args.target.unwrap_or_default();
            change_server(global, change(Action::TransferLeader, &server)).await
        }
    }
}

async fn join(global: &Global, args: &JoinArgs) -> Outcome {
    let secret = prompt::read_token(args.token_file.as_deref())?;
    let token: Token = secret.parse().map_err(ApiError::from)?;
    if !matches!(token.role, Role::Admin | Role::User) {
        let role = token.role;
        let reason = format!("has role {role}, but this command requires a user or admin token");
        let hint = format!(
            "use it to start the {role}: `gantry {role} --join {} --token-file FILE`",
            args.servers[0]
        );
        return Err(ApiError::invalid("join token", reason).hint(hint).into());
    }
    Config::from(global).check_overwrite(Some(token.ca_digest))?;
    if token.role == Role::User {
        Config::from(global).check_not_admin()?;
    }
    let servers: Vec<String> = args
        .servers
        .iter()
        .map(|server| address::with_port(server, SERVER_PORT))
        .collect();
    let retry = RetryPolicy::interactive(|error| output::note(&format!("{error}; retrying")));
    let name = args.name.clone().unwrap_or_else(address::host_name);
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
    Ok(output::emit(&format!(
        "Joined cluster {} as {}; your identity is in {}.\n",
        context.cluster,
        user.as_ref().unwrap_or(&enrolled.identity.id),
        dir.display()
    ))?)
}

/// Asks for the user of the context's identity, whose certificate holds only its ID.
async fn user_name(global: &Global, id: &str) -> Option<String> {
    let client = Client::open(global).await.ok()?;
    let reply = client.who_am_i().await.ok()?;
    // A bearer token in the environment takes precedence over the identity.
    (reply.credential == id).then_some(reply.user)
}

async fn update(global: &Global, args: &UpdateArgs) -> Outcome {
    let dns_rules = args.dns_rewrite.iter().chain(&args.dns_stub_zone);
    let request = UpdateClusterRequest {
        placement: args.placement.as_ref().map(Convert::to_proto),
        rebalance: args.rebalance.as_ref().map(Convert::to_proto),
        consolidate: args.consolidate.as_deref().map(|policy| policy == "on"),
        headroom: args.headroom,
        heartbeat_ms: args.heartbeat.map(|duration| duration.0),
        lease_ms: args.lease.map(|duration| duration.0),
        election_timeout_ms: args.election_timeout.map(|duration| duration.0),
        max_token_ttl_ms: args.max_token_ttl.map(|duration| duration.0),
        version: args.cluster_version,
        image_copies: args.image_copies,
        ingress_nodes: args.ingress_nodes.as_ref().map(Convert::to_proto),
        default_certificate: args.default_tls.clone(),
        default_certificate_namespaces: args.default_tls_for.clone(),
        allow_addresses: args.allow_address.iter().map(ToString::to_string).collect(),
        disallow_addresses: args.disallow_address.iter().map(ToString::to_string).collect(),
        add_replica_pools: args.add_replica_pool.iter().map(ToString::to_string).collect(),
        add_service_pools: args.add_service_pool.iter().map(ToString::to_string).collect(),
        remove_pools: args.remove_pool.iter().map(ToString::to_string).collect(),
        add_floating_pools: args.add_floating_pool.iter().map(ToString::to_string).collect(),
        remove_floating_pools: args.remove_floating_pool.iter().map(ToString::to_string).collect(),
        dual_stack: args.dual_stack.as_deref().map(|switch| switch == "on"),
        set_dns_rules: dns_rules.map(ToString::to_string).collect(),
        remove_dns_rules: args.remove_dns_rule.clone(),
        set_signature_rule: None,
        remove_signature_rule: None,
    };
    // A repeated removal fails.
    let idempotency = match args.disallow_address.is_empty() && args.remove_dns_rule.is_empty() {
        true => Idempotency::Idempotent,
        false => Idempotency::NonIdempotent,
    };
    let client = Client::open(global).await?;
    let ingress = match args.ingress_nodes {
        Some(_) => IngressView::read(&client).await,
        None => None,
    };
    let reply = client.cluster().with(idempotency).update_cluster(&request).await?;
    if let Some(before) = ingress {
        before.warn_of_changes(&client).await;
    }
    let config = ClusterConfig::from_proto(reply).map_err(ApiError::from)?;
    let is_timing_set = args.heartbeat.or(args.lease).or(args.election_timeout).is_some();
    let safe_lease = gantry_rpc::timeouts::shortest_safe_lease(&config);
    if is_timing_set && config.lease < safe_lease {
        output::note(&format!(
            "warning: exclusive replicas may stop whenever the leader fails or their agent restarts; raise --lease to at least {safe_lease}"
        ));
    }
    let lines = config.changeable().map(|(name, value)| format!("{name:<17}{value}\n"));
    global.print("cluster", &json!(config), || lines.concat())
}

async fn change_server(global: &Global, request: ChangeServerRequest) -> Outcome {
    let client = Client::open(global).await?;
    let reply = client.cluster().change_server(&request).await?;
    // A server that has removed itself no longer reaches the leader.
    if reply.leader.is_empty()
        && let Ok(current) = client.status().await
        && !current.leader.is_empty()
    {
        return show(global, &current);
    }
    show(global, &reply)
}
