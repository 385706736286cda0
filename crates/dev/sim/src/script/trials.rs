//! Releases of a service with clients, some of which fail all requests.

use gantry_model::DurationMs;
use gantry_model::spec::{CanaryStep, FailureAction, IngressRule, Mode, RolloutStrategy, ServiceSpec};

use super::steps::applied_specs;
use super::{FAULT_PHASE_MS, ScriptAction, Step};
use crate::rng::Rng;
use crate::specs;

const SITE: &str = "site";

/// Adds a service with several releases, and gives the other replicated services clients too: all have an ingress rule, or get connections.
pub(super) fn add(steps: &mut Vec<Step>, rng: &mut Rng) {
    steps.push(Step::apply(1_500, SITE, release(rng, 0)));
    for number in 1..=rng.between(1, 3) {
        steps.push(Step::apply(
            rng.between(6_000, FAULT_PHASE_MS),
            SITE,
            release(rng, number),
        ));
    }
    for verb in ["pause", "resume", "promote", "abort"] {
        let action = ScriptAction::ControlRollout {
            service: SITE.to_string(),
            verb: verb.to_string(),
        };
        let at = rng.between(6_000, FAULT_PHASE_MS);
        steps.extend(rng.one_in(4).then(|| Step::new(at, action)));
    }
    let has_ingress = !rng.one_in(3);
    let stops_first = rng.one_in(3);
    for (name, spec) in applied_specs(steps) {
        if name == SITE {
            spec.update.batches_mut().allow_downtime = stops_first;
        }
        if matches!(spec.mode, Mode::Replicated { .. }) && !has_ingress {
            spec.expose = vec!["80".to_string()].into();
        } else if matches!(spec.mode, Mode::Replicated { .. }) {
            let host = format!("{name}.test").parse().expect("a valid host");
            spec.ingress = vec![IngressRule::new(host, "/".parse().expect("a valid path"), Some(80))];
        }
    }
}

/// Each release also scales the service.
fn release(rng: &mut Rng, number: u64) -> ServiceSpec {
    let replicas = rng.between(1, 6) as u32;
    let mut spec = specs::plain(Mode::Replicated { replicas });
    let environment = &mut spec.template.containers[0].spec.environment;
    environment.or_insert("RELEASE".to_string(), Some(number.to_string()));
    if number > 0 && rng.one_in(2) {
        environment.or_insert(specs::ERRORS_VARIABLE.to_string(), Some("1".to_string()));
    }
    let config = spec.update.batches_mut();
    let actions = [FailureAction::Pause, FailureAction::Continue, FailureAction::Rollback];
    config.failure_action = rng.pick(&actions).unwrap_or(FailureAction::Pause);
    if rng.one_in(4) {
        let hold = Some(DurationMs::secs(2));
        config.strategy = RolloutStrategy::Canary {
            steps: vec![CanaryStep { percent: 30, hold }],
        };
    }
    spec
}
