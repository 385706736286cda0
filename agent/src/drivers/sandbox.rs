//! What the containers of a replica share besides its network and volumes: IPC, PID and user namespaces, and a cgroup.
//!
//! A mount keeps the IPC namespace. The other two have a process, which runs as a container without files or privileges,
//! because the others can see it.
//!
//! **Invariant:** all of them outlive the containers and the agent, and the next start creates whichever is missing.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use gantry_cgroup::{CgroupError, Group, Layout, Limits};
use gantry_model::spec::{ContainerSpec, Propagation, Resources, User, UserNamespace};
use gantry_model::{ApiError, ByteSize, ReplicaId};
use gantry_runtime::{
    Handle, HandleError, ImageDefaults, LaunchError, LaunchInput, LaunchOptions, LogSettings, Network, PAUSE_PROGRAM,
    ResolvedMount, ResolvedMountKind, State, UserIds,
};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statfs::{NSFS_MAGIC, statfs};

use super::Sandbox;
use super::handle_error::{object, to_api_error};
use crate::config::AgentConfig;

/// The user and group of the pause process, as in Kubernetes.
const PAUSE_USER: &str = "65535";

/// The limits of the pause process, which a container with `CAP_SYS_PTRACE` can control.
const PAUSE_MEMORY: ByteSize = ByteSize::mib(32);
const PAUSE_PIDS: u32 = 4;

/// Creates and deletes the sandboxes of replicas.
pub(super) struct Sandboxes {
    replicas: PathBuf,
    /// The directory with the mounts of the IPC namespaces.
    ipc_dir: PathBuf,
    shim: PathBuf,
    layout: Layout,
    cgroup_parent: String,
    /// Held during a creation, because the containers of a replica start concurrently.
    lock: Mutex<()>,
}

impl Sandboxes {
    pub(super) fn new(config: &AgentConfig, shim: PathBuf, layout: Layout) -> Self {
        Self {
            replicas: config.data_dir.join("replicas"),
            ipc_dir: config.run_dir.join("ipc"),
            shim,
            layout,
            cgroup_parent: config.cgroup_parent.clone(),
            lock: Mutex::default(),
        }
    }

    /// Creates what is missing of a sandbox, and adds the sandbox to the options of a container.
    pub(super) fn join(
        &self,
        sandbox: &Sandbox,
        network: &Network,
        shared_ids: Option<UserIds>,
        options: &mut LaunchOptions,
    ) -> Result<(), LaunchError> {
        let _guard = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        let replica = sandbox.replica;
        if sandbox.shares_ipc {
            let path = self.ipc_dir.join(replica.to_string());
            if let Err(source) = self.ensure_ipc(&path) {
                let action = "create the IPC namespace";
                return Err(LaunchError::Io { action, path, source });
            }
            options.ipc_namespace = Some(path);
        }
        if sandbox.shares_processes || sandbox.shares_users {
            let pause = self.ensure_pause(replica, network, shared_ids)?;
            if sandbox.shares_processes {
                options.peers.pid = Some(pause);
            }
            options.user_namespace = shared_ids.map(|_| PathBuf::from(format!("/proc/{pause}/ns/user")));
        }
        if let Some(limits) = &sandbox.limits {
            let name = group_name(replica);
            Group::create(&self.layout, &self.cgroup_parent, &name, &Limits::default())?;
            // This raises the limits. Lowering them may fail until the container has its own, so the caller repeats it then.
            let _ = self.set_limits(replica, limits);
            options.shared_cgroup = Some(name);
        }
        Ok(())
    }

    /// Sets the limits of a replica's cgroup. A failure is only logged, since each container also has its own.
    pub(super) fn limit(&self, replica: ReplicaId, limits: &Resources) {
        if let Err(error) = self.set_limits(replica, limits) {
            tracing::warn!(%error, %replica, "failed to set the total limits of a replica");
        }
    }

    /// Returns the memory that a replica holds; `None` before it has a cgroup.
    pub(super) fn memory_usage(&self, replica: ReplicaId) -> Option<gantry_model::ByteSize> {
        Some(self.group(replica).stats().ok()?.memory.working_set)
    }

