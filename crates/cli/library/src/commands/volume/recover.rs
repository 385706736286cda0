//! `gantry volume adopt` and `undelete`: make a copy the volume again.

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::{Client, Engine};
use gantry_env::{Env, System};
use gantry_model::claim_volumes::volume_of;
use gantry_model::container::Volume;
use gantry_model::spec::is_anonymous_volume;
use gantry_model::volume_copy::{CopyKind, VolumeCopy};
use gantry_model::volume_move::VolumeMove;
use gantry_model::{ApiError, ByteSize, ErrorCode, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{
    AdoptVolumeReply, AdoptVolumeRequest, ListVolumesRequest, RecoverableVolume, UndeleteVolumeRequest, VolumeRequest,
};
use serde_json::json;

use super::moves::{follow, has_moved};
use crate::args::{Global, NodeArgs};
use crate::complete;
use crate::failure::Outcome;
use crate::output::{self, Table, age};
use crate::workflows::csi_volumes;
use crate::workflows::names;
use crate::workflows::volumes;

// Arguments of `gantry volume adopt`.
#[derive(Debug, Args)]
pub struct AdoptArgs {
    /// Volume name as in `gantry volume ls`, or as in the manifest
    volume: String,
    /// Choose the copy on this node
    #[arg(long, add = ArgValueCompleter::new(complete::nodes))]
    node: Option<String>,
    /// Choose a deleted, old or standby copy, by its name or the ID in that
    #[arg(long, value_name = "NAME")]
    copy: Option<String>,
    /// Choose no copy, and let the replicas start on a new volume
    #[arg(long, conflicts_with_all = ["node", "copy", "force", "detach"])]
    empty: bool,
    /// Assert that the volume's unreachable node is off; if it is not, two replicas write to different copies
    #[arg(long)]
    force: bool,
    /// Return once it has started
    #[arg(short, long)]
    detach: bool,
}

// Arguments of `gantry volume undelete`.
#[derive(Debug, Args)]
#[command(mut_arg("node", |node| node.help("Node that has the copy [default: any]")))]
pub struct UndeleteArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Volume names, for their latest deleted copies, or names from `gantry volume ls --deleted`
    #[arg(required = true)]
    volumes: Vec<String>,
}

/// Lists the copies of a volume, or adopts one.
pub async fn adopt(global: &Global, args: &AdoptArgs) -> Outcome {
    let (namespace, volume) = names::volume(global, &args.volume)?;
    let request = AdoptVolumeRequest {
        namespace,
        volume,
        node: args.node.clone().unwrap_or_default(),
        copy: args.copy.clone().unwrap_or_default(),
        empty: args.empty,
        force: args.force,
    };
    let client = Client::open(global).await?;
    let reply = client.cluster().adopt_volume(&request).await?;
    if args.empty || reply.is_confirmed {
        let text = || match args.empty {
            true => format!("volume {}: its replicas start on a new, empty volume\n", args.volume),
            false => format!("volume {}: its replicas start on node {}\n", args.volume, request.node),
        };
        return global.print(&args.volume, &json!({ "name": args.volume }), text);
    }
    let Some(mut started) = reply.started.clone() else {
        return list_copies(global, &args.volume, &reply);
    };
    if !reply.following_move.is_empty() {
        output::note(&reply.following_move);
    }
    if !args.detach {
        started = follow(&client, started).await?;
    }
    let current = VolumeMove::from_proto(started.volume_move)?;
    let text = || match has_moved(current.phase) {
        true => format!(
            "{}: adopted the copy on node {}\n`gantry volume ls --deleted` lists the copies that it has replaced\n",
            current.transfer, started.target
        ),
        false => format!("{}: adopting the copy on node {}\n", current.transfer, started.target),
    };
    global.print(&current.id().to_string(), &json!(current), text)
}

