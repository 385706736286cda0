//! Changes to a node whose agent is not running.
//!
//! **Invariant:** links, rules and cgroups are removed only for the agent that has last used the run directory, because agents with
//! different data directories have the same default names for them.

use std::fs;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use gantry_cgroup::{Group, Layout};
use gantry_datapath::{LocalNetwork, NodeDatapath};
use gantry_model::ApiError;
use nix::mount::{MntFlags, umount2};
use serde::{Deserialize, Serialize};

use crate::config::AgentConfig;
use crate::container::process::stop_signal;
use crate::data_dir::{self, Disk, io_error};
use crate::drivers::containers::Containers;
use crate::drivers::{Runtime, dns};
use crate::engine::record::Record;
use crate::engine::store::RecordStore;
use crate::host::blocking;
use crate::kubelet_dirs::KubeletDirs;
use crate::mount_table::mounts_below;
use crate::session::membership;

/// In the run directory: an [`Owner`].
const OWNER_FILE: &str = "owner.json";

/// The entries of the run directory, without their extensions. Anything else there belongs to another program.
const RUN_ENTRIES: [&str; 14] = [
    "agent",
    "anchor",
    "build",
    "dns",
    "dns-local",
    "docker",
    "frozen",
    "ingress",
    "ipc",
    "lease",
    "netns",
    "netns-local",
    "network-unavailable",
    "secrets",
];

/// The agent that has last used a run directory, and the names of what it has created in the kernel.
#[derive(Serialize, Deserialize)]
struct Owner {
    data_dir: PathBuf,
    bridge: String,
    cgroup_parent: String,
}

/// Records that the run directory belongs to this agent. A failure is only logged: the agent must start on a full disk.
pub(crate) fn claim(config: &AgentConfig) {
    let owner = Owner {
        data_dir: config.data_dir.clone(),
        bridge: config.bridge.clone(),
        cgroup_parent: config.cgroup_parent.clone(),
    };
    if let Err(error) = data_dir::write(&config.run_dir.join(OWNER_FILE), &owner) {
        tracing::warn!(%error, "failed to record the owner of the run directory");
    }
}

fn owner(run_dir: &Path) -> Option<Owner> {
    data_dir::read(&run_dir.join(OWNER_FILE)).ok().flatten()
}

/// Returns the data directory of the agent that has last used a run directory, unless [`halt`] or a reboot has followed.
#[must_use]
pub fn run_dir_owner(run_dir: &Path) -> Option<PathBuf> {
    owner(run_dir).map(|owner| owner.data_dir)
}

/// Replaces the addresses at which an agent looks for the servers.
///
/// # Errors
/// Fails if an agent is using the directories, or on an I/O error.
pub fn set_servers(config: &AgentConfig, servers: Vec<String>) -> Result<(), ApiError> {
    Disk::open(&config.data_dir, &config.run_dir, config.versions)?.save_servers(|| servers)
}

/// Leaves the machine as a reboot would: stops the containers within their grace periods, and removes the node's helper processes,
/// network, cgroups and mounts. Only the directories and versions of `config` are used. The agent must not be running.
///
/// # Errors
/// Stops at the first thing that cannot be removed. A second call continues there.
pub async fn halt(config: AgentConfig) -> Result<(), ApiError> {
    let owner = owner(&config.run_dir).filter(|owner| owner.data_dir == config.data_dir);
    if config.data_dir.exists()
        && let Err(error) = stop_containers(&config).await
    {
        tracing::warn!(%error, "failed to stop the containers gracefully");
    }
    if let Some(dirs) = KubeletDirs::owned_by(Path::new("/var"), &config.data_dir) {
        unmount_below(&dirs.pods())?;
        unmount_below(&dirs.plugins())?;
        dirs.release()?;
    }
    unmount_below(&config.data_dir.join("mounts"))?;
    let Some(Owner {
        bridge, cgroup_parent, ..
    }) = owner
    else {
        return Ok(());
    };
    let config = AgentConfig {
        bridge,
        cgroup_parent: cgroup_parent.clone(),
        ..config
    };
    // An empty name would select the root cgroup.
    config.check()?;
    stop_ingress(&config).await;
    join_all(["dns.sock", "dns-local.sock"].map(|name| dns::stop(config.run_dir.join(name)))).await;
    let removed = blocking(move || {
        let group = Group::at(&Layout::detect()?, "", &cgroup_parent);
        group.kill_all()?;
        group.remove()
    });
    removed
        .await
        .map_err(|error| ApiError::internal("cgroups", error.to_string()))?;
    LocalNetwork::new(config.local_network())?.teardown().await?;
    NodeDatapath::new(config.cluster_network())?.teardown().await?;
    clear_run_dir(&config.run_dir)
}

