//! A verdict is right, and a revision replaces nothing before it.

use gantry_model::ServiceId;
use gantry_model::object::Service;
use gantry_model::trial::TrialVerdict;

use super::Checker;
use crate::script::Feature;
use crate::specs::fails_requests;

impl Checker {
    /// Checks a verdict that has just been stored.
    pub(super) fn check_verdict(&mut self, now: u64, before: &Service, after: &Service) {
        let verdict = |service: &Service| service.rollout.as_deref()?.trial.as_ref()?.verdict;
        let expects_failures = match verdict(after).filter(|_| verdict(before).is_none()) {
            Some(TrialVerdict::Passed) => false,
            Some(TrialVerdict::Failed) => true,
            Some(TrialVerdict::NotJudged | TrialVerdict::Overridden) | None => return,
        };
        self.occurrences.features.insert(Feature::Trials);
        if expects_failures != fails_requests(&after.spec) {
            let message = format!("{} has the wrong verdict: {:?}", after.object(), after.rollout);
            self.violation(now, "verdict", message);
        }
    }

    /// Checks that the revision on trial has no endpoint.
    pub(super) fn check_trial(&mut self, now: u64, id: ServiceId) {
        let rollout = self.state.service(id).and_then(|service| service.rollout.as_deref());
        let Some(rollout) = rollout.filter(|rollout| rollout.is_open() && rollout.is_on_trial()) else {
            return;
        };
        let mut replicas = self.state.replicas_of(id);
        let early = replicas.find(|replica| replica.revision == rollout.to && replica.is_endpoint());
        let message = early.map(|replica| format!("{} is an endpoint before its verdict", replica.object()));
        drop(replicas);
        if let Some(message) = message {
            self.violation(now, "verdict", message);
        }
    }
}
