//! The directory `repairs` of a server: one subdirectory for each time that it has replaced its own state with that of the others.
//! `gantry doctor`, a metric and a notification report each until an operator deletes it.
//!
//! **Invariant:** the objects in which a server differs from the majority are on its disk before its state is discarded. It may be the
//! only one that has them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use gantry_env::{WriteOptions, sync_dir, write_atomic};
use gantry_model::{ApiError, plural};
use gantry_proto::api::RepairReport;
use gantry_proto::internal::ObjectHashesRequest;
use gantry_raft::{Damage, Divergence, Member, Options, object_hash};
use gantry_rpc::task;
use gantry_state::{Object, State};
use serde::Serialize;
use tonic::Status;

use crate::context::Context;
use crate::recovery::agreement;
use crate::recovery::backup::{Encryption, encrypt};

const REPAIRS_DIR: &str = "repairs";
const REASON_FILE: &str = "reason";

/// The one directory for damaged files. A server finds the same damage at each start until it has caught up.
const DAMAGE: &str = "damage";

/// The start of the name of a directory with exported objects.
const DIVERGENCE: &str = "divergence-";

/// A server that has differed this often has a cause that a rebuild does not remove, and would fill its disk with exports.
const DIVERGENCES_MAX: usize = 3;

/// Timeout for the hashes of all objects of another server.
const HASHES_TIMEOUT: Duration = Duration::from_secs(120);

/// An object in an export.
#[derive(Serialize)]
struct Exported<'a> {
    key: String,
    /// The index of the entry that last changed it.
    modified: u64,
    object: &'a Object,
}

/// Returns the repairs that no operator has deleted. Blocking.
pub fn list(data_dir: &Path) -> Vec<RepairReport> {
    let mut repairs = Vec::new();
    for entry in fs::read_dir(data_dir.join(REPAIRS_DIR)).into_iter().flatten().flatten() {
        let reason = fs::read_to_string(entry.path().join(REASON_FILE));
        let reason = reason.unwrap_or_else(|error| format!("was repaired, and the reason is unreadable: {error}"));
        repairs.push(RepairReport {
            directory: entry.path().display().to_string(),
            reason: reason.trim().to_string(),
            is_divergence: entry.file_name().as_encoded_bytes().starts_with(DIVERGENCE.as_bytes()),
        });
    }
    repairs.sort_by(|first, other| first.directory.cmp(&other.directory));
    repairs
}

/// Fails if this server keeps differing from the others, so that it does not serve and rebuild without end. Blocking.
pub fn check_not_recurring(data_dir: &Path) -> Result<(), ApiError> {
    let count = list(data_dir).iter().filter(|repair| repair.is_divergence).count();
    if count < DIVERGENCES_MAX {
        return Ok(());
    }
    let reason = format!("its state has differed from that of the majority {count} times");
    Err(ApiError::internal("this server", reason).hint(format!(
        "check its memory and its disk, and that it runs the same release as the others; then move the exports out of {}",
        data_dir.join(REPAIRS_DIR).display()
    )))
}

/// Records damage that was found at the start. Blocking.
pub fn record_damage(data_dir: &Path, damage: &Damage) -> Result<(), ApiError> {
    tracing::warn!("{damage}; repairing it");
    let dir = data_dir.join(REPAIRS_DIR).join(DAMAGE);
    let reason = format!("found at its start that {damage}");
    write(&dir, REASON_FILE, reason.as_bytes())
}

