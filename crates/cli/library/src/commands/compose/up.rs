//! `gantry compose up`.

use std::collections::BTreeMap;

use clap::Args;
use gantry_env::{Env, System};
use gantry_model::spec::DependencyCondition;
use gantry_model::{ApiError, Name, Timestamp};
use tokio_util::sync::CancellationToken;

use super::deploy::{DeployArgs, Deployment, Plan};
use super::lifecycle::ReadinessArgs;
use super::options::ProjectOptions;
use super::{guests, logs, releases, watch};
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::interrupt::{EXIT_INTERRUPTED, Interrupts};
use crate::output;
use crate::output::progress::Mode;
use crate::unsupported_flags::{UnsupportedFlags, UnsupportedSet};
use crate::workflows::manifest::{self, Manifest};
use crate::workflows::project::selection::{Names, Services, strings};
use crate::workflows::project::{StopTimeout, stop_services};
use crate::workflows::wait::view::has_started;

// Arguments of `gantry compose up`.
#[derive(Debug, Args)]
// `-V` is `--renew-anon-volumes` here.
#[command(disable_version_flag = true)]
pub struct UpArgs {
    #[command(flatten)]
    deploy: DeployArgs,
    /// Return when the containers have started, instead of following their logs
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    readiness: ReadinessArgs,
    /// Restore the previous release if a service fails or does not become healthy (implies --wait)
    #[arg(long, conflicts_with_all = ["no_start", "renew_anon_volumes"])]
    rollback_on_failure: bool,
    #[command(flatten)]
    attachment: AttachArgs,
    /// Produce monochrome output
    #[arg(long)]
    no_color: bool,
    /// Do not print a prefix in logs
    #[arg(long)]
    no_log_prefix: bool,
    /// Show timestamps in logs
    #[arg(long)]
    timestamps: bool,
    /// Pull without printing progress information (always the case: nodes pull)
    #[arg(long)]
    quiet_pull: bool,
    /// Answer all prompts with yes (always the case: there are none)
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    unsupported: UnsupportedFlags<Unsupported>,
}

// The options of attached mode.
#[derive(Debug, Args)]
#[group(id = "attached", multiple = true, conflicts_with_all = ["detach", "wait", "no_start", "rollback_on_failure"])]
struct AttachArgs {
    /// Stop all services when a container exits, and return its exit code
    #[arg(long, conflicts_with = "abort_on_container_failure")]
    abort_on_container_exit: bool,
    /// Stop all services when a container fails, and return its exit code
    #[arg(long)]
    abort_on_container_failure: bool,
    /// Return the exit code of this service (implies --abort-on-container-exit)
    #[arg(long, value_name = "SERVICE")]
    exit_code_from: Option<String>,
    /// Follow only these services
    #[arg(long, value_name = "SERVICE", conflicts_with = "attach_dependencies")]
    attach: Vec<String>,
    /// Also follow the dependencies of the named services
    #[arg(long)]
    attach_dependencies: bool,
    /// Do not follow these services
    #[arg(long, value_name = "SERVICE")]
    no_attach: Vec<String>,
    /// Watch the source code, and update the services when files change
    #[arg(short, long)]
    watch: bool,
}

#[derive(Debug, Clone)]
struct Unsupported;

impl UnsupportedSet for Unsupported {
    const OPTIONS: &'static [(&'static str, &'static str, &'static str)] = &[(
        "menu",
        "is not supported: there is no navigation menu",
        "use --watch or --detach",
    )];
    const FLAGS: &'static [&'static str] = &["menu"];
    const ACCEPTED_VALUES: &'static [(&'static str, &'static str)] = &[("menu", "false")];
}

