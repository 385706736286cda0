//! `gantry sso`: manages OpenID Connect providers, and the sessions of those who have signed in.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use gantry_client::{Client, Config, reply_of};
use gantry_env::{Env, System};
use gantry_model::{ApiError, DurationMs, Name, Timestamp};
use gantry_proto::api::sign_in_client::SignInClient;
use gantry_proto::api::{
    BindRoleRequest, Empty, ProviderSummary, RemoveProviderRequest, RevokeSessionsRequest, SessionSummary,
    SetProviderRequest,
};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table, age};
use crate::prompt::read_option_file;
use crate::workflows::{access, batch};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Check and add an OpenID Connect provider
    Add(Box<AddArgs>),
    /// List providers (secrets are not shown)
    #[command(visible_alias = "list")]
    Ls,
    /// Remove one or more providers, and end their sessions
    #[command(visible_alias = "remove")]
    Rm {
        /// Provider names
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// List the sessions of those who have signed in
    Sessions,
    /// End a session, or all sessions and ID tokens of a user
    Revoke {
        /// Session IDs, or users as PROVIDER:NAME
        #[arg(required = true, value_name = "TARGET")]
        targets: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// Provider name, which is the prefix of its users and groups
    name: String,
    /// Issuer, exactly as in its tokens
    #[arg(long, value_name = "URL")]
    issuer: String,
    /// ID of the cluster's client at the provider
    #[arg(long, value_name = "ID")]
    client_id: String,
    /// File with the client's secret ('-' for stdin) [default: a public client]
    #[arg(long, value_name = "FILE")]
    client_secret_file: Option<PathBuf>,
    /// CA certificates to trust instead of the system's, in PEM form
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Grant a role to a group, in a namespace or else in the whole cluster (repeatable)
    #[arg(long = "group", value_name = "GROUP=ROLE[:NAMESPACE]")]
    groups: Vec<String>,
    /// Claim with the user's name [default: email]
    #[arg(long, value_name = "CLAIM")]
    username_claim: Option<String>,
    /// Claim with the user's groups [default: groups]
    #[arg(long, value_name = "CLAIM")]
    groups_claim: Option<String>,
    /// Scope to request (repeatable) [default: email, profile, groups and offline_access, if supported]
    #[arg(long = "scope", value_name = "SCOPE")]
    scopes: Vec<String>,
    /// Time within which a change at the provider applies to sessions [default: 5m]
    #[arg(long, value_name = "DURATION")]
    recheck: Option<DurationMs>,
    /// Time after which a user must sign in again [default: 12h]
    #[arg(long, value_name = "DURATION")]
    session_ttl: Option<DurationMs>,
    /// Longest lifetime of an ID token that is accepted as a bearer token; 0s accepts none [default: 2h]
    #[arg(long, value_name = "DURATION")]
    max_id_token_ttl: Option<DurationMs>,
    /// Replace the provider with this name, and end its sessions
    #[arg(long, conflicts_with = "groups")]
    replace: bool,
}

/// Runs a `gantry sso` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    let api = SignInClient::new(client.channel().await?);
    match command {
        Command::Add(args) => add(global, &client, &args).await,
        Command::Ls => list(global, &reply_of(api.clone().list_providers(Empty {}).await)?.providers),
        Command::Sessions => list_sessions(global, &reply_of(api.clone().list_sessions(Empty {}).await)?.sessions),
        Command::Rm { names } => {
            let remove = async |name: &str| -> Result<String, ApiError> {
                let request = RemoveProviderRequest { name: name.to_string() };
                reply_of(api.clone().remove_provider(request).await)?;
                Ok(format!("{name}\n"))
            };
            batch::for_each(&names, remove).await
        }
        Command::Revoke { targets } => {
            let revoke = async |target: &str| -> Result<String, ApiError> {
                let request = RevokeSessionsRequest {
                    target: target.to_string(),
                };
                let count = reply_of(api.clone().revoke_sessions(request).await)?.sessions;
                Ok(format!("{target}: revoked (sessions: {count})\n"))
            };
            batch::for_each(&targets, revoke).await
        }
    }
}

