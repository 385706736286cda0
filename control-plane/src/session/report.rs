//! Converts agent reports to state operations. Reports about other nodes' replicas are ignored.

use std::collections::{BTreeMap, BTreeSet};

use gantry_leader::{MetricSample, Report, concealed_message, promotion_event, record_once, report, rerun_warning};
use gantry_model::demand::{DemandSample, UsageSample};
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::spec::Usage;
use gantry_model::trial::TrialReport;
use gantry_model::usage_report::{Supply, UsageReport};
use gantry_model::{ApiError, ByteSize, DurationMs, MilliCpu, Name, NodeId, ObjectRef, ReplicaId, ServiceId};
use gantry_proto::Convert;
use gantry_proto::internal::{
    FrontendDemand, Inventory, MetricsReport, NodeLoad, ReplicaUsage, ReplicaWarning, ServiceTrial, Statuses,
};
use gantry_state::{NewEvent, Op, State};

use crate::agents::node_images::record_of;

/// Maximum number of rejected items per report that get an event.
pub const QUARANTINE_EVENTS_MAX: usize = 8;

/// Maximum number of warnings that one report records, so that a node cannot flush the event history with one message.
const WARNINGS_MAX: usize = 64;

/// Maximum number of warnings of one report that are compared with the recent events.
const EXAMINED_WARNINGS_MAX: usize = 4096;

/// The kinds of events that a node may choose for a warning.
const WARNING_KINDS: [EventKind; 6] = [
    EventKind::Killed,
    EventKind::Pulled,
    EventKind::ProbeFailed,
    EventKind::ProbeWarning,
    EventKind::PostStartFailed,
    EventKind::PreStopFailed,
];

/// What an item of a report takes in a queue, apart from its encoded size.
const ITEM_BYTES: usize = 128;

/// Returns the bytes that a report with this many items counts as in its node's budget.
#[must_use]
pub fn size(report: &impl prost::Message, items: usize) -> usize {
    report.encoded_len() + items * ITEM_BYTES
}

/// Converts the statuses of the node's replicas. Malformed statuses and those of other nodes' replicas are logged and
/// skipped.
#[must_use]
pub fn statuses(state: &State, node: NodeId, statuses: &Statuses) -> Vec<Op> {
    let mut ops = Vec::new();
    let mut rejected = Vec::new();
    let mut events = Vec::new();
    let warnings = statuses
        .warnings
        .iter()
        .take(EXAMINED_WARNINGS_MAX)
        .filter_map(|reported| warning(state, node, reported));
    ops.extend(warnings.take(WARNINGS_MAX));
    state.prefetch_replicas(&mut statuses.items.iter().map(|status| ReplicaId(status.replica)));
    for status in &statuses.items {
        let id = ReplicaId(status.replica);
        let status_report = match status.decode_observed() {
            Ok(Some(observed)) => {
                if events.len() < WARNINGS_MAX {
                    events.extend(rerun_warning(state, node, id, &observed));
                    events.extend(promotion_event(state, node, id, &observed));
                }
                Report::Observed(Box::new(observed))
            }
            Ok(None) => Report::Removed,
            Err(_) if rejected.len() >= QUARANTINE_EVENTS_MAX => continue,
            Err(error) => {
                tracing::warn!(%node, replica = %id, %error, "failed to decode replica status");
                let object = format!("status of replica {id}");
                rejected.push(ApiError::invalid(object, error.to_string()));
                continue;
            }
        };
        ops.extend(report(state, node, id, status_report));
    }
    ops.extend(events);
    ops.extend(quarantine(state, node, &rejected));
    ops
}

/// Returns the event for a warning about one of the node's replicas, unless an earlier session delivered it.
fn warning(state: &State, node: NodeId, warning: &ReplicaWarning) -> Option<Op> {
    let replica = state.replica(ReplicaId(warning.replica))?;
    if replica.node != Some(node) || replica.observed.sequence > warning.sequence {
        return None;
    }
    let spec = state.effective_spec(replica)?;
    let message = truncate(&concealed_message(&spec, &warning.message), MESSAGE_BYTES_MAX).to_string();
    let kind = Some(EventKind::from(warning.kind.as_str())).filter(|kind| WARNING_KINDS.contains(kind));
    record_once(
        state,
        NewEvent::new(replica.reference(), kind.unwrap_or(EventKind::Warning), message),
    )
}

