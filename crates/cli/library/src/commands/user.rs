//! `gantry user`: manages users and their tokens.

use clap::{Args, Subcommand};
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::resource::{Kind, Resource, Spec, Subject, UserSpec};
use gantry_model::{ApiError, DurationMs, ErrorCode, Name, Timestamp};
use gantry_proto::api::{BindRoleRequest, BindRoleResponse, CreateTokenRequest, CreateTokenResponse, TokenType};
use serde_json::{Value, json};

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table, age};
use crate::workflows::{access, resources, tokens};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create a user with a role and print a one-time join token
    Add(AddArgs),
    /// List users and their roles
    Ls,
    /// Remove users and revoke their certificates and tokens
    Rm {
        /// User names
        #[arg(required = true, value_name = "USER")]
        users: Vec<String>,
    },
    /// Create a bearer token or a join token for a user
    Token(TokenArgs),
    /// List bearer tokens (secrets are not shown)
    Tokens {
        /// Only show the tokens of this user
        user: Option<String>,
    },
    /// Revoke bearer tokens
    RevokeToken {
        /// Token IDs
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// User name
    name: Name,
    /// Role to grant in the namespace given with -n, or else in the whole cluster: view, edit, admin, cluster-admin or a custom role
    #[arg(long)]
    role: Name,
    /// Add the user to a group
    #[arg(long = "group", value_name = "GROUP", value_delimiter = ',')]
    groups: Vec<Name>,
    /// Join token lifetime [default: 24h]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<DurationMs>,
}

#[derive(Debug, Args)]
pub struct TokenArgs {
    /// User name
    name: Name,
    /// Create a one-time token for `gantry cluster join` instead of a bearer token
    #[arg(long)]
    join: bool,
    /// Token lifetime, at most 365 days [default: 24h]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<DurationMs>,
}

/// Runs a `gantry user` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Add(args) => add(global, &client, args).await,
        Command::Ls => list(global, &client).await,
        Command::Rm { users } => resources::remove(&client, Kind::User, "", &users).await,
        Command::Token(args) => show_token(global, &args, &create_token(&client, &args).await?),
        Command::Tokens { user } => list_tokens(global, &client, user.as_deref()).await,
        Command::RevokeToken { ids } => resources::remove(&client, Kind::AccessToken, "", &ids).await,
    }
}

async fn add(global: &Global, client: &Client, args: AddArgs) -> Outcome {
    let AddArgs {
        name,
        role,
        groups,
        ttl,
    } = args;
    let binding = access::binding(global, &role, vec![name.to_string()])?;
    let trial = BindRoleRequest {
        dry_run: true,
        ..binding.clone()
    };
    let bound = match client.access().bind_role(&trial).await {
        // The user probably exists too, which is the better error.
        Err(error) if error.code == ErrorCode::AlreadyExists => BindRoleResponse::default(),
        bound => bound?,
    };
    let user = Resource::new(None, name.clone(), Spec::User(UserSpec { groups }));
    client.create_resource(&user).await?;
    let token = TokenArgs { name, join: true, ttl };
    let created = match client.access().bind_role(&binding).await {
        Ok(_) => create_token(client, &token).await,
        Err(error) => Err(error),
    };
    // Deleting the user also deletes its binding.
    if created.is_err()
        && let Err(error) = client.delete_resource(Kind::User, "", token.name.as_str()).await
    {
        output::note(&format!("warning: failed to remove the incomplete user: {error}"));
    }
    let created = created?;
    access::warn_of_binding(&bound);
    show_token(global, &token, &created)
}

async fn create_token(client: &Client, args: &TokenArgs) -> Result<CreateTokenResponse, ApiError> {
    let token_type = if args.join { TokenType::Join } else { TokenType::Bearer };
    let request = CreateTokenRequest {
        user: args.name.to_string(),
        token_type: token_type.into(),
        ttl_ms: args.ttl.unwrap_or_default().0,
    };
    client.access().create_token(&request).await
}

