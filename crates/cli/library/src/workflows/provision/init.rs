//! `gantry cluster init --ssh`: creates a cluster on another machine, and an admin context on this one.
//!
//! **Invariant:** no private key crosses the network. The local identity is enrolled with a token, as in `gantry cluster join`.

use std::net::Ipv4Addr;

use clap::Args;
use gantry_client::{Client, Config, Context};
use gantry_model::object::Role;
use gantry_model::{ApiError, ErrorCode};
use gantry_pki::Token;
use gantry_rpc::{RetryPolicy, enroll};
use serde_json::{Value, json};

use super::machine::{InstallArgs, Machine};
use super::ssh::Destination;
use crate::address;
use crate::args::Global;
use crate::failure::Outcome;
use crate::output;

// The SSH options of `gantry cluster init`.
#[derive(Debug, Args)]
#[command(
    mut_arg("package", |flag| flag.requires("ssh")),
    mut_arg("release_key", |flag| flag.requires("ssh")),
    mut_arg("ssh_option", |flag| flag.requires("ssh")),
    mut_arg("no_agent", |flag| flag.requires("ssh")),
    mut_arg("timeout", |flag| flag.requires("ssh"))
)]
#[expect(missing_docs, reason = "a doc comment would replace the description of the command")]
pub struct SshArgs {
    /// Install and start the first server and an agent on this Debian or Ubuntu machine, over SSH
    #[arg(long, value_name = "USER@HOST", conflicts_with = "data_dir")]
    pub ssh: Option<Destination>,
    #[command(flatten)]
    install: InstallArgs,
}

/// Creates the cluster, or completes an earlier attempt. `settings` are the flags of the other machine's `gantry cluster init`.
pub async fn init_over_ssh(
    global: &Global,
    destination: &Destination,
    args: &SshArgs,
    settings: Vec<String>,
) -> Outcome {
    let config = Config::from(global);
    let machine = Machine::inspect(destination, &args.install, &[]).await?;
    if machine.facts.has("dev") {
        machine.note("keeping the projects, images and volumes of `gantry dev`");
        config.check_overwrite(None)?;
        create(&machine, args, settings).await?;
    } else if machine.has_identity(Role::Server) {
        machine.note("a server exists, so its cluster and settings are kept");
        machine.install().await?;
    } else {
        config.check_overwrite(None)?;
        create(&machine, args, settings).await?;
    }
    machine.start(Role::Server).await?;
    let (client, context) = connect(&machine, &config).await?;
    if !args.install.no_agent {
        let machine = Machine::inspect(destination, &args.install, &context.servers).await?;
        let member = machine.member(&client, Role::Agent).await?;
        machine.ensure_ready(&client, Role::Agent, member).await?;
    }
    let dir = config.read_dir_path();
    let json = json!({ "cluster": context.cluster, "servers": context.servers, "context": dir });
    global.print(&context.cluster, &json, || {
        format!(
            "Cluster {} is running at {}; your identity is in {}.\nAdd machines with `gantry node add USER@HOST [--server]`.\n",
            context.cluster,
            context.servers.join(", "),
            dir.display()
        )
    })
}

async fn create(machine: &Machine<'_>, args: &SshArgs, mut settings: Vec<String>) -> Result<(), ApiError> {
    if machine.has_identity(Role::Agent) && !machine.facts.has("dev") {
        let error = machine.error(ErrorCode::Conflict, "is a node of another cluster");
        return Err(error.hint("to run a server of that cluster on it, use `gantry node add --server`"));
    }
    let roles: &[Role] = if args.install.no_agent {
        &[Role::Server]
    } else {
        &[Role::Server, Role::Agent]
    };
    machine.check(roles)?;
    // This machine reaches that address, whereas the other may have no default route to detect one from.
    if !settings.iter().any(|setting| setting.starts_with("--advertise="))
        && let Ok(address) = machine.facts.get("ssh_address").parse::<Ipv4Addr>()
        && !address.is_loopback()
    {
        settings.push(format!("--advertise={address}"));
    }
    machine.install().await?;
    machine.note("creating the cluster");
    let words: Vec<&str> = ["init"]
        .into_iter()
        .chain(settings.iter().map(String::as_str))
        .collect();
    machine.ssh.call("create the cluster", &words).await.map(drop)
}

/// Enrolls an admin into the local context, unless that has an identity of this cluster.
async fn connect(machine: &Machine<'_>, config: &Config) -> Result<(Client, Context), ApiError> {
    let seconds = machine.timeout_seconds();
    let reply = machine
        .ssh
        .call("create an admin token", &["admin_token", &seconds])
        .await?;
    let token: Token = reply.get("token").parse()?;
    let status: Value = serde_json::from_str(reply.get("status")).unwrap_or_default();
    let servers = status["servers"].as_array().into_iter().flatten();
    let context = Context {
        cluster: status["name"].as_str().unwrap_or_default().to_string(),
        servers: servers
            .filter_map(|server| server["address"].as_str().map(String::from))
            .collect(),
    };
    config.check_overwrite(Some(token.ca_digest))?;
    if config.check_overwrite(None).is_ok() {
        let retry = RetryPolicy::interactive(|error| output::note(&format!("{error}; retrying")));
        let enrolled = enroll(&context.servers, reply.get("token"), &address::host_name(), retry).await;
        let enrolled = enrolled.map_err(|error| {
            error.hint("the server is running; allow this machine to reach that address, and repeat this command")
        })?;
        context.save(config, &enrolled.identity)?;
    }
    let client = Client::open(config.clone()).await?;
    machine.revoke(&client, &token).await;
    Ok((client, context))
}