/// Exports the objects of a stopped server that the majority lacks, and discards its state. If no server of a majority responds,
/// nothing is changed, and the next comparison decides again.
///
/// # Errors
/// Fails if the data directory cannot be written.
pub async fn rebuild(
    context: &Context,
    data_dir: &Path,
    options: Options,
    divergence: Divergence,
) -> Result<(), ApiError> {
    let Divergence { index, peer } = divergence;
    tracing::error!(index, %peer, "this server's state differs from that of the majority; it has stopped serving");
    let fetched = tokio::time::timeout(HASHES_TIMEOUT, fetch_hashes(context, divergence)).await;
    let hashes = match fetched.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response"))) {
        Ok(hashes) => hashes,
        Err(status) => {
            tracing::warn!(%peer, error = status.message(), "failed to compare the objects; keeping this server's state");
            return Ok(());
        }
    };
    let state = context.raft.state();
    let name = format!("{DIVERGENCE}{}", context.env.now().millis());
    let dir = data_dir.join(REPAIRS_DIR).join(name);
    let rebuilt = task::spawn_blocking(move || {
        export(&state, &hashes, &dir, &options, index)?;
        Ok(gantry_raft::discard_state(&options)?)
    });
    let failed = |error: tokio::task::JoinError| ApiError::internal("export", error.to_string());
    rebuilt.await.map_err(failed)?
}

/// Returns the hashes from the first server that has a quorum. This server's history may lack the one that has contradicted it. If it
/// lacks all others, it returns none, so that everything is exported.
async fn fetch_hashes(context: &Context, divergence: Divergence) -> Result<BTreeSet<u64>, Status> {
    let mut others = context.raft.members().servers;
    others.retain(|member| member.id != context.server);
    others.sort_by_key(|member| member.id != divergence.peer);
    let mut fetched = Ok(BTreeSet::new());
    for member in &others {
        fetched = fetch_from(context, member).await;
        if fetched.is_ok() {
            break;
        }
    }
    fetched
}

async fn fetch_from(context: &Context, member: &Member) -> Result<BTreeSet<u64>, Status> {
    let mut client = agreement::client(context, member);
    let mut batches = client.object_hashes(ObjectHashesRequest {}).await?.into_inner();
    let mut hashes = BTreeSet::new();
    while let Some(batch) = batches.message().await? {
        hashes.extend(batch.hashes);
    }
    Ok(hashes)
}

/// Writes the objects whose hashes are not among those of the majority. They include those that have changed since the comparison.
fn export(state: &State, majority: &BTreeSet<u64>, dir: &Path, options: &Options, index: u64) -> Result<(), ApiError> {
    let failed = |error: io::Error| ApiError::internal("export", format!("failed to encode an object: {error}"));
    let mut differing = Vec::new();
    let mut lacking = majority.len();
    for stored in state.objects() {
        if majority.contains(&object_hash(&stored.object, stored.modified).map_err(failed)?) {
            lacking = lacking.saturating_sub(1);
        } else {
            differing.push(Exported {
                key: stored.object.key().to_string(),
                modified: stored.modified,
                object: &stored.object,
            });
        }
    }
    let json = serde_json::to_vec_pretty(&differing).map_err(|error| failed(error.into()))?;
    // The objects may be secrets or the CA key. Without an unlock key, the data key beside them would not protect them either.
    let (name, content) = match options.keys.policy().and_then(|policy| policy.unlock_key) {
        Some(key) => ("objects.json.age", encrypt(&json, Encryption::RandomKey(key.as_str()))?),
        None => ("objects.json", json),
    };
    write(dir, name, &content)?;
    let reason = format!(
        "its state differed from that of the majority at index {index}, and was replaced; {} has its {}. It lacked {} of the \
         majority, which it may have deleted",
        dir.join(name).display(),
        plural(differing.len() as u64, "differing object"),
        plural(lacking, "object")
    );
    tracing::warn!("{reason}");
    write(dir, REASON_FILE, reason.as_bytes())
}

/// Durably writes a file of a repair.
fn write(dir: &Path, name: &str, content: &[u8]) -> Result<(), ApiError> {
    let path: PathBuf = dir.join(name);
    let written = fs::create_dir_all(dir)
        .and_then(|()| dir.ancestors().skip(1).take(2).try_for_each(sync_dir))
        .and_then(|()| write_atomic(&path, content, WriteOptions::PRIVATE));
    written.map_err(|error| {
        ApiError::internal(path.display().to_string(), format!("failed to write: {error}"))
            .hint("check that the disk works, is writable and has free space")
    })
}
