//! Runs a program of the node, such as Git, in a container, because what it processes is chosen by the author of a Dockerfile.
//!
//! For example, `git fetch` sees the node's `/usr` and CA certificates read-only, and one writable directory. It runs as a user that owns
//! nothing else, in a user namespace, without capabilities, with the default seccomp filter, and on the network that a `RUN` step has.
//!
//! **Invariant:** the program sees no file of the agent, and is root only in a build that may use the node's network and SSH keys.
//! **Invariant:** it shares the node's network only in such a build, or to reach a loopback address that an administrator has allowed.
//! It never does so for a namespace that restricts its connections.

use std::cell::RefCell;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

use gantry_model::ByteSize;
use gantry_model::spec::{ContainerSpec, Propagation, Resources, UserNamespace};
use gantry_runtime::{
    Handle, HostFile, ImageDefaults, LaunchInput, LaunchOptions, LaunchPlan, LogSettings, Network, ResolvedMount,
    ResolvedMountKind, launch, prepare,
};

use crate::error::{BuildError, Result};
use crate::orphans::RunningRecord;
use crate::run::Follower;
use crate::work::BuildJob;

/// The user and group. systemd's "Users, Groups, UIDs and GIDs on systemd Systems" leaves 65520 to 65533 unassigned.
const USER_ID: u32 = 65_522;

/// The working directory in the container.
const WORKING_DIR: &str = "/work";

/// The file in the container that gets the standard output. The container's log would not do: it drops lines if the disk is full, and
/// the caller decides by them.
const STDOUT: &str = "/stdout";

/// Git needs a fraction of this for large repositories, because the page cache can be reclaimed.
const MEMORY_MAX: ByteSize = ByteSize::mib(2 << 10);

/// Maximum size of each output stream, whose content a remote chooses.
pub(super) const OUTPUT_MAX: ByteSize = ByteSize::mib(16);

/// What a program needs to run, to resolve names and to verify certificates.
const SYSTEM_PATHS: [&str; 13] = [
    "/bin",
    "/lib",
    "/lib64",
    "/nix/store",
    "/usr",
    "/etc/alternatives",
    "/etc/ca-certificates",
    "/etc/crypto-policies",
    "/etc/hosts",
    "/etc/ld.so.cache",
    "/etc/nsswitch.conf",
    "/etc/pki",
    "/etc/ssl",
];

/// What it also needs to authenticate as the agent's user.
const CREDENTIAL_PATHS: [&str; 3] = ["/etc/passwd", "/etc/ssh", "/root"];

/// The variables of the agent that are passed on, in upper or lower case.
const VARIABLES: [&str; 5] = ["PATH", "ALL_PROXY", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];

/// Those that name a path, which is mounted too.
const PATH_VARIABLES: [&str; 4] = ["GIT_SSL_CAINFO", "GIT_SSL_CAPATH", "SSL_CERT_DIR", "SSL_CERT_FILE"];

/// Those that name the credentials of the agent's user.
const CREDENTIAL_VARIABLES: [&str; 3] = ["HOME", "NETRC", "SSH_AUTH_SOCK"];

/// The result of a program that has exited.
pub(super) struct Output {
    pub(super) is_success: bool,
    pub(super) stdout: Vec<u8>,
    pub(super) stderr: Vec<u8>,
    /// Whether the standard output exceeds [`OUTPUT_MAX`], so that a part is missing.
    pub(super) is_truncated: bool,
}

/// A program to run.
pub(super) struct Program<'a> {
    pub(super) command: Vec<String>,
    /// Additional variables, as `NAME=value`.
    pub(super) variables: &'a [&'a str],
    /// The working directory, which is given to the program's user.
    pub(super) dir: &'a Path,
    /// Whether it must reach the node's loopback interface.
    pub(super) needs_loopback: bool,
}