/// Tries the bindings first, so that a wrong role leaves nothing behind.
async fn add(global: &Global, client: &Client, args: &AddArgs) -> Outcome {
    let name = args.name.as_str();
    let mut bindings = Vec::new();
    for mapping in &args.groups {
        let binding = parse_mapping(global, name, mapping)?;
        let trial = BindRoleRequest {
            dry_run: true,
            ..binding.clone()
        };
        client.access().bind_role(&trial).await?;
        bindings.push(binding);
    }
    let request = SetProviderRequest {
        name: name.to_string(),
        issuer: args.issuer.clone(),
        client_id: args.client_id.clone(),
        client_secret: read_option_file(args.client_secret_file.as_deref(), "client secret")?,
        ca_pem: read_option_file(args.ca_file.as_deref(), "CA certificate")?,
        username_claim: args.username_claim.clone().unwrap_or_default(),
        groups_claim: args.groups_claim.clone().unwrap_or_default(),
        scopes: args.scopes.clone(),
        recheck_ms: args.recheck.map(|duration| duration.0),
        session_ttl_ms: args.session_ttl.map(|duration| duration.0),
        max_id_token_ttl_ms: args.max_id_token_ttl.map(|duration| duration.0),
        replace: args.replace,
    };
    let reply = reply_of(SignInClient::new(client.channel().await?).set_provider(request).await)?;
    for warning in &reply.warnings {
        output::note(&format!("warning: {warning}"));
    }
    for binding in &bindings {
        access::warn_of_binding(&client.access().bind_role(binding).await?);
    }
    output::note(&format!(
        "Added provider {name}. Only users with a role can sign in: grant one with `gantry role bind ROLE --group {name}:GROUP`."
    ));
    if let Some(root) = Config::from(global).roots()?.first()
        && let Ok(server) = client.reachable_server().await
    {
        let server = address_for_users(&server);
        output::note(&format!(
            "They sign in with `gantry auth login {server} --ca-digest {root}`."
        ));
    }
    let json = json!({ "name": name, "warnings": reply.warnings });
    Ok(output::object(global.output, name, &json, String::new)?)
}

/// Replaces a loopback address, which the context on a server has, with a placeholder.
fn address_for_users(server: &str) -> String {
    match server.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_loopback() => format!("SERVER:{}", address.port()),
        Ok(_) | Err(_) => server.to_string(),
    }
}

/// Parses `GROUP=ROLE[:NAMESPACE]`. The name of a group can contain `=`, as in LDAP.
fn parse_mapping(global: &Global, provider: &str, mapping: &str) -> Result<BindRoleRequest, ApiError> {
    let invalid = || {
        ApiError::invalid(
            format!("--group {mapping}"),
            "expected GROUP=ROLE or GROUP=ROLE:NAMESPACE",
        )
    };
    let (group, grant) = mapping
        .rsplit_once('=')
        .filter(|(group, _)| !group.is_empty())
        .ok_or_else(invalid)?;
    let (role, namespace) = match grant.split_once(':') {
        Some((role, namespace)) => (role, Some(Name::new(namespace).map_err(|_| invalid())?)),
        None => (grant, access::selected_namespace(global)?),
    };
    Ok(BindRoleRequest {
        namespace: namespace.map(|name| name.to_string()).unwrap_or_default(),
        role: role.to_string(),
        groups: vec![format!("{provider}:{group}")],
        ..BindRoleRequest::default()
    })
}

fn list(global: &Global, providers: &[ProviderSummary]) -> Outcome {
    let mut table = Table::new(&["NAME", "ISSUER", "CLIENT", "RECHECK", "SESSION TTL"]);
    for provider in providers {
        let recheck = DurationMs(provider.recheck_ms).to_string();
        let session_ttl = DurationMs(provider.session_ttl_ms).to_string();
        let json = json!({
            "name": provider.name, "issuer": provider.issuer, "client_id": provider.client_id, "scopes": provider.scopes,
            "username_claim": provider.username_claim, "groups_claim": provider.groups_claim, "recheck": recheck,
            "session_ttl": session_ttl, "max_id_token_ttl": DurationMs(provider.max_id_token_ttl_ms).to_string(),
        });
        let cells = [
            provider.name.clone(),
            provider.issuer.clone(),
            provider.client_id.clone(),
            recheck,
            session_ttl,
        ];
        table.push(provider.name.as_str(), cells, json);
    }
    output::list(global.output, &table, "No providers. Add one with `gantry sso add`.")?;
    Ok(())
}

fn list_sessions(global: &Global, sessions: &[SessionSummary]) -> Outcome {
    let now = System.now();
    let mut table = Table::new(&["ID", "USER", "SIGNED IN", "STATUS"]);
    for session in sessions {
        let created_at = Timestamp(session.created_at_ms);
        let state = if session.active { "active" } else { "suspended" };
        let status = match session.failure.as_str() {
            "" => state.to_string(),
            failure => format!("{state}, retrying: {failure}"),
        };
        let json = json!({
            "id": session.id, "user": session.user, "active": session.active, "failure": session.failure,
            "created_at": age::precise(created_at), "expires_at": age::precise(Timestamp(session.expires_at_ms)),
        });
        let cells = [
            session.id.clone(),
            session.user.clone(),
            age::ago(now, created_at),
            status,
        ];
        table.push(session.id.as_str(), cells, json);
    }
    output::list(global.output, &table, "No sessions.")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_not_sent_to_a_loopback_address() {
        assert_eq!(address_for_users("127.0.0.1:7600"), "SERVER:7600");
        assert_eq!(address_for_users("10.0.0.1:7600"), "10.0.0.1:7600");
    }
}
