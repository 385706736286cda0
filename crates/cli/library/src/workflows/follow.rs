//! `--wait`: watches the status of services until they converge, with live progress.
//!
//! Out of scope: deciding whether a service has converged or failed, which the leader does.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use gantry_client::{Client, Query, Update};
use gantry_model::object::{ConditionKind, ConditionReason, JobOutcome, Rollout, Service, ServiceStatus};
use gantry_model::{ApiError, DurationMs, ErrorCode, Name, ServiceId};
use gantry_proto::api::ExplainRequest;

use super::report::{Failed, Incident};
use crate::failure::{self, Failure, Outcome};
use crate::output::progress::StatusLines;

/// Delay before the watch is retried while no server is available.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long a port conflict on some nodes is watched. The other nodes may be about to report it too.
pub const CONFLICT_SETTLE_TIME: DurationMs = DurationMs(1000);

// Arguments of commands that can wait.
#[derive(Debug, Clone, Args)]
pub struct WaitArgs {
    /// Wait for the services to reach their desired state, showing progress
    #[arg(long)]
    pub wait: bool,
    /// Maximum time to wait
    #[arg(long, value_name = "DURATION", default_value = "10m", requires = "wait")]
    pub timeout: DurationMs,
    /// Whether to hide the progress.
    #[arg(skip)]
    quiet: bool,
    /// Whether the report of a failure suggests to return to the previous release.
    #[arg(skip)]
    offers_rollback: bool,
}

impl WaitArgs {
    /// Returns the arguments for Docker's `--detach`.
    pub const fn unless_detached(detach: bool) -> Self {
        Self {
            wait: !detach,
            timeout: DurationMs::secs(600),
            quiet: false,
            offers_rollback: false,
        }
    }

    /// Sets whether to hide the progress. Failures are still printed.
    pub const fn quiet(self, quiet: bool) -> Self {
        Self { quiet, ..self }
    }

    /// Returns a copy for the apply that has stored a release, or 0.
    pub const fn of_release(&self, release: u32) -> Self {
        Self {
            offers_rollback: release > 1,
            ..*self
        }
    }

    /// Returns a copy with `wait` set.
    pub fn forced(&self) -> Self {
        Self {
            wait: true,
            ..self.clone()
        }
    }
}

/// The condition to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// The services are in their desired state.
    Converged,
    /// The services are deleted.
    Deleted,
}

/// Waits, if the arguments request it, until the services converge after the apply that returned `version`.
///
/// # Errors
/// Fails if a service fails or the timeout expires. The details have already been printed.
pub async fn wait_for_apply(
    client: &Client,
    args: &WaitArgs,
    namespace: &str,
    names: &[String],
    version: u64,
) -> Outcome {
    let mut follower = Follower::new(Goal::Converged, namespace, names);
    follower.version = version;
    follow(client, args, follower).await
}

/// Like [`wait_for_apply`], until a service converges at the revision that a write has returned.
///
/// # Errors
/// As [`wait_for_apply`].
pub async fn wait_for_write(client: &Client, args: &WaitArgs, written: &Service) -> Outcome {
    follow(client, args, Follower::after_write(written)).await
}

/// Like [`wait_for_apply`], until the services are deleted. Empty `names` means all services of the namespace.
///
/// # Errors
/// Fails if the timeout expires.
pub async fn wait_for_deletion(client: &Client, args: &WaitArgs, namespace: &str, names: &[String]) -> Outcome {
    follow(client, args, Follower::new(Goal::Deleted, namespace, names)).await
}

async fn follow(client: &Client, args: &WaitArgs, mut follower: Follower) -> Outcome {
    if !args.wait {
        return Ok(());
    }
    follower.progress.is_quiet = args.quiet;
    match tokio::time::timeout(args.timeout.to_std(), follower.run(client)).await {
        Ok(Ok(failed)) if failed.is_empty() => Ok(()),
        Ok(Ok(failed)) => Err(follower.incident(args, failed).report(client).await),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => follower.report_timeout(client, args).await,
    }
}

struct Follower {
    goal: Goal,
    namespace: String,
    names: Vec<String>,
    /// The version at which the watch starts; 0 for the current one. A rollback or a deletion may precede the watch.
    version: u64,
    /// The followed services.
    services: BTreeMap<Name, Followed>,
    /// The newest revision seen of each service. A rollback to another one is a failure.
    expected: BTreeMap<ServiceId, u32>,
    /// The last error of the watch, unless an update has arrived since.
    watch_error: Option<ApiError>,
    progress: StatusLines,
}

