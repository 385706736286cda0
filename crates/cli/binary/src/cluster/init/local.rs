//! `gantry cluster init` without `--ssh`: creates the first server on this machine.

use std::net::Ipv4Addr;

use gantry_cli_library::output::{self, age};
use gantry_cli_library::{Global, Outcome, address};
use gantry_client::{Config, Context};
use gantry_control_plane::{InitConfig, InitReport, SERVER_PORT, init};
use gantry_env::System;
use gantry_model::floating_pool::FLOATING_ADDRESSES_MAX;
use gantry_model::net::Ipv4Net;
use gantry_model::object::ClusterConfig;
use gantry_model::pools::check_unreserved;
use gantry_model::system_ports::host_of;
use gantry_model::{ApiError, DurationMs};
use serde_json::json;

use super::InitArgs;
use crate::daemon::data_owner::AsOwner;
use crate::daemon::server::AdvertisedFile;
use crate::pools::{self, Pools};
use crate::{daemon, dev};

/// Long enough for one rotation to finish before the next, given that WireGuard rekeys a session every two minutes.
const TUNNEL_KEY_LIFETIME_MIN: DurationMs = DurationMs::secs(600);

/// Creates the server. `settings` are the flags on the command line.
pub async fn run(global: &Global, args: InitArgs, settings: &[String]) -> Outcome {
    match daemon::is_dev(&args.data_dir) {
        true => convert_dev_cluster(global, args, settings).await,
        false => initialize(global, &args),
    }
}

/// Makes the data of `gantry dev` the first server and node.
async fn convert_dev_cluster(global: &Global, mut args: InitArgs, settings: &[String]) -> Outcome {
    let applies = |setting: &&String| setting.starts_with("--advertise=") || setting.starts_with("--data-dir=");
    if let Some(setting) = settings.iter().find(|setting| !applies(setting)) {
        let reason = "does not apply to the cluster of `gantry dev` on this machine, which keeps its settings";
        let hint = "omit it to keep that cluster's data, or first delete the data with `gantry dev reset`";
        return Err(ApiError::invalid(setting.clone(), reason).hint(hint).into());
    }
    let advertise = advertised(&args);
    let report = Box::pin(dev::convert_to_cluster(
        &args.data_dir,
        &advertise,
        &Config::from(global),
    ))
    .await?;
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
    errors.extend(check_floating_pool(args, pools).err());
    let timing = ClusterConfig {
        heartbeat: args.heartbeat,
        lease: args.lease,
        ..ClusterConfig::default()
    };
    errors.extend(timing.check_timing().err().map(|error| error.to_string()));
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

fn floating_pool(args: &InitArgs) -> impl Iterator<Item = Ipv4Addr> + '_ {
    args.floating_pool.iter().flat_map(|range| range.addresses())
}

fn check_floating_pool(args: &InitArgs, pools: Pools) -> Result<(), String> {
    if floating_pool(args).count() > FLOATING_ADDRESSES_MAX {
        return Err(format!(
            "the floating pool has more than {FLOATING_ADDRESSES_MAX} addresses"
        ));
    }
    let own = host_of(&advertised(args)).parse::<Ipv4Addr>().ok();
    for address in floating_pool(args) {
        check_unreserved(Ipv4Net::new(address, 32)).map_err(|reason| format!("the floating pool {reason}"))?;
        if pools.replicas.contains(address) || pools.services.contains(address) {
            return Err(format!("floating address {address} is in the replica or service pool"));
        }
        if own == Some(address) {
            return Err(format!("floating address {address} is this server's address"));
        }
    }
    Ok(())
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
    let dual_stack = match &args.dual_stack {
        Some(switch) => switch == "on",
        None => gantry_rpc::local_address::is_ipv6(&advertise),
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
            floating_pool: floating_pool(args).collect(),
            dual_stack,
            heartbeat: args.heartbeat,
            lease: args.lease,
            certificate_lifetime: args.certificate_lifetime,
            placement: args.placement,
            rebalance: args.rebalance,
            consolidation: Default::default(),
            image_copies: args.image_copies,
            ingress_nodes: args.ingress_nodes,
            default_certificate: None,
            encryption: args.encryption,
            tunnel_key_lifetime: args.tunnel_key_lifetime,
            max_token_ttl: ClusterConfig::default().max_token_ttl,
            election_timeout: None,
            previous_lease: None,
            allowed_addresses: Vec::new(),
            dns_rules: Vec::new(),
            signature_rules: Vec::new(),
        },
    };
    let as_owner = AsOwner::of(&args.data_dir)?;
    let report = init(&config, &System)?;
    // Save only an explicit address, because a detected one may change.
    if args.advertise.is_some() {
        AdvertisedFile::of(&args.data_dir).write(&advertise);
    }
    drop(as_owner);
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
