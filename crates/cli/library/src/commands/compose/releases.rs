//! `gantry compose history` and `rollback`, and the rollback of a failed `up`. The server decides what is restored.

use std::collections::BTreeSet;

use clap::Args;
use gantry_client::{Client, Query};
use gantry_env::{Env, System};
use gantry_model::object::{ConditionReason, Replica, Service, ServiceStatus, Suspension};
use gantry_model::phase::Phase;
use gantry_model::spec::DependencyCondition;
use gantry_model::{ApiError, ErrorCode, Name, Timestamp};
use gantry_proto::api::change::Action;
use gantry_proto::api::{
    Change, Kind, ListReleasesReply, ListReleasesRequest, Release, ReleaseImage, RollbackProjectReply,
    RollbackProjectRequest,
};
use gantry_rpc::Idempotency;
use serde_json::{Value, json};

use super::deploy::Deployment;
use super::lifecycle::ReadinessArgs;
use super::options::ProjectOptions;
use super::project::Project;
use crate::args::Global;
use crate::failure::{self, Failure, Outcome};
use crate::output::progress::Mode;
use crate::output::{self, Table, age, columns};
use crate::workflows::changes::{changes_json, changes_text, kind_name, sign};
use crate::workflows::images::short_digest;
use crate::workflows::project::selection::{Names, strings};
use crate::workflows::wait::{self, Goal, Tracker, WaitArgs};

/// Maximum width of the lists in a row of the history, in characters.
const CELL_LENGTH_MAX: usize = 60;

// Arguments of `gantry compose history`.
#[derive(Debug, Args)]
pub struct HistoryArgs {
    /// Release to show with all its images and differences [default: list all]
    #[arg(value_name = "RELEASE")]
    release: Option<u32>,
}

// Arguments of `gantry compose rollback`.
#[derive(Debug, Args)]
pub struct RollbackArgs {
    /// Release to restore [default: the previous one that has not failed]
    #[arg(value_name = "RELEASE", value_parser = clap::value_parser!(u32).range(1..))]
    release: Option<u32>,
    /// Also restore jobs and migrations, which runs them again
    #[arg(long)]
    rerun_jobs: bool,
    /// Also restore the earlier values of secrets
    #[arg(long)]
    secrets: bool,
    #[command(flatten)]
    readiness: ReadinessArgs,
}

async fn list(client: &Client, namespace: &str) -> Result<ListReleasesReply, ApiError> {
    let namespace = namespace.to_string();
    client.cluster().list_releases(&ListReleasesRequest { namespace }).await
}

/// Lists the releases of a project, or shows one.
pub async fn history(global: &Global, options: &ProjectOptions, args: &HistoryArgs) -> Outcome {
    let project = Project::select(global, &options.files)?;
    let namespace = &project.namespace;
    let releases = list(&Client::open(&project.global).await?, namespace).await?.releases;
    let current = releases.last().map_or(0, |release| release.number);
    let Some(number) = args.release else {
        let table = table(&releases, current, System.now());
        return global.print_list(&table, &format!("project {namespace} has no releases"));
    };
    let Some(release) = releases.iter().find(|release| release.number == number) else {
        let error = ApiError::not_found(format!("project {namespace}"), format!("has no release {number}"));
        let hint = format!("list its releases with `gantry compose -p {namespace} history`");
        return Err(error.hint(hint).into());
    };
    let human = || describe(namespace, release, current);
    global.print(&number.to_string(), &to_json(release, current), human)
}

fn table(releases: &[Release], current: u32, now: Timestamp) -> Table {
    let mut table = Table::new(&["RELEASE", "CREATED", "AUTHOR", "STATUS", "IMAGES", "CHANGES"]);
    let mut earlier: &[ReleaseImage] = &[];
    for release in releases {
        // New images come first, so that they are not cut off.
        let (old, new): (Vec<_>, Vec<_>) = release.images.iter().partition(|image| earlier.contains(image));
        let mut seen = BTreeSet::new();
        let names = new.into_iter().chain(old).map(|image| label(image, releases));
        let images: Vec<String> = names.filter(|name| seen.insert(name.clone())).collect();
        let mut changes: Vec<String> = release.changes.iter().map(summarize).collect();
        if release.restores > 0 {
            changes.insert(0, format!("rollback to {}", release.restores));
        }
        let cells = [
            release.number.to_string(),
            age::ago(now, Timestamp(release.created_at_ms)),
            release.author.clone(),
            status(release, current).to_string(),
            output::truncate(&images.join(", "), CELL_LENGTH_MAX),
            output::truncate(&changes.join(", "), CELL_LENGTH_MAX),
        ];
        table.push(release.number.to_string(), cells, to_json(release, current));
        earlier = &release.images;
    }
    table
}

