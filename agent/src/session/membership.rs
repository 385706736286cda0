//! The agent's side of revocation and clone detection: what it stores about its membership, and what it does when it is rejected.
//!
//! **Invariant:** a rejected identity is not used again, and the agent joins again only with a token that it did not have as a member.
//! Otherwise a service manager that restarts the agent would undo `node rm`, or let a clone take over while the original restarts.
//! **Invariant:** a rejection stops replicas but deletes no volume.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::join_all;
use gantry_lifecycle::{Role, Stage};
use gantry_model::object::RevocationList;
use gantry_model::{ApiError, NodeId};
use gantry_rpc::Revocations;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::config::AgentConfig;
use crate::container::probe;
use crate::container::process::stop_signal;
use crate::data_dir::{self, Disk, Record, check};
use crate::drivers::{Runtime, keep_layers};
use crate::host::blocking;
use crate::node::context::Shared;

/// In the identity directory: the instance in which replicas were last started.
const INSTANCE_FILE: &str = "instance.json";
/// In the identity directory: the id of the last join token that the agent had as a member.
const TOKEN_FILE: &str = "token-id.json";
/// In the identity directory: a [`Rejected`].
const REJECTED_FILE: &str = "rejected.json";
/// In the identity directory: the revocation list, which the agent's port needs before a session opens.
const REVOCATIONS_FILE: &str = "revocations.json";

/// A final rejection by the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Rejected {
    /// For a duplicate, the name under which it was rejected: the cluster may accept it under the node's name. `None` if revoked.
    pub(crate) duplicate_named: Option<String>,
    /// The server's reason.
    pub(crate) error: ApiError,
}

/// Returns whether replicas were last started in this instance. If not, this machine may be a clone.
pub(crate) fn is_known_instance(disk: &Disk, instance: &str) -> bool {
    load::<String>(disk, INSTANCE_FILE).is_some_and(|known| known == instance)
}

/// Records that replicas are started in this instance.
pub(crate) fn save_instance(disk: &Disk, instance: &str) {
    save(disk, INSTANCE_FILE, &instance);
}

/// Returns the id of the configured join token.
pub(crate) fn token_id(config: &AgentConfig) -> Option<String> {
    id_of(&config.join.as_ref()?.token)
}

fn id_of(token: &str) -> Option<String> {
    let token: gantry_pki::Token = token.parse().ok()?;
    Some(token.id.to_string())
}

/// Returns whether the agent has been a member with this data directory.
pub(crate) fn has_joined(disk: &Disk) -> bool {
    path(disk, TOKEN_FILE).exists()
}

/// Returns whether a join token is configured that the agent did not have as a member.
pub(crate) fn has_new_token(config: &AgentConfig, disk: &Disk) -> bool {
    config.join.as_ref().is_some_and(|join| is_new_token(disk, &join.token))
}

/// Returns whether a join token is not empty, and not the one that the agent had as a member.
pub(crate) fn is_new_token(disk: &Disk, token: &str) -> bool {
    !token.is_empty() && id_of(token) != load(disk, TOKEN_FILE)
}

/// Records the token that the agent has as a member.
fn save_token(disk: &Disk, token_id: Option<String>) {
    if token_id.is_some() && token_id != load(disk, TOKEN_FILE) {
        save(disk, TOKEN_FILE, &token_id);
    }
}

/// Returns the stored rejection of the identity, if it applies to an agent of this name.
pub(crate) fn rejection(disk: &Disk, node: NodeId, name: &str) -> Option<ApiError> {
    let (id, rejected): (NodeId, Rejected) = load(disk, REJECTED_FILE)?;
    let applies = id == node && rejected.duplicate_named.is_none_or(|rejected| rejected == name);
    applies.then_some(rejected.error)
}

/// Returns whether the agent with this data directory was rejected and needs a new join token.
#[must_use]
pub fn is_rejected(data_dir: &Path) -> bool {
    data_dir.join("identity").join(REJECTED_FILE).exists()
}

/// Stores a rejection and returns the error to exit with.
pub(crate) fn reject(disk: &Disk, node: NodeId, mut rejected: Rejected) -> ApiError {
    if rejected.duplicate_named.is_some() {
        rejected.error.hint += &format!(
            "; if this is the original, stop the other machine, delete {} and restart the agent",
            path(disk, REJECTED_FILE).display()
        );
    }
    save(disk, REJECTED_FILE, &(node, &rejected));
    rejected.error
}

/// Deletes the state of a previous identity so that its replicas are not started. The first assignments clean up their
/// leftovers.
///
/// # Errors
/// Fails if a file cannot be deleted.
pub(crate) fn reset(disk: &Disk) -> Result<(), ApiError> {
    disk.delete_secrets()?;
    disk.delete_assignments()?;
    data_dir::delete(&path(disk, REVOCATIONS_FILE))
}

