//! Watches a project from the version of a write, and waits until its services reach a goal.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::stream::{self, LocalBoxStream};
use futures::{FutureExt, StreamExt};
use gantry_client::{Client, Listed, Query, Update, Watch};
use gantry_env::{Env, System};
use gantry_model::object::{ConditionReason, Replica, Service, ServiceStatus};
use gantry_model::phase::Desired;
use gantry_model::{ApiError, DurationMs, Name};
use tokio::time::sleep;

use super::display::{Display, FRAME, Progress};
use super::selection::Names;
use super::view::{Goal, View};
use crate::failure::Outcome;
use crate::output;
use crate::output::progress::Mode;
use crate::workflows::report::{Failed, Incident};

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
    are_services_synced: bool,
    are_replicas_synced: bool,
    /// Whether the replicas that arrive are the initial state, whose exits are old.
    is_initial: bool,
    pub view: View,
    /// The exits since the write, oldest first.
    pub exits: VecDeque<Exited>,
    /// The services that the write has left unchanged.
    pub unchanged: Names,
    /// The longest time that [`Self::wait`] waits.
    pub timeout: Option<Duration>,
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
    /// Creates a tracker that starts at `version`. It connects at the first wait.
    pub fn new(client: &Client, namespace: &str, version: u64, mode: Mode) -> Self {
        let query = Query::namespace(namespace);
        let services = updates(client.watch(&query).starting_at(version), Event::Service);
        let replicas = updates(client.watch(&query).starting_at(version), Event::Replica);
        Self {
            client: client.clone(),
            namespace: namespace.to_string(),
            mode,
            events: stream::select(services, replicas).boxed_local(),
            are_services_synced: false,
            are_replicas_synced: false,
            is_initial: true,
            view: View::default(),
            exits: VecDeque::new(),
            unchanged: Names::new(),
            timeout: None,
            offers_rollback: false,
            settling: BTreeMap::new(),
        }
    }

    /// Shows the progress of the services until all have reached the goal.
    ///
    /// # Errors
    /// Fails if a service fails or the timeout expires. The report has already been printed.
    pub async fn wait(&mut self, names: &Names, goal: Goal) -> Outcome {
        if names.is_empty() {
            return Ok(());
        }
        let deadline = sleep(self.timeout.unwrap_or(Duration::MAX));
        tokio::pin!(deadline);
        let mut is_late = false;
        let mut display = Display::new(self.mode, &self.namespace);
        let mut all = BTreeMap::new();
        let is_failed = |progress: &Progress| matches!(progress, Progress::Failed(_));
        loop {
            if self.is_synced() {
                all = self.progress(names, goal, &all);
                if all.values().any(is_failed) {
                    all = self.confirm(names, goal, &all).await?;
                }
            }
            let is_done = !all.is_empty() && all.values().all(Progress::is_done);
            if !is_done && (is_late || all.values().any(is_failed)) {
                return self.report(names, all, &mut display).await;
            }
            display.show(&all, is_done);
            if is_done {
                self.warn(&all);
                return Ok(());
            }
            tokio::select! {
                changed = self.changed() => changed?,
                () = sleep(FRAME.to_std()), if display.is_animated() || !self.settling.is_empty() => {}
                () = &mut deadline => is_late = true,
            }
        }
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
        self.are_services_synced && self.are_replicas_synced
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

    fn progress(&mut self, names: &Names, goal: Goal, before: &BTreeMap<Name, Progress>) -> BTreeMap<Name, Progress> {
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
                (None, Progress::Done(_)) if goal == Goal::Started && self.unchanged.contains(name) => {
                    Progress::Done(if self.view.has_ended(name) { "Exited" } else { "Running" })
                }
                (_, progress) => self.settled(name, goal, progress),
            };
            all.insert(name.clone(), progress);
        }
        // As long as another service waits for it to be healthy or to complete, a start is no success.
        let unfinished: Names = names.iter().filter(|name| !all[*name].is_done()).cloned().collect();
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
        names: &Names,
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

    /// Prints the report of a failure or a timeout, after marking only the services that have caused it.
    async fn report(&self, names: &Names, mut all: BTreeMap<Name, Progress>, display: &mut Display) -> Outcome {
        let is_timeout = !all.values().any(|progress| matches!(progress, Progress::Failed(_)));
        let failed = |name: &Name| {
            let reason = match all.get(name) {
                Some(Progress::Failed(reason)) => reason.clone(),
                Some(Progress::Working(_, details)) if is_timeout => details.clone(),
                None => "its state was not received".to_string(),
                Some(_) => return None,
            };
            let revision = self.view.services.get(name).map_or(0, |seen| seen.expected);
            Some((name.clone(), Failed { revision, reason }))
        };
        let seconds = self.timeout.unwrap_or_default().as_secs();
        let incident = Incident {
            namespace: self.namespace.clone(),
            failed: names.iter().filter_map(failed).collect(),
            timeout: is_timeout.then(|| format!("was not ready within {seconds}s")),
            offers_rollback: self.offers_rollback,
        };
        let report = incident.investigate(&self.client).await;
        let roots = report.roots();
        for (name, progress) in &mut all {
            if roots.contains(name) {
                *progress = Progress::Failed(String::new());
            } else if !progress.is_done() {
                *progress = Progress::Warned("Waiting", String::new());
            }
        }
        display.show(&all, true);
        Err(report.print())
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
}
