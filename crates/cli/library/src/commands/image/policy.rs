//! `gantry image policy`: manages the rules that require signatures.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use gantry_client::Client;
use gantry_model::object::ClusterConfig;
use gantry_model::{ApiError, Name, NodeId};
use gantry_proto::Convert;
use gantry_proto::api::{Empty, SignatureRule, UpdateClusterRequest};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create or replace a rule
    Set(SetArgs),
    /// List rules
    Ls,
    /// Remove a rule
    Rm {
        /// Name of the rule
        name: Name,
    },
    /// Verify the images of all services, and fail if one violates a rule
    Check,
}

#[derive(Debug, Args)]
pub struct SetArgs {
    /// Name of the rule
    name: Name,
    /// Accept signatures by this public key, such as cosign.pub
    #[arg(long, value_name = "FILE")]
    key: Vec<PathBuf>,
    /// Cover these repositories, such as 'ghcr.io/acme/*'
    #[arg(long, value_name = "PATTERN", default_value = "*")]
    image: Vec<String>,
    /// Accept unsigned images that come from these external repositories; gantry.local/project/files accepts the files of projects
    #[arg(long, value_name = "PATTERN")]
    exempt: Vec<String>,
    /// Apply only in these namespaces (default: in all, and to standalone containers)
    #[arg(long, value_name = "NAMESPACES", value_delimiter = ',')]
    namespaces: Vec<String>,
    /// Accept images that this node builds from accepted base images
    #[arg(long, value_name = "NODE")]
    builder: Vec<String>,
    /// Warn about violations instead of refusing the images
    #[arg(long)]
    warn: bool,
    /// Refused; keyless signatures are not supported
    #[arg(long, hide = true, num_args = 0..=1, default_missing_value = "",
          aliases = ["certificate-identity", "certificate-identity-regexp", "certificate-oidc-issuer", "certificate-oidc-issuer-regexp"])]
    keyless: Vec<String>,
}

/// Runs a `gantry image policy` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Set(args) => set(global, &client, args).await,
        Command::Ls => list(global, &client).await,
        Command::Rm { name } => {
            let request = UpdateClusterRequest {
                remove_signature_rule: Some(name.to_string()),
                ..UpdateClusterRequest::default()
            };
            client.cluster().update_cluster(&request).await?;
            print_name(global, &name)
        }
        Command::Check => match warn_of_violations(&client).await? {
            0 => global.print("", &json!({ "violations": 0 }), || {
                "all services satisfy the signature rules\n".to_string()
            }),
            total => {
                let error = ApiError::conflict("signature rules", format!("violations: {total}"));
                Err(error.hint("deploy signed images, and move such files into them").into())
            }
        },
    }
}

async fn set(global: &Global, client: &Client, args: SetArgs) -> Outcome {
    if !args.keyless.is_empty() {
        let error = ApiError::invalid(
            format!("signature rule {}", args.name),
            "keyless signatures are not supported",
        );
        return Err(error
            .hint("sign with `cosign sign --key`, and pass the public key with --key")
            .into());
    }
    let nodes = client.node_names().await?;
    let mut builders = Vec::new();
    for builder in &args.builder {
        let found = nodes
            .iter()
            .find(|(id, name)| *name == builder || builder.parse::<NodeId>().ok() == Some(**id));
        let missing = || {
            ApiError::not_found(format!("node {builder}"), "is not in the cluster")
                .hint("list the nodes with `gantry node ls`")
        };
        builders.push(found.ok_or_else(missing)?.0.to_string());
    }
    let lost_exemptions = lost_exemptions(client, &args).await?;
    let is_partial = args.image.iter().all(|pattern| pattern != "*");
    let rule = SignatureRule {
        name: args.name.to_string(),
        images: args.image,
        exempt: args.exempt,
        namespaces: args.namespaces,
        keys: args.key.iter().map(|path| read_key(path)).collect::<Result<_, _>>()?,
        builders,
        only_warns: args.warn,
    };
    let request = UpdateClusterRequest {
        set_signature_rule: Some(rule),
        ..UpdateClusterRequest::default()
    };
    client.cluster().update_cluster(&request).await?;
    print_name(global, &args.name)?;
    if !lost_exemptions.is_empty() {
        output::warn(&format!(
            "the rule was replaced, and no longer exempts {}",
            lost_exemptions.join(", ")
        ));
    }
    if is_partial {
        output::note(
            "note: a copy in another repository needs no signature; to prevent that, use --exempt instead of --image",
        );
    }
    if warn_of_violations(client).await? > 0 {
        output::note("note: these services keep running; the rules apply when their images or files change");
    }
    Ok(())
}

/// Returns the repositories that the stored rule of this name exempts, but the new one does not.
async fn lost_exemptions(client: &Client, args: &SetArgs) -> Result<Vec<String>, ApiError> {
    let config = ClusterConfig::from_proto(client.cluster().get_cluster_config(&Empty {}).await?)?;
    let stored = config.signature_rules.iter().find(|rule| rule.name == args.name);
    let exempt = stored.into_iter().flat_map(|rule| &rule.exempt);
    Ok(exempt
        .map(ToString::to_string)
        .filter(|pattern| !args.exempt.contains(pattern))
        .collect())
}

fn print_name(global: &Global, name: &Name) -> Outcome {
    global.print(name.as_str(), &json!({ "name": name }), || format!("{name}\n"))
}

/// Returns the base64 in a PEM file. Anything but a public key stays on this machine.
fn read_key(path: &Path) -> Result<String, ApiError> {
    let invalid = |reason: String| {
        ApiError::invalid(format!("key {}", path.display()), reason)
            .hint("pass cosign.pub, or the output of `cosign public-key`")
    };
    let text = std::fs::read_to_string(path).map_err(|error| invalid(error.to_string()))?;
    let body = text.trim().strip_prefix("-----BEGIN PUBLIC KEY-----");
    let body = body.and_then(|rest| rest.strip_suffix("-----END PUBLIC KEY-----"));
    let body = body.filter(|body| !body.contains('-'));
    let body = body.ok_or_else(|| invalid("expected one public key in PEM form".to_string()))?;
    Ok(body.split_whitespace().collect())
}

/// Returns the number of violations.
async fn warn_of_violations(client: &Client) -> Result<u64, ApiError> {
    let reply = client.cluster().check_signatures(&Empty {}).await?;
    for violation in &reply.violations {
        output::note(&format!("warning: {violation}"));
    }
    Ok(reply.total)
}

async fn list(global: &Global, client: &Client) -> Outcome {
    let reply = client.cluster().get_cluster_config(&Empty {}).await?;
    let config = ClusterConfig::from_proto(reply).map_err(ApiError::from)?;
    let nodes = client.node_names().await?;
    let mut table = Table::new(&["NAME", "MODE", "IMAGES", "EXEMPT", "NAMESPACES", "KEYS", "BUILDERS"]);
    for rule in &config.signature_rules {
        let mode = if rule.only_warns { "warn" } else { "enforce" };
        let cells = [
            rule.name.to_string(),
            mode.to_string(),
            join(&rule.images),
            join(&rule.exempt),
            if rule.namespaces.is_empty() {
                "*".to_string()
            } else {
                join(&rule.namespaces)
            },
            rule.keys.len().to_string(),
            join(
                rule.builders
                    .iter()
                    .map(|id| nodes.get(id).cloned().unwrap_or_else(|| id.to_string())),
            ),
        ];
        table.push(rule.name.to_string(), cells, json!(rule));
    }
    global.print_list(&table, "no signature rules; add one with `gantry image policy set`")
}

fn join(items: impl IntoIterator<Item = impl ToString>) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(",")
}