/// Stops the ingress, if it runs, and waits until it has finished its requests.
pub(crate) async fn stop_ingress(config: &AgentConfig) {
    if let Some(ingress) = gantry_ingress::process::Handle::find(&config.ingress_socket()).await
        && ingress.shutdown().await.is_ok()
    {
        ingress.exited().await;
    }
}

async fn stop_containers(config: &AgentConfig) -> Result<(), ApiError> {
    let disk = Disk::open(&config.data_dir, &config.run_dir, config.versions)?;
    let replicas = Containers::open(config).await?;
    let standalone = replicas.with_dir(config.data_dir.join("containers"));
    let records = RecordStore::open(&config.data_dir)?.load()?;
    let records = records.iter().filter_map(|(_, record)| record.as_ref());
    let stops: Vec<_> = records.map(|record| stop_standalone(&standalone, record)).collect();
    tokio::join!(membership::stop_replicas(&replicas, &disk), join_all(stops));
    Ok(())
}

/// Does not release the container, so that the next agent finds its exit status and applies its restart policy.
async fn stop_standalone(runtime: &Containers, record: &Record) {
    let spec = &record.spec.container;
    if runtime
        .signal(record.id, stop_signal(spec, &record.image))
        .await
        .is_ok()
        && tokio::time::timeout(spec.stop_grace().to_std(), runtime.wait(record.id))
            .await
            .is_err()
        && runtime.kill(record.id).await.is_ok()
    {
        // The removal of the cgroups reports a process that survives.
        let _ = runtime.wait(record.id).await;
    }
}

/// The owner is removed last, so that an interrupted call can be repeated.
fn clear_run_dir(run_dir: &Path) -> Result<(), ApiError> {
    let entries = fs::read_dir(run_dir).map_err(|error| io_error("read", run_dir, &error))?;
    for entry in entries.flatten() {
        let name = entry.file_name();
        let stem = name.to_str().and_then(|name| name.split('.').next());
        if stem.is_some_and(|stem| RUN_ENTRIES.contains(&stem)) {
            let path = entry.path();
            unmount_below(&path)?;
            gantry_sys::tree::remove_if_exists(&path).map_err(|error| io_error("remove", &path, &error))?;
        }
    }
    data_dir::delete(&run_dir.join(OWNER_FILE))
}

fn unmount_below(dir: &Path) -> Result<(), ApiError> {
    for point in mounts_below(dir)?.iter().rev() {
        umount2(point, MntFlags::MNT_DETACH).map_err(|errno| io_error("unmount", point, &errno.into()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn run_directory_of_another_agent_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let config = |name: &str| AgentConfig {
            data_dir: dir.path().join(name),
            run_dir: dir.path().to_path_buf(),
            bridge: "unused0".to_string(),
            cgroup_parent: "unused".to_string(),
            ..AgentConfig::default()
        };
        claim(&config("member"));
        halt(config("other")).await.unwrap();
        assert_eq!(run_dir_owner(dir.path()), Some(dir.path().join("member")));
    }
}
