//! `gantry preview`: deploys a project to a namespace that expires.

mod adapt;

use clap::{Args, Subcommand};
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::resource::{Kind, Spec};
use gantry_model::spec::HostPattern;
use gantry_model::{ApiError, DurationMs, Name};
use gantry_proto::api::{ClosePreviewRequest, OpenPreviewRequest};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::age::until;
use crate::output::progress::Mode;
use crate::output::{self, Table};
use crate::workflows::changes::changes_text;
use crate::workflows::deploy::ensure_images::ImageArgs;
use crate::workflows::deploy::{Uploaded, prepare};
use crate::workflows::kubernetes;
use crate::workflows::manifest::{self, ManifestArgs};
use crate::workflows::wait::{self, WaitArgs};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Deploy a Compose project under its own host name, and print its URL
    Up(Box<UpArgs>),
    /// Create an empty namespace that expires, or renew one
    Create(CreateArgs),
    /// Delete a preview now, and move its volumes to the trash
    Down {
        /// Preview name
        name: Name,
    },
    /// List previews
    Ls,
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name of the preview and its namespace, such as shop-pr-42
    name: Name,
    /// Time until it is deleted [default: that of the CI rule, or else the previous one, or 72h]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<DurationMs>,
}

#[derive(Debug, Args)]
pub struct UpArgs {
    #[command(flatten)]
    preview: CreateArgs,
    /// Domain under which the preview gets its host [default: that of the CI rule]
    #[arg(long)]
    domain: Option<String>,
    /// Maximum time to wait for the services
    #[arg(long, value_name = "DURATION", default_value = "10m")]
    timeout: DurationMs,
    #[command(flatten)]
    manifest: ManifestArgs,
    #[command(flatten)]
    images: ImageArgs,
}

/// Runs a `gantry preview` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let name = match command {
        Command::Up(args) => return up(global, &args).await,
        Command::Ls => return list(global).await,
        Command::Create(args) => {
            open(global, &args).await?;
            args.name
        }
        Command::Down { name } => {
            let request = ClosePreviewRequest {
                namespace: name.to_string(),
            };
            Client::open(global).await?.ci().close_preview(&request).await?;
            name
        }
    };
    global.print(name.as_str(), &json!({ "namespace": name }), || format!("{name}\n"))
}

/// Returns the domain of the caller's CI rule, or an empty one.
async fn open(global: &Global, args: &CreateArgs) -> Result<String, ApiError> {
    let request = OpenPreviewRequest {
        namespace: args.name.to_string(),
        lifetime_ms: args.ttl.map(|ttl| ttl.0),
    };
    let reply = Client::open(global).await?.ci().open_preview(&request).await?;
    let lifetime = DurationMs(reply.lifetime_ms);
    output::note(&format!("namespace {} and its volumes expire in {lifetime}", args.name));
    Ok(reply.domain)
}

/// Gives an isolated preview its hosts under a domain. A caller without a CI rule may update the namespace.
async fn give_hosts(global: &Global, name: &str, domain: &str) -> Result<(), ApiError> {
    let client = Client::open(global).await?;
    let Some((stored, _)) = client.get_resource(Kind::Namespace, "", name).await? else {
        return Err(ApiError::not_found(format!("namespace {name}"), "has expired").hint("use a longer --ttl"));
    };
    let own = format!("{name}.{domain}").to_ascii_lowercase();
    let hosts = [HostPattern::Exact(own.clone()), HostPattern::Suffix(own)];
    let giving = client.upsert_namespace(&stored, |namespace, _| {
        if let Spec::Namespace(settings) = &mut namespace.spec
            && let Some(isolation) = &mut settings.isolation
        {
            isolation.hosts.retain(|host| !hosts.contains(host));
            isolation.hosts.extend(hosts.clone());
        }
    });
    giving.await.map(drop)
}

/// Prints nothing but the URL to stdout, so that a workflow can pass it on.
async fn up(global: &Global, args: &UpArgs) -> Outcome {
    let name = args.preview.name.as_str();
    if kubernetes::read(global, &args.manifest, &[])?.is_some() {
        let hint = format!("run `gantry preview create {name}`, and then `gantry apply -n {name}`");
        return Err(ApiError::invalid("--file", "must be a Compose file").hint(hint).into());
    }
    if args.manifest.project_name().is_some() {
        output::warn("the name of the preview replaces that of the project");
    }
    let mut manifest = manifest::read(global, &args.manifest.with_project_name(name))?;
    for note in adapt::separate(&mut manifest.application)? {
        output::note(&note);
    }
    let rule_domain = open(global, &args.preview).await?;
    let urls = adapt::move_hosts(&mut manifest.application, args.domain.as_ref().unwrap_or(&rule_domain))?;
    if let Some(domain) = args
        .domain
        .as_ref()
        .filter(|_| rule_domain.is_empty() && !urls.is_empty())
    {
        give_hosts(global, name, domain).await?;
    }
    // The image of the previous commit has the same name.
    let images = ImageArgs {
        build: !args.images.no_build,
        ..args.images
    };
    let mut prepared = prepare(global, manifest, images).await?;
    prepared.prune = true;
    let Uploaded {
        client, application, ..
    } = prepared.upload(global, Mode::Auto).await?;
    let reply = client.apply(&application, true).await?;
    output::note_lines(&changes_text(name, &reply.changes, ""));
    let mut waiting = WaitArgs::unless_detached(false);
    waiting.timeout = args.timeout;
    let services: Vec<String> = application.services.keys().map(ToString::to_string).collect();
    wait::for_apply(&client, &waiting, name, &services, reply.revision).await?;
    if urls.is_empty() {
        output::warn("the preview has no URL, because no service has an ingress rule");
    }
    for url in urls.iter().skip(1) {
        output::note(&format!("also at {url}"));
    }
    global.print(name, &json!({ "namespace": name, "urls": urls }), || {
        output::lines(urls.first())
    })
}

async fn list(global: &Global) -> Outcome {
    let client = Client::open(global).await?;
    let mut table = Table::new(&["NAME", "RULE", "EXPIRES"]);
    for namespace in client.list_resources(Kind::Namespace, "").await? {
        let Some(expiry) = namespace.expiry() else { continue };
        let name = namespace.metadata.name.to_string();
        if namespace.metadata.deleted_at.is_some() {
            output::note(&format!(
                "{name} is being deleted; `kubectl describe namespace {name}` shows what remains"
            ));
        }
        let end = namespace
            .metadata
            .deleted_at
            .unwrap_or(expiry.renewed_at.after(expiry.lifetime));
        let json = json!({ "name": name, "rule": expiry.rule, "expires_at_ms": end.millis() });
        let rule = expiry.rule.as_ref().map(ToString::to_string).unwrap_or_default();
        table.push(name.clone(), [name, rule, until(System.now(), end)], json);
    }
    global.print_list(&table, "no previews found; create one with `gantry preview up`")
}
