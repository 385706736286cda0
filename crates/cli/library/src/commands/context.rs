//! `gantry context`: manages the named contexts of this machine.

use clap::Subcommand;
use gantry_client::{Client, Config, Context, named};
use gantry_model::{ApiError, Name};
use gantry_pki::Identity;
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// List contexts
    #[command(alias = "list")]
    Ls,
    /// Select the context for commands without --context
    Use {
        /// Context name
        name: Name,
    },
    /// Remove a context and its private key from this machine
    #[command(alias = "remove")]
    Rm {
        /// Context name
        name: Name,
    },
    /// Print the cluster's CA certificate, or both of them during a rotation
    Ca,
    /// Renew the context's certificate and trusted roots, if a CA rotation requires it
    Renew,
}

/// Runs a `gantry context` subcommand.
pub async fn run(global: &Global, command: &Command) -> Outcome {
    match command {
        Command::Ls => list(global)?,
        Command::Use { name } => {
            named::select(name)?;
            output::emit(&format!("{name}\n"))?;
            if global.context.is_some() {
                output::note("note: GANTRY_CONTEXT and --context take precedence over the selected context");
            }
        }
        Command::Rm { name } => {
            named::remove(name)?;
            output::emit(&format!("{name}\n"))?;
        }
        Command::Renew => {
            if !Client::sync_trust(global).await? {
                let error = ApiError::invalid("bearer token", "has no certificate to renew");
                return Err(error
                    .hint("unset GANTRY_ACCESS_TOKEN to use the context, or renew a sign-in with `gantry auth login`")
                    .into());
            }
            output::note("the context is up to date");
        }
        Command::Ca => output::emit(&format!("{}\n", Config::from(global).ca_pem()?.trim_end()))?,
    }
    Ok(())
}

fn list(global: &Global) -> Outcome {
    let current_dir = Config::from(global).read_dir_path();
    let mut table = Table::new(&["NAME", "CURRENT", "CLUSTER", "ROLE", "SERVERS"]);
    for (name, dir) in named::all() {
        let Ok(identity) = Identity::load(&dir) else { continue };
        let Context { cluster, servers } = Context::read(&dir).unwrap_or_default();
        let is_current = dir == current_dir;
        let json = json!({
            "name": name, "current": is_current, "cluster": cluster, "servers": servers, "role": identity.role,
            "directory": dir.to_string_lossy(),
        });
        let marker = if is_current { "*" } else { "" };
        let cells = [
            name.clone(),
            marker.to_string(),
            cluster,
            identity.role.to_string(),
            servers.join(","),
        ];
        table.push(name, cells, json);
    }
    global.print_list(&table, "no contexts found; create one with `gantry cluster join`")
}
