//! Turns an input into a plan, and creates the directories and cgroup that the plan refers to.
//!
//! The bundle contains `upper/` and `work/` (the writable layer), `files/` (host files), `container.json` (needed for
//! deletion), `process.json` (inherited by exec), the shim's records, and `empty/` for an image without layers. Every
//! additional entry would slow down each start.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use gantry_cgroup::{DevicePolicy, Group, Layout, Limits};
use gantry_env::{with_checksum, write_disposable};
use gantry_model::ApiError;
use gantry_model::spec::WritableLayer;
use gantry_shim::plan::{
    CgroupPlan, FilePlan, IdRanges, LaunchPlan, LogPlan, MountPlan, MountSource, NamespacePlan, NamespacesPlan,
    RootPlan, RootSource, SupervisorConfig,
};
use gantry_shim::{EXIT_FILE, STATE_FILE};
use gantry_sys::mount::attribute::{NO_DEV, READ_ONLY};
use serde::{Deserialize, Serialize};

use crate::handle::{CONTAINER_FILE, ContainerRecord, current_boot, has_live_shim};
use crate::oom_cause::{self, SHIMS};
use crate::{LaunchError, LaunchInput, devices, mounts, namespaces, paths, process, sysctl, termination};

/// Bundle file with the main process's plan.
pub(crate) const PROCESS_FILE: &str = "process.json";

/// Bundle file with the [`RootRecord`].
pub(crate) const ROOT_FILE: &str = "root.json";

/// Describes how the container's root is assembled, so that it can be accessed while the container is not running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RootRecord {
    pub(crate) lower: Vec<PathBuf>,
    pub(crate) writable: PathBuf,
    pub(crate) mount_point: PathBuf,
    pub(crate) binds: Vec<BindRecord>,
    /// Targets of tmpfs mounts.
    pub(crate) tmpfs_targets: Vec<PathBuf>,
    /// All mount targets.
    pub(crate) targets: Vec<PathBuf>,
    /// The mapping between container and host IDs, if they differ.
    pub(crate) ranges: Option<IdRanges>,
    /// Whether the root file system is read-only.
    #[serde(default)]
    pub(crate) is_read_only: bool,
    /// The container's user and group. The user is empty if neither the spec nor the image names one.
    #[serde(default)]
    pub(crate) user: (String, Option<String>),
    /// Targets of the volumes that the first start would populate from the image. Empty once the container has been started.
    #[serde(default)]
    pub(crate) unpopulated: Vec<PathBuf>,
}

/// A bind mount or volume of the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BindRecord {
    /// The path on the node.
    pub(crate) source: PathBuf,
    /// The path in the container.
    pub(crate) target: PathBuf,
    pub(crate) is_read_only: bool,
    /// The part of a volume that is mounted, not yet resolved.
    #[serde(default)]
    pub(crate) subpath: Option<PathBuf>,
}

impl RootRecord {
    fn of(
        input: &LaunchInput<'_>,
        root: &RootPlan,
        mounts: &[MountPlan],
        files: &[FilePlan],
        namespaces: &NamespacesPlan,
    ) -> Self {
        let (lower, writable) = match &root.source {
            RootSource::Layers { lower, writable } => (lower.clone(), writable.clone()),
            RootSource::Directory(dir) => (Vec::new(), dir.clone()),
        };
        let bind = |mount: &MountPlan| match &mount.source {
            // A container has cgroups only while it runs.
            _ if mount.target.parent() == Some(Path::new("/sys/fs/cgroup")) => None,
            MountSource::Bind {
                path,
                subpath,
                namespace: None,
                ..
            } => Some(BindRecord {
                source: path.clone(),
                target: mount.target.clone(),
                is_read_only: (mount.recursive_attributes.set | mount.attributes.set) & READ_ONLY != 0,
                subpath: subpath.clone(),
            }),
            MountSource::Bind { .. } | MountSource::FileSystem { .. } => None,
        };
        let is_tmpfs =
            |mount: &&MountPlan| matches!(&mount.source, MountSource::FileSystem { kind, .. } if kind == "tmpfs");
        Self {
            lower,
            writable,
            mount_point: root.mount_point.clone(),
            binds: mounts.iter().filter_map(bind).collect(),
            tmpfs_targets: mounts
                .iter()
                .filter(is_tmpfs)
                .map(|mount| mount.target.clone())
                .collect(),
            targets: mounts
                .iter()
                .map(|mount| &mount.target)
                .chain(files.iter().map(|file| &file.target))
                .cloned()
                .collect(),
            ranges: namespaces.user.ranges().cloned(),
            is_read_only: input.container.read_only,
            user: process::user(input.container, input.image),
            unpopulated: Vec::new(),
        }
    }
}

