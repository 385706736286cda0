//! The tasks that register CSI drivers and call them, as the state in `csi` requires.

mod calls;
mod registration;

use std::path::Path;
use std::sync::Arc;

use gantry_model::ApiError;
use gantry_rpc::ServerPool;
use gantry_rpc::task::JoinSetExt;
use tokio::task::JoinSet;

use crate::csi::recovery::load;
use crate::host::blocking;
use crate::node::context::Shared;

/// Loads what the previous agent has left. It must precede the first session, whose report would otherwise omit mounted volumes.
pub(crate) async fn restore(shared: &Arc<Shared>, data_dir: &Path) -> Result<(), ApiError> {
    let dir = data_dir.join("csi");
    let own = Arc::clone(shared);
    let mut state = blocking(move || load(&dir, |replica| own.disk.replica(replica).exists())).await?;
    state.root = shared.kubelet_dirs.root();
    state.dirs_refusal = shared.kubelet_dirs.refusal().map(str::to_string);
    shared.csi.state.send_replace(state);
    report(shared);
    Ok(())
}

/// Registers drivers, runs a task for each volume, and keeps the node's report up to date. Returns only if a task has crashed.
pub(crate) async fn run(shared: Arc<Shared>, servers: ServerPool) {
    let mut changes = shared.csi.state.subscribe();
    let mut tasks: JoinSet<()> = JoinSet::new();
    tasks.spawn_boxed(registration::run(Arc::clone(&shared)));
    loop {
        shared.csi.state.send_if_modified(|state| {
            for (id, volume) in &mut state.volumes {
                if !std::mem::replace(&mut volume.has_task, true) {
                    tasks.spawn_boxed(calls::run(Arc::clone(&shared), servers.clone(), id.clone()));
                }
            }
            false
        });
        report(&shared);
        tokio::select! {
            _ = changes.changed() => {}
            Some(ended) = tasks.join_next() => {
                if let Err(error) = ended {
                    tracing::error!(%error, "a task for CSI volumes crashed");
                    return;
                }
            }
        }
    }
}

fn report(shared: &Shared) {
    let report = shared.csi.state.borrow().report();
    shared
        .dynamic_info
        .send_if_modified(|info| std::mem::replace(&mut info.csi, report) != info.csi);
}
