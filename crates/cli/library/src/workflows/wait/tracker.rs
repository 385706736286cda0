//! Watches a project from the version of a write, and waits until its services reach a goal.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use futures::stream::{self, LocalBoxStream};
use futures::{FutureExt, StreamExt};
use gantry_client::{Client, Listed, Query, Update, Watch};
use gantry_env::{Env, System};
use gantry_model::object::{ConditionReason, NodeStatus, Replica, Service, ServiceStatus};
use gantry_model::phase::Desired;
use gantry_model::{ApiError, DurationMs, ErrorCode, Name};
use gantry_proto::api::{Empty, ExplainRequest};
use tokio::time::sleep;

use super::display::{Display, FRAME, Progress};
use super::engine::{self, End, Subject, Verdict};
use super::seen::Goal;
use super::view::View;
use crate::failure::{self, Failure, Outcome};
use crate::output;
use crate::output::progress::{LastingLines, Mode, StatusLines};
use crate::terminal;
use crate::workflows::report::{Failed, Incident, with_context};
use crate::workflows::services::awaits_promotion;

/// How long a wait lasts before it asks whether the cluster is paused, and the timeout of that request. Most waits end sooner.
const PAUSE_CHECK_DELAY: DurationMs = DurationMs(2000);

/// The exit of a container that was not asked to stop.
#[derive(Debug)]
pub struct Exited {
    pub service: Name,
    /// `web-1`.
    pub replica: String,
    pub code: i32,
}

enum Event {
    Service(Update<(Service, Option<ServiceStatus>)>),
    Replica(Update<Replica>),
}

/// The watches of one project.
pub struct Tracker {
    client: Client,
    namespace: String,
    mode: Mode,
    events: LocalBoxStream<'static, Result<Event, ApiError>>,
    watches_replicas: bool,
    are_services_synced: bool,
    are_replicas_synced: bool,
    /// Whether the replicas that arrive are the initial state, whose exits are old.
    is_initial: bool,
    pub view: View,
    /// The exits since the write, oldest first.
    pub exits: VecDeque<Exited>,
    /// The services that the write has left unchanged.
    pub unchanged: BTreeSet<Name>,
    /// The longest time that [`Self::wait`] waits.
    pub timeout: Option<DurationMs>,
    /// Whether the report of a failure suggests to return to the previous release.
    pub offers_rollback: bool,
    /// Since when each service that has to settle has been at the goal, on the monotonic clock.
    settling: BTreeMap<Name, DurationMs>,
}

fn updates<T: Listed + 'static>(
    watch: Watch<T>,
    wrap: fn(Update<T>) -> Event,
) -> LocalBoxStream<'static, Result<Event, ApiError>> {
    let next = move |mut watch: Watch<T>| async move { Some((watch.next().await.map(wrap), watch)) };
    stream::unfold(watch, next).boxed_local()
}

impl Tracker {
    /// Creates a tracker that starts at `version`, and shows progress as Compose does. It connects at the first wait.
    pub fn new(client: &Client, namespace: &str, version: u64, mode: Mode) -> Self {
        let mut tracker = Self::of_statuses(client, namespace, version, mode);
        let replicas = client.watch(&Query::namespace(namespace)).starting_at(version);
        tracker.events = stream::select(tracker.events, updates(replicas, Event::Replica)).boxed_local();
        tracker.watches_replicas = true;
        tracker
    }

    /// Creates a tracker that shows the leader's summaries. It does not watch the replicas, of which there may be many, so it cannot wait
    /// for [`Goal::Started`] or [`Goal::Ready`].
    pub(super) fn of_statuses(client: &Client, namespace: &str, version: u64, mode: Mode) -> Self {
        let services = client.watch(&Query::namespace(namespace)).starting_at(version);
        Self {
            client: client.clone(),
            namespace: namespace.to_string(),
            mode,
            events: updates(services, Event::Service),
            watches_replicas: false,
            are_services_synced: false,
            are_replicas_synced: false,
            is_initial: true,
            view: View::default(),
            exits: VecDeque::new(),
            unchanged: BTreeSet::new(),
            timeout: None,
            offers_rollback: false,
            settling: BTreeMap::new(),
        }
    }

