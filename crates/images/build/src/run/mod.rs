//! `RUN`: executes a command in a new container on the current layers. Its writable layer becomes the next layer.
//!
//! **Invariant:** nothing that the node adds to the container (host files, mounts and mount points, secrets, sockets)
//! ends up in the layer.
//! **Invariant:** no process survives the end of its command or build.

mod mounts;
mod output;
mod stubs;

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use gantry_dockerfile::{Network, Run, Security};
use gantry_image_store::Workspace;
use gantry_model::phase::Exit;
use gantry_model::spec::{ContainerSpec, Resources, UserNamespace};
use gantry_model::{ByteSize, Digest};
use gantry_runtime::{
    Handle, HostFile, ImageDefaults, LaunchInput, LaunchOptions, LaunchPlan, LogSettings, launch, prepare,
};

use crate::client::NetworkAttachment;
use crate::error::{BuildError, Result};
use crate::orphans::RunningRecord;
use crate::overlay::grant_dir;
use crate::work::BuildJob;

use mounts::PreparedMounts;
pub(crate) use output::Follower;
pub(crate) use stubs::RemoveStubs;

/// Default hostname of build containers, as in BuildKit.
const HOSTNAME: &str = "buildkitsandbox";
/// See `proc_pid_oom_score_adj(5)`.
const OOM_SCORE_ADJ_MAX: i32 = 1000;
/// Limit on a command's output buffered on disk. Output is forwarded immediately.
const LOG_BYTES_MAX: ByteSize = ByteSize::mib(1 << 10);

/// Runs the command on the layers of `top` and returns the workspace directory that holds its changes.
pub(crate) fn run(
    work: &BuildJob<'_>,
    step: u32,
    run: &Run,
    top: Option<Digest>,
    workspace: &Workspace,
) -> Result<PathBuf> {
    if run.security == Security::Insecure && !work.request.spec.privileged {
        return Err(BuildError::rejected(
            "RUN --security=insecure has full privileges on the node and requires the entitlement security.insecure",
            "build with --allow security.insecure if you trust the Dockerfile",
        ));
    }
    let lower = work.dirs(top, workspace)?;
    let mut prepared = PreparedMounts::new(work, run, workspace)?;
    let (attached, host_network) = network(work, run.network)?;
    let container = container(work, run);
    let image = image(run, &prepared);
    let hostname = run.hostname.as_deref().unwrap_or(HOSTNAME);
    let bundle = workspace.path()?.join("bundle");
    let log = workspace.path()?.join("log");
    let resources = Resources {
        pids_limit: Some(work.builder.config.pids_limit),
        ..Resources::default()
    };
    let cgroup = work.step_cgroup()?;
    let input = LaunchInput {
        id: work.container_id(step),
        bundle: bundle.clone(),
        layers: lower.clone(),
        container: &container,
        image: &image,
        resources: &resources,
        hostname: hostname.to_string(),
        network: attached.as_deref().map_or(host_network, NetworkAttachment::network),
        mounts: std::mem::take(&mut prepared.mounts),
        host_files: host_files(work, hostname, attached.as_deref())?,
        data_files: Vec::new(),
        cgroup_parent: work.builder.config.cgroup_parent.clone(),
        log: LogSettings {
            path: log.clone(),
            size_max: LOG_BYTES_MAX,
            files_max: 1,
            forward: None,
        },
        options: LaunchOptions {
            user_ids: work.is_isolated().then(|| work.user_ids()).transpose()?,
            shared_cgroup: cgroup.as_ref().map(|cgroup| cgroup.name().to_string()),
            ..LaunchOptions::default()
        },
    };
    work.cancel.check()?;
    let _running = RunningRecord::create(&work.builder.config.run_dir, &input)?;
    let plan = prepare(&input, &work.builder.config.layout)?;
    let targets = plan.mounts.iter().map(|mount| mount.target.clone());
    let stubs = RemoveStubs(targets.chain(prepared.mount_targets()).map(Into::into).collect());
    let upper = workspace.path()?.join("layer");
    let exit = run_container(work, step, &plan, (&log, &upper));
    drop(prepared);
    drop(attached);
    let exit = exit?;
    if exit.code != 0 {
        let limited = cgroup.filter(|_| exit.oom_killed);
        return Err(BuildError::Command {
            code: exit.code,
            oom_killed: exit.oom_killed,
            hint: limited.map(|cgroup| cgroup.memory_hint()).unwrap_or_default(),
        });
    }
    let below = work.view(&lower, workspace)?;
    work.jobs().run(&stubs, [below.grant()?, grant_dir(&upper)?])?;
    Ok(upper)
}

