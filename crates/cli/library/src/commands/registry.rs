//! `gantry registry`: manages external access to the cluster's registry.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use gantry_client::{Client, Config};
use gantry_env::{Env, System};
use gantry_model::object::RegistryAction;
use gantry_model::{ApiError, DurationMs, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{CreateRegistryTokenRequest, CreateTokenReply, RevokeRegistryTokenRequest};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table, age};
use crate::workflows::tokens;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Print the CA certificate that clients must trust (for /etc/docker/certs.d/HOST:7600/ca.crt)
    Ca,
    /// Manage registry access tokens
    #[command(subcommand)]
    Token(TokenCommand),
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum TokenCommand {
    /// Create a token to use as the password for `docker login HOST:7600`
    Create(CreateArgs),
    /// List tokens (secrets are not shown)
    Ls,
    /// Revoke a token
    Revoke {
        /// Token ID or name
        token: String,
    },
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Token name
    #[arg(default_value = "")]
    name: String,
    /// Also allow pushing images
    #[arg(long)]
    push: bool,
    /// Also allow deleting images
    #[arg(long)]
    delete: bool,
    /// Repositories that the token may access ('*' matches any characters)
    #[arg(long, value_name = "PATTERN", default_value = "*")]
    repository: String,
    /// Token lifetime [default: until revoked]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<DurationMs>,
}

/// Runs a `gantry registry` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    match command {
        Command::Ca => Ok(output::emit(&format!(
            "{}\n",
            Config::from(global).ca_pem()?.trim_end()
        ))?),
        Command::Token(command) => token(global, command).await,
    }
}

async fn token(global: &Global, command: TokenCommand) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        TokenCommand::Create(args) => show(global, &args, &create(&client, &args).await?),
        TokenCommand::Ls => list(global, &client).await,
        TokenCommand::Revoke { token } => {
            let request = RevokeRegistryTokenRequest { token };
            let reply = client.cluster().revoke_registry_token(&request).await?;
            Ok(output::emit(&format!("{} revoked\n", reply.revoked))?)
        }
    }
}

fn actions(args: &CreateArgs) -> BTreeSet<RegistryAction> {
    let mut actions = BTreeSet::from([RegistryAction::Pull]);
    actions.extend(args.push.then_some(RegistryAction::Push));
    actions.extend(args.delete.then_some(RegistryAction::Delete));
    actions
}

async fn create(client: &Client, args: &CreateArgs) -> Result<CreateTokenReply, ApiError> {
    if args.ttl == Some(DurationMs::ZERO) {
        return Err(ApiError::invalid("--ttl", "must be greater than zero"));
    }
    let request = CreateRegistryTokenRequest {
        name: args.name.clone(),
        actions: actions(args).to_proto(),
        repositories: args.repository.clone(),
        ttl_ms: args.ttl.unwrap_or_default().0,
    };
    client.cluster().create_registry_token(&request).await
}

fn show(global: &Global, args: &CreateArgs, reply: &CreateTokenReply) -> Outcome {
    let expires_at = (reply.expires_at_ms > 0).then_some(reply.expires_at_ms);
    let json = json!({ "token": reply.token, "repositories": args.repository, "expires_at": expires_at });

    let allowed = action_list(&actions(args));
    let expiry = match expires_at {
        Some(at) => format!("expires {}", age::until(System.now(), Timestamp(at))),
        None => "is valid until revoked".to_string(),
    };
    let repositories = &args.repository;
    let description = format!(
        "The token allows {allowed} on {repositories} and {expiry}. Log in with any username and the token as the password."
    );
    tokens::print(global, &reply.token, &json, &description)
}

fn action_list(actions: &BTreeSet<RegistryAction>) -> String {
    let action_list: Vec<&str> = actions.iter().map(|action| action.as_str()).collect();
    action_list.join(", ")
}

async fn list(global: &Global, client: &Client) -> Outcome {
    let tokens = client.registry_tokens().await?;
    let now = System.now();
    let mut table = Table::new(&["ID", "NAME", "ACTIONS", "REPOSITORIES", "CREATED", "EXPIRES"]);
    for token in tokens {
        let expires = token.expires_at.map(|at| age::until(now, at));
        let cells = [
            token.id.to_string(),
            token.name.clone(),
            action_list(&token.actions),
            token.repositories.to_string(),
            age::ago(now, token.created_at),
            expires.unwrap_or_default(),
        ];
        table.push(token.id.to_string(), cells, json!(token));
    }
    global.print_list(&table, "no registry tokens found")
}