fn list_copies(global: &Global, volume: &str, reply: &AdoptVolumeReply) -> Outcome {
    let mut table = Table::new(&[
        "COPY",
        "NODE",
        "STATUS",
        "UID",
        "GENERATION",
        "LAST STARTED OR RETIRED",
        "SIZE",
    ]);
    let now = System.now();
    for summary in &reply.copies {
        let copy = VolumeCopy::from_proto(summary.copy.clone())?;
        let status = match (copy.kind, summary.is_bound) {
            (CopyKind::Current, true) => "bound".to_string(),
            (CopyKind::Current, false) => "unbound".to_string(),
            (kind, _) => kind.to_string(),
        };
        let json = json!({
            "name": summary.name, "node": summary.node, "status": status, "lineage": copy.lineage,
            "used_at": summary.used_at_ms, "size_bytes": summary.size_bytes, "unreachable": summary.is_unreachable,
        });
        let cells = [
            summary.name.clone(),
            format!(
                "{}{}",
                summary.node,
                if summary.is_unreachable { " (down)" } else { "" }
            ),
            status,
            copy.lineage.uid.to_string(),
            copy.lineage.generation.to_string(),
            age::ago(now, Timestamp(summary.used_at_ms)),
            summary
                .size_bytes
                .map(|size| ByteSize(size).to_string())
                .unwrap_or_default(),
        ];
        table.push(&summary.name, cells, json);
    }
    global.print_list(&table, "no node has reported a copy")?;
    if !reply.dispute.is_empty() {
        let reason = &reply.dispute;
        output::note(&format!(
            "no replica starts on the volume: {reason}; first start any node that is missing"
        ));
    }
    let is_current = |name: &str| CopyKind::of(name) == CopyKind::Current;
    let may_be_empty = !reply.dispute.is_empty() && !reply.copies.iter().any(|summary| is_current(&summary.name));
    output::note(&format!(
        "nothing was changed; to continue with a copy, run `gantry volume adopt {volume} --node NODE [--copy COPY]`{}",
        if may_be_empty {
            ", or pass --empty to continue without the data"
        } else {
            ""
        }
    ));
    Ok(())
}

/// Recovers deleted volumes. Nothing is changed unless each name selects a copy that can be recovered.
pub async fn undelete(global: &Global, args: &UndeleteArgs) -> Outcome {
    let request = ListVolumesRequest {
        deleted: true,
        ..ListVolumesRequest::default()
    };
    let client = Client::open(global).await.ok();
    let listed = match &client {
        Some(client) => volumes::fetch_all(client, &request).await.ok(),
        None => None,
    };
    let is_cluster = listed.is_some();
    let all = match listed {
        Some(all) => all,
        None => volumes::fetch(&Engine::open(global, args.node.name()).await?, &request).await?,
    };
    let node = match args.node.name().filter(|_| is_cluster) {
        Some(node) => volumes::fetch(&Engine::open(global, Some(node)).await?, &request).await?,
        None => all.clone(),
    };
    let mut chosen = Vec::new();
    let mut others = Vec::new();
    for name in &args.volumes {
        match choose(global, name, &node, &all) {
            Err(error) if error.code == ErrorCode::NotFound && is_cluster && args.node.name().is_none() => {
                others.push((name.as_str(), error))
            }
            result => chosen.push(result?),
        }
    }
    if let Some(client) = client.as_ref().filter(|_| !others.is_empty()) {
        undelete_csi(global, client, others).await?;
    }
    if chosen.is_empty() {
        return Ok(());
    }
    for copy in chosen {
        let node = if is_cluster {
            Some(copy.node.as_str())
        } else {
            args.node.name()
        };
        let engine = Engine::open(global, node).await?;
        let request = VolumeRequest {
            name: copy.name.clone(),
        };
        let volume = engine.undelete_volume(request).await?;
        output::emit(&format!(
            "volume {}: recovered on node {} from {}\n",
            volume.name, volume.node, copy.name
        ))?;
        for other in copy.deleted_siblings(&all) {
            output::note(&format!(
                "node {} has another deleted copy of it, {}; `gantry volume ls --deleted` shows its size and expiry",
                other.node, other.name
            ));
        }
        if is_anonymous_volume(&volume.name) {
            output::note(&format!(
                "a service that is created again has new anonymous volumes; to replace those, run `gantry volume adopt NEW_NAME --copy {}`",
                volume.name
            ));
        }
    }
    output::note(
        "a backup policy that it had is in force again; a standby copy is made once a service with that policy mounts it",
    );
    Ok(())
}

