//! Applies the selected services of a manifest: the part of `up` that `run` and `watch` share.

use std::collections::BTreeMap;

use clap::Args;
use clap::builder::FalseyValueParser;
use gantry_client::{Client, Query};
use gantry_model::object::{Service, ServiceStatus};
use gantry_model::spec::{self, Application};
use gantry_model::{ApiError, ErrorCode, Name};
use gantry_proto::Convert;
use gantry_proto::api::change::Action;
use gantry_proto::api::{ApplyRequest, DeleteServicesRequest, Kind, PlanRequest, ScaleServiceRequest};

use super::down;
use super::project::preview;
use super::removal::{deletion, note_new_anonymous_volumes};
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;
use crate::output::progress::Mode;
use crate::values;
use crate::workflows::deploy::ensure_images::{self, ImageArgs};
use crate::workflows::deploy::phases::Phases;
use crate::workflows::deploy::{Prepared, Uploaded, plan, prepare, request_deletion};
use crate::workflows::manifest::Manifest;
use crate::workflows::project::selection::{self, Names, Services, strings};
use crate::workflows::project::{StopTimeout, request_start};
use crate::workflows::wait::{Goal, Tracker};

// The options of `up` that decide what is applied.
#[derive(Debug, Clone, Default, Args)]
pub struct DeployArgs {
    /// Services to create and start, with their dependencies [default: all]
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
    /// Do not start the services that they depend on
    #[arg(long)]
    pub no_deps: bool,
    /// Set the number of replicas, instead of that in the Compose file
    #[arg(long, value_name = "SERVICE=NUM", value_parser = values::scale)]
    pub scale: Vec<(String, u32)>,
    /// Replace the replicas even if their configuration and image have not changed
    #[arg(long, conflicts_with = "no_recreate")]
    pub force_recreate: bool,
    /// Replace the replicas of the dependencies of the named services
    #[arg(long, conflicts_with = "no_recreate")]
    pub always_recreate_deps: bool,
    /// Do not update services that already exist
    #[arg(long)]
    pub no_recreate: bool,
    /// Replace the replicas, and give them new anonymous volumes
    #[arg(short = 'V', long, conflicts_with = "no_recreate")]
    pub renew_anon_volumes: bool,
    /// Create the services without starting them
    #[arg(long)]
    pub no_start: bool,
    /// Remove one-off commands that have exited, and services that the Compose file does not define
    #[arg(long, env = "COMPOSE_REMOVE_ORPHANS", value_parser = FalseyValueParser::new())]
    pub remove_orphans: bool,
    /// Suppress the build output
    #[arg(long)]
    pub quiet_build: bool,
    #[command(flatten)]
    pub images: ImageArgs,
    #[command(flatten)]
    pub timeout: StopTimeout,
}

/// What `up` is about to write.
pub struct Plan {
    prepared: Prepared,
    /// The named services and their dependencies.
    pub selected: Names,
    /// Those that `--no-recreate` leaves out of the application, with their new replica count.
    kept: BTreeMap<Name, Option<u32>>,
    /// Those that get new anonymous volumes if their replicas are replaced.
    renewed: Names,
    /// The restart generation of each deployed service that `depends_on.NAME.restart` may restart.
    restartable: BTreeMap<Name, u64>,
    /// The orphans to remove.
    orphans: Names,
    /// Whether the apply removes them, which lets a renamed service keep its ports.
    prune: bool,
    /// Whether they outlast the apply if they can, so that they still run if it is rolled back.
    pub defers_orphans: bool,
}

/// A project after the write of `up`.
pub struct Deployment {
    pub client: Client,
    pub namespace: String,
    pub selected: Names,
    /// The resource version of the write.
    pub version: u64,
    /// The release that the write has stored, or 0 if it has not changed the project.
    pub release: u32,
    pub tracker: Tracker,
    pub timeout: StopTimeout,
    pub phases: Phases,
    orphans: Names,
}

/// Does what `up --detach` does.
pub async fn up(global: &Global, manifest: Manifest, args: &DeployArgs) -> Outcome {
    let plan = Plan::new(global, manifest, args).await?;
    let mut deployment = plan.apply(global, args, Mode::Auto).await?;
    deployment.tracker.wait(&deployment.selected, Goal::Started).await?;
    deployment.remove_orphans(Mode::Auto).await
}