    /// Shows the progress of the services until all have reached the goal.
    ///
    /// # Errors
    /// Fails if a service fails or the timeout expires. The report has already been printed.
    pub async fn wait(&mut self, names: &BTreeSet<Name>, goal: Goal) -> Outcome {
        if names.is_empty() {
            return Ok(());
        }
        if goal == Goal::Started && !names.is_disjoint(&self.unchanged) {
            self.read_down_nodes().await;
        }
        Wait::new(self, Some(names), goal).run().await
    }

    /// Records which nodes are down. If the nodes cannot be listed, the wait relies on the reports of the replicas.
    async fn read_down_nodes(&mut self) {
        let nodes = Box::pin(self.client.nodes()).await.unwrap_or_default();
        let down = nodes.iter().filter(|node| node.status == NodeStatus::Down);
        self.view.down_nodes = down.map(|node| node.id).collect();
    }

    /// Like [`Self::wait`], for all services of the namespace.
    pub(super) async fn wait_for_all(&mut self, goal: Goal) -> Outcome {
        Wait::new(self, None, goal).run().await
    }

    /// Waits until the view has changed and is consistent. Cancelling the call loses nothing.
    ///
    /// # Errors
    /// Fails if the caller loses access, or if no server is available for a minute.
    pub async fn changed(&mut self) -> Result<(), ApiError> {
        while let Some(event) = self.events.next().await {
            self.apply(event?);
            while let Some(Some(event)) = self.events.next().now_or_never() {
                self.apply(event?);
            }
            if self.is_synced() {
                break;
            }
        }
        Ok(())
    }