/// Returns the name of an image, with its ID if the name has meant another image in some release.
fn label(image: &ReleaseImage, releases: &[Release]) -> String {
    let mut all = releases.iter().flat_map(|release| &release.images);
    let was_rebuilt = all.any(|other| other.image == image.image && other.digest != image.digest);
    match short_digest(&image.digest).strip_prefix("sha256:") {
        Some(id) if was_rebuilt => format!("{} ({id})", image.image),
        Some(_) | None => image.image.clone(),
    }
}

fn status(release: &Release, current: u32) -> &'static str {
    match (release.number == current, release.failed_services.is_empty()) {
        (true, true) => "current",
        (true, false) => "current, failed",
        (false, true) => "superseded",
        (false, false) => "failed",
    }
}

/// `~web` or `+config nginx`.
fn summarize(change: &Change) -> String {
    let sign = sign(change.action());
    match change.kind() == Kind::Service {
        true => format!("{sign}{}", change.name),
        false => format!("{sign}{} {}", kind_name(change), change.name),
    }
}

fn describe(namespace: &str, release: &Release, current: u32) -> String {
    let mut fields = vec![
        ("Release:", release.number.to_string()),
        ("Created:", age::precise(Timestamp(release.created_at_ms))),
        ("Author:", release.author.clone()),
        ("Status:", status(release, current).to_string()),
    ];
    if release.restores > 0 {
        fields.push(("Restores:", format!("release {}", release.restores)));
    }
    if !release.failed_services.is_empty() {
        fields.push(("Failed:", release.failed_services.join(", ")));
    }
    let fields = columns(fields.into_iter().map(|(label, value)| vec![label.to_string(), value]));
    let mut images = Table::new(&["SERVICE", "IMAGE", "DIGEST"]);
    for ReleaseImage { service, image, digest } in &release.images {
        let digest = if digest.is_empty() {
            "not pulled"
        } else {
            short_digest(digest)
        };
        images.push(service, [service.as_str(), image.as_str(), digest], Value::Null);
    }
    let changes = changes_text(namespace, &release.changes, "no differences from an earlier release\n");
    format!("{fields}\n{}\n{changes}", images.render(false))
}

fn to_json(release: &Release, current: u32) -> Value {
    let image =
        |image: &ReleaseImage| json!({ "service": image.service, "image": image.image, "digest": image.digest });
    json!({
        "number": release.number, "author": release.author, "created_at": release.created_at_ms,
        "current": release.number == current, "restores": (release.restores > 0).then_some(release.restores),
        "failed_services": release.failed_services, "images": release.images.iter().map(image).collect::<Value>(),
        "changes": changes_json(&release.changes),
    })
}

/// Restores an earlier release of a project.
pub async fn rollback(global: &Global, options: &ProjectOptions, args: &RollbackArgs) -> Outcome {
    let project = Project::select(global, &options.files)?;
    let namespace = &project.namespace;
    let client = Client::open(&project.global).await?;
    // With both numbers, a request can be repeated after a failover.
    let history = list(&client, namespace).await?;
    let request = RollbackProjectRequest {
        namespace: namespace.clone(),
        release: args.release.unwrap_or(history.previous),
        expected_current: history.releases.last().map_or(0, |release| release.number),
        rerun_jobs: args.rerun_jobs,
        restore_secrets: args.secrets,
        dry_run: options.dry_run,
    };
    let mut reply = send(&client, &request, options.progress()).await?;
    let json = json!({
        "namespace": namespace, "release": reply.release, "restored": reply.restored, "changes": changes_json(&reply.changes),
    });
    reply
        .changes
        .retain(|change| change.action() != Action::Unchanged || !change.warnings.is_empty());
    global.print(namespace, &json, || changes_text(namespace, &reply.changes, ""))?;
    if options.dry_run {
        output::note(&format!("would roll {namespace} back to release {}", reply.restored));
        return Ok(());
    }
    finish(&client, namespace, &reply, args.readiness, options.progress()).await
}

