//! `gantry kubeconfig`: prints the configuration for kubectl, Helm and other Kubernetes clients.

use gantry_client::{Client, Config};

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Format};

/// Prints a kubeconfig with the caller's credentials.
pub async fn run(global: &Global) -> Outcome {
    let client = Client::open(global).await?;
    let namespace = global.namespace.as_deref().unwrap_or("default");
    let kubeconfig = client.kubeconfig(&Config::from(global), namespace).await?;
    let format = match global.output {
        Format::Table | Format::Wide => Format::Yaml,
        other => other,
    };
    let name = kubeconfig["current-context"].as_str().unwrap_or_default();
    Ok(output::object(format, name, &kubeconfig, String::new)?)
}