    const fn is_synced(&self) -> bool {
        self.are_services_synced && (self.are_replicas_synced || !self.watches_replicas)
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Service(update) => {
                self.are_services_synced = matches!(update, Update::Synced);
                match update {
                    // The services that still exist follow.
                    Update::Reset => self.view.services.values_mut().for_each(|seen| seen.is_deleted = true),
                    Update::Applied((service, status)) => self.view.set_service(service, status, false),
                    Update::Deleted((service, _)) => self.view.set_service(service, None, true),
                    Update::Synced => {}
                }
            }
            Event::Replica(update) => {
                self.are_replicas_synced = matches!(update, Update::Synced);
                match update {
                    Update::Reset => {
                        self.view.replicas.clear();
                        self.is_initial = true;
                    }
                    Update::Applied(replica) => self.observe(replica),
                    Update::Deleted(replica) => {
                        if let Some(of_service) = self.view.replicas.get_mut(&replica.service_name) {
                            of_service.remove(&replica.id);
                        }
                    }
                    Update::Synced => self.is_initial = false,
                }
            }
        }
    }

    fn observe(&mut self, replica: Replica) {
        let exit = (*replica.observed.last_exit).filter(|_| replica.desired == Desired::Run && !self.is_initial);
        let exited = exit.map(|exit| Exited {
            service: replica.service_name.clone(),
            replica: format!("{}-{}", replica.service_name, replica.slot),
            code: exit.code,
        });
        let earlier = self.view.set_replica(replica);
        if earlier.is_none_or(|previous| *previous.observed.last_exit != exit) {
            self.exits.extend(exited);
        }
    }

    fn progress(
        &mut self,
        names: &BTreeSet<Name>,
        goal: Goal,
        before: &BTreeMap<Name, Progress>,
    ) -> BTreeMap<Name, Progress> {
        let mut all = BTreeMap::new();
        let has_changes = !names.is_subset(&self.unchanged);
        for name in names {
            // A lack of memory in a service that the write has not touched is no failure of that write.
            if has_changes
                && self.unchanged.contains(name)
                && let Some(message) = self.view.degraded_by(name, ConditionReason::OutOfMemory)
            {
                all.insert(name.clone(), Progress::Warned("Running", message));
                continue;
            }
            let progress = match (before.get(name), self.view.progress(name, goal)) {
                // A service that has started stays so, as its container may exit at any time.
                (Some(done), now)
                    if goal == Goal::Started && done.is_done() && !self.view.revokes_start(name, &now) =>
                {
                    done.clone()
                }
                (None, Progress::Done(word))
                    if goal == Goal::Started && word != super::view::ASLEEP && self.unchanged.contains(name) =>
                {
                    Progress::Done(if self.view.has_ended(name) { "Exited" } else { "Running" })
                }
                (_, progress) => self.settled(name, goal, progress),
            };
            all.insert(name.clone(), progress);
        }
        // As long as another service waits for it to be healthy or to complete, a start is no success.
        let unfinished: BTreeSet<Name> = names.iter().filter(|name| !all[*name].is_done()).cloned().collect();
        for (name, progress) in all.iter_mut().filter(|_| matches!(goal, Goal::Started | Goal::Ready)) {
            if progress.is_done() && unfinished.iter().any(|other| self.view.is_awaited_by(name, other)) {
                *progress = self.view.waiting(name);
            }
        }
        all
    }

    /// Withholds the success of a service, or a failure that a command may just have ended, until it has lasted for its [settle time](View::settle_time).
    fn settled(&mut self, name: &Name, goal: Goal, progress: Progress) -> Progress {
        let period = self.view.settle_time(name, goal);
        let has_failed_guest = self.view.degraded_by(name, ConditionReason::ContainerFailed).is_some();
        if !(progress.is_done() || self.view.is_paused(name) || has_failed_guest) || period == DurationMs::ZERO {
            self.settling.remove(name);
            return progress;
        }
        let now = System.monotonic();
        let since = *self.settling.entry(name.clone()).or_insert(now);
        match now.saturating_sub(since) < period {
            true => self.view.waiting(name),
            false => progress,
        }
    }

    /// Judges the services with the current replicas. Their watch may be behind a status that reports the exit of a container.
    async fn confirm(
        &mut self,
        names: &BTreeSet<Name>,
        goal: Goal,
        before: &BTreeMap<Name, Progress>,
    ) -> Result<BTreeMap<Name, Progress>, ApiError> {
        let current = self.client.replicas(&self.namespace, "").await?;
        let watched = std::mem::take(&mut self.view.replicas);
        for replica in current {
            self.view.set_replica(replica);
        }
        let all = self.progress(names, goal, before);
        self.view.replicas = watched;
        Ok(all)
    }

    /// Prints what is wrong with the services that have reached the goal.
    fn warn(&self, all: &BTreeMap<Name, Progress>) {
        for (name, progress) in all.iter().filter(|_| !matches!(self.mode, Mode::Quiet | Mode::Rawjson)) {
            if let Progress::Warned(_, details) = progress {
                let service = format!("{}/{name}", self.namespace);
                output::warn(&format!("service {service}: {details}; see `gantry explain {service}`"));
            }
        }
    }

    /// Prints the next commands for each of these services whose rollout waits for the user.
    fn note_promotions(&self, all: &BTreeMap<Name, Progress>) {
        if matches!(self.mode, Mode::Quiet | Mode::Rawjson) {
            return;
        }
        for seen in all.keys().filter_map(|name| self.view.services.get(name)) {
            let rollout = seen.service.rollout.as_deref();
            if rollout.is_some_and(|rollout| awaits_promotion(&seen.service, rollout)) {
                let service = format!("{}/{}", self.namespace, seen.service.name);
                output::note(&with_context(&format!(
                    "service {service} awaits promotion: run `gantry service promote {service}` or `gantry service abort {service}`"
                )));
            }
        }
    }
}

/// How a wait shows its progress.
enum Output {
    Compose(Display),
    /// The leader's summaries, on a terminal or not at all.
    Summaries(StatusLines),
    /// The leader's summaries, in a log.
    LoggedSummaries(LastingLines),
}

impl Output {
    fn depends_on_time(&self) -> bool {
        match self {
            Self::Compose(display) => display.depends_on_time(),
            Self::Summaries(_) => false,
            Self::LoggedSummaries(lasting) => lasting.has_pending(),
        }
    }
}

