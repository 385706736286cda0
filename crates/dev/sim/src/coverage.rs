//! Counts what has happened in runs, so that a campaign fails if it no longer reaches a cause of a move or stop, or a pair of features.
//!
//! **Invariant:** a feature counts only if the committed log shows its effect, and not because a seed has turned it on.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use gantry_model::csi::CsiPhase;
use gantry_model::object::{MachinePhase, RelocationCause, Replica, Service, StopCause};
use gantry_model::volume_move::MovePhase;
use gantry_state::{Change, Object, State};

use crate::kubernetes::Workload;
use crate::script::Feature;
use crate::specs;

/// Lists the variants of an enum. The `match` fails to compile if one is missing.
macro_rules! variants {
    ($type:ident: $($variant:ident),+) => {{
        const fn _is_complete(value: $type) {
            match value {
                $($type::$variant)|+ => {}
            }
        }
        &[$($type::$variant),+]
    }};
}

const MOVE_CAUSES: &[RelocationCause] = variants!(RelocationCause: Balance, Eviction, Relief, Room, Consolidation);

const STOP_CAUSES: &[StopCause] = variants!(
    StopCause: ScaledIn, NodeExcluded, Preempted, Replaced, Relocated, ServiceDeleted, Other, VolumeMoved, NodeDown, Deleted, Evicted,
    Tainted, JobEnded, Asleep
);

/// What has happened in one run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Occurrences {
    /// The cause of each move, in order.
    pub moves: Vec<RelocationCause>,
    /// The cause of each stop, in order.
    pub stops: Vec<StopCause>,
    /// The features that have had an effect.
    pub features: BTreeSet<Feature>,
}

impl Occurrences {
    /// Notes a committed change, which `state` includes.
    pub(crate) fn note(&mut self, state: &State, change: &Change) {
        match (change.before.as_deref(), change.after.as_deref()) {
            (Some(Object::Replica(before)), Some(Object::Replica(after))) => self.note_replica(state, before, after),
            (Some(Object::Service(before)), Some(Object::Service(after))) if is_autoscaled(before, after) => {
                self.features.insert(Feature::Autoscaling);
            }
            (_, Some(Object::Machine(machine))) if machine.phase == MachinePhase::Running => {
                self.features.insert(Feature::Pools);
            }
            (_, Some(Object::CsiAttachment(attachment))) if attachment.phase == CsiPhase::Attached => {
                self.features.insert(Feature::Csi);
            }
            (_, Some(Object::VolumeMove(record))) if record.phase == MovePhase::Activating => {
                self.features.insert(Feature::Volumes);
            }
            (_, _) => {}
        }
    }

    fn note_replica(&mut self, state: &State, before: &Replica, after: &Replica) {
        if let (None, Some(relocation)) = (before.relocation(), after.relocation()) {
            let cause = relocation.request.cause;
            self.moves.push(cause);
            self.features.extend(feature_of_move(cause));
        }
        if let (None, Some(cause)) = (before.desired_reason.cause(), after.desired_reason.cause()) {
            self.stops.push(cause);
            self.features
                .extend((cause == StopCause::Asleep).then_some(Feature::Sleep));
        }
        if let Some(service) = state.service(after.service)
            && after.is_ready()
        {
            self.features.extend(api_of(service));
            self.features.extend(service.gang().map(|_| Feature::Gangs));
        }
    }
}

const fn feature_of_move(cause: RelocationCause) -> Option<Feature> {
    match cause {
        RelocationCause::Room | RelocationCause::Consolidation => Some(Feature::Moves),
        RelocationCause::Relief => Some(Feature::Relief),
        // These also happen without the features.
        RelocationCause::Balance | RelocationCause::Eviction => None,
    }
}

/// Returns the API through which one of the random services or workloads was created.
fn api_of(service: &Service) -> Option<Feature> {
    match Workload::of(&service.spec) {
        Some(_) => Some(Feature::Kubernetes),
        None => specs::NAMES.contains(&service.name.as_str()).then_some(Feature::Native),
    }
}

/// A client may scale such a service too, but none scales the worker.
fn is_autoscaled(before: &Service, after: &Service) -> bool {
    after.name.as_str() == specs::WORKER && before.spec.mode != after.spec.mode
}

/// The number of runs in which each cause and each pair of features has occurred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coverage {
    runs: BTreeMap<String, u64>,
}

impl Default for Coverage {
    fn default() -> Self {
        let everything = Occurrences {
            moves: MOVE_CAUSES.to_vec(),
            stops: STOP_CAUSES.to_vec(),
            features: Feature::ALL.into(),
        };
        let runs = labels(&everything).into_iter().map(|label| (label, 0));
        Self { runs: runs.collect() }
    }
}

impl Coverage {
    /// Adds a run.
    pub fn add(&mut self, run: &Occurrences) {
        for label in labels(run) {
            *self.runs.entry(label).or_default() += 1;
        }
    }

    /// Returns what has occurred in no run, such as `move Relief` or `pair Gangs + Pools`.
    #[must_use]
    pub fn missing(&self) -> Vec<&str> {
        let missing = self.runs.iter().filter(|(_, runs)| **runs == 0);
        missing.map(|(label, _)| label.as_str()).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (label, runs) in &self.runs {
            writeln!(formatter, "{runs:>7} runs with {label}")?;
        }
        Ok(())
    }
}

fn labels(run: &Occurrences) -> BTreeSet<String> {
    let mut labels = BTreeSet::new();
    labels.extend(run.moves.iter().map(|cause| format!("move {cause:?}")));
    labels.extend(run.stops.iter().map(|cause| format!("stop {cause:?}")));
    for first in &run.features {
        let later = run.features.iter().filter(|second| first < *second);
        labels.extend(later.map(|second| format!("pair {first:?} + {second:?}")));
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_counts_only_if_both_features_act_in_one_run() {
        let mut coverage = Coverage::default();
        assert_eq!(coverage.missing().len(), MOVE_CAUSES.len() + STOP_CAUSES.len() + 66);
        for features in [[Feature::Gangs, Feature::Pools], [Feature::Pools, Feature::Csi]] {
            coverage.add(&Occurrences {
                moves: vec![RelocationCause::Relief],
                stops: Vec::new(),
                features: features.into(),
            });
        }
        let missing = coverage.missing();
        assert!(missing.contains(&"pair Gangs + Csi") && missing.contains(&"move Room"));
        assert!(!missing.contains(&"pair Gangs + Pools") && !missing.contains(&"move Relief"));
    }
}