/// The images that a node reported, by digest, with whether they are pinned. `None` marks an image that the node may
/// hold but has not reported.
pub type ReportedImages = BTreeMap<String, Option<bool>>;

/// Returns the images in an inventory.
#[must_use]
pub fn reported_images(inventory: &Inventory) -> ReportedImages {
    let images = inventory.images.iter();
    images.map(|image| (image.digest.clone(), Some(image.pinned))).collect()
}

/// Returns the baseline for the session's next inventory: this inventory plus the images that the node may have
/// received since. An image is recorded by the call that adds it, which can overtake an older inventory, so an image
/// that was never reported is removed only when a second inventory lacks it.
#[must_use]
pub fn next_baseline(
    state: &State,
    node: NodeId,
    before: Option<&ReportedImages>,
    inventory: &Inventory,
) -> ReportedImages {
    let mut held = reported_images(inventory);
    let Some(before) = before else { return held };
    let recorded_here = state
        .images()
        .filter(|image| image.nodes.contains(&node) && image.removing_since.is_none());
    for image in recorded_here.filter(|image| !before.contains_key(&image.digest)) {
        held.entry(image.digest.clone()).or_default();
    }
    held
}

/// Converts the node's metrics, and adds up the containers that an autoscaler refers to. Samples of other nodes' replicas are skipped.
#[must_use]
pub fn measured(state: &State, node: NodeId, measured: &MetricsReport) -> Vec<MetricSample> {
    let by_container: BTreeMap<u64, &ReplicaUsage> = measured.items.iter().map(|item| (item.replica, item)).collect();
    let used = |item: &ReplicaUsage| {
        let replica = state
            .replica(ReplicaId(item.replica))
            .filter(|replica| replica.node == Some(node))?;
        let template = &state.effective_spec(replica)?.template;
        // A replica of an earlier revision may lack some of the containers.
        let sum = |names: &[Name], part: fn(&ReplicaUsage) -> u64| {
            if names.is_empty() {
                return Some(part(item));
            }
            let present = names.iter().filter(|name| template.get(name.as_str()).is_some());
            let samples = present.map(|name| {
                by_container
                    .get(&template.container_id(replica.id, name).0)
                    .map(|sample| part(sample))
            });
            samples.reduce(|sum, sample| Some(sum?.saturating_add(sample?)))?
        };
        let autoscale = state.service(replica.service)?.spec.autoscale.as_ref()?;
        let usage = Usage {
            cpu: MilliCpu(sum(&autoscale.cpu_containers, |sample| sample.cpu_milli)?),
            memory: ByteSize(sum(&autoscale.memory_containers, |sample| sample.memory_bytes)?),
        };
        let sample = UsageSample {
            period: DurationMs(item.period_ms),
            usage,
            is_saturated: sum(&autoscale.cpu_containers, |sample| sample.is_saturated.into())? > 0,
        };
        Some(MetricSample::Use(replica.id, sample))
    };
    let demand = |item: &FrontendDemand| {
        Some(MetricSample::Demand {
            frontend: ServiceId(item.frontend),
            node,
            sample: DemandSample::from_proto(item.sample?).ok()?,
        })
    };
    let trial = |item: &ServiceTrial| {
        Some(MetricSample::Trial {
            service: ServiceId(item.service),
            node,
            report: TrialReport::from_proto(item.report.clone()?).ok()?,
        })
    };
    let used = measured.items.iter().filter_map(used);
    let load = measured
        .load
        .as_ref()
        .map(|load| MetricSample::Load(node, usage_report(load)));
    used.chain(measured.demand.iter().filter_map(demand))
        .chain(measured.trials.iter().filter_map(trial))
        .chain(load)
        .collect()
}

/// Converts a node's load. The controller validates it.
fn usage_report(load: &NodeLoad) -> UsageReport {
    let peaks = load.peaks.iter().map(|peak| {
        let usage = Usage {
            cpu: MilliCpu(peak.cpu_milli),
            memory: ByteSize(peak.memory_bytes),
        };
        (ReplicaId(peak.replica), usage)
    });
    UsageReport {
        cpu: Supply {
            available: load.cpu_available_milli,
            total: load.cpu_total_milli,
        },
        memory: Supply {
            available: load.memory_available_bytes,
            total: load.memory_total_bytes,
        },
        replicas: peaks.collect(),
    }
}

