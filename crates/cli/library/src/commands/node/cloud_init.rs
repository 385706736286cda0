//! `gantry node cloud-init`: prints user data with which a new machine installs the package and joins as a node.
//!
//! Out of scope: servers. User data stays readable through the provider's metadata service, and a server token yields the CA key.

use clap::Args;
use gantry_client::{Client, Context};
use gantry_model::DurationMs;
use gantry_model::object::Role;
use serde_json::{Value, json};

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, yaml};
use crate::value_error::ValueError;
use crate::workflows::provision::ssh::quote;
use crate::workflows::tokens;

const TOKEN_FILE: &str = "/etc/gantry/agent.token";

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
    let is_valid = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_valid.then(|| text.to_string()).ok_or(ValueError::Checksum)
}

/// Creates a single-use agent token and prints the user data.
pub async fn run(global: &Global, client: &Client, args: &CloudInitArgs) -> Outcome {
    let servers = Context::from_status(&client.status().await?).servers;
    let secret = tokens::create_single_use(client, Role::Agent, args.ttl).await?;
    let data = user_data(args, &servers, &secret);
    global.print("cloud-config", &data, || {
        format!("#cloud-config\n{}", yaml::to_yaml(&data))
    })?;
    output::note(&format!(
        "The user data contains an agent token that is valid for one machine and for {}.",
        args.ttl
    ));
    output::note(
        "If an ingress rule has TLS, the node by default runs the ingress only once you label it gantry.ingress=true.",
    );
    Ok(())
}

fn user_data(args: &CloudInitArgs, servers: &[String], secret: &str) -> Value {
    // cloud-init runs the lines as one shell script. The unit must not be awaited, in case it is ordered after cloud-init.
    let commands = [
        "set -e".to_string(),
        "package=$(mktemp --suffix .deb)".to_string(),
        format!("curl -fsSL --retry 5 --retry-all-errors -o \"$package\" {}", quote(&args.url)),
        format!("echo \"{}  $package\" | sha256sum --check --quiet", args.sha256),
        "DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install -y --no-install-recommends \"$package\"".to_string(),
        "rm \"$package\"".to_string(),
        "systemctl enable --now --no-block gantry-agent".to_string(),
    ];
    let config = format!("join: {}\ntoken-file: {TOKEN_FILE}\n", json!(servers));
    json!({
        "package_update": true,
        "packages": ["curl"],
        "write_files": [
            { "path": "/etc/gantry/agent.yaml", "permissions": "0644", "content": config },
            { "path": TOKEN_FILE, "permissions": "0600", "content": secret },
        ],
        "runcmd": commands,
    })
}
