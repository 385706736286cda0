//! `gantry cluster encryption`: the keys that encrypt the servers' files.

use std::time::Duration;

use clap::{Args, Subcommand};
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::object::UnlockKey;
use gantry_model::{ApiError, DurationMs, ErrorCode};
use gantry_proto::api::{Empty, ListServerKeysReply, RotateDataKeysRequest, ServerKeys};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::progress::StatusLines;
use crate::output::{self, Table};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Show the data key generation of each server
    Status,
    /// Replace the data key of every server, and encrypt its files again
    Rotate(WaitArgs),
    /// Generate and print an unlock key, without which no server starts; replaces any earlier one
    SetUnlockKey(WaitArgs),
    /// Print the unlock key
    UnlockKey,
    /// Let the servers start without an unlock key
    RemoveUnlockKey(WaitArgs),
}

#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Maximum time to wait for the servers
    #[arg(long, value_name = "DURATION", default_value = "2m")]
    timeout: DurationMs,
}

/// Runs a `gantry cluster encryption` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    let before = client.keys().list_server_keys(&Empty {}).await?;
    match command {
        Command::Status => show(global, &before),
        Command::Rotate(args) => show(global, &rotate(&client, &before, None, &args).await?),
        Command::SetUnlockKey(args) => set_unlock_key(&client, &before, &args).await,
        Command::UnlockKey => print_unlock_key(&client).await,
        Command::RemoveUnlockKey(args) => show(global, &rotate(&client, &before, Some(String::new()), &args).await?),
    }
}

async fn set_unlock_key(client: &Client, before: &ListServerKeysReply, args: &WaitArgs) -> Outcome {
    let mut bytes = [0; 32];
    System.fill_random(&mut bytes);
    let key = UnlockKey::from_bytes(bytes);
    // Printed first: if the servers stored it and then all failed, a key in a lost response would lock the cluster forever.
    output::emit(&format!("{}\n", key.as_str()))?;
    output::note("store this key outside the cluster; if this command fails, keep any previous key too");
    let after = rotate(client, before, Some(key.as_str().to_string()), args).await?;
    for server in after.servers.iter().filter(|server| server.waits_for_unlock) {
        output::note(&format!(
            "note: after a restart, server {} waits for `gantry cluster unlock`, unless its --unlock-key-file has this key",
            server.address
        ));
    }
    Ok(())
}

async fn print_unlock_key(client: &Client) -> Outcome {
    let key = client.keys().get_unlock_key(&Empty {}).await?.unlock_key;
    if key.is_empty() {
        return Err(ApiError::not_found("cluster", "has no unlock key")
            .hint("set one with `gantry cluster encryption set-unlock-key`")
            .into());
    }
    Ok(output::emit(&format!("{key}\n"))?)
}

async fn rotate(
    client: &Client,
    before: &ListServerKeysReply,
    unlock_key: Option<String>,
    args: &WaitArgs,
) -> Result<ListServerKeysReply, ApiError> {
    let generation = before.generation + 1;
    let request = RotateDataKeysRequest { generation, unlock_key };
    client.keys().rotate_data_keys(&request).await?;
    wait_for_servers(client, System.monotonic() + args.timeout, |server| {
        progress(server, generation)
    })
    .await
}

/// Returns what a server that responded has yet to do.
fn progress(server: &ServerKeys, generation: u64) -> Option<String> {
    if server.generation >= Some(generation) && !server.rotating {
        return None;
    }
    Some(match server.failure.as_str() {
        "" => "rotating".to_string(),
        failure => format!("failed: {failure}"),
    })
}

fn state_of(server: &ServerKeys, unfinished: impl Fn(&ServerKeys) -> Option<String>) -> Option<String> {
    match server.unreachable.as_str() {
        "" => unfinished(server),
        reason => Some(format!("down or locked: {reason}")),
    }
}

/// Waits until every server responds and `unfinished` finds nothing.
///
/// # Errors
/// Names the remaining servers at the deadline, which is on the monotonic clock.
pub async fn wait_for_servers(
    client: &Client,
    deadline: DurationMs,
    unfinished: impl Fn(&ServerKeys) -> Option<String>,
) -> Result<ListServerKeysReply, ApiError> {
    let mut lines = StatusLines::default();
    loop {
        let reply = client.keys().list_server_keys(&Empty {}).await?;
        let describe = |server: &ServerKeys| {
            Some(format!(
                "server {} ({})",
                server.address,
                state_of(server, &unfinished)?
            ))
        };
        let remaining: Vec<String> = reply.servers.iter().filter_map(describe).collect();
        if remaining.is_empty() {
            return Ok(reply);
        }
        let line = format!("waiting for {}", remaining.join(", "));
        if System.monotonic() >= deadline {
            return Err(ApiError::new(ErrorCode::Timeout, "rotation", format!("is still {line}")).hint(
                "the change is stored, and a server that is down applies it when it returns; to start, it needs the \
                 unlock key that it had",
            ));
        }
        lines.show(&[line]);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn show(global: &Global, reply: &ListServerKeysReply) -> Outcome {
    let mut table = Table::new(&["SERVER", "ADDRESS", "GENERATION", "RESTART", "STATUS"]);
    let mut servers = Vec::new();
    for server in &reply.servers {
        let state = state_of(server, |server| progress(server, reply.generation));
        let state = state.unwrap_or_else(|| "current".to_string());
        let waits_for_unlock = server.unreachable.is_empty().then_some(server.waits_for_unlock);
        servers.push(json!({
            "id": server.id, "address": server.address, "generation": server.generation,
            "waits_for_unlock": waits_for_unlock, "status": state,
        }));
        let restart = waits_for_unlock.map(|waits| if waits { "waits for unlock" } else { "unattended" });
        let cells = [
            server.id.clone(),
            server.address.clone(),
            server.generation.map(|number| number.to_string()).unwrap_or_default(),
            restart.unwrap_or_default().to_string(),
            state,
        ];
        table.push(server.id.as_str(), cells, serde_json::Value::Null);
    }
    let json = json!({ "generation": reply.generation, "unlock_key": reply.has_unlock_key, "servers": servers });
    let unlock_key = match reply.has_unlock_key {
        true => "set",
        false => "none: each server stores its data key beside its data",
    };
    global.print("cluster", &json, || {
        format!(
            "Generation   {}\nUnlock key   {unlock_key}\n\n{}",
            reply.generation,
            table.render(true)
        )
    })
}