/// Recovers CSI volumes. Each name comes with the error for the case that it is not in the trash.
async fn undelete_csi(global: &Global, client: &Client, wanted: Vec<(&str, ApiError)>) -> Outcome {
    let trash = csi_volumes::deleted(client).await?;
    let mut chosen: Vec<&RecoverableVolume> = Vec::new();
    for (name, missing) in wanted {
        let (namespace, short) = names::volume(global, name).unwrap_or_default();
        let own = volume_of(&namespace, &short);
        let found = trash
            .iter()
            .find(|entry| entry.copy == name || entry.volume == name || entry.volume == own);
        let entry = found.ok_or(missing)?;
        if !entry.obstacle.is_empty() {
            let error = ApiError::conflict(format!("volume {}", entry.volume), entry.obstacle.clone());
            return Err(error.hint(entry.hint.clone()).into());
        }
        chosen.push(entry);
    }
    for entry in chosen {
        let request = UndeleteVolumeRequest {
            copy: entry.copy.clone(),
            node: String::new(),
        };
        client.cluster().undelete_volume(&request).await?;
        output::emit(&format!("volume {}: recovered from {}\n", entry.volume, entry.copy))?;
        for note in other_copies(entry, &trash) {
            output::note(&note);
        }
    }
    Ok(())
}

/// Describes the other deleted copies of a recovered CSI volume, and how to switch to each.
fn other_copies(recovered: &RecoverableVolume, trash: &[RecoverableVolume]) -> Vec<String> {
    let others = trash
        .iter()
        .filter(|other| other.volume == recovered.volume && other.copy != recovered.copy && other.obstacle.is_empty());
    let describe = |other: &RecoverableVolume| {
        let RecoverableVolume { volume, copy, .. } = other;
        let order = if other.expires_at_ms < recovered.expires_at_ms {
            "earlier"
        } else {
            "later"
        };
        format!(
            "another copy was deleted {order}; to use that instead, run `gantry volume rm {volume}`, and then \
             `gantry volume undelete {copy}`; `gantry volume ls --deleted` shows its expiry"
        )
    };
    others.map(describe).collect()
}

/// Returns the copy among `candidates` that a name selects. A name from the manifest denotes a volume of the current project.
fn choose<'a>(global: &Global, name: &str, candidates: &'a [Volume], all: &[Volume]) -> Result<&'a Volume, ApiError> {
    let (namespace, short) = names::volume(global, name).unwrap_or_default();
    let latest = |wanted: &str| {
        let is_deleted =
            |copy: &&Volume| CopyKind::of(&copy.name) == CopyKind::Deleted && copy.original() == Some(wanted);
        candidates.iter().filter(is_deleted).max_by_key(|copy| copy.expiry())
    };
    let exact = candidates
        .iter()
        .find(|copy| copy.name == name && copy.original().is_some());
    let found = exact.or_else(|| latest(name)).or_else(|| latest(&short));
    let copy = found
        .or_else(|| latest(&format!("{namespace}_{short}")))
        .ok_or_else(|| {
            ApiError::not_found(format!("volume {name}"), "has no deleted copy")
                .hint("`gantry volume ls --deleted` lists the copies that can be recovered")
        })?;
    copy.check_undelete(all)?;
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undelete_names_the_other_copies_of_the_same_volume() {
        let copies = [("data", "empty", 2), ("data", "full", 1), ("logs", "unrelated", 1)];
        let trash = copies.map(|(volume, copy, expires_at_ms)| RecoverableVolume {
            volume: volume.to_string(),
            copy: copy.to_string(),
            expires_at_ms,
            ..RecoverableVolume::default()
        });
        let notes = other_copies(&trash[0], &trash);
        assert_eq!(notes.len(), 1);
        assert!(
            notes[0].contains("earlier") && notes[0].contains("undelete full`"),
            "{notes:?}"
        );
    }
}
