//! Autoscaling stays within its bounds.

use gantry_model::object::Service;
use gantry_model::spec::Mode;

use super::Checker;

impl Checker {
    /// Checks that the autoscaler sets a replica count within the service's bounds.
    pub(super) fn check_scale(&mut self, now: u64, before: &Service, after: &Service) {
        let (Some(scale), Mode::Replicated { replicas }) = (&after.spec.autoscale, after.spec.mode) else {
            return;
        };
        let is_autoscaled = before.spec.autoscale == after.spec.autoscale && before.spec.mode != after.spec.mode;
        if is_autoscaled && !(scale.min..=scale.max).contains(&replicas) {
            let message = format!(
                "{} was scaled to {replicas}, outside the range {} to {}",
                after.object(),
                scale.min,
                scale.max
            );
            self.violation(now, "scale", message);
        }
    }
}
