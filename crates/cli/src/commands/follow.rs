//! `--wait`: watches services until they converge, with live progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use gantry_client::{Client, parse, stream_problem};
use gantry_env::{Env, System};
use gantry_model::object::{Availability, Node, NodeStatus, Replica, Service, Slot};
use gantry_model::spec::{DependencyCondition, RestartCondition};
use gantry_model::{ApiError, DurationMs, ErrorCode, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_proto::api::{ExplainReply, ExplainRequest, WatchDocumentsRequest, WatchReply};
use gantry_proto::kind;
use gantry_rpc::Idempotency;
use tonic::Streaming;

use super::ps::short_name;
use super::rollout_status::{NodeNames, RolloutStatus, State, assess, crash_loop, overdue};
use crate::failure::{Failure, Outcome, render};
use crate::output::screen::Screen;
use crate::output::{self, style};
use crate::terminal;

/// Delay before reopening a broken watch.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Interval at which deadlines are checked while nothing changes.
const DEADLINE_POLL: DurationMs = DurationMs::secs(1);

// Arguments of commands that can wait.
#[derive(Debug, Clone, Args)]
pub struct WaitArgs {
    /// Wait for the services to reach their desired state, showing progress
    #[arg(long)]
    wait: bool,
    /// Maximum time to wait
    #[arg(long, value_name = "DURATION", default_value = "10m", requires = "wait")]
    timeout: DurationMs,
}

impl WaitArgs {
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
pub enum Goal {
    /// The services are in their desired state.
    Converged,
    /// The services are deleted.
    Deleted,
}

/// Waits for the goal if the arguments request it. Empty `names` means all services of the namespace.
///
/// # Errors
/// Fails if a service fails or the timeout expires. The details have already been printed.
pub async fn wait(client: &Client, args: &WaitArgs, goal: Goal, namespace: &str, names: &[String]) -> Outcome {
    if !args.wait {
        return Ok(());
    }
    let mut follower = Follower::new(goal, namespace, names);
    match tokio::time::timeout(args.timeout.to_std(), follower.run(client)).await {
        Ok(outcome) => outcome,
        Err(_) => follower.report_timeout(client, args.timeout).await,
    }
}

struct Follower {
    goal: Goal,
    namespace: String,
    names: Vec<String>,
    /// The revision each service had when the waiting began.
    expected: BTreeMap<ServiceId, u32>,
    services: BTreeMap<ServiceId, Service>,
    replicas: BTreeMap<ReplicaId, Replica>,
    /// Nodes that are down: their replicas neither serve nor report that they have stopped.
    down: BTreeSet<NodeId>,
    /// Nodes that are paused or under disk pressure: rollouts skip their global replicas.
    paused: BTreeSet<NodeId>,
    node_names: NodeNames,
    /// When the wait began.
    started_at: Timestamp,
    /// When a followed service was last seen starting. Others may crash until it is up, so their crash loops count from here.
    last_starting: Timestamp,
    /// The end of the monitor period, during which all services must stay converged.
    monitor_until: Option<Timestamp>,
    progress: Progress,
}

impl Follower {
    fn new(goal: Goal, namespace: &str, names: &[String]) -> Self {
        Self {
            goal,
            namespace: namespace.to_string(),
            names: names.to_vec(),
            expected: BTreeMap::new(),
            services: BTreeMap::new(),
            replicas: BTreeMap::new(),
            down: BTreeSet::new(),
            paused: BTreeSet::new(),
            node_names: NodeNames::new(),
            started_at: System.now(),
            last_starting: System.now(),
            monitor_until: None,
            progress: Progress::new(),
        }
    }

    async fn run(&mut self, client: &Client) -> Outcome {
        let (documents, mut revision) = client.documents(kind::SERVICE, &self.namespace, "").await?;
        for document in &documents {
            let service: Service = parse(document, kind::SERVICE)?.object;
            self.expected.insert(service.id, service.revision);
        }
        loop {
            match self.watch(client, &mut revision).await {
                Err(Failure::Problem(problem)) if problem.code == ErrorCode::Unavailable => {
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Runs one watch until the goal is reached or the stream breaks. The server may lag behind the one that accepted
    /// the change, so a snapshot older than `revision` is ignored.
    async fn watch(&mut self, client: &Client, revision: &mut u64) -> Outcome {
        let mut stream = self.open(client).await?;
        self.services.clear();
        self.replicas.clear();
        self.down.clear();
        self.paused.clear();
        self.monitor_until = None;
        let mut synced = false;
        loop {
            let timeout = self
                .monitor_until
                .map_or(DEADLINE_POLL, |until| until.since(System.now()));
            let Ok(next) = tokio::time::timeout(timeout.to_std(), stream.message()).await else {
                if self.monitor_until.is_some() {
                    return Ok(());
                }
                if synced && let Some(outcome) = self.evaluate()? {
                    return outcome;
                }
                continue;
            };
            let Some(reply) = next.map_err(|status| stream_problem(&status))? else {
                break;
            };
            if reply.synced {
                if synced || reply.revision < *revision {
                    // The server restarted the watch or is lagging, so reopen it.
                    break;
                }
                synced = true;
            } else {
                self.apply(&reply)?;
            }
            if !synced {
                continue;
            }
            *revision = reply.revision.max(*revision);
            if let Some(outcome) = self.evaluate()? {
                return outcome;
            }
        }
        Err(ApiError::new(ErrorCode::Unavailable, "watch", "stream closed").into())
    }

    async fn open(&self, client: &Client) -> Result<Streaming<WatchReply>, ApiError> {
        let request = WatchDocumentsRequest {
            kinds: [kind::SERVICE, kind::REPLICA, kind::NODE].map(String::from).into(),
            namespace: self.namespace.clone(),
            only_changes: false,
        };
        client
            .call(Idempotency::Idempotent, |mut cluster| {
                let request = request.clone();
                async move { cluster.watch(request).await }
            })
            .await
    }

    fn apply(&mut self, reply: &WatchReply) -> Result<(), ApiError> {
        let Some(document) = &reply.document else {
            return Ok(());
        };
        if document.kind == kind::SERVICE {
            let service: Service = parse(document, kind::SERVICE)?.object;
            if reply.deleted {
                self.services.remove(&service.id);
            } else {
                self.services.insert(service.id, service);
            }
        } else if document.kind == kind::NODE {
            let node: Node = parse(document, kind::NODE)?.object;
            if node.status == NodeStatus::Down {
                self.down.insert(node.id);
            } else {
                self.down.remove(&node.id);
            }
            if node.availability == Availability::Pause || node.has_disk_pressure() {
                self.paused.insert(node.id);
            } else {
                self.paused.remove(&node.id);
            }
            self.node_names.insert(node.id, node.name);
        } else {
            let replica: Replica = parse(document, kind::REPLICA)?.object;
            if reply.deleted {
                self.replicas.remove(&replica.id);
            } else {
                self.replicas.insert(replica.id, replica);
            }
        }
        Ok(())
    }

    fn statuses(&self) -> Vec<(&Service, RolloutStatus)> {
        let mut followed: Vec<&Service> = self
            .services
            .values()
            .filter(|service| self.is_followed(service))
            .collect();
        followed.sort_by(|left, right| left.name.cmp(&right.name));
        followed
            .into_iter()
            .map(|service| (service, self.status(service)))
            .collect()
    }

    fn status(&self, service: &Service) -> RolloutStatus {
        let is_lost =
            |replica: &Replica| replica.holds_resources() && replica.node.is_some_and(|node| self.down.contains(&node));
        let own = self
            .replicas
            .values()
            .filter(|replica| replica.service == service.id && !is_lost(replica));
        let is_skipped = |replica: &&Replica| {
            let is_paused = matches!(replica.slot, Slot::Node(node) if self.paused.contains(&node));
            is_paused && replica.is_active() && replica.revision != service.revision
        };
        let (skipped, own): (Vec<&Replica>, Vec<&Replica>) = own.partition(is_skipped);
        let expected = self.expected.get(&service.id).copied().unwrap_or(service.revision);
        let now = System.now();
        let mut status = assess(service, own.iter().copied(), expected, now, &self.node_names);
        for replica in skipped {
            let (name, revision) = (short_name(replica, &self.node_names), replica.revision);
            let note = format!("; {name} stays at revision {revision} while its node accepts no new replicas");
            status.text.push_str(&note);
        }
        status.state = match status.state {
            State::Converged | State::Progressing if service.deleting && service.spec.job.ttl.is_none() => {
                State::Failed("is being deleted".to_string())
            }
            State::Converged if self.is_still_migrating(service, &own) => State::Progressing,
            State::Progressing => overdue(service, &own, self.started_at, now, &self.node_names)
                .or_else(|| {
                    crash_loop(
                        service,
                        &own,
                        self.last_starting,
                        self.followed_count(),
                        &self.node_names,
                    )
                })
                .map_or(State::Progressing, State::Failed),
            state @ (State::Converged | State::Failed(_)) => state,
        };
        status
    }

    /// Whether a followed service that has not converged has a replica that is placed and has never exited.
    fn is_any_starting(&self, statuses: &[(&Service, RolloutStatus)]) -> bool {
        let progressing = statuses.iter().filter(|(_, status)| status.state == State::Progressing);
        let progressing: BTreeMap<ServiceId, &Service> =
            progressing.map(|(service, _)| (service.id, *service)).collect();
        self.replicas.values().any(|replica| {
            let is_fresh = replica.is_active() && replica.node.is_some() && replica.observed.last_exit.is_none();
            let is_unfinished = |service: &&Service| {
                let must_complete = service.spec.mode.is_job() || self.is_still_migrating(service, &[replica]);
                replica.revision == service.revision && (must_complete || !replica.is_ready())
            };
            is_fresh && progressing.get(&replica.service).is_some_and(is_unfinished)
        })
    }

    /// Returns whether the service is running while another depends on its successful completion, so that having
    /// started is not enough.
    fn is_still_migrating(&self, service: &Service, replicas: &[&Replica]) -> bool {
        let mut conditions = self
            .services
            .values()
            .filter_map(|replica| replica.spec.depends_on.get(&service.name));
        service.spec.restart.condition != RestartCondition::Any
            && replicas.iter().any(|replica| replica.is_ready())
            && conditions.any(|on| on.condition == DependencyCondition::CompletedSuccessfully)
    }

    fn followed_count(&self) -> usize {
        self.services.values().filter(|one| self.is_followed(one)).count()
    }

    fn is_followed(&self, service: &Service) -> bool {
        self.names.is_empty() || self.names.iter().any(|name| name == service.name.as_str())
    }

    /// Updates the progress display and returns the outcome once there is one.
    fn evaluate(&mut self) -> Result<Option<Outcome>, Failure> {
        let statuses = self.statuses();
        let lines: Vec<String> = statuses
            .iter()
            .map(|(service, status)| format!("{}/{}: {}", service.namespace, service.name, status.text))
            .collect();
        let failed: Vec<ApiError> = statuses
            .iter()
            .filter_map(|(service, status)| match &status.state {
                State::Failed(reason) => Some(failure(service, reason)),
                State::Converged | State::Progressing => None,
            })
            .collect();
        let reached = match self.goal {
            Goal::Deleted => statuses.is_empty(),
            Goal::Converged => statuses.iter().all(|(_, status)| status.state == State::Converged),
        };
        let periods = statuses.iter().map(|(_, status)| status.monitor_remaining);
        let monitor_period = periods
            .max()
            .filter(|_| self.goal == Goal::Converged)
            .unwrap_or_default();
        if self.is_any_starting(&statuses) {
            self.last_starting = System.now();
        }
        self.progress.show(&lines);
        if reached {
            if monitor_period == DurationMs::ZERO {
                return Ok(Some(Ok(())));
            }
            if self.monitor_until.is_none() {
                self.monitor_until = Some(System.now().after(monitor_period));
            }
            return Ok(None);
        }
        self.monitor_until = None;
        if self.goal == Goal::Converged && !failed.is_empty() {
            for problem in &failed {
                output::note(render(problem, style::on_stderr()).trim_end());
            }
            return Ok(Some(Err(Failure::REPORTED)));
        }
        Ok(None)
    }

    /// Explains each unfinished service after the timeout.
    async fn report_timeout(&self, client: &Client, timeout: DurationMs) -> Outcome {
        for (service, status) in self.statuses() {
            if status.state == State::Converged && self.goal == Goal::Converged {
                continue;
            }
            let request = ExplainRequest {
                namespace: service.namespace.to_string(),
                object: service.name.to_string(),
                ..ExplainRequest::default()
            };
            let explained = client
                .call(Idempotency::Idempotent, |mut cluster| {
                    let request = request.clone();
                    async move { cluster.explain(request).await }
                })
                .await
                .unwrap_or_default();
            let reason = timeout_reason(self.goal, timeout, service.name.as_str(), &status.text, &explained);
            let problem = ApiError::new(ErrorCode::Timeout, service.object(), reason).hint(explained.hint);
            output::note(render(&problem, style::on_stderr()).trim_end());
        }
        Err(Failure::REPORTED)
    }
}

/// Describes a service at the timeout. The server's explanation adds only a replica's problem that `status` lacks, such
/// as that its node is down.
fn timeout_reason(goal: Goal, timeout: DurationMs, service: &str, status: &str, explained: &ExplainReply) -> String {
    if goal == Goal::Deleted {
        let reason = format!("still exists after {timeout}: {}", explained.summary);
        return reason.trim_end_matches(": ").to_string();
    }
    let replica_prefix = format!("{service}.");
    let is_new = |reason: &&String| reason.split_once(": ").is_some_and(|(_, why)| !status.contains(why));
    let of_replica = explained.reasons.iter().find(|one| one.starts_with(&replica_prefix));
    let detail = of_replica.filter(is_new).map(|reason| format!("; {reason}"));
    format!(
        "did not reach its desired state within {timeout}: {status}{}",
        detail.unwrap_or_default()
    )
}

fn failure(service: &Service, reason: &str) -> ApiError {
    let hint = format!(
        "see `gantry explain {0}/{1}` and `gantry logs {0}/{1}`",
        service.namespace, service.name
    );
    ApiError::new(ErrorCode::Conflict, service.object(), reason).hint(hint)
}

/// Status lines that are redrawn in place on a terminal, and otherwise printed when they change.
struct Progress {
    screen: Option<Screen>,
    shown: Vec<String>,
}

impl Progress {
    fn new() -> Self {
        Self {
            screen: terminal::stderr_is_tty().then(Screen::default),
            shown: Vec::new(),
        }
    }

    fn show(&mut self, lines: &[String]) {
        if lines == self.shown {
            return;
        }
        if let Some(screen) = &mut self.screen {
            screen.draw(&[], lines);
        } else {
            for line in lines.iter().filter(|line| !self.shown.contains(line)) {
                output::note(line);
            }
        }
        self.shown = lines.to_vec();
    }
}

#[cfg(test)]
impl WaitArgs {
    pub const fn for_test() -> Self {
        Self {
            wait: false,
            timeout: DurationMs::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_states_each_fact_once() {
        let explained = ExplainReply {
            summary: "being deleted".to_string(),
            reasons: vec!["db.1, db.2: waiting for node alpha".to_string()],
            ..ExplainReply::default()
        };
        let reason = |goal, status| timeout_reason(goal, DurationMs::secs(5), "db", status, &explained);
        assert_eq!(
            reason(Goal::Converged, "0/2 ready; db.1: waiting for node alpha"),
            "did not reach its desired state within 5s: 0/2 ready; db.1: waiting for node alpha"
        );
        assert_eq!(
            reason(Goal::Converged, "0/2 ready"),
            "did not reach its desired state within 5s: 0/2 ready; db.1, db.2: waiting for node alpha"
        );
        assert_eq!(
            reason(Goal::Deleted, "2/2 ready"),
            "still exists after 5s: being deleted"
        );
    }
}
