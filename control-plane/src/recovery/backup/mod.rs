//! Backups of the replicated state, on request and on a schedule. See `docs/reference/operations/backup.md`.
//!
//! **Invariant:** a backup holds every write that was acknowledged before it began, and depends on no key of a data directory.
//! Out of scope: restoring one (`restore`), and images and volumes, which are stored on nodes.

mod encryption;
mod file;
mod schedule;

use gantry_leader::admission::{Decision, unchanged};
use gantry_model::{ApiError, Timestamp};
use gantry_rpc::task::spawn_blocking;
use gantry_state::{Key, Op, State, Transaction};
use tokio::sync::Semaphore;

pub use self::encryption::{Encryption, Recipient, decrypt, encrypt, is_encrypted};
pub use self::file::Backup;
pub use self::schedule::BackupSchedule;
pub(crate) use self::schedule::run_schedule;
use crate::context::Context;

/// A backup occupies a core, so a process encodes one at a time.
static ENCODING: Semaphore = Semaphore::const_new(1);

/// A backup as the bytes of its file.
pub(crate) struct Taken {
    pub file: Vec<u8>,
    pub taken_at: Timestamp,
    pub revision: u64,
}

/// How the server encrypts a backup.
pub(crate) enum Protection {
    /// Not at all, because the client does.
    None,
    /// To these recipients. Without any, with the unlock key if the cluster has one.
    Recipients(Vec<Recipient>),
}

/// Takes a backup.
///
/// # Errors
/// Fails without a quorum.
pub(crate) async fn take(context: &Context, protection: Protection) -> Result<Taken, ApiError> {
    let permit = ENCODING.acquire().await;
    let taken_at = context.env.now();
    let state = context.raft.linearizable().await?;
    let unlock_key = context.cluster(&state)?.keys.unlock_key.clone();
    let members = context.raft.members();
    let revision = state.revision();
    let backup = Backup {
        taken_at,
        term: members.term,
        servers: members
            .servers
            .into_iter()
            .map(|server| (server.id, server.address))
            .collect(),
        state,
    };
    let encoding = spawn_blocking(move || {
        let _permit = permit;
        let plain = backup.encode().map_err(internal)?;
        let encryption = match (&protection, &unlock_key) {
            (Protection::Recipients(all), _) if !all.is_empty() => Encryption::Recipients(all),
            (Protection::Recipients(_), Some(key)) => Encryption::RandomKey(key.as_str()),
            (Protection::Recipients(_), None) | (Protection::None, _) => return Ok(plain),
        };
        encrypt(&plain, encryption)
    });
    Ok(Taken {
        file: encoding.await.map_err(internal)??,
        taken_at,
        revision,
    })
}

/// Records that a backup was stored.
///
/// # Errors
/// Fails if the write fails.
pub(crate) async fn record(context: &Context, taken_at: Timestamp) -> Result<(), ApiError> {
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let now = context.env.now();
        let mut cluster = context.cluster(state)?.clone();
        cluster.last_backup_at = Some(taken_at.min(now));
        Ok(Decision::from(
            Transaction::new(now, vec![Op::put(cluster)]).requiring(unchanged(state, Key::Cluster)),
        ))
    };
    context.commit(decide).await.map(drop)
}

fn internal(error: impl std::fmt::Display) -> ApiError {
    ApiError::internal("backup", error.to_string())
}