/// Creates the bundle's directories and the cgroup, and returns the launch plan. Call it again on the same bundle to
/// restart a container: the previous run's records are deleted, and its writable layer if the spec requests that.
///
/// # Errors
/// Fails if the input is invalid, or a file system or cgroup operation fails.
pub fn prepare(input: &LaunchInput<'_>, layout: &Layout) -> Result<LaunchPlan, LaunchError> {
    validate(input)?;
    let container = input.container;
    let process = process::plan(input).map_err(LaunchError::Invalid)?;
    let sysctls = sysctl::plan(container, &input.network).map_err(LaunchError::Invalid)?;
    let namespaces = namespaces::plan(input).map_err(LaunchError::Invalid)?;
    let devices = devices::plan(input).map_err(LaunchError::Invalid)?;
    let root = create_bundle(input, &namespaces)?;
    let defaults = paths::mounts(layout, input);
    let mounts = mounts::merge(defaults, user_mounts(input)?);
    let is_unrestricted = container.privileged || container.system_paths_unconfined;
    let restricted = |list: &[&str]| {
        let paths = list.iter().filter(|_| !is_unrestricted);
        paths.map(PathBuf::from).collect()
    };
    write_record(&input.bundle, PROCESS_FILE, &process)?;
    let files = mounts::data_files(&input.data_files)?;
    write_record(
        &input.bundle,
        ROOT_FILE,
        &RootRecord::of(input, &root, &mounts, &files, &namespaces),
    )?;
    let has_own_uts = namespaces.uts == NamespacePlan::New;
    Ok(LaunchPlan {
        id: input.id.clone(),
        bundle: input.bundle.clone(),
        supervisor: Some(SupervisorConfig {
            shim_procs: shim_group(layout, &input.cgroup_parent)?,
            log: LogPlan {
                path: input.log.path.clone(),
                size_max: input.log.size_max.0,
                files_max: input.log.files_max.max(1),
                forward: input.log.forward.clone(),
                pod_log: input.options.pod_log.clone(),
            },
            lease: input.options.lease.clone(),
        }),
        hold: input.options.hold,
        root,
        hostname: has_own_uts.then(|| input.hostname.clone()),
        // The kernel takes 64 bytes (setdomainname(2)). A longer domain is only in `/etc/hosts`.
        domain_name: container
            .domainname
            .clone()
            .filter(|name| has_own_uts && name.len() <= 64),
        mounts,
        files,
        device_links: !input.mounts.iter().any(|mount| mount.target == Path::new("/dev")),
        devices: devices.nodes,
        masked_paths: restricted(paths::MASKED),
        read_only_paths: restricted(paths::READ_ONLY_PATHS),
        sysctls,
        cgroup: create_cgroup(input, layout, devices.policy)?,
        process,
        init: container.init,
        hooks: input.options.hooks.clone(),
        namespaces,
    })
}

/// Creates the directories and records for the root of a container that has never been started, without a cgroup or
/// process. Files can then be copied in and out, and the first start sees them.
///
/// # Errors
/// Fails if the container is running, the input is invalid, or a file system operation fails.
pub fn prepare_root(input: &LaunchInput<'_>, layout: &Layout) -> Result<(), LaunchError> {
    validate(input)?;
    let namespaces = namespaces::plan(input).map_err(LaunchError::Invalid)?;
    let root = create_root(input, &namespaces)?;
    let mounts = mounts::merge(paths::mounts(layout, input), user_mounts(input)?);
    let mut record = RootRecord::of(input, &root, &mounts, &[], &namespaces);
    let copies_up = |mount: &&MountPlan| matches!(mount.source, MountSource::Bind { copy_up: true, .. });
    record.unpopulated = mounts
        .iter()
        .filter(copies_up)
        .map(|mount| mount.target.clone())
        .collect();
    write_record(&input.bundle, ROOT_FILE, &record)
}