/// Records a completed enrolment. Called after the new identity is saved, so that a crash never revives a rejected one.
pub(crate) fn joined(config: &AgentConfig, disk: &Disk) -> Result<(), ApiError> {
    save_token(disk, token_id(config));
    data_dir::delete(&path(disk, REJECTED_FILE))
}

/// Stops the replicas of a node that is rejected or halted, and deletes the saved secrets.
pub(crate) async fn stop_replicas(runtime: &dyn Runtime, disk: &Disk) {
    let records = disk.records().unwrap_or_else(|error| {
        tracing::error!(%error, "failed to list the replicas to stop");
        Vec::new()
    });
    join_all(records.iter().map(|record| stop_replica(runtime, record))).await;
    if let Err(error) = disk.delete_secrets() {
        tracing::error!(%error, "failed to delete the saved secrets");
    }
}

async fn stop_replica(runtime: &dyn Runtime, record: &Record) {
    let spec = &record.item.spec;
    let id = record.item.id;
    let members = &record.machine.policy().members;
    // Each stage takes at most its longest grace period, which adds up to `ServiceSpec::shutdown_time`.
    let stages: [fn(Role) -> bool; 2] = [Role::is_main, Role::is_auxiliary];
    for is_in_stage in stages {
        let stage = (0..members.len()).filter(|index| is_in_stage(members[*index].policy.role));
        let stops: Vec<_> = stage.map(|index| stop_container(runtime, record, index)).collect();
        join_all(stops).await;
    }
    keep_layers(runtime, &record.item).await;
    for container in spec.template.container_ids(id) {
        if let Err(error) = runtime.release(container).await {
            tracing::error!(%error, replica = %id, "failed to stop a replica");
        }
    }
    if let Err(error) = runtime.release_sandbox(id).await {
        tracing::error!(%error, replica = %id, "failed to delete the namespaces of a replica");
    }
}

/// Runs the pre-stop hooks and sends the stop signal. Kills the container if both together exceed the grace period.
async fn stop_container(runtime: &dyn Runtime, record: &Record, index: usize) {
    let (container, id) = record.container(index);
    let machine = &record.machine.containers()[index];
    let needs_hooks = matches!(
        machine.stage(),
        Stage::Running { .. } | Stage::Stopping { in_hooks: true, .. }
    );
    let image = record.images.get(&index).cloned().unwrap_or_default();
    let stop = async {
        if needs_hooks {
            let route = probe::Route::to(&record.item);
            let target = probe::Target { runtime, id, route };
            let result = tokio::select! {
                result = probe::run_hooks(target, &container.hooks.pre_stop) => result,
                Ok(_) = runtime.wait(id) => return,
            };
            if let Err(error) = result {
                tracing::warn!(%error, container = %id, "pre-stop hook failed");
            }
        }
        if runtime.signal(id, stop_signal(&container.spec, &image)).await.is_ok() {
            let _ = runtime.wait(id).await;
        }
    };
    if tokio::time::timeout(container.spec.stop_grace().to_std(), stop)
        .await
        .is_err()
    {
        // If this fails, the release kills the container.
        let _ = runtime.kill(id).await;
    }
}

/// Loads the saved revocation list.
pub(crate) fn load_revocations(disk: &Disk, revocations: &Revocations) {
    revocations.merge(load(disk, REVOCATIONS_FILE).unwrap_or_default());
}

/// Saves the token id when the first session opens, and then the revocation list whenever it changes.
pub(crate) async fn persist(
    shared: Arc<Shared>,
    token_id: Option<String>,
    mut sessions: watch::Receiver<u64>,
    mut revocations: watch::Receiver<RevocationList>,
) {
    if sessions.wait_for(|count| *count > 0).await.is_ok() {
        let shared = Arc::clone(&shared);
        blocking(move || save_token(&shared.disk, token_id)).await;
    }
    while revocations.changed().await.is_ok() {
        let shared = Arc::clone(&shared);
        let list = revocations.borrow_and_update().clone();
        blocking(move || save(&shared.disk, REVOCATIONS_FILE, &list)).await;
    }
}

/// Checks the files of this module in the identity directory `dir`.
pub(crate) fn check_files(dir: &Path) -> Result<(), ApiError> {
    check::durable::<String>(&dir.join(INSTANCE_FILE))?;
    check::durable::<Option<String>>(&dir.join(TOKEN_FILE))?;
    check::durable::<(NodeId, Rejected)>(&dir.join(REJECTED_FILE))?;
    check::durable::<RevocationList>(&dir.join(REVOCATIONS_FILE))
}

fn path(disk: &Disk, file: &str) -> PathBuf {
    disk.identity().join(file)
}

fn load<T: serde::de::DeserializeOwned>(disk: &Disk, file: &str) -> Option<T> {
    data_dir::read_disposable(&path(disk, file))
}

/// A failure is only logged: the agent must keep running on a full disk.
fn save(disk: &Disk, file: &str, value: &impl Serialize) {
    if let Err(error) = data_dir::write(&path(disk, file), value) {
        tracing::warn!(%error, "failed to save the membership state");
    }
}