/// One wait of a tracker.
struct Wait<'a> {
    tracker: &'a mut Tracker,
    /// `None` selects all services.
    names: Option<&'a BTreeSet<Name>>,
    goal: Goal,
    /// The result of the last check.
    progress: BTreeMap<Name, Progress>,
    output: Output,
    /// Why a restored cluster schedules nothing, if that is so.
    pause: Option<String>,
    /// When to update `pause`, on the monotonic clock; `None` once the cluster is not known to be paused.
    pause_check_at: Option<DurationMs>,
}

fn next_pause_check() -> DurationMs {
    DurationMs(System.monotonic().0 + PAUSE_CHECK_DELAY.0)
}

impl<'a> Wait<'a> {
    fn new(tracker: &'a mut Tracker, names: Option<&'a BTreeSet<Name>>, goal: Goal) -> Self {
        let output = if tracker.watches_replicas {
            Output::Compose(Display::new(tracker.mode, &tracker.namespace))
        } else if tracker.mode == Mode::Auto && !terminal::stderr_is_tty() {
            Output::LoggedSummaries(LastingLines::default())
        } else {
            let mut lines = StatusLines::live();
            lines.is_quiet = tracker.mode == Mode::Quiet;
            Output::Summaries(lines)
        };
        Self {
            tracker,
            names,
            goal,
            progress: BTreeMap::new(),
            output,
            pause: None,
            pause_check_at: Some(next_pause_check()),
        }
    }

    async fn run(mut self) -> Outcome {
        let timeout = self.tracker.timeout;
        match engine::run(&mut self, timeout).await? {
            End::Reached => {
                self.tracker.warn(&self.progress);
                // A wait for convergence shows the leader's summary, which has the command.
                if matches!(self.goal, Goal::Started | Goal::Ready) {
                    self.tracker.note_promotions(&self.progress);
                }
                Ok(())
            }
            End::Failed => Err(self.report(None).await),
            End::TimedOut => Err(self.report_timeout(timeout.unwrap_or_default()).await),
        }
    }

    fn verdict(&self) -> Verdict {
        if self.progress.values().any(Progress::is_failed) {
            Verdict::Failed
        } else if self.progress.values().all(Progress::is_done) {
            Verdict::Reached
        } else {
            Verdict::Pending
        }
    }

    /// Gives the pause of a restored cluster as the reason of each waiting service. Their statuses do not mention it.
    async fn explain_pause(&mut self) {
        if self.pause_check_at.is_some_and(|due| due <= System.monotonic()) {
            let request = async { self.tracker.client.cluster().cluster_status(&Empty {}).await.ok() };
            let status = tokio::time::timeout(PAUSE_CHECK_DELAY.to_std(), Box::pin(request))
                .await
                .ok()
                .flatten();
            let paused = status.filter(|status| !status.recovery_hold.is_empty());
            self.pause = paused.map(|status| format!("the cluster is paused: {}", status.recovery_hold));
            self.pause_check_at = self.pause.is_some().then(next_pause_check);
        }
        let Some(pause) = &self.pause else { return };
        for progress in self.progress.values_mut() {
            if let Progress::Working(_, details) = progress {
                details.clone_from(pause);
            }
        }
    }

    fn show(&mut self, verdict: Verdict) {
        let summaries = || match self.pause.as_ref().filter(|_| verdict == Verdict::Pending) {
            Some(pause) => Some(vec![pause.clone()]),
            None => self.tracker.view.summaries(self.progress.keys()),
        };
        match &mut self.output {
            // The report decides which services to mark as failed.
            Output::Compose(_) if verdict == Verdict::Failed => {}
            Output::Compose(display) => display.show(&self.progress, verdict == Verdict::Reached),
            Output::Summaries(lines) => {
                if let Some(summaries) = summaries() {
                    lines.show(&summaries);
                }
            }
            Output::LoggedSummaries(lasting) => {
                let Some(summaries) = summaries() else { return };
                let due = match verdict {
                    Verdict::Unknown | Verdict::Pending => lasting.update(summaries, System.monotonic()),
                    Verdict::Reached | Verdict::Failed => lasting.finish(summaries),
                };
                due.iter().for_each(|line| output::note(line));
            }
        }
    }