fn validate(input: &LaunchInput<'_>) -> Result<(), LaunchError> {
    if has_live_shim(&input.bundle) {
        let reason = format!("the container in {} is still running", input.bundle.display());
        return Err(LaunchError::Invalid(ApiError::conflict("", reason)));
    }
    let is_plain = |name: &str| !name.is_empty() && !name.contains('/') && name != "." && name != ".." && name != SHIMS;
    if is_plain(&input.id) && input.bundle.is_absolute() {
        return Ok(());
    }
    let reason = format!(
        "invalid container ID '{}' or bundle path {}",
        input.id,
        input.bundle.display()
    );
    Err(LaunchError::Invalid(ApiError::internal("", reason)))
}

fn user_mounts(input: &LaunchInput<'_>) -> Result<Vec<MountPlan>, LaunchError> {
    let mut all = mounts::host_files(&input.host_files, &input.bundle.join("files"))?;
    if input.container.read_only {
        for file in &mut all {
            file.recursive_attributes.set |= READ_ONLY;
        }
    }
    all.extend(termination::mount(input)?);
    for mount in &input.mounts {
        let mut plan = mounts::plan(mount)?;
        let mut exceptions = input.container.non_recursive_read_only.iter();
        if mount.read_only && exceptions.any(|target| Path::new(target) == mount.target) {
            plan.recursive_attributes.set &= !READ_ONLY;
            plan.attributes.set |= READ_ONLY;
        }
        if input.options.user_ids.is_some() && !mounts::is_from_dev(mount) {
            // The container cannot create device nodes, but the agent does so for it when it unpacks an archive or a backup. Set-user-ID
            // bits stay in effect, since they give only the IDs of the container's own user namespace.
            plan.attributes.set |= NO_DEV;
        }
        // A user mount overrides a host file with the same target.
        all.retain(|other| other.target != plan.target);
        all.push(plan);
    }
    Ok(all)
}

/// Like [`create_root`], but also deletes the previous run's records.
fn create_bundle(input: &LaunchInput<'_>, namespaces: &NamespacesPlan) -> Result<RootPlan, LaunchError> {
    let bundle = &input.bundle;
    // Files that were copied in before the first run stay.
    if input.container.writable_layer == WritableLayer::Discard && bundle.join(PROCESS_FILE).exists() {
        remove(&bundle.join("upper"))?;
        remove(&bundle.join("work"))?;
    }
    let root = create_root(input, namespaces)?;
    remove(&bundle.join(STATE_FILE))?;
    remove(&bundle.join(EXIT_FILE))?;
    Ok(root)
}

