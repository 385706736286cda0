//! Sends the cluster's problems and their resolution to the notification channels. See `docs/reference/operations/notifications.md`.
//!
//! The leader reports everything but a lost quorum, and keeps its progress in the channel's record. Any server reports a lost quorum,
//! and keeps that progress in a file.
//!
//! **Invariant:** a message is stored before its first attempt, and removed after the receiver has accepted it. A failover can
//! therefore repeat one message with the same id, but loses none.
//! **Invariant:** nothing is written unless a problem begins or ends, and nothing runs while there is no channel.
//! Out of scope: deciding what is a problem. That is left to the conditions of nodes and services, the checks of `gantry doctor`,
//! and `operations::health`.

mod observers;
mod outages;
mod sender;
mod services;
mod tracker;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use gantry_model::{ApiError, Uid};
use gantry_rpc::task;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use self::sender::{Sender, Store};
use crate::api::grpc::DiagnosticsService;
use crate::context::Context;

/// Interval between two observations.
const TICK: Duration = Duration::from_secs(1);

/// The start of the names of the files with unresolved outages.
const FILE_PREFIX: &str = "notifications-";

/// Fails if one of those files is unreadable. Changes nothing. Blocks.
pub fn check_files(data_dir: &Path) -> Result<(), ApiError> {
    for entry in std::fs::read_dir(data_dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let name = entry.file_name();
        let is_store = name
            .to_str()
            .is_some_and(|name| name.starts_with(FILE_PREFIX) && name.ends_with(".json"));
        if is_store && let Err(error) = Store::read(&path) {
            let reason = format!("failed to read {}: {error}", path.display());
            return Err(ApiError::internal("server", reason)
                .hint("delete the file, which at worst repeats the notification of an outage, and upgrade again"));
        }
    }
    Ok(())
}

/// Runs the observers and two senders for each channel, while there are channels.
pub async fn run(context: Arc<Context>, diagnostics: DiagnosticsService, data_dir: PathBuf) {
    let cluster = watch::Sender::new(Vec::new());
    let quorum = watch::Sender::new(Vec::new());
    let mut observing = Vec::new();
    let mut sending: BTreeMap<Uid, [AbortOnDropHandle<()>; 2]> = BTreeMap::new();
    let mut revision = context.raft.revision();
    let file_of = |uid: Uid| data_dir.join(format!("{FILE_PREFIX}{uid}.json"));
    loop {
        let state = context.raft.shared_state();
        for (uid, _) in sending.extract_if(.., |uid, _| state.channels().all(|channel| channel.uid != *uid)) {
            // The file exists only if an outage is unresolved.
            let _ = std::fs::remove_file(file_of(uid));
        }
        for channel in state.channels() {
            let start = |store, observations: &watch::Sender<_>| {
                spawn(Sender::new(context.clone(), channel.uid, store).run(observations.subscribe()))
            };
            sending.entry(channel.uid).or_insert_with(|| {
                let path = file_of(channel.uid);
                [start(Store::Replicated, &cluster), start(Store::open(path), &quorum)]
            });
        }
        drop(state);
        if sending.is_empty() {
            observing.clear();
        } else if observing.is_empty() {
            observing.push(spawn(observers::cluster(
                context.clone(),
                diagnostics.clone(),
                cluster.clone(),
            )));
            observing.push(spawn(observers::quorum(context.clone(), quorum.clone())));
        }
        tokio::time::sleep(TICK).await;
        if revision.changed().await.is_err() {
            // Raft has stopped, and the server is about to exit.
            return;
        }
    }
}

fn spawn(future: impl Future<Output = ()> + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(task::spawn(future))
}
