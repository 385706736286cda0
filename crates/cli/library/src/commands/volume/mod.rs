//! `gantry volume`: manages volumes.

mod backups;
mod list;
mod moves;
mod recover;

use clap::{Args, Subcommand};
use gantry_client::{Client, Engine, KubernetesRequest};
use gantry_model::claim_volumes::{claim_of, original_name};
use gantry_model::container::Volume;
use gantry_model::volume_copy::RetiredName;
use gantry_model::{ApiError, ByteSize};
use gantry_proto::Convert;
use gantry_proto::api::{CreateVolumeRequest, DeleteCsiVolumeRequest, PruneVolumesRequest, RemoveVolumeRequest};

use crate::args::{Global, NodeArgs, ShortFormat};
use crate::failure::Outcome;
use crate::output;
use crate::prompt::confirm;
use crate::values::labels;
use crate::workflows::batch::{self, inspect_each};
use crate::workflows::csi_volumes;
use crate::workflows::volumes::{RECOVERY_NOTE, fetch_details, note_unverified};

/// `gantry volume …`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// List the volumes of all nodes
    #[command(alias = "list")]
    Ls(list::ListArgs),
    /// Create a volume
    Create(CreateArgs),
    /// Display detailed information on one or more volumes
    Inspect(NamesArgs),
    /// Move a volume and the replicas that use it to another node
    Move(moves::MoveArgs),
    /// Back up a volume now, as its backup policy specifies
    Backup(backups::BackupArgs),
    /// List the backups of a volume
    Snapshots(backups::VolumeArgs),
    /// Replace a volume with one of its backups or with another volume's data, and restart its replicas
    Restore(backups::RestoreArgs),
    /// Replace the volume of a lost node with its standby copy
    Promote(backups::ReplaceArgs),
    /// List the copies of a volume, or choose the one that its replicas continue with
    Adopt(recover::AdoptArgs),
    /// Delete one or more volumes; they can be recovered for 24 hours
    #[command(alias = "remove")]
    Rm(RemoveArgs),
    /// Recover one or more deleted volumes
    Undelete(recover::UndeleteArgs),
    /// Delete unused volumes; they can be recovered for 24 hours
    Prune(PruneArgs),
}

impl Command {
    /// Returns whether the command acts on the volumes of services, and not on those of one node.
    pub const fn takes_namespace(&self) -> bool {
        !matches!(self, Self::Create(_) | Self::Inspect(_) | Self::Rm(_) | Self::Prune(_))
    }
}

// Arguments of `gantry volume create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Set metadata for the volume
    #[arg(long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// Set options to mount a filesystem as the volume: type=nfs, device=:/export, o=addr=192.0.2.1
    #[arg(long = "opt", value_name = "KEY=VALUE")]
    options: Vec<String>,
    /// Volume driver (only `local` is supported)
    #[arg(short, long, hide = true, value_parser = ["local"])]
    driver: Option<String>,
    /// Volume name [default: a generated name]
    #[arg(default_value = "", hide_default_value = true)]
    name: String,
}

// Volumes by name.
#[derive(Debug, Args)]
pub struct NamesArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    format: ShortFormat,
    /// Volume names
    #[arg(required = true)]
    volumes: Vec<String>,
}

// Arguments of `gantry volume rm`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Do not fail if the volume does not exist
    #[arg(short, long)]
    force: bool,
    /// Remove the data at once and for good; required for a deleted, old or standby copy
    #[arg(long)]
    now: bool,
    /// Volume names
    #[arg(required = true)]
    volumes: Vec<String>,
}

// Arguments of `gantry volume prune`.
#[derive(Debug, Args)]
pub struct PruneArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Remove all unused volumes, not just anonymous ones
    #[arg(short, long)]
    all: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Remove the data at once and for good
    #[arg(long)]
    now: bool,
    /// Provide filter values: label=KEY[=VALUE]
    #[arg(long, value_name = "FILTER")]
    filter: Vec<String>,
}

