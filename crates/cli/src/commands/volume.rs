//! `gantry volume`: manages volumes.

mod backups;
mod list;
mod recover;
mod relocate;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use gantry_client::{Client, Engine, stream_problem};
use gantry_model::container::Volume;
use gantry_model::resource::{Kind, Resource, Spec};
use gantry_model::{ApiError, ByteSize, DurationMs, ErrorCode};
use gantry_proto::Convert;
use gantry_proto::api::{
    CreateVolumeRequest, DeletedVolume, ListVolumesRequest, PruneVolumesRequest, RemoveVolumeRequest,
    VolumeDisposition, VolumeRequest,
};
use serde_json::{Value, json};

pub use self::backups::short_id;
pub use self::list::list_current;
pub use self::recover::purge;
use super::container::{NodeArgs, confirm, for_each_container, inspect_each, labels, name_line};
use crate::args::{Global, ShortFormat};
use crate::failure::Outcome;
use crate::output::{self, InspectedObject, age};

/// What a command prints after it has deleted volumes.
pub const RECOVERY_NOTE: &str =
    "`gantry volume undelete NAME` recovers a deleted volume for 24 hours, unless its disk is nearly full";

/// Interval between checks whether a deleted volume has been removed.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `gantry volume …`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// List the volumes of all nodes
    Ls(list::ListArgs),
    /// Create a volume
    Create(CreateArgs),
    /// Display detailed information on one or more volumes
    Inspect(NamesArgs),
    /// Move a volume and the replicas that use it to another node
    Move(relocate::MoveArgs),
    /// Back up a volume now, as its backup policy specifies
    Backup(backups::BackupArgs),
    /// List the backups of a volume
    Snapshots(backups::VolumeArgs),
    /// Replace a volume with one of its backups, and restart its replicas
    Restore(backups::RestoreArgs),
    /// Replace the volume of a lost node with its standby copy
    Promote(backups::ReplaceArgs),
    /// List the copies of a volume, or choose the one that its replicas continue with
    Adopt(recover::AdoptArgs),
    /// Delete one or more volumes; they can be recovered for 24 hours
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
        Command::Move(args) => relocate::run(global, args).await,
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

/// Returns the directories of the node's volumes by name, or an empty map on error.
pub async fn dirs(engine: &Engine) -> BTreeMap<String, String> {
    let volumes = volumes_on(engine).await.into_iter();
    volumes.map(|found| (found.name, found.path)).collect()
}

/// Returns a node's volumes, or none if the request fails.
async fn volumes_on(engine: &Engine) -> Vec<Volume> {
    let response = engine
        .client()
        .list_volumes(engine.request(ListVolumesRequest::default()))
        .await;
    let items = response.map(|response| response.into_inner().items).unwrap_or_default();
    items.into_iter().flat_map(Volume::from_proto).collect()
}

async fn create(global: &Global, args: &CreateArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    let request = CreateVolumeRequest {
        name: args.name.clone(),
        labels: labels(&args.label)?.into_iter().collect(),
        options: labels(&args.options)?.into_iter().collect(),
    };
    let response = engine.client().create_volume(engine.request(request)).await;
    let reply = response.map_err(|status| stream_problem(&status))?.into_inner();
    let created = Volume::from_proto(reply)?;
    output::emit(&format!("{}\n", created.name))?;
    Ok(())
}

/// Returns a volume with Docker's field names, for both `ls` and `inspect`.
fn docker(volume: &Volume) -> Value {
    let labels = volume.labels.iter().map(|(name, value)| format!("{name}={value}"));
    json!({
        "Name": volume.name,
        "Driver": "local",
        "Scope": "local",
        "Mountpoint": volume.path,
        "CreatedAt": age::precise(volume.created_at),
        "Labels": labels.collect::<Vec<_>>().join(","),
        "Options": volume.device,
        "Links": volume.users.len(),
        "Size": volume.size.map_or_else(|| "N/A".to_string(), |size| size.to_string()),
    })
}

async fn inspect(global: &Global, args: &NamesArgs) -> Outcome {
    let lookup = async |name: &String| fetch_details(global, args.node.name(), name).await;
    inspect_each(&args.volumes, args.format.or(global), lookup).await
}

/// Returns the details of a volume on the node.
pub async fn fetch_details(global: &Global, node: Option<&str>, name: &str) -> Result<Vec<InspectedObject>, ApiError> {
    let engine = Engine::open(global, node).await?;
    let request = VolumeRequest { name: name.to_string() };
    let response = engine.client().inspect_volume(engine.request(request)).await;
    let reply = response.map_err(|status| stream_problem(&status))?.into_inner();
    let found = Volume::from_proto(reply)?;
    let mut docker = docker(&found);
    docker["Labels"] = json!(found.labels);
    Ok(vec![InspectedObject {
        json: json!(found),
        name: found.name,
        docker,
    }])
}

async fn remove(global: &Global, args: &RemoveArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    let call = |name| {
        let request = engine.request(RemoveVolumeRequest {
            name,
            force: args.force,
            now: args.now,
        });
        let mut client = engine.client();
        async move { client.remove_volume(request).await }
    };
    for_each_container(&args.volumes, call, name_line).await
}

/// Waits until the reachable nodes have removed the volumes that `delete --volumes` selected, and reports on each volume.
pub async fn follow_removal(client: &Client, volumes: &[DeletedVolume], timeout: DurationMs) -> Outcome {
    for volume in volumes {
        let name = &volume.name;
        let node = &volume.node;
        match volume.disposition() {
            VolumeDisposition::Kept => output::note(&format!(
                "volume {name} on node {node} was kept: another service or a container uses it"
            )),
            VolumeDisposition::Deferred => output::note(&format!(
                "node {node} is down; volume {name} is removed when it returns"
            )),
            VolumeDisposition::Removed | VolumeDisposition::Unspecified => {
                let removed = tokio::time::timeout(timeout.to_std(), until_removed(client, volume)).await;
                removed.map_err(|_| {
                    let reason = format!("still exists on node {node} after {timeout}");
                    let error = ApiError::new(ErrorCode::Timeout, format!("volume {name}"), reason);
                    error.hint("the cluster keeps trying to remove it; see the server log")
                })??;
                output::emit(&format!("- volume {name} on node {node}\n"))?;
            }
        }
    }
    Ok(())
}

/// A volume is listed in the namespace that used it last, which need not be the one that deletes it.
async fn until_removed(client: &Client, volume: &DeletedVolume) -> Result<(), ApiError> {
    let is_pending = |Resource { metadata, spec }: &Resource| {
        let Spec::Volume(listed) = spec else { return false };
        metadata.deleted_at.is_some()
            && listed.name_on_node == volume.name
            && listed.status.node.to_string() == volume.node_id
    };
    while client.list_resources(Kind::Volume, "").await?.iter().any(is_pending) {
        tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
    }
    Ok(())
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
    };
    let response = engine.client().prune_volumes(engine.request(request)).await;
    let reply = response.map_err(|status| stream_problem(&status))?.into_inner();
    for removed in &reply.removed {
        output::emit(&format!("{removed}\n"))?;
    }
    note_unverified(&reply.unverified);
    output::note(&match args.now || reply.removed.is_empty() {
        true => format!("{} freed", ByteSize(reply.freed_bytes)),
        false => format!("{RECOVERY_NOTE}; then its space is freed"),
    });
    Ok(())
}

/// Names the unused volumes that a prune has kept.
pub fn note_unverified(volumes: &[String]) {
    for kept in volumes {
        output::note(&format!(
            "kept {kept}: it has changed since the backup that the cluster was restored from; see `gantry doctor`"
        ));
    }
}
