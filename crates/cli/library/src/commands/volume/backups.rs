//! `gantry volume backup`, `snapshots`, `restore` and `promote`.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::volume_move::VolumeMove;
use gantry_model::{ApiError, ByteSize, Timestamp, plural};
use gantry_proto::Convert;
use gantry_proto::api::{
    CloneVolumeRequest, PromoteVolumeRequest, RestoreVolumeReply, RestoreVolumeRequest, VolumeBackupRequest,
    VolumeMoveReply, VolumeSnapshot,
};
use serde_json::{Value, json};

use super::moves::{follow, has_moved};
use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::output::{self, Table, age};
use crate::workflows::names;
use crate::workflows::report::with_context;
use crate::workflows::volumes::short_id;

// A volume of a service.
#[derive(Debug, Args)]
pub struct VolumeArgs {
    /// Volume name as in `gantry volume ls`, or as in the manifest
    volume: String,
}

// Arguments of `gantry volume backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// Volume name as in `gantry volume ls`, or as in the manifest
    volume: String,
    /// Restore the snapshot to a scratch directory on the node, and compare it with the volume
    #[arg(long)]
    verify: bool,
    /// Back it up although its snapshots are of an earlier volume with this name; those remain
    #[arg(long)]
    new_volume: bool,
    /// Create a repository in place of a missing one, or accept one that has been replaced
    #[arg(long)]
    new_repository: bool,
    /// Cancel the running backup
    #[arg(long, conflicts_with_all = ["verify", "new_volume", "new_repository"])]
    cancel: bool,
}

// The arguments that `gantry volume restore` and `promote` share.
#[derive(Debug, Args)]
pub struct ReplaceArgs {
    /// Volume name as in `gantry volume ls`, or as in the manifest
    volume: String,
    /// Assert that the volume's unreachable node is off; if it is not, two replicas write to different copies
    #[arg(long)]
    force: bool,
    /// Return once it has started
    #[arg(short, long)]
    detach: bool,
}

// Arguments of `gantry volume restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    replace: ReplaceArgs,
    /// Clone this volume, such as shop/data; without --snapshot, its replicas are briefly frozen to copy its current data
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["node", "force"])]
    from: Option<String>,
    /// Snapshot ID from `gantry volume snapshots`, or `latest` [default without --from: latest]
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    snapshot: Option<String>,
    /// Node to restore it on [default: its own, unless that is down]
    #[arg(long, add = ArgValueCompleter::new(complete::nodes))]
    node: Option<String>,
}

/// Backs a volume up and waits for the snapshot, or cancels its backup.
pub async fn back_up(global: &Global, args: &BackupArgs) -> Outcome {
    let (namespace, volume) = names::volume(global, &args.volume)?;
    let request = VolumeBackupRequest {
        namespace,
        volume,
        new_volume: args.new_volume,
        new_repository: args.new_repository,
        verify: args.verify,
    };
    let client = Client::open(global).await?;
    if args.cancel {
        client.cancel_volume_backup(request).await?;
        return Ok(output::emit(&format!(
            "volume {}: cancelling the backup\n",
            args.volume
        ))?);
    }
    let reply = client.back_up_volume(request).await?;
    for warning in &reply.warnings {
        output::note(&format!("warning: {warning}"));
    }
    let snapshot = reply.snapshot.unwrap_or_default();
    let mut json = to_json(&snapshot);
    let mut verified = String::new();
    if let Some(result) = reply.verification {
        let identical = result.identical_files;
        let changed = result.changed_files;
        json["verification"] = json!({ "identical_files": identical, "changed_files": changed });
        let identical = plural(identical, "file");
        verified = format!("restored and verified: {identical} identical, {changed} changed since the snapshot\n");
    }
    let text = || {
        let volume = &snapshot.volume;
        let id = short_id(&snapshot.id);
        let files = plural(snapshot.files, "file");
        let size = ByteSize(snapshot.size_bytes);
        let added = ByteSize(snapshot.added_bytes);
        format!("volume {volume}: saved snapshot {id} with {files}, {size} ({added} added)\n{verified}")
    };
    global.print(&snapshot.id, &json, text)
}

/// Lists the snapshots of a volume, oldest first.
pub async fn list(global: &Global, args: &VolumeArgs) -> Outcome {
    let (namespace, volume) = names::volume(global, &args.volume)?;
    let client = Client::open(global).await?;
    let request = VolumeBackupRequest {
        namespace,
        volume,
        ..VolumeBackupRequest::default()
    };
    let snapshots = client.volume_snapshots(request).await?;
    let mut table = Table::new(&["ID", "TIME", "AGE", "FILES", "SIZE", "ADDED", "VOLUME UID"]);
    let now = System.now();
    for snapshot in &snapshots {
        let taken_at = Timestamp(snapshot.taken_at_ms);
        let cells = [
            short_id(&snapshot.id).to_string(),
            age::precise(taken_at),
            age::since(now, taken_at),
            snapshot.files.to_string(),
            ByteSize(snapshot.size_bytes).to_string(),
            ByteSize(snapshot.added_bytes).to_string(),
            snapshot.volume_uid.clone(),
        ];
        table.push(&snapshot.id, cells, to_json(snapshot));
    }
    global.print_list(&table, "no snapshots found")
}