impl Plan {
    /// Narrows a manifest to the selected services, and applies the options to them.
    pub async fn new(global: &Global, mut manifest: Manifest, args: &DeployArgs) -> Result<Self, Failure> {
        let services = Services::declared(&manifest.application);
        let named = services.named(&args.services)?;
        let selected: Names = match args.no_deps {
            true => named.clone(),
            false => services.with_dependencies(&named).into_iter().collect(),
        };
        let scales = args
            .scale
            .iter()
            .map(|(name, count)| Ok((services.find(name)?, *count)));
        let scales = scales.collect::<Result<BTreeMap<Name, u32>, ApiError>>()?;
        set_scales(&mut manifest.application, &scales)?;
        let defined = selection::defined(&manifest);
        // Where a directory is stored depends on the mounts of all services, so the manifest is narrowed afterwards.
        let mut prepared = prepare(global, manifest, args.images).await?;
        let application = &mut prepared.application;
        let query = Query::namespace(application.namespace.as_str());
        let listed: Vec<(Service, Option<ServiceStatus>)> = prepared.client.list(&query).await?;
        let is_up = |(service, status): &&(Service, Option<ServiceStatus>)| {
            service.suspension.is_none() && status.as_ref().is_some_and(ServiceStatus::is_converged)
        };
        let up: Names = listed
            .iter()
            .filter(is_up)
            .map(|(service, _)| service.name.clone())
            .collect();
        let stored: Vec<Service> = listed.into_iter().map(|(service, _)| service).collect();
        let mut deployed = selection::declared(&stored);
        deployed.retain(|service| !service.deleting && !service.spec.behavior.outside_project());

        let mut kept = BTreeMap::new();
        for service in deployed.iter().filter(|service| selected.contains(&service.name)) {
            let name = &service.name;
            let stored = &service.spec;
            let is_forced = match named.contains(name) {
                true => args.force_recreate || args.renew_anon_volumes,
                false => args.always_recreate_deps,
            };
            if args.no_recreate {
                let count = scales.get(name).copied();
                kept.insert(name.clone(), count.or_else(|| changed_count(application, service)));
            } else if is_forced && let Some(spec) = application.services.get_mut(name) {
                spec.restart_generation = stored.restart_generation + 1;
            }
        }
        let applied: Names = selected
            .iter()
            .filter(|name| !kept.contains_key(*name))
            .cloned()
            .collect();
        selection::narrow(application, &applied);
        // With --no-deps, a service does not wait for the others.
        for spec in application.services.values_mut().filter(|_| args.no_deps) {
            // The control plane finds the users of a service's volumes and namespaces among its dependents.
            let joined: Names = spec.joined_services().cloned().collect();
            spec.depends_on
                .retain(|name, _| selected.contains(name) || up.contains(name) || joined.contains(name));
        }
        ensure_images::retain_needed(&mut prepared.steps, application);

        let mut orphans = down::orphans(&defined, &stored);
        if !args.remove_orphans {
            down::warn_about_orphans(&std::mem::take(&mut orphans));
        }
        let is_renewed = |service: &&Service| {
            args.renew_anon_volumes && applied.contains(&service.name) && service.has_anonymous_volumes()
        };
        let is_restartable = |service: &&Service| {
            let spec = application
                .services
                .get(&service.name)
                .filter(|spec| !spec.mode.is_job());
            spec.is_some_and(|spec| spec.depends_on.values().any(|dependency| dependency.restart))
        };
        let restartable = deployed.iter().filter(is_restartable);
        let restartable = restartable
            .map(|service| (service.name.clone(), service.spec.restart_generation))
            .collect();
        Ok(Self {
            restartable,
            renewed: deployed
                .iter()
                .filter(is_renewed)
                .map(|service| service.name.clone())
                .collect(),
            prune: !orphans.is_empty(),
            defers_orphans: false,
            prepared,
            selected,
            kept,
            orphans,
        })
    }

    /// Applies the job that `derive` makes of a selected service instead of that service, which stays as it is.
    pub fn substitute(
        &mut self,
        service: &Name,
        job: &Name,
        derive: impl FnOnce(&spec::ServiceSpec) -> Result<spec::ServiceSpec, ApiError>,
    ) -> Result<(), ApiError> {
        let application = &mut self.prepared.application;
        if let Some(spec) = application.services.remove(service) {
            application.services.insert(job.clone(), derive(&spec)?);
        }
        application.keep_replicas.remove(service);
        application.unselected.insert(service.clone());
        ensure_images::retain_needed(&mut self.prepared.steps, application);
        self.selected.remove(service);
        // A one-off command needs no permission to delete configs and secrets.
        self.prune = false;
        Ok(())
    }

