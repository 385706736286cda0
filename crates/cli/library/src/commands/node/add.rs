//! `gantry node add`: installs Gantry on machines over SSH and joins them to the cluster.

use std::num::NonZeroUsize;

use clap::Args;
use futures::StreamExt;
use gantry_client::{Client, Config, Context};
use gantry_model::ApiError;
use gantry_model::object::{IngressNodes, LABEL_INGRESS, Role};
use gantry_proto::api::UpdateNodeRequest;
use gantry_rpc::Idempotency;
use serde_json::json;

use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output::Table;
use crate::workflows::provision::machine::{InstallArgs, Machine};
use crate::workflows::provision::ssh::Destination;

// Arguments of `gantry node add`.
#[derive(Debug, Args)]
#[command(mut_arg("no_agent", |flag| flag.requires("with_server")))]
pub struct AddArgs {
    /// Debian or Ubuntu machines, as ssh names them; the user must be root or may run sudo without a password
    #[arg(required = true, value_name = "USER@HOST")]
    machines: Vec<Destination>,
    /// Also run a server on each machine (after `add`, --server without a value means the same)
    #[arg(long)]
    with_server: bool,
    /// Only run the preflight checks
    #[arg(long)]
    check: bool,
    /// Number of machines to work on at a time
    #[arg(long, value_name = "COUNT", default_value = "16")]
    parallel: NonZeroUsize,
    #[command(flatten)]
    install: InstallArgs,
}

/// The result for one server or agent.
struct Member {
    machine: String,
    role: Role,
    /// Unknown for a new member with `--check`.
    id: Option<String>,
    result: &'static str,
}

/// Adds every machine that it can, and fails if there is one that it cannot add.
pub async fn run(global: &Global, client: &Client, args: &AddArgs) -> Outcome {
    let servers = Context::from_status(&client.status().await?).servers;
    let unique = args.machines.iter().enumerate();
    let unique = unique.filter(|(index, machine)| !args.machines[..*index].contains(machine));
    let additions = unique.map(|(_, machine)| add(client, args, machine, &servers));
    let mut results = futures::stream::iter(additions).buffer_unordered(args.parallel.get());
    let mut members = Vec::new();
    let mut outcome = Ok(());
    while let Some(result) = results.next().await {
        match result {
            Ok(added) => members.extend(added),
            Err(error) => outcome = Err(Failure::Exit(Failure::from(error).report())),
        }
    }
    if args.with_server
        && let Ok(status) = client.status().await
    {
        Context::from_status(&status).update_servers(&Config::from(global));
    }
    members.sort_by(|a, b| a.machine.cmp(&b.machine));
    let mut table = Table::new(&["MACHINE", "ROLE", "ID", "RESULT"]);
    for Member {
        machine,
        role,
        id,
        result,
    } in members
    {
        let json = json!({ "machine": machine, "role": role, "id": id, "result": result });
        let id = id.unwrap_or_default();
        table.push(id.clone(), [machine, role.to_string(), id, result.to_string()], json);
    }
    global.print_list(&table, "no machine was added")?;
    outcome
}

async fn add(
    client: &Client,
    args: &AddArgs,
    destination: &Destination,
    servers: &[String],
) -> Result<Vec<Member>, ApiError> {
    let machine = Machine::inspect(destination, &args.install, servers).await?;
    let mut members = Vec::new();
    let mut new_roles = Vec::new();
    // The server comes first, because an agent checks at startup whether its machine has one.
    for (role, is_requested) in [(Role::Server, args.with_server), (Role::Agent, !args.install.no_agent)] {
        if !is_requested {
            continue;
        }
        let id = machine.member(client, role).await?;
        let result = match id {
            Some(_) => "already a member",
            None if args.check => "can be added",
            None => "added",
        };
        new_roles.extend(id.is_none().then_some(role));
        let machine = machine.ssh.name().to_string();
        members.push(Member {
            machine,
            role,
            id,
            result,
        });
    }
    machine.check(&new_roles)?;
    if args.check {
        return Ok(members);
    }
    machine.install().await?;
    for member in &mut members {
        let id = machine.ensure_ready(client, member.role, member.id.take()).await?;
        if member.role == Role::Agent && new_roles.contains(&Role::Agent) {
            include_in_ingress(client, &id).await?;
        }
        member.id = Some(id);
        // A running agent would report the server only after some later restart, and replicas would move then.
        if member.role == Role::Server && new_roles.contains(&Role::Server) && machine.facts.has("agent.active") {
            machine.restart_agent().await?;
        }
    }
    Ok(members)
}

/// Lets a node that the caller has just installed run the ingress, if the leader excluded it when it joined.
///
/// # Errors
/// Fails if the node cannot be read or updated.
pub(super) async fn include_in_ingress(client: &Client, node: &str) -> Result<(), ApiError> {
    if IngressNodes::Auto.includes(&client.node(node).await?) {
        return Ok(());
    }
    let request = UpdateNodeRequest {
        labels: vec![format!("{LABEL_INGRESS}=true")],
        node: node.to_string(),
        ..UpdateNodeRequest::default()
    };
    client
        .cluster()
        .with(Idempotency::Idempotent)
        .update_node(&request)
        .await?;
    Ok(())
}
