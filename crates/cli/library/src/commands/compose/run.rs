//! `gantry compose run`: runs a command once with the settings of a service, as a job of its own.
//!
//! **Invariant:** the job gets none of the service's traffic, and with `--rm` the cluster deletes it even if this client dies.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use gantry_client::{Client, Engine, Query, Update};
use gantry_compose::JobSelection;
use gantry_env::{Env, System};
use gantry_model::container::PullPolicy;
use gantry_model::object::{Replica, Service, ServiceStatus};
use gantry_model::phase::Phase;
use gantry_model::spec::{
    Dependency, DependencyCondition, EndpointMode, HealthCheck, HealthTest, JobSpec, Join, JoinKind, JoinSource, Mode,
    MountKind, OneOff, RestartCondition, ServiceAffinityRule, ServiceSpec,
};
use gantry_model::{ApiError, DurationMs, ErrorCode, NAME_LENGTH_MAX, Name};
use gantry_proto::api::{AttachStart, DeleteServicesRequest};
use serde_json::json;

use super::deploy::{DeployArgs, Deployment, Plan};
use super::exec::TerminalArgs;
use super::options::ProjectOptions;
use crate::args::{Global, pull_policy};
use crate::failure::{Failure, Outcome, file_error};
use crate::input::{DEFAULT_DETACH_KEYS, DetachKeys};
use crate::interrupt::{EXIT_INTERRUPTED, Interrupts};
use crate::output::{self, progress};
use crate::values::{labels, variables};
use crate::workflows::attach::{AttachOptions, AttachOutcome, attach};
use crate::workflows::deploy;
use crate::workflows::deploy::binds::roots::relative;
use crate::workflows::deploy::ensure_images::ImageArgs;
use crate::workflows::manifest::{self, ManifestArgs};
use crate::workflows::project::selection::Services;

/// How long the cluster keeps a finished command with `--rm`, for its client to see the result.
const TTL: DurationMs = DurationMs::secs(5);

/// A start that takes longer is explained.
const NOTE_DELAY: DurationMs = DurationMs::secs(1);

// Arguments of `gantry compose run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// Build the images before starting
    #[arg(long)]
    build: bool,
    /// Add Linux capabilities
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    /// Run in the background and print the name of the job
    #[arg(short, long)]
    detach: bool,
    /// Override the entrypoint
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Set an environment variable (without a value, it is read from the local environment)
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_from_file: Vec<PathBuf>,
    #[command(flatten)]
    terminal: TerminalArgs,
    /// Add or override a label
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Name of the job [default: SERVICE-run-ID]
    #[arg(long)]
    name: Option<Name>,
    /// Do not start the services that it depends on
    #[arg(long)]
    no_deps: bool,
    /// Publish a port
    #[arg(short, long, value_name = "[[ADDRESS:]PORT:]PORT")]
    publish: Vec<String>,
    /// When to pull images (overrides 'pull_policy')
    #[arg(long, value_parser = pull_policy(), value_name = "WHEN")]
    pull: Option<PullPolicy>,
    /// Print no progress
    #[arg(short, long)]
    quiet: bool,
    /// Print no build progress
    #[arg(long)]
    quiet_build: bool,
    /// Print no pull progress
    #[arg(long)]
    quiet_pull: bool,
    /// Delete the services that are not in the manifest
    #[arg(long)]
    remove_orphans: bool,
    /// Delete the job when it exits, and stop it if this client disconnects
    #[arg(long)]
    rm: bool,
    /// Publish the ports of the service
    #[arg(short = 'P', long, conflicts_with = "publish")]
    service_ports: bool,
    /// Give the command the network aliases of the service
    #[arg(long)]
    use_aliases: bool,
    /// Username or UID to run as
    #[arg(short, long)]
    user: Option<String>,
    /// Mount a volume or a path
    #[arg(short, long, value_name = "[SOURCE:]TARGET[:OPTIONS]")]
    volume: Vec<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Service, followed by the command and its arguments [default command: that of the service]
    #[arg(value_names = ["SERVICE", "COMMAND"], num_args = 1.., required = true, trailing_var_arg = true)]
    words: Vec<String>,
}

