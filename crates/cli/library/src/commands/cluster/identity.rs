//! `gantry cluster identity`: lists and revokes the identities issued by the cluster.

use clap::Subcommand;
use gantry_client::{Client, Config, Context};
use gantry_env::{Env, System};
use gantry_model::ApiError;
use gantry_model::object::{IdentityRecord, Role};
use gantry_proto::Convert;
use gantry_proto::api::RevokeIdentityRequest;
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table, age};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// List the identities of admins, users, servers and agents
    Ls {
        /// Also show revoked and expired identities
        #[arg(short, long)]
        all: bool,
        /// Only show identities of this role: admin, user, server or agent
        #[arg(long)]
        role: Option<Role>,
    },
    /// Permanently revoke an identity and close its connections
    Revoke {
        /// Identity ID, ID prefix or name
        identity: String,
        /// Allow revoking your own identity or the last admin
        #[arg(short, long)]
        force: bool,
    },
}

/// Runs a `gantry cluster identity` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Ls { all, role } => {
            let mut records = client.identities().await?;
            let now = System.now();
            records.retain(|record| (all || record.is_active(now)) && role.is_none_or(|role| role == record.role));
            list(global, records)
        }
        Command::Revoke { identity, force } => revoke(global, &client, RevokeIdentityRequest { identity, force }).await,
    }
}

fn list(global: &Global, mut records: Vec<IdentityRecord>) -> Outcome {
    // A client with a bearer token may have no identity.
    let own = Context::load(&Config::from(global))
        .map(|(own, _)| own.id)
        .unwrap_or_default();
    let now = System.now();
    let mut table = Table::new(&["ID", "ROLE", "NAME", "STATUS", "ISSUED", "EXPIRES"]);
    records.sort_by_key(|record| (record.role, record.issued_at));
    for record in records {
        let json = json!(record);
        let status = match record.revoked_at {
            Some(_) => "revoked",
            None if !record.is_active(now) => "expired",
            None if record.id == own => "active (current)",
            None => "active",
        };
        let cells = [
            record.id.clone(),
            record.role.to_string(),
            record.name,
            status.to_string(),
            age::ago(now, record.issued_at),
            age::until(now, record.expires_at),
        ];
        table.push(record.id, cells, json);
    }
    global.print_list(&table, "no identities found")
}

async fn revoke(global: &Global, client: &Client, request: RevokeIdentityRequest) -> Outcome {
    let reply = client.cluster().revoke_identity(&request).await?;
    let record = IdentityRecord::from_proto(reply).map_err(ApiError::from)?;
    global.print(&record.id, &json!(record), || match &record.user {
        Some(user) => format!("identity {} of user {} revoked\n", record.id, user.name),
        None => format!("{} {} revoked\n", record.role, record.id),
    })?;
    output::note(
        "note: tokens known to its holder remain valid; see `gantry cluster token ls` and `gantry registry token ls`",
    );
    Ok(())
}