    /// Prints the changes without making them.
    pub async fn preview(self, global: &Global) -> Outcome {
        let namespace = self.prepared.application.namespace.to_string();
        plan::preview(
            global,
            self.prepared,
            PlanRequest {
                prune: self.prune,
                ..PlanRequest::default()
            },
        )
        .await?;
        for name in &self.renewed {
            output::emit(&format!(
                "would give new replicas of {namespace}/{name} empty anonymous volumes\n"
            ))?;
        }
        match self.prune {
            true => Ok(()),
            false => preview("remove", &namespace, &strings(&self.orphans)),
        }
    }

    /// Builds the images and writes the services.
    pub async fn apply(mut self, global: &Global, args: &DeployArgs, progress: Mode) -> Result<Deployment, Failure> {
        let build_progress = if args.quiet_build { Mode::Quiet } else { progress };
        self.prepared.prune = self.prune;
        let Uploaded {
            client,
            mut application,
            mut phases,
        } = self.prepared.upload(global, build_progress).await?;
        restart_dependants(&client, &mut application, self.restartable, self.prune).await?;
        let namespace = application.namespace.to_string();
        for (name, count) in self.kept.iter().filter_map(|(name, count)| Some((name, (*count)?))) {
            let request = ScaleServiceRequest {
                namespace: namespace.clone(),
                service: name.to_string(),
                replicas: count,
                until_apply: true,
            };
            client.cluster().scale_service(&request).await?;
        }
        if !self.kept.is_empty() && !args.no_start {
            request_start(&client, &namespace, strings(self.kept.keys())).await?;
        }
        let mut request = ApplyRequest {
            application: Some(application.to_proto()),
            prune: self.prune,
            no_start: args.no_start,
            stop_timeout_seconds: args.timeout.seconds,
            ..ApplyRequest::default()
        };
        if self.prune && self.defers_orphans {
            request.deferred_orphans = deferrable(&client, &request, &self.orphans).await?;
        }
        if !self.renewed.is_empty() {
            remove_replaced(&client, &namespace, &request, self.renewed, progress).await?;
        }
        let reply = client.apply_request(request).await?;
        phases.end("apply");
        for change in &reply.changes {
            for warning in &change.warnings {
                output::warn(&format!("{namespace}/{}: {warning}", change.name));
            }
        }
        let mut tracker = Tracker::new(&client, &namespace, reply.revision, progress);
        tracker.offers_rollback = reply.release > 1;
        let is_changed = |name: &Name| {
            let mut changes = reply
                .changes
                .iter()
                .filter(|change| change.kind() == Kind::Service && change.name == name.as_str());
            changes.any(|change| matches!(change.action(), Action::Create | Action::Update))
        };
        tracker.unchanged = self.selected.iter().filter(|name| !is_changed(name)).cloned().collect();
        Ok(Deployment {
            client,
            namespace,
            selected: self.selected,
            version: reply.revision,
            release: reply.release,
            tracker,
            timeout: args.timeout,
            phases,
            orphans: self.orphans,
        })
    }
}

impl Deployment {
    /// Ends a successful `up`: removes the orphans, and reports how long each phase has taken.
    pub async fn finish(&mut self, progress: Mode) -> Outcome {
        self.remove_orphans(progress).await?;
        self.phases.end("cleanup");
        self.phases.report(progress);
        Ok(())
    }

    /// Removes the orphans, unless the apply has, and waits until they are gone.
    pub async fn remove_orphans(&self, progress: Mode) -> Outcome {
        if self.orphans.is_empty() {
            return Ok(());
        }
        let request = deletion(&self.namespace, &self.orphans, self.timeout);
        let reply = request_deletion(&self.client, &request).await?;
        let mut tracker = Tracker::new(&self.client, &self.namespace, reply.revision, progress);
        tracker.wait(&self.orphans, Goal::Removed).await
    }
}