/// Runs the command and propagates its exit code.
pub async fn run(global: &Global, options: &ProjectOptions, args: &RunArgs) -> Outcome {
    let progress = if args.quiet {
        progress::Mode::Quiet
    } else {
        options.progress()
    };
    let (deployment, name) = deploy(global, options.files_for(&args.words[..1]), args, progress).await?;
    let client = &deployment.client;
    let namespace = deployment.namespace.as_str();
    let mut interrupts = Interrupts::listen()?;
    let has_started = Cell::new(false);
    // Once the command runs, it receives the signals.
    let cancelled = async {
        interrupts.next().await;
        interrupts.close();
        if has_started.get() {
            std::future::pending::<()>().await;
        }
    };
    let executed = async {
        deployment.remove_orphans(progress).await?;
        execute(client, (namespace, name.as_str()), args, &has_started).await
    };
    let outcome = tokio::select! {
        outcome = executed => outcome,
        () = cancelled => Err(Failure::Exit(EXIT_INTERRUPTED)),
    };
    interrupts.close();
    if (args.rm && !args.detach) || !has_started.get() {
        match delete(client, namespace, vec![name.to_string()]).await {
            Err(error) if error.code != ErrorCode::NotFound => {
                output::note(&format!("warning: failed to delete {name}: {error}"));
            }
            Ok(()) | Err(_) => {}
        }
    }
    outcome
}

async fn delete(client: &Client, namespace: &str, services: Vec<String>) -> Result<(), ApiError> {
    let request = DeleteServicesRequest {
        namespace: namespace.to_string(),
        services,
        ..DeleteServicesRequest::default()
    };
    deploy::request_deletion(client, &request).await.map(drop)
}

/// Applies the job and its dependencies, and returns the name of the job.
async fn deploy(
    global: &Global,
    mut files: ManifestArgs,
    args: &RunArgs,
    progress: progress::Mode,
) -> Result<(Deployment, Name), Failure> {
    let unchanged = files.clone();
    files.jobs = Some(JobSelection::Run(args.words[0].clone()));
    files.overrides = args.overrides(global, &files)?;
    let manifest = manifest::read(global, &files)?;
    let declared = &manifest.application.services;
    let service = Services::declared(&manifest.application).find(&args.words[0])?;
    let colocated = declared.get(&service).and_then(|spec| {
        let mut further = spec.template.containers.iter().skip(1);
        further
            .find(|container| container.name.as_str() == args.words[0])
            .cloned()
    });
    let prefix = colocated.as_ref().map_or(&service, |container| &container.name);
    let name = args.name.clone();
    let name = name.unwrap_or_else(|| job_name(prefix, System.random_u64()));
    if declared.contains_key(&name) {
        let error = ApiError::conflict(format!("--name {name}"), "is the name of a service");
        return Err(error.hint("use another name").into());
    }
    let mut options = DeployArgs {
        services: files.services,
        no_deps: args.no_deps,
        remove_orphans: args.remove_orphans,
        quiet_build: args.quiet_build,
        images: ImageArgs {
            build: args.build,
            pull: args.pull,
            ..ImageArgs::default()
        },
        ..DeployArgs::default()
    };
    if colocated.is_some() && !args.no_deps {
        // The service with the network is a dependency, which the options must not change.
        super::deploy::up(global, manifest::read(global, &unchanged)?, &options).await?;
        options.no_deps = true;
    }
    let mut plan = Plan::new(global, manifest, &options).await?;
    plan.substitute(&service, &name, |spec| match &colocated {
        Some(container) => args.job(&service, &beside(&service, spec, &container.name)),
        None => args.job(&service, spec),
    })?;
    Ok((plan.apply(global, &options, progress).await?, name))
}

fn job_name(service: &Name, random: u64) -> Name {
    let suffix = format!("-run-{:012x}", random >> 16);
    let base: String = service.as_str().chars().take(NAME_LENGTH_MAX - suffix.len()).collect();
    Name::new(base + &suffix).expect("it is the start of a name, followed by valid characters")
}