struct Followed {
    service: Service,
    /// Absent until the leader has seen the latest write of the service.
    status: Option<ServiceStatus>,
    /// Whether `service` is the last known state of a service that no longer exists.
    is_deleted: bool,
}

impl Followed {
    /// Returns the outcome of the current revision of a job, once it has finished.
    fn job_outcome(&self) -> Option<&JobOutcome> {
        let job = &self.service.job;
        job.ended.as_deref().filter(|_| job.revision == self.service.revision)
    }

    fn is_converged(&self) -> bool {
        if self.is_deleted {
            return self.job_outcome().is_some_and(|end| end.failure.is_none());
        }
        self.status.as_ref().is_some_and(ServiceStatus::is_converged)
            && !self.is_degraded(ConditionReason::AwaitingPort)
    }

    fn is_degraded(&self, reason: ConditionReason) -> bool {
        let degraded = self
            .status
            .as_ref()
            .and_then(|status| status.condition(ConditionKind::Degraded));
        degraded.is_some_and(|degraded| degraded.reason == reason)
    }

    fn summary(&self) -> &str {
        self.status
            .as_ref()
            .map_or("no status yet", |status| status.summary.as_str())
    }
}

impl Follower {
    fn new(goal: Goal, namespace: &str, names: &[String]) -> Self {
        Self {
            goal,
            namespace: namespace.to_string(),
            names: names.to_vec(),
            version: 0,
            services: BTreeMap::new(),
            expected: BTreeMap::new(),
            watch_error: None,
            progress: StatusLines::live(),
        }
    }

    /// A rollback may begin before the watch does, so only the reply to the write has the expected revision.
    fn after_write(written: &Service) -> Self {
        let mut follower = Self::new(Goal::Converged, written.namespace.as_str(), &[written.name.to_string()]);
        follower.expected.insert(written.id, written.revision);
        follower
    }

    /// Returns the services that have failed; none if all have reached the goal.
    async fn run(&mut self, client: &Client) -> Result<BTreeMap<Name, Failed>, ApiError> {
        let query = Query::namespace(&self.namespace);
        let mut watch = client
            .watch::<(Service, Option<ServiceStatus>)>(&query)
            .starting_at(self.version);
        let mut is_synced = false;
        let mut is_settling = false;
        loop {
            let next = match is_settling {
                true => tokio::time::timeout(CONFLICT_SETTLE_TIME.to_std(), watch.next()).await,
                false => Ok(watch.next().await),
            };
            let Ok(next) = next else {
                return Ok(BTreeMap::new());
            };
            match next {
                // Servers may be unavailable for as long as `--timeout` allows.
                Err(error) if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) => {
                    self.watch_error = Some(error);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                update => is_synced = self.apply(update?),
            }
            let has_conflict = |followed: &Followed| followed.is_degraded(ConditionReason::PortPartlyPublished);
            match is_synced.then(|| self.evaluate()).flatten() {
                Some(failed) if failed.is_empty() && !is_settling && self.services.values().any(has_conflict) => {
                    is_settling = true;
                }
                Some(failed) => return Ok(failed),
                None if is_synced => is_settling = false,
                None => {}
            }
        }
    }

    /// Returns whether the services now form a consistent state.
    fn apply(&mut self, update: Update<(Service, Option<ServiceStatus>)>) -> bool {
        self.watch_error = None;
        match update {
            Update::Synced => return true,
            // The services that still exist follow.
            Update::Reset => self
                .services
                .values_mut()
                .for_each(|followed| followed.is_deleted = true),
            Update::Deleted((service, _)) if self.is_followed(&service) => {
                let followed = Followed {
                    service,
                    status: None,
                    is_deleted: true,
                };
                self.services.insert(followed.service.name.clone(), followed);
            }
            Update::Applied((service, status)) if self.is_followed(&service) => {
                let expected = self.expected.entry(service.id).or_default();
                *expected = service.revision.max(*expected);
                let status = status.filter(|status| status.observed_generation == service.generation());
                let followed = Followed {
                    service,
                    status,
                    is_deleted: false,
                };
                self.services.insert(followed.service.name.clone(), followed);
            }
            Update::Applied(_) | Update::Deleted(_) => {}
        }
        false
    }