/// Waits until the services of `up` are healthy and have passed their monitor periods. If one fails, undoes the apply.
///
/// # Errors
/// Fails if a service fails, also if the rollback then succeeds.
pub async fn wait_or_roll_back(deployment: &mut Deployment, readiness: ReadinessArgs, progress: Mode) -> Outcome {
    let readiness = ReadinessArgs {
        wait: true,
        ..readiness
    };
    deployment.tracker.offers_rollback = false;
    let selected = &judged(deployment).await?;
    let mut outcome = readiness.wait_for(&mut deployment.tracker, selected).await;
    deployment.phases.end("rollout");
    let client = &deployment.client;
    let namespace = &deployment.namespace;
    if outcome.is_ok() {
        let mut quietly = WaitArgs::unless_detached(false).quiet(true);
        quietly.timeout = readiness.timeout().unwrap_or(quietly.timeout);
        outcome = wait::for_apply(client, &quietly, namespace, &strings(selected), deployment.version).await;
        deployment.phases.end("monitor");
    }
    if outcome.is_ok() && deployment.release > 0 {
        outcome = require_running(client, namespace, selected).await;
    }
    // Any other error, such as a lost connection, is no evidence against the release.
    if !matches!(outcome, Err(Failure::Exit(1))) {
        return outcome;
    }
    let mut stored = client.services(namespace).await?;
    stored.retain(|service| selected.contains(&service.name));
    let is_ended = |service: &Service| {
        let is_removed = service.deleting && service.job.ended.is_none();
        is_removed || service.suspension == Some(Suspension::Stopped)
    };
    if stored.is_empty() || stored.iter().any(is_ended) {
        output::note("not rolling back: another command has stopped or removed services");
        return outcome;
    }
    let history = list(client, namespace).await?;
    let failed = history
        .releases
        .last()
        .filter(|current| !current.failed_services.is_empty());
    let applied = Some(deployment.release).filter(|number| *number > 0);
    let Some(current) = applied.or(failed.map(|release| release.number)) else {
        output::note("not rolling back: this command has changed nothing");
        return outcome;
    };
    if history.previous == 0 {
        output::note(&format!("not rolling back: project {namespace} has no earlier release"));
        return outcome;
    }
    output::note(&format!(
        "release {current} has failed; rolling back to release {}",
        history.previous
    ));
    let request = RollbackProjectRequest {
        namespace: namespace.clone(),
        release: history.previous,
        expected_current: current,
        // A new value may be the cause, and the replicas that still serve have the earlier one.
        restore_secrets: true,
        ..RollbackProjectRequest::default()
    };
    let reply = send(client, &request, progress).await?;
    for change in &reply.changes {
        for warning in &change.warnings {
            output::warn(&format!("{} {namespace}/{}: {warning}", kind_name(change), change.name));
        }
    }
    finish(client, namespace, &reply, readiness, progress).await?;
    outcome
}

/// Returns the services that decide on a release. One that it has not changed, and that lacks memory already, only gets a warning.
async fn judged(deployment: &Deployment) -> Result<Names, ApiError> {
    let mut selected = deployment.selected.clone();
    if deployment.release == 0 || selected.is_subset(&deployment.tracker.unchanged) {
        return Ok(selected);
    }
    let query = Query::namespace(deployment.namespace.as_str());
    let listed = deployment
        .client
        .list::<(Service, Option<ServiceStatus>)>(&query)
        .await?;
    for (service, status) in listed {
        if let Some(defect) = status.as_ref().and_then(ServiceStatus::defect)
            && defect.reason == ConditionReason::OutOfMemory
            && deployment.tracker.unchanged.contains(&service.name)
            && selected.remove(&service.name)
        {
            output::warn(&format!("{}: {}", service.object(), defect.message));
        }
    }
    Ok(selected)
}