impl RunArgs {
    /// Returns YAML for the options that have the syntax of a key, so that they are read and merged like an override file.
    fn overrides(&self, global: &Global, files: &ManifestArgs) -> Result<Option<String>, Failure> {
        let mut volumes = self.volume.clone();
        for volume in volumes.iter_mut().filter(|volume| volume.starts_with('.')) {
            let Some((source, rest)) = volume.split_once(':') else {
                continue;
            };
            let project = manifest::discover(global, files)?.options.base_dir;
            let source = gantry_compose::resolve(source, &std::env::current_dir()?);
            *volume = format!("{}:{rest}", relative(&source, &project));
        }
        let mut keys = String::new();
        for (key, value) in [
            ("cap_add:", json!(self.cap_add)),
            ("cap_drop:", json!(self.cap_drop)),
            ("entrypoint:", json!(self.entrypoint)),
            ("ports: !override", json!(self.publish)),
            ("user:", json!(self.user)),
            ("volumes:", json!(volumes)),
            ("working_dir:", json!(self.workdir)),
        ] {
            if !value.is_null() && value != json!([]) {
                keys.push_str(&format!("    {key} {}\n", value.to_string().replace('$', "$$")));
            }
        }
        Ok((!keys.is_empty()).then_some(keys))
    }

    /// Returns the variables of the files, overridden by `--env`.
    fn environment(&self) -> Result<BTreeMap<String, String>, ApiError> {
        let mut all = BTreeMap::new();
        for path in self.env_from_file.iter().rev() {
            all.extend(read_variables(path)?);
        }
        let given = variables(&[], &self.env)?.into_iter();
        all.extend(given.filter_map(|(name, value)| Some((name, value?))));
        Ok(all)
    }

    /// Derives the job from the spec of its service.
    fn job(&self, service: &Name, spec: &ServiceSpec) -> Result<ServiceSpec, ApiError> {
        let one_off = OneOff {
            service: service.clone(),
            attached: !self.detach,
        };
        let mut job = one_off_of(spec, one_off);
        keep_class_volumes(&mut job, spec);
        job.job.ttl = self.rm.then_some(TTL);
        if self.no_deps {
            job.depends_on
                .retain(|name, _| spec.joined_services().any(|joined| joined == name));
        }
        if self.service_ports || !self.publish.is_empty() {
            job.ports.clone_from(&spec.ports);
        }
        if !job.ports.is_empty() && spec.endpoint_mode != EndpointMode::None {
            job.endpoint_mode = spec.endpoint_mode;
        }
        for (key, network) in job.networks.iter_mut().filter(|_| self.use_aliases) {
            let own = spec
                .networks
                .get(key)
                .into_iter()
                .flat_map(|attachment| &attachment.aliases);
            network.aliases = own.cloned().chain([service.to_string()]).collect();
        }
        let container = &mut job.template.first_mut().spec;
        // As in Compose, another entrypoint does not get the command of the service.
        if self.words.len() > 1 || self.entrypoint.is_some() {
            container.command = Some(self.words[1..].to_vec()).filter(|words| !words.is_empty());
        }
        container.tty = self.terminal.tty();
        container.stdin_open = self.terminal.interactive;
        container.labels.extend(labels(&self.label)?);
        let environment = self.environment()?;
        let values = environment
            .values()
            .filter(|value| !value.is_empty())
            .cloned()
            .collect();
        for (name, value) in environment {
            container.environment.insert(name, Some(value));
        }
        job.mark_confidential(&values);
        Ok(job)
    }
}

fn read_variables(path: &Path) -> Result<BTreeMap<String, String>, ApiError> {
    let text = std::fs::read_to_string(path).map_err(|error| file_error("be read", path, &error))?;
    let known =
        std::env::vars_os().filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)));
    gantry_compose::env_file(&text, &known.collect())
        .map_err(|error| ApiError::invalid(path.display().to_string(), error.to_string()))
}