/// Replaces a volume with a snapshot, or with the data of another volume.
pub async fn restore(global: &Global, args: &RestoreArgs) -> Outcome {
    let client = Client::open(global).await?;
    let reply = start_restore(global, &client, args).await?;
    let describe = |snapshot: &VolumeSnapshot| {
        let id = short_id(&snapshot.id);
        let taken = taken(Timestamp(snapshot.taken_at_ms));
        format!("snapshot {id} of {}, {taken}", snapshot.volume)
    };
    let mut origin: Vec<String> = reply.snapshots.iter().map(describe).collect();
    if let Some(source) = args.from.as_ref().filter(|_| origin.is_empty()) {
        origin.push(format!("the current data of {source}"));
    }
    let started = reply.started.unwrap_or_default();
    let last = match args.replace.detach {
        true => started,
        false => follow(&client, started).await?,
    };
    print(global, &last, &origin.join(" and "))
}

async fn start_restore(global: &Global, client: &Client, args: &RestoreArgs) -> Result<RestoreVolumeReply, ApiError> {
    let (namespace, volume) = names::volume(global, &args.replace.volume)?;
    let snapshot = args.snapshot.clone().unwrap_or_default();
    let Some(source) = &args.from else {
        let request = RestoreVolumeRequest {
            namespace,
            volume,
            snapshot,
            node: args.node.clone().unwrap_or_default(),
            force: args.replace.force,
        };
        return client.restore_volume(request).await;
    };
    let (source_namespace, source_volume) = names::volume(global, source)?;
    let request = CloneVolumeRequest {
        namespace,
        volume,
        source_namespace,
        source_volume,
        snapshot,
    };
    client.clone_volume(request).await
}

/// Replaces a volume with its standby copy.
pub async fn promote(global: &Global, args: &ReplaceArgs) -> Outcome {
    let (namespace, volume) = names::volume(global, &args.volume)?;
    let request = PromoteVolumeRequest {
        namespace,
        volume,
        force: args.force,
    };
    let client = Client::open(global).await?;
    let mut reply = client.cluster().promote_volume(&request).await?;
    if !args.detach {
        reply = follow(&client, reply).await?;
    }
    let taken_at = reply
        .volume_move
        .as_ref()
        .and_then(|volume_move| volume_move.taken_at_ms);
    let age = taken_at.map(|at| format!(", {}", taken(Timestamp(at))));
    print(global, &reply, &format!("the standby copy{}", age.unwrap_or_default()))
}

fn print(global: &Global, reply: &VolumeMoveReply, origin: &str) -> Outcome {
    let current = VolumeMove::from_proto(reply.volume_move.clone())?;
    let id = current.id();
    let what = &current.transfer;
    let source = &reply.source;
    let target = &reply.target;
    let text = || {
        if !has_moved(current.phase) {
            return format!("{what}: restoring on node {target} from {origin}\n");
        }
        let copies: Vec<String> = what.names.iter().map(|name| format!("moved.{id}.{name}")).collect();
        let condition = if what.is_in_place() { "" } else { ", if it returns," };
        format!(
            "{what}: restored on node {target} from {origin}\nnode {source}{condition} keeps any replaced data for 24 hours, unless its disk is nearly full, as {}\n",
            copies.join(", ")
        )
    };
    global.print(&id.to_string(), &json!(current), text)?;
    // After a failover, the replaced data is unreachable or lost.
    if has_moved(current.phase) && what.is_in_place() {
        let namespace = &current.namespace;
        for name in &what.names {
            let undo = format!("to undo this, run `gantry volume adopt {namespace}/{name} --copy {id}`");
            output::note(&with_context(&undo));
        }
    }
    Ok(())
}

/// `taken 3m ago (2026-11-23T10:45:16.123Z)`.
fn taken(at: Timestamp) -> String {
    format!("taken {} ({})", age::ago(System.now(), at), age::precise(at))
}

fn to_json(snapshot: &VolumeSnapshot) -> Value {
    json!({
        "id": snapshot.id, "volume": snapshot.volume, "taken_at": snapshot.taken_at_ms, "files": snapshot.files,
        "size_bytes": snapshot.size_bytes, "added_bytes": snapshot.added_bytes, "volume_uid": snapshot.volume_uid,
    })
}
