//! `gantry node cloud-init`: prints user data with which a new machine installs the package and joins as a node.

use clap::Args;
use gantry_client::{Client, Context};
use gantry_model::DurationMs;
use gantry_model::cloud_init::{HEADER, Package, is_sha256, user_data};
use gantry_model::object::Role;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, yaml};
use crate::value_error::ValueError;
use crate::workflows::tokens;

// Arguments of `gantry node cloud-init`.
#[derive(Debug, Args)]
pub struct CloudInitArgs {
    /// URL from which the machine downloads the Debian package
    #[arg(long)]
    url: String,
    /// SHA-256 checksum of the package, from SHA256SUMS
    #[arg(long, value_name = "HEX", value_parser = checksum)]
    sha256: String,
    /// Lifetime of the join token in the user data
    #[arg(long, value_name = "DURATION", default_value = "1h")]
    ttl: DurationMs,
}

fn checksum(text: &str) -> Result<String, ValueError> {
    is_sha256(text).then(|| text.to_string()).ok_or(ValueError::Checksum)
}

/// Creates a single-use agent token and prints the user data.
pub async fn run(global: &Global, client: &Client, args: &CloudInitArgs) -> Outcome {
    let servers = Context::from_status(&client.status().await?).servers;
    let secret = tokens::create_single_use(client, Role::Agent, args.ttl).await?;
    let package = Package {
        url: args.url.clone(),
        sha256: args.sha256.clone(),
    };
    let data = user_data(Some(&package), None, &servers, &secret);
    global.print("cloud-config", &data, || format!("{HEADER}{}", yaml::to_yaml(&data)))?;
    output::note(&format!(
        "The user data contains an agent token that is valid for one machine and for {}.",
        args.ttl
    ));
    output::note(
        "If an ingress rule has TLS, the node by default runs the ingress only once you label it gantry.ingress=true.",
    );
    Ok(())
}