/// Runs a `gantry volume` subcommand.
pub async fn run(global: &Global, command: &Command) -> Outcome {
    match command {
        Command::Ls(args) => list::run(global, args).await,
        Command::Create(args) => create(global, args).await,
        Command::Inspect(args) => inspect(global, args).await,
        Command::Move(args) => moves::run(global, args).await,
        Command::Backup(args) => backups::back_up(global, args).await,
        Command::Snapshots(args) => backups::list(global, args).await,
        Command::Restore(args) => backups::restore(global, args).await,
        Command::Promote(args) => backups::promote(global, args).await,
        Command::Adopt(args) => recover::adopt(global, args).await,
        Command::Undelete(args) => recover::undelete(global, args).await,
        Command::Rm(args) => remove(global, args).await,
        Command::Prune(args) => prune(global, args).await,
    }
}

async fn create(global: &Global, args: &CreateArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    let request = CreateVolumeRequest {
        name: args.name.clone(),
        labels: labels(&args.label)?.into_iter().collect(),
        options: labels(&args.options)?.into_iter().collect(),
    };
    let reply = engine.create_volume(request).await?;
    let created = Volume::from_proto(reply)?;
    Ok(output::emit(&format!("{}\n", created.name))?)
}

async fn inspect(global: &Global, args: &NamesArgs) -> Outcome {
    let lookup = async |name: &String| fetch_details(global, args.node.name(), name).await;
    inspect_each(&args.volumes, args.format.or(global), lookup).await
}

async fn remove(global: &Global, args: &RemoveArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await;
    batch::for_each(&args.volumes, async |name: &str| {
        let request = DeleteCsiVolumeRequest {
            name: name.to_string(),
            now: args.now,
        };
        if args.node.name().is_none() && csi_volumes::delete(global, request).await? {
            return Ok(format!("{name}\n"));
        }
        let engine = engine.as_ref().map_err(ApiError::clone)?;
        check_unclaimed(global, name, args.node.name()).await?;
        let request = RemoveVolumeRequest {
            name: name.to_string(),
            force: args.force,
            now: args.now,
        };
        engine.remove_volume(request).await.map(|_| format!("{name}\n"))
    })
    .await
}

/// Fails for the volume of a bound claim, whose finalizers and admission policies decide on a deletion. A copy on another node is exempt.
async fn check_unclaimed(global: &Global, volume: &str, node: Option<&str>) -> Result<(), ApiError> {
    let Some((namespace, claim)) =
        claim_of(volume).filter(|_| original_name(volume) == volume && RetiredName::parse(volume).is_none())
    else {
        return Ok(());
    };
    let client = Client::open(global).await?;
    let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{claim}");
    let response = client.kubernetes(KubernetesRequest::Get(&path)).await?;
    let reason = match response.code {
        200 if response.body["status"]["phase"] == "Bound" => format!("belongs to the claim {namespace}/{claim}"),
        200 | 404 => return Ok(()),
        code => format!("may belong to the claim {namespace}/{claim}, which cannot be read (status {code})"),
    };
    if let Some(node) = node {
        let node = client.node(node).await?.name;
        let mut summaries = client.volume_summaries(namespace).await?.into_iter();
        if summaries.any(|summary| summary.volume.is_some_and(|own| own.name_on_node == volume) && summary.node != node)
        {
            return Ok(());
        }
    }
    let hint = format!("delete the claim with `kubectl delete pvc {claim} -n {namespace}`");
    Err(ApiError::conflict(format!("volume {volume}"), reason).hint(hint))
}

async fn prune(global: &Global, args: &PruneArgs) -> Outcome {
    let prompt = match args.all {
        true => "remove all unused volumes and their data?",
        false => "remove all unused anonymous volumes and their data?",
    };
    if !confirm(prompt, args.force)? {
        return Ok(());
    }
    let engine = Engine::open(global, args.node.name()).await?;
    let request = PruneVolumesRequest {
        filters: args.filter.clone(),
        all: args.all,
        now: args.now,
        is_conservative: false,
    };
    let reply = engine.prune_volumes(request).await?;
    output::emit(&output::lines(&reply.removed))?;
    note_unverified(&reply.unverified);
    output::note(&match args.now || reply.removed.is_empty() {
        true => format!("{} freed", ByteSize(reply.freed_bytes)),
        false => format!("{RECOVERY_NOTE}; then its space is freed"),
    });
    Ok(())
}