/// Returns a service that runs only a further container of the service `host`, in the network of its first replica.
fn beside(host: &Name, spec: &ServiceSpec, name: &Name) -> ServiceSpec {
    let mut own = spec.clone();
    own.template.init_containers.clear();
    own.template.containers.retain(|container| container.name == *name);
    own.ports.clear();
    own.policy = None;
    own.networks = Default::default();
    own.depends_on = Default::default();
    let started = Dependency {
        condition: DependencyCondition::Started,
        restart: false,
        required: true,
    };
    own.depends_on.insert(host.clone(), started);
    let of_host = |container: &Name| JoinSource::Service {
        service: host.clone(),
        container: container.clone(),
    };
    let container = own.template.first_mut();
    container.start_after = None;
    for join in container.joins.iter_mut() {
        let JoinSource::Container(other) = join.source.clone() else {
            continue;
        };
        // Of another service, only the anonymous volumes are inherited.
        let source = spec.template.get(other.as_str()).filter(|_| join.kind.is_volumes());
        for mut mount in source.into_iter().flat_map(|source| source.spec.mounts.clone()) {
            let is_shared = matches!(
                mount.kind,
                MountKind::Bind { .. } | MountKind::Volume { name: Some(_), .. }
            );
            if is_shared && !container.spec.mounts_at(&mount.target) {
                mount.read_only |= join.kind == JoinKind::ReadOnlyVolumes;
                container.spec.mounts.push(mount);
            }
        }
        join.source = of_host(&other);
    }
    if !spec.host_network && container.joins.iter().all(|join| join.kind != JoinKind::Network) {
        container.joins.push(Join {
            source: of_host(&spec.template.first().name),
            kind: JoinKind::Network,
        });
    }
    own
}

/// Limits the attached volumes to those that the job still mounts, and lets it create their claims.
fn keep_class_volumes(job: &mut ServiceSpec, spec: &ServiceSpec) {
    for (volume, policy) in spec.class_volumes() {
        let is_mounted = job
            .containers()
            .flat_map(|container| &container.mounts)
            .any(|mount| mount.kind.node_name() == Some(volume));
        if !is_mounted {
            job.placement.attached_volumes.retain(|name| name != volume);
        } else if job.volume_policies.iter().all(|known| known.volume != policy.volume) {
            let mut policy = policy.clone();
            policy.backup = None;
            job.volume_policies.push(policy);
        }
    }
}

/// Returns a job with the process, data, placement and networks of a service, and nothing that attracts traffic.
fn one_off_of(spec: &ServiceSpec, one_off: OneOff) -> ServiceSpec {
    let mut job = ServiceSpec {
        mode: Mode::ReplicatedJob {
            completions: 1,
            parallelism: 1,
        },
        template: spec.template.clone(),
        image_pull: spec.image_pull.clone(),
        placement: spec.placement.clone(),
        endpoint_mode: EndpointMode::Dnsrr,
        networks: spec.networks.clone(),
        host_network: spec.host_network,
        policy: spec.policy.clone(),
        depends_on: spec.depends_on.clone(),
        confidential: spec.confidential.clone(),
        ..ServiceSpec::default()
    };
    job.restart.condition = RestartCondition::None;
    job.depends_on
        .values_mut()
        .for_each(|dependency| dependency.restart = false);
    let affinities = &mut job.placement.service_affinity;
    affinities
        .retain(|affinity| affinity.service != one_off.service || affinity.rule != ServiceAffinityRule::AntiAffinity);
    for network in job.networks.values_mut() {
        network.aliases.clear();
        network.ipv4_address = None;
        network.ipv6_address = None;
        network.subnet = None;
    }
    // It is no member, and must not take the name of one.
    job.template.replication = None;
    job.template.identity.naming = None;
    job.placement.disruption_group = None;
    // Frontends select by these labels.
    job.template.labels.clear();
    // The other containers are services of their own, which must not run a second time.
    job.template.containers.truncate(1);
    // As in Compose, `pre_start` does not run.
    for main in &spec.template.containers {
        job.template
            .init_containers
            .retain(|init_container| !init_container.has_volumes_of(&main.name));
    }
    let images: Vec<String> = job.images().map(|(image, _)| image.clone()).collect();
    job.image_pull.images.retain(|image, _| images.contains(image));
    // The checks are those of the service's program, and a failed one would stop the command.
    let first = job.template.first_mut();
    first.probes = Default::default();
    first.spec.healthcheck = Some(Box::new(HealthCheck::with_defaults(HealthTest::Disabled)));
    job.job = JobSpec {
        one_off: Some(one_off),
        ..JobSpec::default()
    }
    .into();
    job
}