/// Removes a file or an untrusted tree, if it exists.
fn remove(path: &Path) -> Result<(), LaunchError> {
    match gantry_sys::tree::remove_all(path) {
        Err(source) if source.kind() != ErrorKind::NotFound => Err(LaunchError::io("remove", path)(source)),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn create_root(input: &LaunchInput<'_>, namespaces: &NamespacesPlan) -> Result<RootPlan, LaunchError> {
    let bundle = &input.bundle;
    ensure_dir(bundle, 0o700)?;
    let upper = bundle.join("upper");
    let empty = bundle.join("empty");
    ensure_dir(&upper, 0o755)?;
    for name in ["work", "files"] {
        ensure_dir(&bundle.join(name), 0o700)?;
    }
    let lower = if input.layers.is_empty() {
        ensure_dir(&empty, 0o755)?;
        vec![empty]
    } else {
        input.layers.clone()
    };
    write_container_record(input)?;
    Ok(RootPlan {
        source: RootSource::Layers {
            lower,
            writable: bundle.clone(),
        },
        // The mount is visible only in the container's namespace, and the upper layer is opened before it is covered.
        mount_point: upper,
        read_only: input.container.read_only,
        propagation: None,
        idmap: namespaces.user.ranges().is_some(),
    })
}

fn write_container_record(input: &LaunchInput<'_>) -> Result<(), LaunchError> {
    let record = ContainerRecord {
        id: input.id.clone(),
        cgroup_parent: input.enclosing_cgroup(),
        boot: current_boot().to_string(),
    };
    write_record(&input.bundle, CONTAINER_FILE, &record)
}

pub(crate) fn ensure_dir(path: &Path, mode: u32) -> Result<(), LaunchError> {
    if path.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(path).map_err(LaunchError::io("create directory", path))?;
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(LaunchError::io("set the mode of", path))
}

/// Writes a record that only matters in this boot, or that the next start rebuilds, without waiting for the disk.
fn write_record(bundle: &Path, name: &str, record: &impl Serialize) -> Result<(), LaunchError> {
    let path = bundle.join(name);
    let text = serde_json::to_vec(record).map_err(std::io::Error::from);
    text.and_then(|text| write_disposable(&path, &with_checksum(&text)))
        .map_err(LaunchError::io("write", &path))
}

/// The weight of all shims together, as a share of the node. A container whose output is not read blocks, whatever it has reserved.
const SHIMS_CPU_PERMILLE: u64 = 100;

/// Returns the files for joining the shared shim cgroup, creating the cgroup if missing.
///
/// Creation takes several steps on cgroup v1, so an existing directory may belong to a concurrent or interrupted
/// attempt. Each process therefore runs the idempotent creation once itself.
pub(crate) fn shim_group(layout: &Layout, cgroup_parent: &str) -> Result<Vec<PathBuf>, LaunchError> {
    static CREATED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut created = CREATED.lock().unwrap_or_else(PoisonError::into_inner);
    let group = Group::at(layout, cgroup_parent, SHIMS);
    if !created.contains(cgroup_parent) || !group.exists() {
        let mut limits = Limits::default();
        limits.cpu.reserved_permille = Some(SHIMS_CPU_PERMILLE);
        Group::create(layout, cgroup_parent, SHIMS, &limits)?;
        created.insert(cgroup_parent.to_string());
    }
    Ok(group.join_files())
}

/// Removes the v2 cgroup of the container's previous run. If that run has enabled controllers for child cgroups, as systemd and dockerd
/// do, the kernel lets no process join the cgroup itself.
fn remove_previous_cgroup(input: &LaunchInput<'_>, layout: &Layout) -> Result<(), LaunchError> {
    let group = Group::at(layout, &input.enclosing_cgroup(), &input.id);
    if group.exists() {
        group.kill_all()?;
        group.remove()?;
    }
    Ok(())
}

fn create_cgroup(input: &LaunchInput<'_>, layout: &Layout, devices: DevicePolicy) -> Result<CgroupPlan, LaunchError> {
    let mut limits = Limits::of(input.resources)?.for_layout(layout);
    limits.devices = Some(devices);
    limits.memory.oom_group = (input.options.oom_kills_container && layout.has_memory_v2()).then_some(true);
    if layout.is_v2() {
        remove_previous_cgroup(input, layout)?;
    }
    let group = Group::create(layout, &input.enclosing_cgroup(), &input.id, &limits)?;
    if group.is_frozen()? {
        // The container was paused just as its last run exited. A process that joins a frozen cgroup would freeze
        // before it could report anything.
        group.thaw()?;
    }
    oom_cause::begin_run(&input.bundle, &group);
    let oom = group.oom_source()?;
    Ok(CgroupPlan {
        procs: group.join_files(),
        tracking_dir: group.subgroup_dir()?,
        oom_file: oom.file,
        oom_key: oom.key.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_does_not_change_a_record_that_is_being_read() {
        let bundle = tempfile::tempdir().expect("a temporary directory");
        write_record(bundle.path(), PROCESS_FILE, &1).expect("it is writable");
        let reader = fs::File::open(bundle.path().join(PROCESS_FILE)).expect("it exists");
        write_record(bundle.path(), PROCESS_FILE, &2).expect("it is writable");
        let content = std::io::read_to_string(reader).expect("it is readable");
        assert_eq!(content.as_bytes(), with_checksum(b"1"));
    }

    #[test]
    fn partially_created_shim_cgroup_is_completed() {
        let layout = Layout::detect().expect("cgroups are mounted");
        let parent = format!("gantry-shims-test-{}", std::process::id());
        let group = Group::at(&layout, &parent, SHIMS);
        let files = group.join_files();
        if !nix::unistd::geteuid().is_root() || files.len() < 2 {
            eprintln!("SKIP: needs root and several cgroup v1 hierarchies");
            return;
        }
        // The state while another thread or process is creating the cgroup.
        fs::create_dir_all(files[0].parent().expect("a cgroup directory")).expect("a cgroup can be created");
        let files = shim_group(&layout, &parent).expect("the cgroup can be created");
        let missing: Vec<_> = files.iter().filter(|file| !file.exists()).collect();
        group.remove().expect("the cgroup can be removed");
        Group::at(&layout, &parent, "")
            .remove()
            .expect("the parent can be removed");
        assert!(missing.is_empty(), "{missing:?}");
    }
}
