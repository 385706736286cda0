//! Asks the nodes for failing requests, and for spaces that will soon be full. Each ingress sees only a part of the requests, so the
//! series of a suspect are added up before they are judged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use gantry_model::limits::truncate;
use gantry_model::notification::AlertKind;
use gantry_model::object::{Node, NodeStatus, Service};
use gantry_model::requests::{ErrorRise, ErrorSample};
use gantry_model::version::ClusterVersion;
use gantry_model::{ByteSize, DurationMs, Name, ObjectRef, Timestamp};
use gantry_proto::api::{Empty, UsageAxis};
use gantry_proto::internal::{HealthSigns, SpaceWarning, UsageQuery};
use gantry_reconcile::preceding_change;
use gantry_state::State;

use super::with_change;
use crate::agents::client;
use crate::context::Context;
use crate::context::symptoms::Symptom;

/// How long the answers are reused.
const REUSE: DurationMs = DurationMs::secs(5);

/// How long a node may delay them.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes that are asked, as for a chart.
const NODES_MAX: usize = 64;

/// The frontends whose series are read, and those of one namespace. They are the ones that most nodes report.
const SUSPECTS_MAX: usize = 32;
const SUSPECTS_PER_NAMESPACE_MAX: usize = 8;

/// The warnings that are taken from one node, and the length of a volume's name in them.
const WARNINGS_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 255;

/// A step and a number of intervals that nodes answer.
#[derive(Clone, Copy)]
struct Resolution {
    step: DurationMs,
    count: u32,
}

/// The last hour, in which a rise is found.
const RECENT: Resolution = Resolution {
    step: DurationMs::secs(10),
    count: 360,
};

/// The last day and the last two weeks, in which its start is looked for.
const EARLIER: [Resolution; 2] = [
    Resolution {
        step: DurationMs::secs(60),
        count: 1440,
    },
    Resolution {
        step: DurationMs::secs(1800),
        count: 672,
    },
];

/// Errors that are older than this and below this share are what the service always does, and no rise.
const CHRONIC_AGE: DurationMs = DurationMs::secs(24 * 3600);
const CHRONIC_SHARE_MAX: f64 = 0.1;

/// Returns the symptoms that only the nodes can reveal. A node that does not respond reveals none.
pub async fn measured(context: &Context) -> Vec<Symptom> {
    let mut cached = context.measured_symptoms.lock().await;
    let state = context.raft.state();
    let is_due = cached
        .at
        .is_none_or(|at| context.env.monotonic().saturating_sub(at) >= REUSE);
    if is_due && state.cluster_version() >= Some(ClusterVersion::HISTORY) {
        cached.symptoms = measure(context, &state, &cached.symptoms).await;
        cached.at = Some(context.env.monotonic());
    }
    cached.symptoms.clone()
}

async fn measure(context: &Context, state: &State, previous: &[Symptom]) -> Vec<Symptom> {
    let ready = state.nodes().filter(|node| node.status == NodeStatus::Ready);
    let calls = Vec::from_iter(ready.take(NODES_MAX).map(|node| ask(context, node)));
    let signs = Vec::from_iter(join_all(calls).await.into_iter().flatten());
    let nodes = Vec::from_iter(signs.iter().map(|(node, _)| *node));
    let mut symptoms = Vec::new();
    for (node, signs) in &signs {
        let warnings = signs.spaces.iter().take(WARNINGS_MAX);
        symptoms.extend(warnings.filter_map(|warning| space_symptom(state, node, warning, context.env.now())));
    }
    let mut judging = Vec::new();
    for (frontend, service) in suspects(state, &signs) {
        let known = previous
            .iter()
            .find(|known| known.kind == AlertKind::RequestsFailing && known.object == service.reference());
        let reader = SeriesReader {
            context,
            nodes: &nodes,
            service,
            frontend,
        };
        judging.push(reader.judge(state, known));
    }
    symptoms.extend(join_all(judging).await.into_iter().flatten());
    symptoms
}

async fn ask<'a>(context: &Context, node: &'a Node) -> Option<(&'a Node, HealthSigns)> {
    let mut agent = client::agent(context, node);
    let signs = client::call(node, CALL_TIMEOUT, agent.get_health_signs(Empty {})).await;
    Some((node, signs.ok()?))
}

/// Returns the names of the frontends that have had errors, each with a service behind it.
fn suspects<'a>(state: &'a State, signs: &'a [(&Node, HealthSigns)]) -> Vec<(&'a str, &'a Service)> {
    let mut reports: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, signs) in signs {
        for frontend in BTreeSet::from_iter(&signs.failing_frontends) {
            *reports.entry(frontend).or_default() += 1;
        }
    }
    let mut reports = Vec::from_iter(reports);
    reports.sort_by_key(|(_, nodes)| std::cmp::Reverse(*nodes));
    let mut suspects: Vec<(&str, &Service)> = Vec::new();
    for (namespace, name) in reports.into_iter().filter_map(|(frontend, _)| frontend.split_once('/')) {
        let of_namespace = suspects
            .iter()
            .filter(|(_, service)| service.namespace.as_str() == namespace);
        if suspects.len() < SUSPECTS_MAX && of_namespace.count() < SUSPECTS_PER_NAMESPACE_MAX {
            suspects.extend(service_behind(state, namespace, name).map(|service| (name, service)));
        }
    }
    suspects
}