/// Creates or updates the services of a project, and starts them.
pub async fn run(global: &Global, options: &ProjectOptions, args: &UpArgs) -> Outcome {
    args.unsupported.check()?;
    let files = options.files_for(&args.deploy.services);
    let manifest = manifest::read(global, &files)?;
    let roles = Roles::new(&manifest, args)?;
    let has_guests = manifest.application.services.values().any(guests::is_host);
    let mut plan = Plan::new(global, manifest, &args.deploy).await?;
    plan.defers_orphans = args.rollback_on_failure;
    if let Some(name) = roles.code_from.as_ref().filter(|name| !plan.selected.contains(*name)) {
        let reason = format!("service {name} is not among those that are started");
        return Err(ApiError::invalid("--exit-code-from", reason)
            .hint("add it to the services")
            .into());
    }
    if options.dry_run {
        return plan.preview(global).await;
    }
    let progress = options.progress();
    let began = System.now();
    let mut deployment = plan.apply(global, &args.deploy, progress).await?;
    let mut guests_started = Ok(());
    if has_guests && !args.deploy.no_start {
        let Deployment { client, namespace, .. } = &deployment;
        guests_started = guests::Action::Start
            .run(client, namespace, &args.deploy.services, options)
            .await;
    }
    if args.rollback_on_failure {
        releases::wait_or_roll_back(&mut deployment, args.readiness, progress).await?;
        return deployment.finish(progress).await.and(guests_started);
    }
    guests_started?;
    if args.detach || args.readiness.wait || args.deploy.no_start {
        if !args.deploy.no_start {
            args.readiness
                .wait_for(&mut deployment.tracker, &deployment.selected)
                .await?;
            deployment.phases.end("rollout");
        }
        return deployment.finish(progress).await;
    }
    let watching = async {
        match args.attachment.watch {
            true => watch::watch(global, &files, &args.deploy.services, args.deploy.quiet_build).await,
            false => std::future::pending().await,
        }
    };
    let session = Session {
        signals: Interrupts::listen()?,
        codes: BTreeMap::new(),
        args,
        roles,
        deployment,
        progress,
    };
    session.run(began, watching).await
}

/// What attached mode does with each service.
struct Roles {
    /// The services whose logs and exits are followed, if they are started.
    followed: Names,
    /// The services that others wait for to complete. Their success aborts nothing.
    migrations: Names,
    code_from: Option<Name>,
}

impl Roles {
    fn new(manifest: &Manifest, args: &UpArgs) -> Result<Self, ApiError> {
        let application = &manifest.application;
        let services = Services::declared(application);
        let attachment = &args.attachment;
        let mut followed = match (attachment.attach.as_slice(), attachment.attach_dependencies) {
            ([], false) => services.named(&args.deploy.services)?,
            (attach, _) => services.named(attach)?,
        };
        if attachment.attach.is_empty() {
            followed.retain(|name| manifest.images.get(name).is_none_or(|source| !source.is_detached));
        }
        for name in &attachment.no_attach {
            followed.remove(&services.find(name)?);
        }
        let dependencies = application.services.values().flat_map(|spec| spec.depends_on.iter());
        let migrations = dependencies.filter(|(_, how)| how.condition == DependencyCondition::CompletedSuccessfully);
        Ok(Self {
            followed,
            migrations: migrations.map(|(name, _)| name.clone()).collect(),
            code_from: attachment
                .exit_code_from
                .as_deref()
                .map(|name| services.find(name))
                .transpose()?,
        })
    }
}

/// Why attached mode ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// All followed containers have exited.
    Finished,
    /// A container has exited with this code, which stops the others.
    Aborted(i32),
    Interrupted,
}

/// Attached mode.
struct Session<'a> {
    args: &'a UpArgs,
    roles: Roles,
    deployment: Deployment,
    progress: Mode,
    signals: Interrupts,
    /// The first exit code of each service.
    codes: BTreeMap<Name, i32>,
}

