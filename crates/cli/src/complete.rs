//! Shell completion of commands, and of object names queried from the cluster.

use std::ffi::OsStr;
use std::time::Duration;

use clap::{Args, Parser, ValueEnum};
use clap_complete::engine::CompletionCandidate;
use clap_complete::env::{Bash, EnvCompleter, Fish, Zsh};
use gantry_client::Client;
use gantry_model::ApiError;

use crate::args::{Cli, Global};
use crate::failure::Outcome;
use crate::output;

/// Maximum time to wait for completion candidates.
const TIMEOUT: Duration = Duration::from_secs(1);

// Arguments of `gantry completion`.
#[derive(Debug, Args)]
pub struct CompletionArgs {
    /// Shell to generate the script for (load it in your startup file, such as `source <(gantry completion bash)`)
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Prints the script that registers completions with the shell.
pub fn registration(args: &CompletionArgs) -> Outcome {
    let shell: &dyn EnvCompleter = match args.shell {
        Shell::Bash => &Bash,
        Shell::Zsh => &Zsh,
        Shell::Fish => &Fish,
    };
    let mut script = Vec::new();
    shell.write_registration("COMPLETE", "gantry", "gantry", "gantry", &mut script)?;
    output::emit_bytes(&script)?;
    Ok(())
}

/// Completes service names.
pub fn services(current: &OsStr) -> Vec<CompletionCandidate> {
    names(current, async |client: &Client| {
        let services = client.services("").await?.into_iter();
        Ok(services
            .map(|service| format!("{}/{}", service.namespace, service.name))
            .collect())
    })
}

/// Completes replica and service names.
pub fn replicas(current: &OsStr) -> Vec<CompletionCandidate> {
    let mut found = names(current, async |client: &Client| {
        let replicas = client.replicas("", "").await?.into_iter();
        let numbered = replicas.filter(|replica| replica.slot.index().is_some());
        Ok(numbered
            .map(|replica| format!("{}/{}", replica.namespace, replica.name()))
            .collect())
    });
    found.extend(services(current));
    found
}

/// Completes node names.
pub fn nodes(current: &OsStr) -> Vec<CompletionCandidate> {
    names(current, async |client: &Client| {
        Ok(client.node_names().await?.into_values().collect())
    })
}

/// Completes namespace names.
pub fn namespaces(current: &OsStr) -> Vec<CompletionCandidate> {
    names(current, async |client: &Client| {
        Ok(client
            .namespaces("")
            .await?
            .into_iter()
            .map(|namespace| namespace.name)
            .collect())
    })
}

/// Completes image references.
pub fn images(current: &OsStr) -> Vec<CompletionCandidate> {
    names(current, async |client: &Client| {
        let (_, tags) = client.images().await?;
        Ok(tags.into_iter().map(|tag| tag.reference).collect())
    })
}

/// Returns the matching names. Never fails: without a cluster there are no candidates.
fn names(
    current: &OsStr,
    list: impl AsyncFnOnce(&Client) -> Result<Vec<String>, ApiError>,
) -> Vec<CompletionCandidate> {
    let Some(current) = current.to_str() else {
        return Vec::new();
    };
    let fits = |name: &String| {
        let short = name.split_once('/').map_or(name.as_str(), |(_, short)| short);
        name.starts_with(current) || short.starts_with(current)
    };
    let found = query(list).unwrap_or_default();
    found.into_iter().filter(fits).map(CompletionCandidate::new).collect()
}

fn query(list: impl AsyncFnOnce(&Client) -> Result<Vec<String>, ApiError>) -> Option<Vec<String>> {
    // The cluster is selected only by the environment, because the partial command line is not parsed here.
    let global = Cli::try_parse_from(["gantry", "ps"]).map_or_else(|_| Global::default(), |cli| cli.global);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    runtime.block_on(async {
        let client = Client::open(&global).await.ok()?;
        tokio::time::timeout(TIMEOUT, list(&client)).await.ok()?.ok()
    })
}
