//! `gantry cluster token`: manages join tokens.

use clap::{Args, Subcommand};
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::object::Role;
use gantry_model::{ApiError, DurationMs, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{CreateJoinTokenRequest, CreateTokenReply};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table, age};
use crate::workflows::tokens::{self, revoke};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create a join token for a server, agent or admin
    Create(CreateArgs),
    /// List join tokens (secrets are not shown)
    Ls,
    /// Revoke all join tokens of a role and create a new one
    Rotate(CreateArgs),
    /// Revoke a join token by ID, or all tokens of a role
    Revoke {
        /// Token ID, or a role: server, agent or admin
        token: String,
    },
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Role that the token grants: server, agent or admin
    role: Role,
    /// Token lifetime [default: 24h]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<DurationMs>,
    /// Let the token enroll only one member
    #[arg(long)]
    single_use: bool,
}

/// Runs a `gantry cluster token` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Create(args) => show(global, &args, &create(&client, &args).await?),
        Command::Ls => list(global, &client).await,
        Command::Rotate(args) => {
            // Revoke first: if the command is interrupted, having no valid token is safer than keeping a leaked one.
            revoke(&client, Some(args.role), "").await?;
            show(global, &args, &create(&client, &args).await?)
        }
        Command::Revoke { token } => {
            let revoked = match token.parse::<Role>() {
                Ok(role) => revoke(&client, Some(role), "").await?,
                Err(_) => revoke(&client, None, &token).await?,
            };
            if revoked == 0 {
                let error = ApiError::not_found(format!("token {token}"), "does not exist");
                return Err(error.hint("list tokens with `gantry cluster token ls`").into());
            }
            Ok(output::emit(&format!("{revoked} revoked\n"))?)
        }
    }
}

/// Creates a join token, by default with the lifetime that the server chooses.
async fn create(client: &Client, args: &CreateArgs) -> Result<CreateTokenReply, ApiError> {
    let request = CreateJoinTokenRequest {
        role: args.role.to_proto(),
        ttl_ms: args.ttl.unwrap_or_default().0,
        single_use: args.single_use,
    };
    client.cluster().create_token(&request).await
}

fn show(global: &Global, args: &CreateArgs, reply: &CreateTokenReply) -> Outcome {
    let json = json!({ "token": reply.token, "role": args.role, "expires_at": reply.expires_at_ms });

    let expires = age::until(System.now(), Timestamp(reply.expires_at_ms));
    let description = format!("The token grants role {} and expires {expires}.", args.role);
    tokens::print(global, &reply.token, &json, &description)
}

async fn list(global: &Global, client: &Client) -> Outcome {
    let tokens = client.join_tokens().await?;
    let now = System.now();
    let mut table = Table::new(&["ID", "ROLE", "CREATED", "EXPIRES", "USES"]);
    for token in tokens {
        let uses = match &token.used_by {
            Some(identity) => format!("used by {identity}"),
            None if token.single_use => "once".to_string(),
            None => "unlimited".to_string(),
        };
        let cells = [
            token.id.to_string(),
            token.role.to_string(),
            age::ago(now, token.created_at),
            age::until(now, token.expires_at),
            uses,
        ];
        table.push(token.id.to_string(), cells, json!(token));
    }
    global.print_list(&table, "no tokens found")
}