/// Runs a program, and returns its output.
pub(super) fn run(work: &BuildJob<'_>, program: Program<'_>) -> Result<Output> {
    let Program {
        command,
        variables,
        dir,
        needs_loopback,
    } = program;
    let config = &work.builder.config;
    let is_trusted = work.request.spec.allows_host_network();
    let user = if is_trusted { 0 } else { USER_ID };
    let workspace = config.store.workspace();
    let stdout = workspace.path()?.join("stdout");
    File::create(&stdout).map_err(BuildError::io("create", &stdout))?;
    let (mut env, paths) = inherited(is_trusted);
    env.extend(variables.iter().map(ToString::to_string));
    let mut mounts: Vec<ResolvedMount> = paths.iter().map(|path| bind(path, path)).collect();
    for (source, target) in [(dir, WORKING_DIR), (&stdout, STDOUT)] {
        chown(source, Some(user), Some(user)).map_err(BuildError::io("change the owner of", source))?;
        mounts.push(ResolvedMount {
            read_only: false,
            ..bind(source, Path::new(target))
        });
    }
    mounts.push(ResolvedMount {
        target: PathBuf::from("/tmp"),
        read_only: false,
        kind: ResolvedMountKind::Tmpfs { options: Vec::new() },
    });
    let redirect = ["/bin/sh", "-c", &format!(r#"exec "$@" >{STDOUT}"#), "sh"].map(String::from);
    let limits = &work.request.limits;
    let shares_network = is_trusted || (needs_loopback && !limits.restricts_network());
    let attached = (!shares_network)
        .then(|| config.networks.attach(None, limits))
        .transpose()?;
    let resolv_conf = HostFile {
        target: PathBuf::from("/etc/resolv.conf"),
        content: attached
            .as_ref()
            .map_or_else(|| config.networks.resolv_conf(), |attached| attached.resolv_conf()),
    };
    let user_ids = (!is_trusted).then(|| work.user_ids()).transpose()?;
    let cgroup = work.step_cgroup()?;
    let log = workspace.path()?.join("log");
    let input = LaunchInput {
        id: work.helper_id(),
        bundle: workspace.path()?.join("bundle"),
        layers: Vec::new(),
        container: &ContainerSpec {
            read_only: true,
            no_new_privileges: true,
            cap_drop: vec!["ALL".to_string()],
            userns: user_ids.map_or(UserNamespace::Node, |_| UserNamespace::Auto { size: None }),
            ..ContainerSpec::default()
        },
        image: &ImageDefaults {
            cmd: redirect.into_iter().chain(command).collect(),
            env,
            user: format!("{user}:{user}"),
            working_dir: WORKING_DIR.to_string(),
            entrypoint: Vec::new(),
        },
        resources: &Resources {
            pids_limit: Some(config.pids_limit),
            memory_limit: Some(MEMORY_MAX),
            ..Resources::default()
        },
        hostname: "sandbox".to_string(),
        network: attached.as_ref().map_or(Network::Host, |attached| attached.network()),
        mounts,
        host_files: vec![resolv_conf],
        data_files: Vec::new(),
        cgroup_parent: config.cgroup_parent.clone(),
        log: LogSettings {
            path: log.clone(),
            size_max: OUTPUT_MAX,
            files_max: 1,
            forward: None,
        },
        options: LaunchOptions {
            user_ids,
            shared_cgroup: cgroup.as_ref().map(|cgroup| cgroup.name().to_string()),
            ..LaunchOptions::default()
        },
    };
    work.cancel.check()?;
    let _running = RunningRecord::create(&config.run_dir, &input)?;
    let (code, stderr) = run_container(work, &prepare(&input, &config.layout)?, &log)?;
    let mut printed = Vec::new();
    let read = File::open(&stdout).and_then(|file| file.take(OUTPUT_MAX.0 + 1).read_to_end(&mut printed));
    Ok(Output {
        is_success: code == 0,
        is_truncated: read.map_err(BuildError::io("read", &stdout))? as u64 > OUTPUT_MAX.0,
        stdout: printed,
        stderr,
    })
}

/// Returns the variables and the paths of the node that the program gets.
fn inherited(is_trusted: bool) -> (Vec<String>, Vec<PathBuf>) {
    let mut env = Vec::new();
    let mut paths = Vec::from(SYSTEM_PATHS.map(PathBuf::from));
    let mut path_variables = Vec::from(PATH_VARIABLES);
    if is_trusted {
        paths.extend(CREDENTIAL_PATHS.map(PathBuf::from));
        path_variables.extend(CREDENTIAL_VARIABLES);
        env.extend(std::env::var("GIT_SSH_COMMAND").map(|command| format!("GIT_SSH_COMMAND={command}")));
    }
    for name in VARIABLES
        .into_iter()
        .flat_map(|name| [name.to_string(), name.to_lowercase()])
    {
        env.extend(std::env::var(&name).map(|value| format!("{name}={value}")));
    }
    for name in path_variables {
        let Ok(value) = std::env::var(name) else { continue };
        env.push(format!("{name}={value}"));
        let path = PathBuf::from(value);
        if !paths.iter().any(|mounted| path.starts_with(mounted)) {
            paths.push(path);
        }
    }
    paths.retain(|path| path.is_absolute() && path.parent().is_some() && path.exists());
    (env, paths)
}

/// Returns a read-only bind mount.
fn bind(source: &Path, target: &Path) -> ResolvedMount {
    ResolvedMount {
        target: target.to_path_buf(),
        read_only: true,
        kind: ResolvedMountKind::Bind {
            source: source.to_path_buf(),
            propagation: Propagation::default(),
        },
    }
}

/// Returns the exit code, and the start of the standard error.
fn run_container(work: &BuildJob<'_>, plan: &LaunchPlan, log: &Path) -> Result<(i32, Vec<u8>)> {
    let config = &work.builder.config;
    let stderr = RefCell::new(Vec::new());
    let collect = |_, text: Vec<u8>| {
        let mut stderr = stderr.borrow_mut();
        if (stderr.len() as u64) < OUTPUT_MAX.0 {
            stderr.extend(text);
        }
    };
    let started = launch(&config.shim, plan);
    let handle = Handle::open(&plan.bundle, &config.layout)?;
    let exit = match started {
        Ok(_) => Follower::new(log).and_then(|mut follower| follower.follow(&handle, work.allowance, &collect)),
        Err(error) => Err(error.into()),
    };
    handle.kill_all()?;
    handle.delete()?;
    Ok((exit?.code, stderr.into_inner()))
}
