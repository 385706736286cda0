//! Publishes the problems of the cluster while this server leads, and the loss of its quorum in any role.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gantry_model::notification::{Alert, AlertKind};
use gantry_model::object::{NodeCondition, NodeStatus};
use gantry_model::{DurationMs, Timestamp};
use gantry_raft::Member;
use gantry_reconcile::is_unavailable;
use gantry_rpc::Remote;
use gantry_state::State;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::outages::Outages;
use super::tracker::{ALERTS_PER_KIND_MAX, Findings, Observation};
use super::{TICK, services};
use crate::api::grpc::{DiagnosticsService, expiring_certificates};
use crate::context::symptoms::Symptom;
use crate::context::{Context, lookup};
use crate::operations::{conditions, health};

/// How long a server waits for a quorum, and for a connection to another server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// After this time without a quorum, a server no longer relies on another to report that. The other may be unable to send.
const DEFERENCE_MAX: DurationMs = DurationMs::secs(300);

/// The kinds that the checks of `gantry doctor` find.
const SURVEYED: &[AlertKind] = &[
    AlertKind::StateDiverged,
    AlertKind::ServerDamaged,
    AlertKind::DiskFull,
    AlertKind::CertificateExpiring,
    AlertKind::BackupFailed,
    AlertKind::BackupOverdue,
];

/// The kinds that only the nodes' measurements reveal, and the interval at which the nodes are asked for them.
const MEASURED: &[AlertKind] = &[AlertKind::RequestsFailing, AlertKind::VolumeFull, AlertKind::DiskFull];
const MEASURE_INTERVAL: Duration = Duration::from_secs(15);

/// Publishes an observation per tick while this server leads.
pub async fn cluster(context: Arc<Context>, diagnostics: DiagnosticsService, observations: watch::Sender<Observation>) {
    loop {
        if is_leader(&context) {
            let [surveyed, measured] = [SURVEYED, MEASURED].map(|kinds| {
                watch::Sender::new(Arc::new(Findings {
                    kinds,
                    is_blind: true,
                    ..Findings::default()
                }))
            });
            tokio::select! {
                () = repeat_survey(&context, &diagnostics, &surveyed) => {}
                () = repeat_measurement(&context, &measured) => {}
                () = observe_term(&context, [&surveyed, &measured], &observations) => {}
            }
            observations.send_replace(Vec::new());
        }
        sleep(TICK).await;
    }
}

fn is_leader(context: &Context) -> bool {
    context.raft.leadership().borrow().is_leader
}

async fn observe_term(
    context: &Context,
    polled: [&watch::Sender<Arc<Findings>>; 2],
    observations: &watch::Sender<Observation>,
) {
    let mut stored = Observation::new();
    let mut outages = Outages::default();
    let mut revision = None;
    let mut events = FailureEvents::default();
    while is_leader(context) {
        let state = context.raft.shared_state();
        let now = context.env.now();
        if revision.replace(state.revision()) != Some(state.revision()) {
            let all = [nodes(&state, now), services::findings(&state), events.read(&state)];
            stored = all.map(Arc::new).into();
            outages = Outages::of(&state);
        }
        let unavailable = Arc::new(outages.findings(&state, now));
        drop(state);
        let mut observation = vec![Arc::new(servers(context, now))];
        observation.extend(polled.map(|findings| Arc::clone(&findings.borrow())));
        observation.extend(stored.iter().cloned());
        observation.push(unavailable);
        observations.send_replace(observation);
        sleep(TICK).await;
    }
}

/// The failure events that some channel has yet to consume.
#[derive(Default)]
struct FailureEvents {
    scanned: u64,
    found: Vec<(u64, Alert)>,
}

impl FailureEvents {
    fn read(&mut self, state: &State) -> Findings {
        let consumed = state.channels().map(|channel| channel.delivery.event_sequence).min();
        let consumed = consumed.unwrap_or(u64::MAX);
        let start = self.scanned.max(consumed);
        self.found.retain(|(sequence, _)| *sequence > consumed);
        for event in state.events().rev().take_while(|event| event.sequence > start) {
            self.scanned = self.scanned.max(event.sequence);
            self.found
                .extend(services::alert_of(state, &event).map(|alert| (event.sequence, alert)));
        }
        Findings {
            events: self.found.clone(),
            ..Findings::default()
        }
    }
}

fn nodes(state: &State, now: Timestamp) -> Findings {
    let mut findings = Findings::default();
    for node in state.nodes() {
        let name = &node.name;
        let object = || format!("node {name}");
        if node.status == NodeStatus::Down {
            let reason = match node.was_shut_down() {
                true => "its machine was shut down",
                false => "its agent has stopped sending heartbeats",
            };
            let mut remedy = "check the machine, its network and its agent".to_string();
            // The advice reads all volumes, which is too costly for each node of a mass failure.
            if findings.alerts.len() < ALERTS_PER_KIND_MAX {
                remedy = format!("{remedy}; {}", conditions::removal_hint(state, node).text);
            }
            findings.alerts.push(Alert::new(
                AlertKind::NodeDown,
                &object(),
                reason,
                &remedy,
                node.status_since,
            ));
        }
        let pressure = NodeCondition::DiskPressure;
        if node.facts.conditions.contains(&pressure) {
            let reason = conditions::describe(&pressure);
            let remedy = conditions::hint(&pressure, name).text;
            findings
                .alerts
                .push(Alert::new(AlertKind::DiskFull, &object(), &reason, &remedy, now));
        }
    }
    findings
}

