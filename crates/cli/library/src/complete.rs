//! Shell completion of commands, and of object names queried from the cluster.

use std::ffi::OsStr;
use std::time::Duration;

use clap_complete::engine::CompletionCandidate;
use gantry_client::{Client, Config};
use gantry_model::ApiError;

/// Maximum time to wait for completion candidates.
const TIMEOUT: Duration = Duration::from_secs(1);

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
        // The shell prints candidates as they are.
        !name.contains(char::is_control) && (name.starts_with(current) || short.starts_with(current))
    };
    let found = query(list).unwrap_or_default();
    found.into_iter().filter(fits).map(CompletionCandidate::new).collect()
}

fn query(list: impl AsyncFnOnce(&Client) -> Result<Vec<String>, ApiError>) -> Option<Vec<String>> {
    // The cluster is selected only by the environment, because the partial command line is not parsed here.
    let servers = std::env::var("GANTRY_SERVER").unwrap_or_default();
    let config = Config {
        context: std::env::var_os("GANTRY_CONTEXT").map(Into::into),
        servers: servers.split_terminator(',').map(String::from).collect(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    runtime.block_on(async {
        let client = Client::open(config).await.ok()?;
        tokio::time::timeout(TIMEOUT, list(&client)).await.ok()?.ok()
    })
}