/// Returns a service that should serve the requests of a frontend.
fn service_behind<'a>(state: &'a State, namespace: &str, frontend: &str) -> Option<&'a Service> {
    let namespace = Name::new(namespace).ok()?;
    let is_behind = |service: &&Service| {
        let mut frontends = state
            .frontend(service.id)
            .into_iter()
            .chain(state.frontends_selecting(service.id));
        !service.deleting && service.suspension.is_none() && frontends.any(|own| own.name.as_str() == frontend)
    };
    let id = state.services_in(&namespace).find(is_behind)?.id;
    state.service(id)
}

/// Reads the requests of one frontend.
struct SeriesReader<'a> {
    context: &'a Context,
    nodes: &'a [&'a Node],
    service: &'a Service,
    frontend: &'a str,
}

impl SeriesReader<'_> {
    /// Returns the symptom if the frontend's errors have risen. `known` spares the search for their start.
    async fn judge(self, state: &State, known: Option<&Symptom>) -> Option<Symptom> {
        let mut series = self.read(RECENT).await;
        let mut rise = ErrorRise::find(&series)?;
        let mut uncertainty = RECENT.step;
        for resolution in EARLIER {
            if !rise.may_precede(&series) {
                break;
            }
            if let Some(known) = known.filter(|known| known.since < rise.since) {
                rise.since = known.since;
                uncertainty = EARLIER[0].step;
                break;
            }
            series = self.read(resolution).await;
            // The interval that contains the known start reveals nothing about the time before it.
            series.retain(|sample| sample.start.after(resolution.step) <= rise.since);
            let later = rise.since;
            rise.extend(&series);
            uncertainty = if rise.since < later {
                resolution.step
            } else {
                uncertainty
            };
        }
        if self.context.env.now().since(rise.since) > CHRONIC_AGE && rise.share < CHRONIC_SHARE_MAX {
            return None;
        }
        let name = self.service.reference().qualified_name();
        let change = preceding_change(state, self.service, rise.since, rise.since.after(uncertainty));
        Some(Symptom {
            kind: AlertKind::RequestsFailing,
            object: self.service.reference(),
            reason: with_change(
                format!("{:.0} % of the requests get status 5xx", rise.share * 100.0),
                change,
            ),
            hint: format!(
                "`gantry ingress stats {name}` shows the paths and revisions; see also `gantry logs --since 10m {name}`"
            )
            .into(),
            since: rise.since,
        })
    }

    /// Returns the sums of the nodes that respond, until the last complete interval. Those before the service are left out.
    async fn read(&self, Resolution { step, count }: Resolution) -> Vec<ErrorSample> {
        let now = self.context.env.now();
        let first_ms = (now.0 / step.0 * step.0).saturating_sub(step.0 * u64::from(count - 1));
        let query = UsageQuery {
            is_traffic: true,
            namespace: self.service.namespace.to_string(),
            names: vec![self.frontend.to_string()],
            axis: Some(UsageAxis {
                first_ms,
                step_ms: u32::try_from(step.0).unwrap_or(u32::MAX),
            }),
            count,
            now_ms: now.0,
            ..UsageQuery::default()
        };
        let mut calls = Vec::new();
        for node in self.nodes {
            let mut agent = client::agent(self.context, node);
            let query = query.clone();
            calls.push(async move { client::call(node, CALL_TIMEOUT, agent.sum_usage(query)).await });
        }
        let mut series = Vec::from_iter((0..u64::from(count)).map(|index| ErrorSample {
            start: Timestamp((first_ms + index * step.0).saturating_sub(step.0)),
            requests: 0,
            errors: 0,
        }));
        for sums in join_all(calls).await.into_iter().flatten() {
            let (intervals, _) = sums.values.as_chunks::<3>();
            for (sample, [requests, _client_errors, errors]) in
                series.iter_mut().skip(sums.first as usize).zip(intervals)
            {
                sample.requests = sample.requests.saturating_add(*requests);
                sample.errors = sample.errors.saturating_add(*errors);
            }
        }
        series.retain(|sample| sample.start.after(step) > self.service.created_at);
        series
    }
}

fn space_symptom(state: &State, node: &Node, warning: &SpaceWarning, now: Timestamp) -> Option<Symptom> {
    let since = Timestamp(now.0.saturating_sub(warning.age_ms));
    let [available, total] = [warning.available_bytes, warning.total_bytes].map(|bytes| ByteSize::mib(bytes >> 20));
    let mut room = format!("has {available} of {total} left");
    if let Some(full_in_ms) = warning.full_in_ms {
        room = format!(
            "{room}, and will be full in about {}",
            DurationMs::secs(60 * (full_in_ms / 60_000).max(1))
        );
    }
    if warning.volume.is_empty() {
        return Some(Symptom {
            kind: AlertKind::DiskFull,
            object: ObjectRef::node(&node.name),
            reason: format!("its disk {room}"),
            hint: format!("`gantry system df --node {}` shows what uses it", node.name).into(),
            since,
        });
    }
    let service = state.service_named(
        &Name::new(warning.namespace.as_str()).ok()?,
        &Name::new(warning.service.as_str()).ok()?,
    )?;
    // A node reports only on its own replicas.
    state
        .replicas_of(service.id)
        .find(|replica| replica.node == Some(node.id))?;
    let reason = format!(
        "volume {} on node {} {room}",
        truncate(&warning.volume, NAME_BYTES_MAX),
        node.name
    );
    Some(Symptom {
        kind: AlertKind::VolumeFull,
        object: service.reference(),
        reason: with_change(reason, preceding_change(state, service, since, since)),
        hint: "delete data, or raise the size of the volume".into(),
        since,
    })
}