    /// Deletes the sandbox of a replica whose containers have been released. Succeeds if there is none.
    pub(super) fn release(&self, replica: ReplicaId) -> Result<(), ApiError> {
        match Handle::open(&self.pause_bundle(replica), &self.layout).and_then(Handle::delete) {
            Ok(()) | Err(HandleError::NotFound { .. }) => {}
            Err(error) => return Err(to_api_error(replica, &error)),
        }
        let failed = |reason: String| ApiError::internal(object(replica), reason);
        let path = self.ipc_dir.join(replica.to_string());
        // If the namespace remains mounted, the removal fails.
        let _ = umount2(&path, MntFlags::MNT_DETACH);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(failed(format!("failed to remove {}: {error}", path.display())));
        }
        self.group(replica).remove().map_err(|error| failed(error.to_string()))
    }

    fn group(&self, replica: ReplicaId) -> Group {
        Group::at(&self.layout, &self.cgroup_parent, &group_name(replica))
    }

    fn set_limits(&self, replica: ReplicaId, limits: &Resources) -> Result<(), CgroupError> {
        self.group(replica).update(&Limits::of(limits)?)
    }

    fn pause_bundle(&self, replica: ReplicaId) -> PathBuf {
        self.replicas.join(replica.to_string()).join("pause")
    }

    fn ensure_ipc(&self, path: &Path) -> io::Result<()> {
        if statfs(path).is_ok_and(|found| found.filesystem_type() == NSFS_MAGIC) {
            return Ok(());
        }
        fs::create_dir_all(&self.ipc_dir)?;
        File::create(path)?;
        let create = || -> io::Result<()> {
            unshare(CloneFlags::CLONE_NEWIPC)?;
            let none: Option<&str> = None;
            Ok(mount(
                Some("/proc/thread-self/ns/ipc"),
                path,
                none,
                MsFlags::MS_BIND,
                none,
            )?)
        };
        // The thread that enters the namespace cannot be reused.
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, create)?;
            thread.join().map_err(|_| io::Error::other("the thread panicked"))?
        })
    }

    /// Returns the PID of the pause process.
    fn ensure_pause(
        &self,
        replica: ReplicaId,
        network: &Network,
        user_ids: Option<UserIds>,
    ) -> Result<u32, LaunchError> {
        let bundle = self.pause_bundle(replica);
        let state = Handle::open(&bundle, &self.layout).and_then(|handle| handle.state());
        if let Ok(State::Running { pid, .. }) = state {
            return Ok(pid);
        }
        let container = ContainerSpec {
            entrypoint: Some(vec![PAUSE_PROGRAM.to_string()]),
            user: Some(Box::new(User {
                user: PAUSE_USER.to_string(),
                group: Some(PAUSE_USER.to_string()),
            })),
            read_only: true,
            no_new_privileges: true,
            cap_drop: vec!["ALL".to_string()],
            userns: user_ids.map_or(UserNamespace::Node, |_| UserNamespace::Auto { size: None }),
            ..ContainerSpec::default()
        };
        let resources = Resources {
            memory_limit: Some(PAUSE_MEMORY),
            pids_limit: Some(PAUSE_PIDS),
            ..Resources::default()
        };
        let program = ResolvedMount {
            target: PathBuf::from(PAUSE_PROGRAM),
            read_only: true,
            kind: ResolvedMountKind::Bind {
                source: self.shim.clone(),
                propagation: Propagation::Rprivate,
            },
        };
        let image = ImageDefaults::default();
        let input = LaunchInput {
            id: format!("{replica}-pause"),
            log: LogSettings::at(bundle.join("log")),
            bundle,
            layers: Vec::new(),
            container: &container,
            image: &image,
            resources: &resources,
            hostname: "pause".to_string(),
            network: network.clone(),
            mounts: vec![program],
            host_files: Vec::new(),
            data_files: Vec::new(),
            cgroup_parent: self.cgroup_parent.clone(),
            options: LaunchOptions {
                user_ids,
                ..LaunchOptions::default()
            },
        };
        let plan = gantry_runtime::prepare(&input, &self.layout)?;
        Ok(gantry_runtime::launch(&self.shim, &plan)?.pid)
    }
}

fn group_name(replica: ReplicaId) -> String {
    format!("{replica}-pod")
}