impl Session<'_> {
    /// Waits for the start, and follows the logs until the project ends.
    async fn run(mut self, began: Timestamp, watching: impl Future<Output = Outcome>) -> Outcome {
        self.roles
            .followed
            .retain(|name| self.deployment.selected.contains(name));
        let deployment = &mut self.deployment;
        deployment.tracker.changed().await?;
        // This machine's clock may be ahead of the cluster's.
        let replicas = deployment.tracker.view.replicas.values().flat_map(BTreeMap::values);
        let new = replicas.filter(|replica| replica.is_active() && !has_started(replica));
        let since = new.map(|replica| replica.created_at).fold(began, Timestamp::min);
        let starting = async {
            self.args
                .readiness
                .wait_for(&mut deployment.tracker, &deployment.selected)
                .await?;
            deployment.remove_orphans(self.progress).await
        };
        let started = tokio::select! {
            outcome = starting => Some(outcome),
            _ = self.signals.next() => None,
        };
        let client = self.deployment.client.clone();
        let namespace = self.deployment.namespace.clone();
        let followed = strings(&self.roles.followed);
        let end = CancellationToken::new();
        let options = logs::Options {
            since: Some(since),
            timestamps: self.args.timestamps,
            no_color: self.args.no_color,
            no_prefix: self.args.no_log_prefix,
        };
        let logs = async {
            if followed.is_empty() {
                return Ok(());
            }
            output::emit(&format!("Attaching to {}\n", followed.join(", ")))?;
            logs::follow(&client, &namespace, followed.clone(), options, end.cancelled()).await
        };
        let supervising = async {
            let outcome = match started {
                Some(Ok(())) => self.supervise(watching).await,
                Some(Err(failure)) => Err(failure),
                None => self.finish(Ending::Interrupted).await,
            };
            self.signals.close();
            end.cancel();
            // The logs are printed to their end first.
            Ok::<Outcome, Failure>(outcome)
        };
        tokio::try_join!(logs, supervising)?.1
    }

    async fn supervise(&mut self, watching: impl Future<Output = Outcome>) -> Outcome {
        tokio::pin!(watching);
        let ending = loop {
            if let Some(ending) = self.ending() {
                break ending;
            }
            tokio::select! {
                changed = self.deployment.tracker.changed() => changed?,
                outcome = &mut watching => return outcome,
                _ = self.signals.next() => break Ending::Interrupted,
            }
        };
        self.finish(ending).await
    }

    /// Reports the exits so far, and returns whether they end the project.
    fn ending(&mut self) -> Option<Ending> {
        let attachment = &self.args.attachment;
        let roles = &self.roles;
        let tracker = &mut self.deployment.tracker;
        let aborts_on_success =
            attachment.abort_on_container_exit || (roles.code_from.is_some() && !attachment.abort_on_container_failure);
        let aborts = aborts_on_success || attachment.abort_on_container_failure;
        let mut ending = None;
        for exit in tracker.exits.drain(..) {
            let is_source = roles.code_from.as_ref() == Some(&exit.service);
            if !is_source && !roles.followed.contains(&exit.service) {
                continue;
            }
            output::note(&format!("{} exited with code {}", exit.replica, exit.code));
            let is_expected = !aborts_on_success || (roles.migrations.contains(&exit.service) && !is_source);
            if aborts && (exit.code != 0 || !is_expected) {
                ending.get_or_insert(Ending::Aborted(exit.code));
            }
            self.codes.entry(exit.service).or_insert(exit.code);
        }
        let mut awaited = roles.followed.iter().chain(&roles.code_from).peekable();
        let is_finished =
            !attachment.watch && awaited.peek().is_some() && awaited.all(|name| tracker.view.has_ended(name));
        ending.or(is_finished.then_some(Ending::Finished))
    }

    async fn finish(&mut self, ending: Ending) -> Outcome {
        let Deployment {
            client,
            namespace,
            selected,
            tracker,
            timeout,
            ..
        } = &self.deployment;
        if ending != Ending::Finished {
            output::note(match ending {
                Ending::Interrupted => "Gracefully stopping... press Ctrl+C again to force",
                Ending::Aborted(_) | Ending::Finished => "Aborting on container exit...",
            });
            let exists = |name: &&Name| {
                tracker
                    .view
                    .services
                    .get(*name)
                    .is_some_and(|seen| !seen.is_deleted && !seen.service.deleting)
            };
            let names: Names = selected.iter().filter(exists).cloned().collect();
            // Logs are printed meanwhile, so the lines cannot be redrawn.
            let progress = match self.progress {
                Mode::Auto | Mode::Tty => Mode::Plain,
                Mode::Plain | Mode::Rawjson | Mode::Quiet => self.progress,
            };
            let signals = &mut self.signals;
            let is_forced = tokio::select! {
                outcome = stop_services(client, namespace, &names, *timeout, progress) => outcome.map(|()| false)?,
                _ = signals.next() => true,
            };
            if is_forced {
                tokio::select! {
                    outcome = stop_services(client, namespace, &names, StopTimeout { seconds: Some(0) }, progress) => outcome?,
                    _ = signals.next() => {}
                }
                return Err(Failure::Exit(EXIT_INTERRUPTED));
            }
        }
        let code = match (ending, &self.roles.code_from) {
            (Ending::Interrupted, _) => EXIT_INTERRUPTED.into(),
            (_, Some(name)) => self.code_of(name).await?,
            (Ending::Aborted(code), None) => code,
            (Ending::Finished, None) => 0,
        };
        match u8::try_from(code) {
            Ok(0) => Ok(()),
            code => Err(Failure::Exit(code.unwrap_or(u8::MAX))),
        }
    }

    /// Returns the first exit code of a service, or else that with which it was stopped.
    async fn code_of(&self, name: &Name) -> Result<i32, ApiError> {
        if let Some(code) = self.codes.get(name) {
            return Ok(*code);
        }
        let replicas = self.deployment.client.replicas(&self.deployment.namespace, "").await?;
        let newest = replicas
            .iter()
            .filter(|replica| replica.service_name == *name)
            .max_by_key(|replica| replica.created_at);
        let exit = newest.and_then(|replica| *replica.observed.last_exit);
        let unknown = || ApiError::not_found(format!("service {name}"), "has no exit code: it has not run");
        exit.map(|exit| exit.code).ok_or_else(unknown)
    }
}
