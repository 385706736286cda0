//! `gantry cluster init`: creates the first server of a cluster.

#[cfg(target_os = "linux")]
mod local;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Args, Command};
use gantry_cli_library::{Global, Outcome, SshArgs, init_over_ssh};
use gantry_model::floating_pool::FloatingRange;
use gantry_model::net::Ipv4Net;
use gantry_model::object::{ClusterConfig, IngressNodes};
use gantry_model::spec::{Rebalance, Strategy};
use gantry_model::{ApiError, DurationMs, Encryption};

use crate::server_flags::{SERVER_DIR, parse_advertised};

// Arguments of `gantry cluster init`.
#[derive(Debug, Args)]
#[cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, reason = "the flags are only validated and forwarded")
)]
pub struct InitArgs {
    /// Server data directory
    #[arg(long, value_name = "DIR", default_value = SERVER_DIR)]
    data_dir: PathBuf,
    /// Address advertised to other machines [default: this machine's address, port 7600]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_advertised)]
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
    /// Unused addresses of the nodes' network, as floating addresses for gateways and load balancers: IP, FIRST-LAST or a CIDR
    #[arg(long, value_name = "RANGE")]
    floating_pool: Vec<FloatingRange>,
    /// Give IPv6 addresses to pods, Services and all networks that are not internal [default: on if the advertised address is IPv6]
    #[arg(long, value_name = "SWITCH", value_parser = ["on", "off"])]
    dual_stack: Option<String>,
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
        #[cfg(target_os = "linux")]
        None => local::run(global, args, &settings).await,
        #[cfg(not(target_os = "linux"))]
        None => Err(ApiError::invalid("cluster init", "a server requires Linux")
            .hint("name a Linux machine with --ssh USER@HOST")
            .into()),
    }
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
