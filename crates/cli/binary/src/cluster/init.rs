//! `gantry cluster init`: creates the first server of a cluster.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Args, Command};
use gantry_cli_library::output::{self, age};
use gantry_cli_library::{Global, Outcome, SshArgs, address, init_over_ssh};
use gantry_client::{Config, Context};
use gantry_control_plane::{InitConfig, InitReport, SERVER_PORT, init};
use gantry_env::System;
use gantry_model::net::Ipv4Net;
use gantry_model::object::{ClusterConfig, IngressNodes};
use gantry_model::spec::{Rebalance, Strategy};
use gantry_model::{ApiError, DurationMs, Encryption};
use serde_json::json;

use crate::daemon::server::AdvertisedFile;
use crate::pools::{self, Pools};
use crate::{daemon, dev};

/// Long enough for one rotation to finish before the next, given that WireGuard rekeys a session every two minutes.
const TUNNEL_KEY_LIFETIME_MIN: DurationMs = DurationMs::secs(600);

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
    remote: SshArgs,
}

/// Creates the cluster on this machine, or over SSH.
pub async fn run(global: &Global, args: InitArgs) -> Outcome {
    let flags = InitArgs::augment_args(Command::new("init"));
    let settings = settings(&flags, std::env::args_os())?;
    match &args.remote.ssh {
        Some(destination) => init_over_ssh(global, destination, &args.remote, settings).await,
        None if daemon::is_dev(&args.data_dir) => promote(global, args, &settings).await,
        None => initialize(global, &args),
    }
}

/// Makes the data of `gantry dev` the first server and node.
async fn promote(global: &Global, mut args: InitArgs, settings: &[String]) -> Outcome {
    let applies = |setting: &&String| setting.starts_with("--advertise=") || setting.starts_with("--data-dir=");
    if let Some(setting) = settings.iter().find(|setting| !applies(setting)) {
        let reason = "does not apply to the cluster of `gantry dev` on this machine, which keeps its settings";
        let hint = "omit it to keep that cluster's data, or first delete the data with `gantry dev reset`";
        return Err(ApiError::invalid(setting.clone(), reason).hint(hint).into());
    }
    let advertise = advertised(&args);
    let report = Box::pin(dev::promote(&args.data_dir, &advertise, &Config::from(global))).await?;
    output::note(
        "Kept the projects, images and volumes of `gantry dev`. This machine's agent needs no token: start it after the \
         server with `gantry agent`, or both with `systemctl enable --now gantry-server gantry-agent`.",
    );
    args.name = dev::NAME.to_string();
    print(global, &args, &advertise, &report)
}

fn advertised(args: &InitArgs) -> String {
    match &args.advertise {
        Some(advertise) => address::with_port(advertise, SERVER_PORT),
        None => daemon::local_address(&[], SERVER_PORT),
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
    Err(ApiError::invalid("cluster settings", errors.join("; ")))
}

fn initialize(global: &Global, args: &InitArgs) -> Outcome {
    let routes = pools::routes();
    let pools = Pools::choose(args.replica_pool, args.service_pool, &routes)?;
    check(args, pools)?;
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
    let advertise = advertised(args);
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
    if args.advertise.is_some() {
        AdvertisedFile::of(&args.data_dir).write(&advertise);
    }
    let context = Context {
        cluster: args.name.clone(),
        servers: vec![advertise.clone()],
    };
    context.save(&Config::from(global), &report.admin)?;
    print(global, args, &advertise, &report)
}

fn print(global: &Global, args: &InitArgs, advertise: &str, report: &InitReport) -> Outcome {
    let dir = Config::from(global).read_dir_path();
    let json = json!({
        "cluster": args.name, "advertise": advertise, "context": dir,
        "server_token": report.server_token, "agent_token": report.agent_token,
        "tokens_expire_after_ms": report.tokens_expire_after,
    });
    let dir_flag = match args.data_dir.to_str() {
        Some(daemon::SERVER_DIR) => String::new(),
        _ => format!(" --data-dir {}", args.data_dir.display()),
    };
    global.print(&args.name, &json, || {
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
    })
}

/// Returns the flags on the command line that the other machine's `gantry cluster init` needs.
fn settings(flags: &Command, words: impl IntoIterator<Item = OsString>) -> Result<Vec<String>, ApiError> {
    let cluster = Command::new("cluster").subcommand(flags.clone());
    let line = Global::augment_args(Command::new("gantry").args_override_self(true)).subcommand(cluster);
    let invalid = |error: clap::Error| ApiError::invalid("command line", error.to_string());
    let mut matches = &line.try_get_matches_from(words).map_err(invalid)?;
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    let local = SshArgs::augment_args(Command::new("init"));
    let mut settings = Vec::new();
    for flag in flags.get_arguments() {
        let id = flag.get_id().as_str();
        let long = flag.get_long().unwrap_or_default();
        if local.get_arguments().any(|own| own.get_id() == id)
            || matches.value_source(id) != Some(ValueSource::CommandLine)
        {
            continue;
        }
        if flag.get_action().takes_values() {
            let values = matches.get_raw(id).into_iter().flatten();
            settings.extend(values.map(|value| format!("--{long}={}", value.to_string_lossy())));
        } else {
            settings.push(format!("--{long}"));
        }
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cluster_settings_are_forwarded() {
        let flags = InitArgs::augment_args(Command::new("init"));
        let parse = |line: &str| settings(&flags, line.split(' ').map(OsString::from));
        let line = "gantry --context prod cluster init --ssh root@alpha --name shop --no-agent --lease=20s --timeout 1m -o json";
        assert_eq!(parse(line).unwrap(), ["--name=shop", "--lease=20s"]);
        assert!(parse("gantry cluster init").is_ok());
        assert!(parse("gantry cluster init --no-agent").is_err());
    }
}