    fn is_followed(&self, service: &Service) -> bool {
        self.names.is_empty() || self.names.iter().any(|name| name == service.name.as_str())
    }

    /// Updates the progress display and returns the services that have failed, once the wait is over.
    fn evaluate(&mut self) -> Option<BTreeMap<Name, Failed>> {
        let existing: Vec<&Followed> = self.services.values().filter(|followed| !followed.is_deleted).collect();
        // A service without a current status keeps its last line.
        if existing.iter().all(|followed| followed.status.is_some()) {
            let line =
                |followed: &Followed| format!("{}/{}: {}", self.namespace, followed.service.name, followed.summary());
            let lines: Vec<String> = existing.iter().copied().map(line).collect();
            self.progress.show(&lines);
        }
        if self.goal == Goal::Deleted {
            return existing.is_empty().then(BTreeMap::new);
        }
        let to_failed = |followed: &Followed| Some(self.failed(followed, self.failure_reason(followed)?));
        let failed: BTreeMap<Name, Failed> = self
            .services
            .values()
            .filter_map(to_failed)
            .chain(self.missing())
            .collect();
        (!failed.is_empty() || self.services.values().all(Followed::is_converged)).then_some(failed)
    }

    fn failed(&self, followed: &Followed, reason: &str) -> (Name, Failed) {
        let service = &followed.service;
        let failed = Failed {
            revision: self.expected.get(&service.id).copied().unwrap_or(service.revision),
            reason: reason.to_string(),
        };
        (service.name.clone(), failed)
    }

    fn incident(&self, args: &WaitArgs, failed: BTreeMap<Name, Failed>) -> Incident {
        Incident {
            namespace: self.namespace.clone(),
            failed,
            timeout: None,
            offers_rollback: args.offers_rollback,
        }
    }

    /// Returns the named services that the watch has never seen.
    fn missing(&self) -> impl Iterator<Item = (Name, Failed)> {
        let names = self.names.iter().filter_map(|name| Name::long(name.as_str()).ok());
        names.filter(|name| !self.services.contains_key(name)).map(|name| {
            let reason = "was deleted before its outcome was seen".to_string();
            (name, Failed { revision: 0, reason })
        })
    }

    fn failure_reason<'a>(&self, followed: &'a Followed) -> Option<&'a str> {
        let service = &followed.service;
        if followed.is_deleted {
            return followed
                .job_outcome()
                .map_or(Some("was deleted"), |end| end.failure.as_deref());
        }
        if service.deleting && (service.spec.job.ttl.is_none() || service.job.ended.is_none()) {
            return Some("is being deleted");
        }
        let status = followed.status.as_ref()?;
        // A running rollout handles the failures of its replicas itself.
        let is_rolling = service.rollout.as_deref().is_some_and(Rollout::is_running);
        let defect = status.defect().filter(|_| !is_rolling || status.is_converged());
        let failure = status.failure(*self.expected.get(&service.id)?).or(defect)?;
        Some(failure.message.as_str())
    }

    /// Returns the services to explain after the timeout, or an error if the watch has not delivered their state.
    fn unfinished(&self, timeout: DurationMs) -> Result<Vec<&Followed>, ApiError> {
        let is_unfinished =
            |followed: &&Followed| !followed.is_deleted && (self.goal == Goal::Deleted || !followed.is_converged());
        let unfinished: Vec<&Followed> = self.services.values().filter(is_unfinished).collect();
        if !unfinished.is_empty() {
            return Ok(unfinished);
        }
        let cause = self.watch_error.as_ref().map(|error| format!(": {}", error.reason));
        let reason = format!(
            "did not receive the state of the services within {timeout}{}",
            cause.unwrap_or_default()
        );
        Err(ApiError::new(
            ErrorCode::Timeout,
            format!("namespace {}", self.namespace),
            reason,
        ))
    }

    /// Explains each unfinished service after the timeout.
    async fn report_timeout(&self, client: &Client, args: &WaitArgs) -> Outcome {
        let timeout = args.timeout;
        let unfinished = self.unfinished(timeout)?;
        if self.goal == Goal::Converged {
            let failed = unfinished
                .iter()
                .map(|followed| self.failed(followed, followed.summary()));
            let incident = Incident {
                timeout: Some(format!("did not reach its desired state within {timeout}")),
                ..self.incident(args, failed.collect())
            };
            return Err(incident.report(client).await);
        }
        for followed in unfinished {
            let service = &followed.service;
            let request = ExplainRequest {
                namespace: service.namespace.to_string(),
                object: service.name.to_string(),
                ..ExplainRequest::default()
            };
            let explained = client.cluster().explain(&request).await.unwrap_or_default();
            let separator = if explained.summary.is_empty() { "" } else { ": " };
            let reason = format!("still exists after {timeout}{separator}{}", explained.summary);
            let error = ApiError::new(ErrorCode::Timeout, service.object(), reason).hint(explained.hint);
            failure::print(&error);
        }
        Err(Failure::REPORTED)
    }
}