    async fn report_timeout(&mut self, timeout: DurationMs) -> Failure {
        let words = match self.goal {
            Goal::Started | Goal::Ready => format!("was not ready within {}s", timeout.to_std().as_secs()),
            Goal::Converged | Goal::Stopped => format!("did not reach its desired state within {timeout}"),
            Goal::Removed | Goal::Absent => return self.report_remaining(timeout).await,
        };
        self.report(Some(words)).await
    }

    /// Prints the report of a failure, or of a timeout with these words, after marking only the services that have caused it.
    async fn report(&mut self, timeout: Option<String>) -> Failure {
        let report = self.incident(timeout).investigate(&self.tracker.client).await;
        if let Output::Compose(display) = &mut self.output {
            let roots = report.roots();
            for (name, progress) in &mut self.progress {
                if roots.contains(name) {
                    *progress = Progress::Failed(String::new());
                } else if !progress.is_done() {
                    *progress = Progress::Warned("Waiting", String::new());
                }
            }
            display.show(&self.progress, true);
        }
        report.print()
    }

    fn incident(&self, timeout: Option<String>) -> Incident {
        let mut failed = BTreeMap::new();
        for (name, progress) in &self.progress {
            let reason = match progress {
                Progress::Failed(reason) => reason.clone(),
                Progress::Done(_) | Progress::Warned(..) => continue,
                Progress::Working(..) if timeout.is_none() => continue,
                Progress::Working(_, summary) if summary.is_empty() => "no status yet".to_string(),
                Progress::Working(_, summary) => summary.clone(),
            };
            let revision = self.tracker.view.services.get(name).map_or(0, |seen| seen.expected);
            failed.insert(name.clone(), Failed { revision, reason });
        }
        // Only the command that has stored a later release knows what that has changed.
        let is_changed = |name: &&Name| self.tracker.offers_rollback && !self.tracker.unchanged.contains(*name);
        Incident {
            namespace: self.tracker.namespace.clone(),
            failed,
            timeout,
            offers_rollback: self.tracker.offers_rollback,
            changed: self.progress.keys().filter(is_changed).cloned().collect(),
        }
    }

    /// Explains each service whose deletion has outlasted the timeout.
    async fn report_remaining(&self, timeout: DurationMs) -> Failure {
        let client = &self.tracker.client;
        let remaining = self.progress.iter().filter(|(_, progress)| !progress.is_done());
        for seen in remaining.filter_map(|(name, _)| self.tracker.view.services.get(name)) {
            let service = &seen.service;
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
        Failure::REPORTED
    }
}

impl Subject for Wait<'_> {
    async fn check(&mut self) -> Result<Verdict, ApiError> {
        if !self.tracker.is_synced() {
            self.show(Verdict::Unknown);
            return Ok(Verdict::Unknown);
        }
        let names = match self.names {
            Some(names) => names,
            None => &self.tracker.view.services.keys().cloned().collect(),
        };
        self.progress = self.tracker.progress(names, self.goal, &self.progress);
        if self.tracker.watches_replicas && self.verdict() == Verdict::Failed {
            self.progress = self.tracker.confirm(names, self.goal, &self.progress).await?;
        }
        let verdict = self.verdict();
        if verdict == Verdict::Pending {
            self.explain_pause().await;
        }
        self.show(verdict);
        Ok(verdict)
    }

    async fn changed(&mut self) -> Result<(), ApiError> {
        let depends_on_time = self.output.depends_on_time() || !self.tracker.settling.is_empty();
        tokio::select! {
            changed = self.tracker.changed() => changed,
            () = sleep(FRAME.to_std()), if depends_on_time => Ok(()),
            () = sleep(PAUSE_CHECK_DELAY.to_std()), if self.pause_check_at.is_some() => Ok(()),
        }
    }

    async fn probe(&self) -> Result<(), ApiError> {
        self.tracker.client.who_am_i().await.map(drop)
    }
}
