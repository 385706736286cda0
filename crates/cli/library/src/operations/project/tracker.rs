//! Watches a project from the version of a write, and waits until its services reach a goal.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::stream::{self, LocalBoxStream};
use futures::{FutureExt, StreamExt};
use gantry_client::{Client, Listed, Query, Update, Watch};
use gantry_model::object::{Replica, Service, ServiceStatus};
use gantry_model::phase::Desired;
use gantry_model::{ApiError, ErrorCode, Name};
use tokio::time::sleep;

use super::display::{Display, FRAME, Progress};
use super::selection::Names;
use super::view::{Goal, View};
use crate::failure::{Failure, Outcome};
use crate::output::progress::Mode;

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
        }
    }

    /// Shows the progress of the services until all have reached the goal.
    ///
    /// # Errors
    /// Fails if a service fails or the timeout expires. The details have already been printed.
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
            let is_done = !all.is_empty() && all.values().all(|progress| matches!(progress, Progress::Done(_)));
            if !is_done && is_late {
                all = names
                    .iter()
                    .map(|name| (name.clone(), self.timed_out(name, all.get(name))))
                    .collect();
            }
            let is_over = is_done || all.values().any(is_failed);
            display.show(&all, is_over);
            if is_over {
                return report(all);
            }
            tokio::select! {
                changed = self.changed() => changed?,
                () = sleep(FRAME.to_std()), if display.is_animated() => {}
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

    /// A service that is done stays so, as its container may exit at any time.
    fn progress(&self, names: &Names, goal: Goal, before: &BTreeMap<Name, Progress>) -> BTreeMap<Name, Progress> {
        let progress_of = |name: &Name| match (before.get(name), self.view.progress(name, goal)) {
            (Some(done @ Progress::Done(_)), _) if goal == Goal::Started => done.clone(),
            (None, Progress::Done(_)) if goal == Goal::Started && self.unchanged.contains(name) => {
                Progress::Done(if self.view.has_ended(name) { "Exited" } else { "Running" })
            }
            (_, progress) => progress,
        };
        names.iter().map(|name| (name.clone(), progress_of(name))).collect()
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

    fn timed_out(&self, name: &Name, progress: Option<&Progress>) -> Progress {
        let details = match progress {
            Some(Progress::Working(_, details)) => details.as_str(),
            Some(over @ (Progress::Done(_) | Progress::Failed(_))) => return over.clone(),
            None => "its state was not received",
        };
        let namespace = &self.namespace;
        let seconds = self.timeout.unwrap_or_default().as_secs();
        let reason = format!("was not ready within {seconds}s: {details}");
        let error = ApiError::new(ErrorCode::Timeout, format!("service {namespace}/{name}"), reason);
        Progress::Failed(error.hint(format!("see `gantry explain {namespace}/{name}`")))
    }
}

fn report(all: BTreeMap<Name, Progress>) -> Outcome {
    let mut outcome = Ok(());
    for progress in all.into_values() {
        if let Progress::Failed(error) = progress {
            outcome = Err(Failure::Exit(Failure::from(error).report()));
        }
    }
    outcome
}