fn show_token(global: &Global, args: &TokenArgs, reply: &CreateTokenResponse) -> Outcome {
    let (token_type, usage) = match args.join {
        true => (
            "join",
            "Use it once, with `gantry cluster join --token-file FILE HOST:PORT`",
        ),
        false => ("bearer", "Pass it in GANTRY_ACCESS_TOKEN"),
    };
    let json = json!({
        "user": args.name, "token": reply.token, "id": reply.id, "type": token_type, "expires_at": reply.expires_at_ms,
    });

    let expires = age::until(System.now(), Timestamp(reply.expires_at_ms));
    let description = format!("The token of user {} expires {expires}. {usage}.", args.name);
    tokens::print(global, &reply.token, &json, &description)
}

async fn list(global: &Global, client: &Client) -> Outcome {
    let users = client.list_resources(Kind::User, "").await?;
    let bindings = client.list_resources(Kind::RoleBinding, "").await?;
    let mut table = Table::new(&["NAME", "ROLES", "GROUPS", "CREATED"]);
    for Resource { metadata, spec } in users {
        let Spec::User(user) = spec else { continue };
        let groups: Vec<&str> = user.groups.iter().map(Name::as_str).collect();
        let (labels, roles) = roles_of(metadata.name.as_str(), &groups, &bindings);
        let cells = [
            metadata.name.to_string(),
            labels.join(","),
            groups.join(","),
            age::ago(System.now(), metadata.created_at),
        ];
        let json =
            json!({ "name": metadata.name, "groups": groups, "roles": roles, "created_at": metadata.created_at });
        table.push(metadata.name.as_str(), cells, json);
    }
    global.print_list(&table, "no users found; create one with `gantry user add`")
}

/// Returns the roles that are bound to a user or its groups, as `NAMESPACE/ROLE` and as JSON.
fn roles_of(user: &str, groups: &[&str], bindings: &[Resource]) -> (Vec<String>, Vec<Value>) {
    let is_user = |subject: &Subject| match subject {
        Subject::User(name) => name == user,
        Subject::Group(name) => name == gantry_auth::GROUP_AUTHENTICATED || groups.contains(&name.as_str()),
    };
    let mut labels = Vec::new();
    let mut roles = Vec::new();
    for resource in bindings {
        if let Spec::RoleBinding(binding) = &resource.spec
            && binding.subjects.iter().any(is_user)
        {
            let namespace = resources::namespace_of(resource);
            let role = binding.role.name();
            let separator = if namespace.is_empty() { "" } else { "/" };
            labels.push(format!("{namespace}{separator}{role}"));
            roles.push(json!({ "role": role, "namespace": namespace, "binding": resource.metadata.name }));
        }
    }
    (labels, roles)
}

async fn list_tokens(global: &Global, client: &Client, user: Option<&str>) -> Outcome {
    let now = System.now();
    let mut table = Table::new(&["ID", "USER", "CREATED", "EXPIRES"]);
    for Resource { metadata, spec } in client.list_resources(Kind::AccessToken, "").await? {
        let Spec::AccessToken(token) = spec else { continue };
        if user.is_some_and(|user| user != token.user.name.as_str()) {
            continue;
        }
        let cells = [
            metadata.name.to_string(),
            token.user.name.to_string(),
            age::ago(now, metadata.created_at),
            age::until(now, token.expires_at),
        ];
        let json = json!({
            "id": metadata.name, "user": token.user.name, "created_at": metadata.created_at, "expires_at": token.expires_at,
        });
        table.push(metadata.name.as_str(), cells, json);
    }
    global.print_list(&table, "no tokens found")
}

#[cfg(test)]
mod tests {
    use gantry_model::resource::{RoleBindingSpec, RoleRef};

    use super::*;

    #[test]
    fn roles_include_those_of_the_groups() {
        let name = |text: &str| Name::new(text).expect("valid name");
        let binding = |namespace: Option<&str>, role: &str, subject: Subject| {
            let spec = RoleBindingSpec {
                role: RoleRef::ClusterRole(name(role)),
                subjects: vec![subject],
            };
            Resource::new(namespace.map(name), name("binding"), Spec::RoleBinding(spec))
        };
        let bindings = [
            binding(Some("team"), "edit", Subject::User("alice".to_string())),
            binding(None, "view", Subject::Group("dev".to_string())),
            binding(None, "admin", Subject::Group("alice".to_string())),
        ];
        assert_eq!(roles_of("alice", &["dev"], &bindings).0, ["team/edit", "view"]);
    }
}
