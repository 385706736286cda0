//! Services that follow their demand. Their clients are in `world::node::clients`, and their load in `world::node::usage`.

use gantry_model::Name;
use gantry_model::spec::{Autoscale, ScaleTarget};
use gantry_model::spec::{MetricTarget, ProbeAction};
use gantry_model::{DurationMs, MilliCpu};

use super::Step;
use super::steps::applied_specs;
use crate::rng::Rng;
use crate::specs;

/// Has services sleep after a few seconds, as far as their specs allow that: all random ones, and half of the others.
pub(super) fn add_sleep(steps: &mut [Step], rng: &mut Rng) {
    for (service, spec) in applied_specs(steps) {
        let mut sleeping = spec.clone();
        sleeping.demand.sleep_after = Some(DurationMs(rng.between(1_000, 3_000)));
        let is_chosen = specs::NAMES.contains(&service) || (specs::LASTING.contains(&service) && rng.one_in(2));
        if is_chosen && sleeping.validate().is_ok() {
            *spec = sleeping;
        }
    }
}

/// Scales the worker by its load, and in some runs the service of the pool, so that its load adds and deletes machines.
pub(super) fn add_autoscaling(steps: &mut [Step], rng: &mut Rng) {
    for (service, spec) in applied_specs(steps) {
        if service == specs::WORKER || (service == specs::BURST && rng.one_in(2)) {
            let max = rng.between(3, 6) as u32;
            // The metric is the same load as that of the CPU, so either target asks for the same count.
            let metric = max.is_multiple_of(2).then(|| MetricTarget {
                service: Name::new("queue").expect("a valid name"),
                action: ProbeAction::Exec(vec!["length".to_string()]),
                per_replica: 100,
            });
            spec.autoscale = Some(Box::new(Autoscale {
                min: 1,
                max,
                cpu: metric.is_none().then_some(ScaleTarget::Each(MilliCpu(100))),
                metric,
                scale_down_after: Some(DurationMs::secs(rng.between(5, 15))),
                ..Autoscale::default()
            }));
        }
    }
}