async fn execute(
    client: &Client,
    (namespace, name): (&str, &str),
    args: &RunArgs,
    has_started: &Cell<bool>,
) -> Outcome {
    let replica = wait_for_replica(client, (namespace, name), args).await?;
    if args.detach {
        has_started.set(true);
        return Ok(output::emit(&format!("{name}\n"))?);
    }
    let (engine, container) = Engine::of_replica(client, &replica).await?;
    let tty = args.terminal.tty();
    let start = AttachStart {
        container,
        start_existing: true,
        stdin: args.terminal.interactive,
        stdout: true,
        stderr: true,
        ..AttachStart::default()
    };
    let options = AttachOptions {
        tty,
        forward_signals: true,
        keys: DetachKeys::parse(if args.rm { "" } else { DEFAULT_DETACH_KEYS })?,
        quiet: true,
    };
    let on_started = async |_: &gantry_model::container::Container| {
        has_started.set(true);
        Ok::<(), Failure>(())
    };
    match attach(&engine, start, options, on_started).await? {
        AttachOutcome::Detached if !tty || args.rm => {
            let reason = "the connection closed before the command exited";
            Err(ApiError::unavailable(format!("job {namespace}/{name}"), reason).into())
        }
        end => end.exit(),
    }
}

/// Waits until a client can attach to the replica or, with `--detach`, until it has started.
async fn wait_for_replica(
    client: &Client,
    (namespace, name): (&str, &str),
    args: &RunArgs,
) -> Result<Replica, ApiError> {
    let failed = |reason: String| {
        let reason = format!("did not start: {reason}");
        ApiError::conflict(format!("job {namespace}/{name}"), reason)
    };
    let query = Query::namespace(namespace).of_service(name);
    let replica = async {
        let mut replicas = client.watch::<Replica>(&query);
        loop {
            let Update::Applied(replica) = replicas.next().await? else {
                continue;
            };
            let observed = &replica.observed;
            let is_attachable = !args.detach && replica.is_active() && observed.phase >= Phase::Preparing;
            if is_attachable || (args.detach && observed.started_at.is_some()) {
                return Ok::<Replica, ApiError>(replica);
            }
            if !replica.desired_reason.is_empty() {
                return Err(failed(replica.desired_reason.to_string()));
            }
            if observed.phase.is_terminal() {
                return Err(failed(observed.message.to_string()));
            }
        }
    };
    let obstacle = async {
        // Most commands start before a second watch would have anything to say.
        tokio::time::sleep(NOTE_DELAY.to_std()).await;
        let mut services = client.watch::<(Service, Option<ServiceStatus>)>(&query);
        let mut noted = String::new();
        loop {
            let (service, status) = match services.next().await? {
                Update::Applied((service, Some(status))) if service.job.ended.is_none() => (service, status),
                Update::Deleted(_) => return Err::<Replica, ApiError>(failed("it was deleted".to_string())),
                Update::Applied(_) | Update::Reset | Update::Synced => continue,
            };
            if let Some(failure) = status.failure(service.revision) {
                return Err(failed(failure.message.to_string()));
            }
            let is_quiet = args.quiet || (args.quiet_pull && service.spec.image_pull.pending);
            if !is_quiet && noted != status.summary.as_str() {
                noted = status.summary.to_string();
                output::note(&format!("{name}: {noted}"));
            }
        }
    };
    tokio::select! {
        result = replica => result,
        result = obstacle => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_job_is_valid_for_any_service() {
        let long = Name::new("a".repeat(NAME_LENGTH_MAX)).expect("a valid name");
        assert_eq!(job_name(&long, 0).as_str().len(), NAME_LENGTH_MAX);
        let web = Name::new("web").expect("a valid name");
        assert_eq!(job_name(&web, u64::MAX).as_str(), "web-run-ffffffffffff");
    }
}