/// Like [`wait_for_write`], for several services in turn.
pub async fn wait_for(client: &Client, args: &WaitArgs, services: &[Service]) -> Outcome {
    for service in services {
        wait_for_write(client, args, service).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Returns revision 1 of a service with the given job status.
    fn service(job: &Value) -> Service {
        let containers = json!([{ "name": "main", "spec": { "image": "i" } }]);
        from_value(json!({
            "id": ServiceId(1), "namespace": "shop", "name": "web", "revision": 1, "job": job,
            "spec": { "mode": { "replicated": { "replicas": 1 } }, "template": { "containers": containers } },
            "created_at": 0, "updated_at": 0,
        }))
        .expect("a service")
    }

    #[test]
    fn deleted_service_fails_unless_it_is_a_completed_job() {
        let succeeds = |goal: Goal, update: Update<(Service, Option<ServiceStatus>)>| {
            let mut follower = Follower::new(goal, "shop", &[]);
            follower.apply(Update::Applied((service(&json!({})), None)));
            assert!(follower.evaluate().is_none());
            follower.apply(update);
            follower.evaluate().expect("an outcome").is_empty()
        };
        let deleted = |ended: Value| Update::Deleted((service(&json!({ "revision": 1, "ended": ended })), None));
        assert!(succeeds(Goal::Converged, deleted(json!({ "at": 1 }))));
        assert!(!succeeds(
            Goal::Converged,
            deleted(json!({ "at": 1, "failure": "exit 1" }))
        ));
        assert!(!succeeds(Goal::Converged, deleted(Value::Null)));
        assert!(!succeeds(Goal::Converged, Update::Reset));
        assert!(succeeds(Goal::Deleted, deleted(Value::Null)));
        assert!(succeeds(Goal::Deleted, Update::Reset));
    }

    #[test]
    fn service_that_is_gone_before_the_first_state_is_a_failure() {
        for (goal, succeeds) in [(Goal::Converged, false), (Goal::Deleted, true)] {
            let mut follower = Follower::new(goal, "shop", &["web".to_string()]);
            assert_eq!(follower.evaluate().expect("an outcome").is_empty(), succeeds);
        }
    }

    #[test]
    fn rollback_before_the_watch_is_a_failure() {
        let current = service(&json!({}));
        let holds = |kind: &str| json!({ "kind": kind, "holds": true, "reason": "update_failed", "since": 0 });
        let status: ServiceStatus = from_value(json!({
            "service": current.id, "observed_generation": current.generation(), "observed_revision": 1, "summary": "",
            "replicas": gantry_model::object::ReplicaCounts::default(),
            "conditions": [holds("converged"), holds("rolled_back")],
        }))
        .expect("a status");
        for (revision, succeeds) in [(1, true), (2, false)] {
            let mut written = current.clone();
            written.revision = revision;
            let mut follower = Follower::after_write(&written);
            follower.apply(Update::Applied((current.clone(), Some(status.clone()))));
            assert_eq!(follower.evaluate().expect("an outcome").is_empty(), succeeds);
        }
    }

    #[test]
    fn timeout_before_the_first_state_reports_the_watch_error() {
        let mut follower = Follower::new(Goal::Converged, "shop", &[]);
        follower.watch_error = Some(ApiError::unavailable("cluster", "no leader"));
        let Err(error) = follower.unfinished(DurationMs::secs(5)) else {
            panic!("no state has arrived");
        };
        assert_eq!(error.code, ErrorCode::Timeout);
        assert!(error.reason.ends_with("within 5s: no leader"), "{error:?}");
    }
}
