//! The features that a seed turns on, and the script that combines them.
//!
//! Each feature adds services and steps to a common script of faults, and changes the services of the features before it. So a database
//! on a CSI volume may also sleep, and a gang may wait for the machines of a pool.
//!
//! **Invariant:** each feature has its own RNG, so turning one off leaves the steps of the others as they are.

use std::collections::BTreeSet;

use gantry_model::spec::{Mode, Rebalance};
use gantry_model::{ByteSize, MilliCpu};
use serde::{Deserialize, Serialize};

use super::steps::applied_specs;
use super::{
    FAULT_PHASE_MS, Script, ScriptAction, Step, demand, gangs, moves, native_steps, pools, roles, storage, trials,
};
use crate::kubernetes;
use crate::rng::Rng;
use crate::specs;

/// A part of Gantry that a run may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Feature {
    /// Random services with Docker's rules, and their rollouts.
    Native,
    /// Random workloads through the Kubernetes API.
    Kubernetes,
    /// Making room, consolidation and rebalancing.
    Moves,
    /// Nodes report their usage, and run short of memory or CPU.
    Relief,
    /// Gangs compete for devices.
    Gangs,
    /// Services sleep, and clients wake them.
    Sleep,
    /// Services follow a fluctuating load.
    Autoscaling,
    /// A pool of machines grows and shrinks.
    Pools,
    /// A service has a CSI volume.
    Csi,
    /// Replicas keep writing to their volumes, which move and have standby copies.
    Volumes,
    /// Services have clients, and good and bad releases.
    Trials,
    /// A database has a primary, which hands over before it stops.
    Roles,
}

impl Feature {
    /// All features, in ascending order.
    pub const ALL: [Self; 12] = [
        Self::Native,
        Self::Kubernetes,
        Self::Moves,
        Self::Relief,
        Self::Gangs,
        Self::Sleep,
        Self::Autoscaling,
        Self::Pools,
        Self::Csi,
        Self::Volumes,
        Self::Trials,
        Self::Roles,
    ];

    /// Whether it acts on the service [`specs::WORKER`].
    const fn needs_worker(self) -> bool {
        matches!(self, Self::Moves | Self::Relief | Self::Sleep | Self::Autoscaling)
    }
}

impl Script {
    /// Generates the script for a seed, which turns on each feature with a probability of one half.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0xFEA7);
        let features = Vec::from_iter(Feature::ALL.into_iter().filter(|_| rng.one_in(2)));
        Self::with_features(seed, &features)
    }

    /// Generates a script with these features. It always has the faults, the changes of nodes and the registers of [`Self::native`].
    #[must_use]
    pub fn with_features(seed: u64, features: &[Feature]) -> Self {
        let features = BTreeSet::from_iter(features.iter().copied());
        let mut steps = native_steps(seed);
        if !features.contains(&Feature::Native) {
            steps.retain(|step| !step.action.concerns_services());
        }
        if !features.contains(&Feature::Autoscaling) {
            applied_specs(&mut steps).for_each(|(_, spec)| spec.autoscale = None);
        }
        if features.iter().any(|feature| feature.needs_worker()) {
            add_worker(&mut steps, &mut Rng::new(seed ^ 0x304C));
        }
        // The features that add services come before those that change them.
        for feature in [
            Feature::Kubernetes,
            Feature::Moves,
            Feature::Pools,
            Feature::Csi,
            Feature::Volumes,
            Feature::Gangs,
            Feature::Trials,
            Feature::Relief,
            Feature::Autoscaling,
            Feature::Sleep,
            // Members can neither sleep nor scale automatically.
            Feature::Roles,
        ] {
            if features.contains(&feature) {
                add_feature(&mut steps, feature, seed);
            }
        }
        steps.sort_by_key(|step| step.at);
        Self {
            features,
            ..Self::with_images(seed, steps)
        }
    }

    /// Returns whether a feature is turned on.
    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }
}

fn add_feature(steps: &mut Vec<Step>, feature: Feature, seed: u64) {
    let rng = &mut Rng::new(seed ^ (feature as u64) << 40);
    match feature {
        Feature::Native => {}
        Feature::Kubernetes => {
            for (at, request) in kubernetes::generate(seed, FAULT_PHASE_MS) {
                steps.push(Step::new(at, ScriptAction::Kubernetes(request)));
            }
            moves::add_eviction_of_last_pod(steps, rng);
        }
        Feature::Moves => moves::add_room_and_consolidation(steps, rng),
        Feature::Relief => moves::add_shortages(steps, rng),
        Feature::Gangs => gangs::add(steps, rng),
        Feature::Sleep => demand::add_sleep(steps, rng),
        Feature::Autoscaling => demand::add_autoscaling(steps, rng),
        Feature::Pools => pools::add(steps, rng),
        Feature::Csi => storage::add_csi(steps, storage::csi_setup(seed), rng),
        Feature::Volumes => storage::add_volumes(steps, rng),
        Feature::Trials => trials::add(steps, rng),
        Feature::Roles => roles::add(steps, rng),
    }
}

/// Adds a healthy service that every kind of move may choose.
fn add_worker(steps: &mut Vec<Step>, rng: &mut Rng) {
    let replicas = rng.between(2, 5) as u32;
    let mut spec = specs::plain(Mode::Replicated { replicas });
    spec.placement.rebalance = rng.one_in(2).then_some(Rebalance::Aggressive);
    let resources = &mut spec.template.containers[0].resources;
    resources.cpu_reservation = MilliCpu(50);
    resources.memory_reservation = ByteSize::mib(64);
    steps.push(Step::apply(rng.between(1_500, 4_000), specs::WORKER, spec));
    if rng.one_in(3) {
        steps.push(Step::restart(rng.between(8_000, FAULT_PHASE_MS), specs::WORKER));
    }
}
