//! Reports what the ingress and the packet rules see of the services that are on trial. It does nothing while there are none.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::trial::{Evidence, Outcomes, TrafficCount, TrialReport, TrialStep};
use gantry_model::{DurationMs, ServiceId};

use super::connections::Readings;
use crate::node::context::Shared;

/// Interval between reports. A bad revision fails requests for this long before the leader can know.
const REPORT_INTERVAL: DurationMs = DurationMs(250);

/// Without evidence, only one in this many reports is sent. A new leader waits for it.
const IDLE_REPORTS: u32 = 4;

/// A service on trial, as all frontends that lead to it show it.
struct Subject {
    step: TrialStep,
    /// The addresses of the two revisions' replicas.
    new: BTreeSet<Ipv4Addr>,
    old: BTreeSet<Ipv4Addr>,
    /// The replicas that get connections at their stable address before they are ready. What they refuse counts for neither revision.
    starting: BTreeSet<Ipv4Addr>,
    recent_requests: TrafficCount,
}

/// Reports until the future is dropped. `recent_requests` returns a frontend's part of [`TrialReport::recent_requests`].
pub(super) async fn report(shared: &Shared, recent_requests: impl Fn(&FrontendAssignment) -> TrafficCount) {
    let mut trials = shared.trials.frontends.subscribe();
    let mut readings = Readings::default();
    let mut earlier: BTreeMap<ServiceId, Subject> = BTreeMap::new();
    let mut idle_reports = 0;
    loop {
        let frontends = trials.borrow_and_update().clone();
        let subjects = subjects(frontends.values(), &recent_requests);
        // This also runs after the last trial, so that the ingress forgets it.
        let mut of_requests = match subjects.is_empty() || shared.has_session.load(Ordering::Relaxed) {
            true => shared.ingress.take_evidence().await,
            // The ingress then withdraws the share by itself.
            false => BTreeMap::new(),
        };
        read_counters(shared, &mut readings, &subjects).await;
        for (service, subject) in &subjects {
            let mut evidence = of_requests.remove(service).unwrap_or_default();
            evidence.extend(subject.connections(earlier.get(service), &readings));
            if idle_reports == 0 || !evidence.is_empty() {
                let report = TrialReport {
                    recent_requests: subject.recent_requests,
                    recent_connections: readings.totals(&subject.old),
                    evidence,
                };
                shared.outbox.add_trial(*service, report);
            }
        }
        let due = (!subjects.is_empty()).then(|| shared.clock.now().after(REPORT_INTERVAL));
        earlier = subjects;
        idle_reports = tokio::select! {
            () = shared.clock.sleep_until(due), if due.is_some() => (idle_reports + 1) % IDLE_REPORTS,
            _ = trials.changed() => 0,
        };
    }
}

async fn read_counters(shared: &Shared, readings: &mut Readings, subjects: &BTreeMap<ServiceId, Subject>) {
    if subjects.is_empty() {
        *readings = Readings::default();
        return;
    }
    match shared.trials.counters.read().await {
        Ok(counts) => readings.add(counts),
        Err(error) => {
            tracing::warn!(%error, "failed to read the counters of connections");
            *readings = Readings::default();
        }
    }
}

fn subjects<'a>(
    frontends: impl Iterator<Item = &'a Arc<FrontendAssignment>>,
    recent_requests: impl Fn(&FrontendAssignment) -> TrafficCount,
) -> BTreeMap<ServiceId, Subject> {
    let mut subjects = BTreeMap::new();
    for frontend in frontends {
        let Some(split) = frontend.split() else { continue };
        let Some(step) = split.trial else { continue };
        let subject = subjects.entry(step.service).or_insert_with(|| Subject {
            step,
            new: BTreeSet::new(),
            old: BTreeSet::new(),
            starting: BTreeSet::new(),
            recent_requests: TrafficCount::default(),
        });
        subject.recent_requests = [subject.recent_requests, recent_requests(frontend)].into_iter().sum();
        for endpoint in frontend.endpoints.iter().chain(&split.held) {
            match split.replicas.binary_search(&endpoint.replica) {
                Ok(_) => subject.new.insert(endpoint.address),
                Err(_) => subject.old.insert(endpoint.address),
            };
        }
        // A replica that stops first has left the endpoints by the time that the node learns of the trial.
        let members = frontend
            .members
            .values()
            .flatten()
            .filter(|_| step.is_in_place && split.replicas.is_empty());
        subject.old.extend(members);
        subject.starting.extend(starting(frontend));
    }
    subjects
}

fn starting(frontend: &FrontendAssignment) -> impl Iterator<Item = Ipv4Addr> + '_ {
    let is_starting = |address: &Ipv4Addr| {
        frontend.hosts.iter().any(|host| host.address == *address)
            && frontend.endpoints.iter().all(|endpoint| endpoint.address != *address)
    };
    let stable = frontend.stable_replicas.iter().filter(|replica| !replica.is_held);
    stable.map(|replica| replica.address).filter(is_starting)
}

impl Subject {
    /// Returns the evidence about connections since the previous report, for which the trial was `earlier`.
    fn connections(&self, earlier: Option<&Self>, readings: &Readings) -> Option<Evidence> {
        // Replicas that have just lost their share may have failed connections before that.
        let earlier = earlier.filter(|earlier| earlier.step.revision == self.step.revision);
        let subject = earlier
            .filter(|earlier| earlier.step.attempt != self.step.attempt)
            .unwrap_or(self);
        let mut starting = self.starting.clone();
        starting.extend(earlier.iter().flat_map(|earlier| &earlier.starting));
        let evidence = Evidence {
            step: subject.step,
            is_of_connections: true,
            old: readings.outcomes(&(&subject.old - &starting)),
            new: readings.outcomes(&(&subject.new - &starting)),
            failing_paths: Vec::new(),
        };
        (evidence.old != Outcomes::default() || evidence.new != Outcomes::default()).then_some(evidence)
    }
}