/// Fails if a service that ran until it was replaced has now exited successfully, and no other waits for that.
async fn require_running(client: &Client, namespace: &str, selected: &Names) -> Outcome {
    let services = client.services(namespace).await?;
    let replicas = client.replicas(namespace, "").await?;
    let mut outcome = Ok(());
    for service in services
        .iter()
        .filter(|service| selected.contains(&service.name) && !service.spec.mode.is_job())
    {
        let mut dependencies = services
            .iter()
            .filter_map(|other| other.spec.depends_on.get(&service.name));
        let is_awaited = dependencies.any(|how| how.condition == DependencyCondition::CompletedSuccessfully);
        let own = replicas.iter().filter(|replica| replica.service == service.id);
        let (current, earlier): (Vec<_>, Vec<_>) = own.partition(|replica| replica.revision == service.revision);
        let predecessor = earlier.into_iter().max_by_key(|replica| replica.created_at);
        let was_running = predecessor.is_some_and(|replica| replica.observed.phase == Phase::Stopped);
        let has_exited =
            !current.is_empty() && current.iter().all(|replica| replica.observed.phase == Phase::Completed);
        let exited = match has_exited && !is_awaited {
            true => Some(&service.name),
            false => predecessor.and_then(|predecessor| exited_guest(service, &current, predecessor)),
        };
        if let Some(name) = exited.filter(|_| was_running) {
            let error = ApiError::conflict(
                format!("service {namespace}/{name}"),
                "has exited with code 0, and its previous version kept running",
            );
            failure::print(&error.hint(format!("see `gantry compose -p {namespace} logs {name}`")));
            outcome = Err(Failure::REPORTED);
        }
    }
    outcome
}

/// Returns a service in the network of `service` that has exited in all `current` replicas, and ran in `predecessor` until the rollout.
fn exited_guest<'a>(service: &Service, current: &[&Replica], predecessor: &'a Replica) -> Option<&'a Name> {
    let began_at = service.rollout.as_deref()?.started_at;
    let has_exited = |replica: &Replica, name: &Name| {
        let mut containers = replica.observed.containers.iter();
        containers
            .any(|guest| guest.name == *name && guest.is_stopped && guest.last_exit.is_some_and(|exit| exit.code == 0))
    };
    let earlier = predecessor.observed.containers.iter();
    let mut names = earlier
        .filter(|guest| guest.last_exit.is_some_and(|exit| exit.at >= began_at))
        .map(|guest| &guest.name);
    names.find(|name| !current.is_empty() && current.iter().all(|replica| has_exited(replica, name)))
}

/// Requests a rollback. A service cannot be created again while it is being deleted, so that is waited for.
async fn send(
    client: &Client,
    request: &RollbackProjectRequest,
    progress: Mode,
) -> Result<RollbackProjectReply, Failure> {
    let calls = client.cluster().with(Idempotency::Idempotent);
    match calls.rollback_project(request).await {
        Err(error) if error.code == ErrorCode::Unavailable => {
            let stored = client.services(&request.namespace).await?.into_iter();
            let leaving: Names = stored
                .filter(|service| service.deleting)
                .map(|service| service.name)
                .collect();
            let mut tracker = Tracker::new(client, &request.namespace, 0, progress);
            tracker.wait(&leaving, Goal::Removed).await?;
            Ok(calls.rollback_project(request).await?)
        }
        reply => Ok(reply?),
    }
}

/// Waits for the services that a rollback has changed, and reports its result.
async fn finish(
    client: &Client,
    namespace: &str,
    reply: &RollbackProjectReply,
    readiness: ReadinessArgs,
    progress: Mode,
) -> Outcome {
    let restored = reply.restored;
    if reply.release == 0 {
        output::note(&format!(
            "nothing to roll back: the services of {namespace} are as in release {restored}"
        ));
        return Ok(());
    }
    let mut removed = Names::new();
    let mut changed = Names::new();
    for service in client.services(namespace).await? {
        let is_changed = |change: &Change| {
            change.kind() == Kind::Service
                && change.name == service.name.as_str()
                && change.action() != Action::Unchanged
        };
        if !reply.changes.iter().any(is_changed) {
            continue;
        }
        if service.deleting {
            removed.insert(service.name);
        } else if service.suspension == Some(Suspension::Stopped) {
            output::note(&format!("{} stays stopped", service.object()));
        } else {
            changed.insert(service.name);
        }
    }
    let mut tracker = Tracker::new(client, namespace, reply.revision, progress);
    readiness.wait_for(&mut tracker, &changed).await?;
    tracker.wait(&removed, Goal::Removed).await?;
    output::note(&format!(
        "rolled {namespace} back to release {restored}, as release {}",
        reply.release
    ));
    Ok(())
}
