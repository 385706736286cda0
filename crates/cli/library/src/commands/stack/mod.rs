//! `gantry stack`: Swarm's commands for a Compose project. A stack is a namespace.

mod list;

use std::path::PathBuf;

use clap::{ArgAction, Args, Subcommand, ValueEnum};
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Client;
use gantry_model::container::PullPolicy;
use gantry_proto::api::change::Action;
use gantry_proto::api::{Change, DeleteServicesRequest};
use serde_json::json;

use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::output;
use crate::output::progress::Mode;
use crate::workflows::changes::{changes_json, kind_name};
use crate::workflows::deploy;
use crate::workflows::deploy::ensure_images::ImageArgs;
use crate::workflows::manifest::{self, ManifestArgs};
use crate::workflows::resources::parse_name;
use crate::workflows::services::ListArgs;
use crate::workflows::wait::{self, WaitArgs};

/// `gantry stack …`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Deploy a new stack or update an existing stack
    #[command(visible_alias = "up")]
    Deploy(DeployArgs),
    /// List stacks
    #[command(alias = "list")]
    Ls,
    /// List the replicas in a stack
    Ps(list::PsArgs),
    /// List the services in a stack
    Services(ServicesArgs),
    /// Remove one or more stacks, keeping their volumes
    #[command(visible_alias = "down", alias = "remove")]
    Rm(RemoveArgs),
}

// Arguments of `gantry stack deploy`.
#[derive(Debug, Args)]
pub struct DeployArgs {
    /// Compose file, or `-` for stdin; later files override earlier ones [default: compose.yaml or another standard name]
    #[arg(short, long, value_name = "FILE", value_delimiter = ',')]
    compose_file: Vec<PathBuf>,
    #[command(flatten)]
    detach: DetachArgs,
    /// Remove services that are no longer in the file
    #[arg(long)]
    prune: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// When to query the registry for the digest of an image
    #[arg(long, value_enum, value_name = "WHEN", default_value_t = ResolveImage::Changed)]
    resolve_image: ResolveImage,
    /// Send your registry logins to the cluster, as secrets that the namespace's editors can read
    #[arg(long)]
    with_registry_auth: bool,
    /// Stack name, which is used as the namespace
    #[arg(add = ArgValueCompleter::new(complete::namespaces))]
    stack: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ResolveImage {
    /// On every deployment
    Always,
    /// If the cluster does not have the image, or as `pull_policy` specifies
    #[value(alias = "never")]
    Changed,
}

// Docker's `--detach`, which is on by default.
#[derive(Debug, Args)]
struct DetachArgs {
    /// Exit immediately; use --detach=false to wait for the result
    #[arg(short, long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true,
          default_value_t = true, default_missing_value = "true")]
    detach: bool,
}

// Arguments of `gantry stack services`.
#[derive(Debug, Args)]
pub struct ServicesArgs {
    #[command(flatten)]
    list: ListArgs,
    /// Stack name
    #[arg(add = ArgValueCompleter::new(complete::namespaces))]
    stack: String,
}

// Arguments of `gantry stack rm`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    detach: DetachArgs,
    /// Stack names
    #[arg(required = true, value_name = "STACK", add = ArgValueCompleter::new(complete::namespaces))]
    stacks: Vec<String>,
}

/// Runs a `gantry stack` subcommand.
pub async fn run(global: &Global, command: &Command) -> Outcome {
    // An empty name would select all namespaces.
    let stacks = match command {
        Command::Deploy(DeployArgs { stack, .. })
        | Command::Ps(list::PsArgs { stack, .. })
        | Command::Services(ServicesArgs { stack, .. }) => std::slice::from_ref(stack),
        Command::Rm(args) => args.stacks.as_slice(),
        Command::Ls => &[],
    };
    for stack in stacks {
        parse_name("stack", stack)?;
    }
    let client = || Client::open(global);
    match command {
        Command::Deploy(args) => deploy(global, args).await,
        Command::Ls => list::stacks(global, &client().await?).await,
        Command::Ps(args) => list::replicas(global, &client().await?, args).await,
        Command::Services(args) => list::services(global, &client().await?, &args.stack, &args.list).await,
        Command::Rm(args) => remove(global, &client().await?, args).await,
    }
}

async fn deploy(global: &Global, args: &DeployArgs) -> Outcome {
    let files = ManifestArgs::of_project(&args.stack, args.compose_file.clone());
    let images = ImageArgs {
        pull: (args.resolve_image == ResolveImage::Always).then_some(PullPolicy::Always),
        with_registry_auth: args.with_registry_auth,
        ..ImageArgs::default()
    };
    let mut prepared = deploy::prepare(global, manifest::read(global, &files)?, images).await?;
    prepared.prune = args.prune;
    let deploy::Uploaded {
        client, application, ..
    } = prepared.upload(global, Mode::Auto).await?;
    let reply = client.apply(&application, args.prune).await?;
    let names: Vec<String> = application.services.keys().map(ToString::to_string).collect();
    report(global, &args.stack, &reply.changes)?;
    if names.is_empty() {
        return Ok(());
    }
    let wait = WaitArgs::unless_detached(args.detach.detach).quiet(args.quiet);
    wait::for_apply(
        &client,
        &wait.of_release(reply.release),
        &args.stack,
        &names,
        reply.revision,
    )
    .await
}

async fn remove(global: &Global, client: &Client, args: &RemoveArgs) -> Outcome {
    let mut removed = Vec::new();
    for stack in &args.stacks {
        let services = client.services(stack).await?;
        // As in Swarm, the configs and secrets that were created separately are kept.
        let request = DeleteServicesRequest {
            namespace: stack.clone(),
            services: services.iter().map(|service| service.name.to_string()).collect(),
            of_manifest: true,
            ..DeleteServicesRequest::default()
        };
        let reply = deploy::request_deletion(client, &request).await?;
        if services.is_empty() && reply.changes.is_empty() {
            output::note(&format!("Nothing found in stack: {stack}"));
        }
        report(global, stack, &reply.changes)?;
        removed.push(request);
    }
    let wait = WaitArgs::unless_detached(args.detach.detach);
    for request in removed.iter().filter(|request| !request.services.is_empty()) {
        wait::for_deletion(client, &wait, &request.namespace, &request.services).await?;
    }
    Ok(())
}

/// Prints the changes as Docker does: `Creating service shop_web`.
fn report(global: &Global, stack: &str, changes: &[Change]) -> Outcome {
    let line = |change: &Change| {
        let verb = match change.action() {
            Action::Create => "Creating",
            Action::Update => "Updating",
            Action::Delete => "Removing",
            Action::Unchanged | Action::Kept | Action::Unspecified => "Keeping",
        };
        format!("{verb} {} {stack}_{}\n", kind_name(change), change.name)
    };
    let json = json!({ "namespace": stack, "changes": changes_json(changes) });
    global.print(stack, &json, || changes.iter().map(line).collect())
}