fn servers(context: &Context, now: Timestamp) -> Findings {
    let mut findings = Findings {
        kinds: &[AlertKind::ServerDown],
        ..Findings::default()
    };
    let members = context.raft.members().servers;
    for member in members.iter().filter(|member| member.id != context.server) {
        let object = format!("server {}", member.address);
        match member.reachable {
            Some(true) => {}
            Some(false) => {
                let reason = "it does not respond to the leader";
                let remedy = format!(
                    "check the machine and `journalctl -u gantry-server`; if it is lost for good, run `gantry cluster remove {}`",
                    member.id
                );
                findings
                    .alerts
                    .push(Alert::new(AlertKind::ServerDown, &object, reason, &remedy, now));
            }
            None => findings.unconfirmed.extend([(object, Timestamp(0))]),
        }
    }
    findings
}

/// Runs the checks of `gantry doctor` as often as the console does.
async fn repeat_survey(context: &Context, diagnostics: &DiagnosticsService, surveyed: &watch::Sender<Arc<Findings>>) {
    loop {
        let (survey, pause) = Box::pin(diagnostics.survey()).await;
        let state = context.raft.state();
        let mut alerts = gantry_doctor::alerts(&survey);
        alerts.extend(expiring_certificates(&state, survey.now));
        // A member that is down or outside the sample keeps its problems.
        let measured: BTreeSet<String> = survey.reports().into_iter().map(|(object, _)| object).collect();
        let servers = context.raft.members().servers.into_iter();
        let members = servers.map(|server| format!("server {}", server.address));
        let members = members.chain(state.nodes().map(|node| format!("node {}", node.name)));
        let unmeasured = members.filter(|object| !measured.contains(object));
        surveyed.send_replace(Arc::new(Findings {
            alerts,
            kinds: SURVEYED,
            unconfirmed: unmeasured.map(|object| (object, Timestamp(0))).collect(),
            ..Findings::default()
        }));
        drop((state, survey));
        sleep(pause.to_std()).await;
    }
}

async fn repeat_measurement(context: &Context, measured: &watch::Sender<Arc<Findings>>) {
    loop {
        let mut symptoms = health::measured(context).await;
        let state = context.raft.state();
        // The outage has an alert of its own.
        symptoms.retain(|symptom| {
            let service = lookup::service(&state, &symptom.object.namespace, &symptom.object.name);
            symptom.kind != AlertKind::RequestsFailing || !service.is_ok_and(|service| is_unavailable(&state, service))
        });
        drop(state);
        measured.send_replace(Arc::new(Findings {
            alerts: symptoms.iter().map(Symptom::to_alert).collect(),
            ..Findings::default()
        }));
        sleep(MEASURE_INTERVAL).await;
    }
}

/// Publishes whether this server has a quorum. Of the servers that reach each other, the one with the lowest id reports its loss.
pub async fn quorum(context: Arc<Context>, observations: watch::Sender<Observation>) {
    let mut lost_at: Option<Timestamp> = None;
    loop {
        let now = context.env.now();
        let findings = if context.raft.health(PROBE_TIMEOUT).await.has_quorum() {
            lost_at = None;
            Findings::default()
        } else {
            outage(&context, *lost_at.get_or_insert(now)).await
        };
        observations.send_replace(vec![Arc::new(findings)]);
        sleep(TICK).await;
    }
}

async fn outage(context: &Context, since: Timestamp) -> Findings {
    let members = context.raft.members().servers;
    let mut probes = Vec::new();
    for member in &members {
        probes.push(is_reachable(context, member));
    }
    let results = join_all(probes).await;
    let mut own_address = "";
    let mut unreachable = Vec::new();
    let mut defers = false;
    for (member, is_reachable) in members.iter().zip(results) {
        match is_reachable {
            true if member.id == context.server => own_address = member.address.as_str(),
            true => defers |= member.id < context.server,
            false => unreachable.push(member.address.as_str()),
        }
    }
    let cause = match unreachable.as_slice() {
        [] => "all servers run, but they elect no leader".to_string(),
        addresses => format!("it cannot reach {}", addresses.join(", ")),
    };
    let reason = format!(
        "{cause}; unless a majority works without it, no change is accepted and no failed replica is replaced; replicas keep running"
    );
    let remedy = "bring back the other servers; `gantry doctor` on this server has the steps if they are lost for good";
    let alert = Alert::new(
        AlertKind::NoQuorum,
        &format!("server {own_address}"),
        &reason,
        remedy,
        since,
    );
    let defers = defers && context.env.now().since(since) < DEFERENCE_MAX;
    Findings {
        alerts: Vec::from_iter((!defers).then_some(alert)),
        kinds: &[AlertKind::NoQuorum],
        // What this server has reported earlier is not resolved.
        is_blind: true,
        ..Findings::default()
    }
}

async fn is_reachable(context: &Context, member: &Member) -> bool {
    if member.id == context.server {
        return true;
    }
    let address = context.peer_addresses.resolve(member.id, &member.address);
    let probe = context.channels.probe(&address, Remote::Server(member.id));
    matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(())))
}