/// Diffs an inventory against the state and against the session's previous inventory, whose operations may not be
/// committed yet.
#[must_use]
pub fn inventory(state: &State, node: NodeId, before: Option<&ReportedImages>, inventory: &Inventory) -> Vec<Op> {
    let reported_images = next_baseline(state, node, before, inventory);
    let known = state.images().filter(|image| image.nodes.contains(&node));
    let known = known.map(|image| &image.digest);
    let removed: BTreeSet<&String> = known
        .chain(before.into_iter().flat_map(ReportedImages::keys))
        .filter(|digest| !reported_images.contains_key(*digest))
        .collect();
    let release = |digest: &String| Op::RemoveImageLocation {
        digest: digest.clone(),
        node,
    };
    let mut quota = state.image_quota(node);
    removed.iter().for_each(|digest| quota.release(digest));
    let mut ops: Vec<Op> = removed.into_iter().map(release).collect();
    let mut rejected = Vec::new();
    for image in &inventory.images {
        let record = match record_of(image, node) {
            Ok(record) => record,
            Err(error) => {
                rejected.push(error);
                continue;
            }
        };
        let changed = before.is_some_and(|before| before.get(&image.digest) != Some(&Some(image.pinned)));
        let differs = state.image(&image.digest).is_none_or(|known| {
            !known.nodes.contains(&node)
                || known.pinned_on.contains(&node) != image.pinned
                || (known.manifest.media_type.is_empty() && !record.manifest.media_type.is_empty())
        });
        if !differs && !changed {
            continue;
        }
        match quota.hold(&record) {
            Ok(()) => ops.push(Op::AddImageLocation {
                image: Box::new(record),
                node,
            }),
            Err(error) if rejected.last() != Some(&error) => rejected.push(error),
            Err(_) => {}
        }
    }
    ops.extend(quarantine(state, node, &rejected));
    ops
}

/// Returns the events for reports of a node that are not stored. An agent repeats its reports, so a recorded event is not repeated.
#[must_use]
pub fn quarantine(state: &State, node: NodeId, rejected: &[ApiError]) -> Vec<Op> {
    if rejected.is_empty() {
        return Vec::new();
    }
    let name = state
        .node(node)
        .map_or_else(|| node.to_string(), |node| node.name.clone());
    let recorded = quarantined(state, &name);
    let messages = rejected.iter().take(QUARANTINE_EVENTS_MAX).map(|error| {
        let message = format!("report ignored: {error}");
        truncate(&message, MESSAGE_BYTES_MAX).to_string()
    });
    let new = messages.filter(|message| !recorded.contains(message));
    new.map(|message| Op::Record(NewEvent::new(ObjectRef::node(&name), EventKind::Quarantined, message)))
        .collect()
}

/// Returns the messages of a node's quarantine events that the history still has, newest first.
#[must_use]
pub fn quarantined(state: &State, node_name: &str) -> Vec<String> {
    let object = ObjectRef::node(node_name);
    let events = state.events().rev();
    let own = events.filter(|event| event.kind == EventKind::Quarantined && event.object == object);
    own.map(|event| event.message).collect()
}

#[cfg(test)]
mod tests {
    use gantry_model::Timestamp;
    use gantry_model::phase::{Observed, Phase};
    use gantry_proto::internal::Status;
    use gantry_state::{Object, Transaction};

    use super::*;

    #[test]
    fn the_status_of_a_second_run_becomes_a_warning() {
        let replica = serde_json::json!({
            "id": ReplicaId(7), "service": ServiceId(5), "namespace": "shop", "service_name": "migrate", "slot": { "index": 1 },
            "revision": 1, "node": NodeId(1), "address": "10.128.0.5", "created_at": 1,
            "observed": { "phase": "completed", "started_at": 10, "at": 20 },
        });
        let replica = Object::Replica(serde_json::from_value(replica).expect("a replica"));
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), vec![Op::put(replica)]));
        let rerun = Observed {
            phase: Phase::Completed,
            started_at: Timestamp(30).into(),
            ..Observed::default()
        };
        let reported = Statuses {
            items: vec![Status::new(ReplicaId(7), Some(&rerun))],
            warnings: Vec::new(),
        };
        let ops = statuses(&state, NodeId(1), &reported);
        assert!(
            matches!(&ops[..], [Op::Record(event)] if event.kind == EventKind::Warning),
            "{ops:?}"
        );
    }
}
