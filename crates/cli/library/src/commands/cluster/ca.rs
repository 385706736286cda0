//! `gantry cluster ca`: shows and rotates the cluster CA. The cluster stores the progress, so the command can be interrupted.

use std::time::Duration;

use clap::{Args, Subcommand};
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::object::Role;
use gantry_model::{ApiError, DurationMs, ErrorCode, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::rotate_ca_request::Step;
use gantry_proto::api::{CaStatus, Empty, PendingIdentity, RotateCaRequest};
use serde_json::json;

use super::encryption;
use crate::args::Global;
use crate::failure::Outcome;
use crate::output::progress::StatusLines;
use crate::output::{self, Table, age};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of identities that a progress line names.
const NAMED_MAX: usize = 5;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Show the root certificate, and who holds up a rotation
    Status,
    /// Replace the root certificate and its key while the cluster runs, or resume that
    Rotate(RotateArgs),
}

#[derive(Debug, Args)]
pub struct RotateArgs {
    /// Confirm that registry clients and holders of bearer tokens trust both roots, which `gantry context ca` prints
    #[arg(long)]
    ca_installed: bool,
    /// Do not wait for nodes that are down or for other contexts; they lose access and must join again
    #[arg(long)]
    force: bool,
    /// Keep the tokens of service accounts valid; only if the old key has not leaked, since it can still sign them
    #[arg(long)]
    keep_account_tokens: bool,
    /// Maximum time to wait for members and contexts to renew their certificates
    #[arg(long, value_name = "DURATION", default_value = "2m")]
    timeout: DurationMs,
}

/// Runs a `gantry cluster ca` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Status => show(global, &client.keys().get_ca(&Empty {}).await?),
        Command::Rotate(args) => rotate(global, &client, &args).await,
    }
}

async fn rotate(global: &Global, client: &Client, args: &RotateArgs) -> Outcome {
    let deadline = System.monotonic() + args.timeout;
    let new_root = step(client, args, Step::Start, "").await?.new_root;
    output::note(&format!("trusting the new root {new_root} beside the old one"));
    Client::sync_trust(global).await?;
    // The first client presents the old certificate.
    let client = &Client::open(global).await?;
    step(client, args, Step::SwitchMembers, &new_root).await?;
    let last = wait_for_renewals(client, args, deadline).await?;
    let retired = step(client, args, Step::Retire, &new_root).await?;
    for lost in &last.pending {
        output::note(&format!("warning: {} lost access, and must join again", name(lost)));
    }
    let trusted = [new_root];
    encryption::wait_for_servers(client, System.monotonic() + args.timeout, |server| {
        (server.roots != trusted).then(|| "still trusts the old root".to_string())
    })
    .await?;
    Client::sync_trust(global).await?;
    output::note(
        "retired the old root and revoked all join tokens; take a new backup, because earlier ones restore the old root",
    );
    show(global, &retired)
}

/// Returns the first status in which the old root can be retired.
async fn wait_for_renewals(client: &Client, args: &RotateArgs, deadline: DurationMs) -> Result<CaStatus, ApiError> {
    let mut lines = StatusLines::default();
    loop {
        let status = client.keys().get_ca(&Empty {}).await?;
        let blocking = status
            .pending
            .iter()
            .filter(|identity| identity.required || !args.force);
        let mut names: Vec<String> = blocking.map(name).collect();
        if names.is_empty() {
            return Ok(status);
        }
        if names.len() > NAMED_MAX {
            let more = names.split_off(NAMED_MAX).len();
            names.push(format!("and {more} more"));
        }
        let line = format!("waiting for {}", names.join(", "));
        if System.monotonic() >= deadline {
            let reason = format!("is still {line}; both roots stay trusted");
            return Err(ApiError::new(ErrorCode::Timeout, "CA rotation", reason)
                .hint("`gantry cluster ca status` shows the remedy for each; then run this command again"));
        }
        lines.show(&[line]);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn step(client: &Client, args: &RotateArgs, step: Step, new_root: &str) -> Result<CaStatus, ApiError> {
    let request = RotateCaRequest {
        step: step.into(),
        new_root: new_root.to_string(),
        ca_installed: args.ca_installed,
        force: args.force,
        keep_account_tokens: args.keep_account_tokens,
    };
    client.keys().rotate_ca(&request).await
}

fn role(identity: &PendingIdentity) -> Option<Role> {
    Role::from_proto(identity.role).ok()
}

fn name(identity: &PendingIdentity) -> String {
    let role = role(identity).map_or("identity", |role| role.as_str());
    format!("{role} {}", identity.name)
}

fn remedy(status: &CaStatus, identity: &PendingIdentity) -> &'static str {
    match role(identity) {
        Some(Role::Server | Role::Agent) if !status.signs_members => "run `gantry cluster ca rotate`",
        Some(Role::Server | Role::Agent) => "start it and see its log, or remove it from the cluster",
        Some(Role::Admin | Role::User) | None => "run `gantry context renew` there, or revoke it",
    }
}

fn show(global: &Global, status: &CaStatus) -> Outcome {
    let mut table = Table::new(&["ID", "WAITING FOR", "REMEDY"]);
    let mut pending = Vec::new();
    for identity in &status.pending {
        let cells = [
            identity.id.clone(),
            name(identity),
            remedy(status, identity).to_string(),
        ];
        table.push(identity.id.as_str(), cells, serde_json::Value::Null);
        pending.push(
            json!({ "id": identity.id, "role": role(identity), "name": identity.name, "required": identity.required }),
        );
    }
    let rotation = (!status.new_root.is_empty()).then(|| {
        json!({
            "new_root": status.new_root, "started_at": status.started_at_ms, "signs_members": status.signs_members,
            "pending": pending, "token_holders": status.token_holders,
        })
    });
    let json = json!({ "root": status.root, "ca_pem": status.ca_pem, "rotation": rotation });
    global.print(&status.root, &json, || {
        let mut text = format!("Root       {}\n", status.root);
        if status.new_root.is_empty() {
            return text;
        }
        let started = age::ago(System.now(), Timestamp(status.started_at_ms));
        text.push_str(&format!("New root   {}\nStarted    {started}\n", status.new_root));
        if !status.signs_members && !status.token_holders.is_empty() {
            text.push_str(&format!(
                "Install    both roots for: {}\n",
                status.token_holders.join(", ")
            ));
        }
        match status.pending.is_empty() {
            true => format!("{text}\nRun `gantry cluster ca rotate` to finish.\n"),
            false => format!("{text}\n{}", table.render(true)),
        }
    })
}
