//! `gantry auth`: signs in and out, and shows the caller's identity and permissions.

mod login;
mod tools;

use clap::{Args, Subcommand};
use gantry_auth::{resource, verb};
use gantry_client::{Client, Config};
use gantry_model::resource::{Kind, WILDCARD};
use gantry_proto::api::ReviewAccessRequest;
use serde_json::json;

use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Sign in with your company account, in a browser or with a device code
    Login(login::LoginArgs),
    /// End your session, for all programs that use it
    Logout,
    /// Check a permission in the namespace given with -n, or else in the whole cluster
    CanI(CanIArgs),
    /// Show the current user
    Whoami,
}

#[derive(Debug, Args)]
pub struct CanIArgs {
    /// Verb, such as get, list, watch, create, update or delete
    verb: String,
    /// Resource, such as services or replicas/exec
    resource: String,
    /// Object name
    name: Option<String>,
    /// Check for another user
    #[arg(long = "as", value_name = "USER")]
    user: Option<String>,
}

/// Runs a `gantry auth` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    match command {
        Command::Login(args) => login::run(global, &args).await,
        Command::Logout => {
            Client::sign_out(&Config::from(global)).await?;
            Ok(output::emit("Signed out.\n")?)
        }
        Command::CanI(args) => can_i(global, &Client::open(global).await?, args).await,
        Command::Whoami => whoami(global, &Client::open(global).await?).await,
    }
}

async fn can_i(global: &Global, client: &Client, args: CanIArgs) -> Outcome {
    if args.verb != WILDCARD && !verb::ALL.contains(&args.verb.as_str()) {
        output::note(&format!("warning: unknown verb '{}'", args.verb));
    }
    if !is_known_resource(&args.resource) {
        output::note(&format!("warning: unknown resource '{}'", args.resource));
    }
    let request = ReviewAccessRequest {
        verb: args.verb,
        api_group: String::new(),
        resource: args.resource,
        namespace: global.namespace(),
        name: args.name.unwrap_or_default(),
        user: args.user.unwrap_or_default(),
    };
    let reply = client.review(&request).await?;
    let answer = if reply.allowed { "yes" } else { "no" };
    let json = json!({ "allowed": reply.allowed, "reason": reply.reason });
    global.print(answer, &json, || format!("{answer}\n"))?;
    if reply.allowed { Ok(()) } else { Err(Failure::REPORTED) }
}

fn is_known_resource(name: &str) -> bool {
    name == WILDCARD || resource::ALL.contains(&name) || Kind::ALL.iter().any(|kind| kind.plural() == name)
}

async fn whoami(global: &Global, client: &Client) -> Outcome {
    let reply = client.who_am_i().await?;
    let json = json!({
        "user": reply.user, "groups": reply.groups, "credential": reply.credential, "namespaces": reply.namespaces,
    });
    let list = |items: &[String]| {
        if items.is_empty() {
            "-".to_string()
        } else {
            items.join(", ")
        }
    };
    global.print(&reply.user, &json, || {
        format!(
            "User        {}\nGroups      {}\nNamespaces  {}\nCredential  {}\n",
            reply.user,
            list(&reply.groups),
            list(&reply.namespaces),
            reply.credential
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_resources_are_unknown() {
        for name in ["services", "replicas/exec", "rolebindings", "clusterroles", "*"] {
            assert!(is_known_resource(name), "{name}");
        }
        for name in ["service", "replicas/logs", ""] {
            assert!(!is_known_resource(name), "{name}");
        }
    }
}