fn network(
    work: &BuildJob<'_>,
    wanted: Network,
) -> Result<(Option<Box<dyn NetworkAttachment>>, gantry_runtime::Network)> {
    let (default, name) = match work.request.spec.network.as_deref() {
        Some("host") => (Network::Host, None),
        Some("none") => (Network::None, None),
        None | Some("default" | "") => (Network::Default, None),
        name => (Network::Default, name),
    };
    let wanted = if wanted == Network::Default { default } else { wanted };
    Ok(match wanted {
        Network::Default => (
            Some(work.builder.config.networks.attach(name, &work.request.limits)?),
            gantry_runtime::Network::Empty,
        ),
        Network::None => (None, gantry_runtime::Network::Empty),
        Network::Host if !work.request.spec.allows_host_network() => {
            return Err(BuildError::rejected(
                "RUN --network=host requires the entitlement network.host",
                "build with --allow network.host if you trust the Dockerfile",
            ));
        }
        Network::Host => (None, gantry_runtime::Network::Host),
    })
}

fn host_files(work: &BuildJob<'_>, hostname: &str, attached: Option<&dyn NetworkAttachment>) -> Result<Vec<HostFile>> {
    let mut extra = Vec::new();
    for (name, address) in &work.request.spec.extra_hosts {
        if address == "host-gateway" {
            let gateway = attached.and_then(NetworkAttachment::gateway);
            extra.push((name.clone(), gateway.unwrap_or(IpAddr::from([127, 0, 0, 1]))));
            continue;
        }
        let address: IpAddr = address.parse().map_err(|_| {
            BuildError::rejected(
                format!("invalid IP address {address:?} for host {name:?}"),
                "use --add-host NAME:ADDRESS",
            )
        })?;
        extra.push((name.clone(), address));
    }
    let addresses = attached.map(NetworkAttachment::addresses).unwrap_or_default();
    let resolv_conf = match attached {
        Some(attached) => attached.resolv_conf(),
        None => work.builder.config.networks.resolv_conf(),
    };
    Ok(vec![
        HostFile::hosts(hostname, &addresses, &extra),
        HostFile {
            target: PathBuf::from("/etc/resolv.conf"),
            content: resolv_conf,
        },
    ])
}

fn container(work: &BuildJob<'_>, run: &Run) -> ContainerSpec {
    ContainerSpec {
        privileged: run.security == Security::Insecure,
        userns: match work.is_isolated() {
            true => UserNamespace::Auto { size: None },
            false => UserNamespace::Default,
        },
        // The frames of a packet socket would pass the rules in the step's network namespace.
        cap_drop: Vec::from_iter(work.request.limits.restricts_network().then(|| "NET_RAW".to_string())),
        // As for helpers, so that the kernel kills a namespace's build before a replica, and its largest process first.
        oom_score_adj: work.request.namespace().map(|_| OOM_SCORE_ADJ_MAX),
        shm_size: work.request.spec.shm_size,
        ulimits: work.request.spec.ulimits.clone().into(),
        ..ContainerSpec::default()
    }
}

fn image(run: &Run, prepared: &PreparedMounts<'_>) -> ImageDefaults {
    let pairs = run.env.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let proxies = run.proxy.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let env = pairs.chain(proxies).map(|(name, value)| format!("{name}={value}"));
    ImageDefaults {
        cmd: run.args.clone(),
        env: env.chain(prepared.variables.iter().cloned()).collect(),
        user: run.user.clone(),
        working_dir: run.working_dir.clone(),
        entrypoint: Vec::new(),
    }
}

/// Starts the container, forwards its output and waits for it to exit.
fn run_container(work: &BuildJob<'_>, step: u32, plan: &LaunchPlan, (log, upper): (&Path, &Path)) -> Result<Exit> {
    let started = launch(&work.builder.config.shim, plan);
    let handle = Handle::open(&plan.bundle, &work.builder.config.layout)?;
    let result = match started {
        Ok(_) => Follower::new(log).and_then(|mut follower| {
            follower.follow(&handle, work.allowance, &|stream, text| work.log(step, stream, text))
        }),
        Err(error) => Err(error.into()),
    };
    // Kill all processes before moving the layer out of the bundle, which is then deleted.
    handle.kill_all()?;
    let written = plan.bundle.join("upper");
    let moved = fs::rename(&written, upper).map_err(BuildError::io("move", &written));
    handle.delete()?;
    let exit = result?;
    moved?;
    Ok(exit)
}
