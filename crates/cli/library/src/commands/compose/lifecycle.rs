//! `gantry compose start`, `stop` and `restart`.

use clap::Args;
use gantry_client::Client;
use gantry_compose::JobSelection;
use gantry_model::object::Service;
use gantry_model::{ApiError, DurationMs, Name};

use super::guests::{self, Action};
use super::options::ProjectOptions;
use super::project::{Project, preview};
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;
use crate::workflows::manifest::ManifestArgs;
use crate::workflows::project::selection::{self, Names, Services, strings};
use crate::workflows::project::{StopTimeout, request_start, restart_services, stop_services};
use crate::workflows::wait::{Goal, Tracker};

// Options that wait for readiness.
#[derive(Debug, Clone, Copy, Args)]
pub struct ReadinessArgs {
    /// Wait for the services to be running and healthy (implies detached mode)
    #[arg(long)]
    pub wait: bool,
    /// Maximum time to wait, in seconds
    #[arg(long, value_name = "SECONDS")]
    pub wait_timeout: Option<u64>,
}

impl ReadinessArgs {
    /// Returns the timeout. As in Compose, 0 means none.
    pub fn timeout(&self) -> Option<DurationMs> {
        let seconds = self.wait_timeout.filter(|seconds| *seconds > 0)?;
        Some(DurationMs(seconds.saturating_mul(1000)))
    }

    /// Waits until the services have started or are ready.
    ///
    /// # Errors
    /// See [`Tracker::wait`].
    pub async fn wait_for(&self, tracker: &mut Tracker, names: &Names) -> Outcome {
        tracker.timeout = self.timeout();
        let goal = if self.wait { Goal::Ready } else { Goal::Started };
        let outcome = tracker.wait(names, goal).await;
        tracker.timeout = None;
        outcome
    }
}

// Arguments of `gantry compose start`.
#[derive(Debug, Args)]
pub struct StartArgs {
    /// Services to start, with their dependencies [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    readiness: ReadinessArgs,
}

// Arguments of `gantry compose stop`.
#[derive(Debug, Args)]
pub struct StopArgs {
    /// Services to stop [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    timeout: StopTimeout,
}

// Arguments of `gantry compose restart`.
#[derive(Debug, Args)]
pub struct RestartArgs {
    /// Services to restart [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Do not restart the services that depend on them with `restart: true`
    #[arg(long)]
    no_deps: bool,
    #[command(flatten)]
    timeout: StopTimeout,
}

/// A project with its services in the cluster.
struct Target {
    project: Project,
    client: Client,
    deployed: Vec<Service>,
}

impl Target {
    /// A command that starts services must select only the jobs that `up` does, or it would run those that a `run` has left behind.
    async fn open(global: &Global, mut files: ManifestArgs, jobs: JobSelection) -> Result<Self, Failure> {
        files.jobs = Some(jobs);
        let project = Project::select(global, &files)?;
        let client = Client::open(&project.global).await?;
        let mut deployed = selection::deployed(&client, &project.namespace).await?;
        deployed.retain(|service| !service.deleting);
        Ok(Self {
            project,
            client,
            deployed,
        })
    }

    fn services(&self) -> Services<'_> {
        Services::of(self.project.manifest.as_ref(), &self.deployed)
    }

    /// Acts on the named services that only share the network of one that is not named. Returns the other names, unless those
    /// were all.
    async fn without_guests(
        &self,
        action: Action,
        named: &[String],
        options: &ProjectOptions,
    ) -> Result<Option<Vec<String>>, Failure> {
        let (guests, others) = guests::split(&self.services(), named);
        if guests.is_empty() {
            return Ok(Some(others));
        }
        action
            .run(&self.client, &self.project.namespace, &guests, options)
            .await?;
        Ok(Some(others).filter(|others| !others.is_empty()))
    }

    fn is_deployed(&self, name: &Name) -> bool {
        self.deployed.iter().any(|service| service.name == *name)
    }

    /// Returns the deployed ones among `names`, of which there must be one. The job of an undone release must also be in `named`.
    fn existing(&self, mut names: Vec<Name>, named: &[String]) -> Result<Vec<Name>, ApiError> {
        names.retain(|name| self.is_deployed(name));
        for service in &self.deployed {
            if service.is_undone() && names.contains(&service.name) && !named.contains(&service.name.to_string()) {
                output::note(&format!(
                    "skipped {}: is a job of a release that was rolled back",
                    service.object()
                ));
                names.retain(|name| *name != service.name);
            }
        }
        if names.is_empty() {
            let object = format!("project {}", self.project.namespace);
            let error = ApiError::not_found(object, "none of the selected services exists in the cluster");
            return Err(error.hint("create them with `gantry compose up`"));
        }
        Ok(names)
    }
}

/// Starts stopped services.
pub async fn start(global: &Global, options: &ProjectOptions, args: &StartArgs) -> Outcome {
    let target = Target::open(global, options.files_for(&args.services), JobSelection::Scheduled).await?;
    let services = target.services();
    let namespace = &target.project.namespace;
    let names = target.existing(
        services.with_dependencies(&services.named(&args.services)?),
        &args.services,
    )?;
    if target.deployed.iter().any(|service| guests::is_host(&service.spec)) {
        Action::Start
            .run(&target.client, namespace, &args.services, options)
            .await?;
    }
    if options.dry_run {
        return preview("start", namespace, &strings(&names));
    }
    let version = request_start(&target.client, namespace, strings(&names)).await?;
    let mut tracker = Tracker::new(&target.client, namespace, version, options.progress());
    args.readiness
        .wait_for(&mut tracker, &names.into_iter().collect())
        .await
}

/// Stops services.
pub async fn stop(global: &Global, options: &ProjectOptions, args: &StopArgs) -> Outcome {
    let target = Target::open(global, options.files_for(&args.services), JobSelection::All).await?;
    let Some(named) = target
        .without_guests(Action::Stop(args.timeout), &args.services, options)
        .await?
    else {
        return Ok(());
    };
    let mut names = target.project.named_to_stop(&target.services(), &named)?;
    names.retain(|name| target.is_deployed(name));
    if options.dry_run {
        return preview("stop", &target.project.namespace, &strings(&names));
    }
    stop_services(
        &target.client,
        &target.project.namespace,
        &names,
        args.timeout,
        options.progress(),
    )
    .await
}

/// Stops and starts the replicas of services, in a rollout.
pub async fn restart(global: &Global, options: &ProjectOptions, args: &RestartArgs) -> Outcome {
    let target = Target::open(global, options.files_for(&args.services), JobSelection::Scheduled).await?;
    let services = target.services();
    let namespace = &target.project.namespace;
    let Some(named) = target
        .without_guests(Action::Restart(args.timeout), &args.services, options)
        .await?
    else {
        return Ok(());
    };
    let selected = services.with_dependants(services.named_to_stop(&named)?, |how| how.restart && !args.no_deps);
    let names = target.existing(selected.into_iter().collect(), &args.services)?;
    if options.dry_run {
        return preview("restart", namespace, &strings(&names));
    }
    restart_services(&target.client, namespace, &names, args.timeout, options.progress()).await
}