/// Returns the orphans beside which `request` can be applied. A renamed service needs the ports and routes of its orphan.
async fn deferrable(client: &Client, request: &ApplyRequest, orphans: &Names) -> Result<Vec<String>, ApiError> {
    let is_admitted = async |deferred_orphans: Vec<String>| {
        let dry_run = ApplyRequest {
            deferred_orphans,
            dry_run: true,
            ..request.clone()
        };
        match client.apply_request(dry_run).await {
            Err(error) if error.code == ErrorCode::Unavailable => Err(error),
            reply => Ok(reply.is_ok()),
        }
    };
    let all = strings(orphans);
    if is_admitted(all.clone()).await? {
        return Ok(all);
    }
    let mut deferred = Vec::new();
    for orphan in all {
        deferred.push(orphan);
        if !is_admitted(deferred.clone()).await? {
            deferred.pop();
        }
    }
    Ok(deferred)
}

/// Has the apply also replace the replicas of those of `restartable` that depend, with `restart: true`, on a service that it replaces.
async fn restart_dependants(
    client: &Client,
    application: &mut Application,
    restartable: BTreeMap<Name, u64>,
    prune: bool,
) -> Outcome {
    if restartable.is_empty() {
        return Ok(());
    }
    let dry_run = ApplyRequest {
        application: Some(application.to_proto()),
        prune,
        dry_run: true,
        ..ApplyRequest::default()
    };
    let changes = client.apply_request(dry_run).await?.changes;
    let is_replaced = |name: &&Name| {
        let mut own = changes.iter().filter(|change| change.name == name.as_str());
        own.any(|change| change.rollout && change.action() == Action::Update)
    };
    let replaced: Names = application.services.keys().filter(is_replaced).cloned().collect();
    let affected = Services::declared(application).with_dependants(replaced.clone(), |dependency| dependency.restart);
    for (name, generation) in restartable {
        if affected.contains(&name)
            && !replaced.contains(&name)
            && let Some(spec) = application.services.get_mut(&name)
        {
            spec.restart_generation = generation + 1;
        }
    }
    Ok(())
}

/// Removes those of `names` whose replicas `request` would replace. Anonymous volumes belong to the ID of a service, so the request then
/// creates them with new ones. Nothing is removed if the request is invalid.
async fn remove_replaced(
    client: &Client,
    namespace: &str,
    request: &ApplyRequest,
    mut names: Names,
    progress: Mode,
) -> Outcome {
    let dry_run = ApplyRequest {
        dry_run: true,
        ..request.clone()
    };
    let changes = client.apply_request(dry_run).await?.changes;
    names.retain(|name| {
        changes
            .iter()
            .any(|change| change.rollout && change.name == name.as_str())
    });
    if names.is_empty() {
        return Ok(());
    }
    names.iter().for_each(note_new_anonymous_volumes);
    let deletion = DeleteServicesRequest {
        namespace: namespace.to_string(),
        services: strings(&names),
        stop_timeout_seconds: request.stop_timeout_seconds,
        ..DeleteServicesRequest::default()
    };
    let reply = request_deletion(client, &deletion).await?;
    let mut tracker = Tracker::new(client, namespace, reply.revision, progress);
    tracker.wait(&names, Goal::Removed).await
}

/// Returns the replica count that an apply would give to a service, if that is another one.
fn changed_count(application: &Application, service: &Service) -> Option<u32> {
    let count = |spec: &spec::ServiceSpec| {
        let is_fixed = matches!(spec.mode, spec::Mode::Replicated { .. }) && spec.autoscale.is_none();
        spec.mode.slots().filter(|_| is_fixed)
    };
    let wanted = count(application.services.get(&service.name)?)?;
    let current = count(&service.spec)?;
    let is_kept = service.is_scaled() && application.keep_replicas.contains(&service.name);
    (wanted != current && !is_kept).then_some(wanted)
}

fn set_scales(application: &mut Application, scales: &BTreeMap<Name, u32>) -> Result<(), ApiError> {
    for (name, spec) in &mut application.services {
        let Some(&replicas) = scales.get(name) else { continue };
        if !matches!(spec.mode, spec::Mode::Replicated { .. }) || spec.autoscale.is_some() {
            let reason = "cannot be scaled: it is global, a job or autoscaled";
            let error = ApiError::invalid(format!("service {name}"), reason);
            return Err(error.hint("remove --scale, and change the Compose file instead"));
        }
        spec.mode = spec::Mode::Replicated { replicas };
        application.keep_replicas.remove(name);
    }
    Ok(())
}
