//! The parts of a service spec that govern a replica's lifecycle.

use gantry_model::DurationMs;
use gantry_model::spec::{HealthCheck, HealthTest, RestartPolicy, ServiceSpec};
use serde::{Deserialize, Serialize};

/// Lifecycle settings derived from a service spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Whether exit status 0 means completion.
    pub is_job: bool,
    /// Whether a failed initial start (e.g. a failed init container) counts towards the job's backoff limit, as in
    /// Kubernetes. Otherwise the replica is rejected and rescheduled indefinitely.
    #[serde(default)]
    pub counts_starts: bool,
    /// Applied when the container exits on its own.
    pub restart: RestartPolicy,
    /// Time between the stop signal and SIGKILL.
    pub stop_grace: DurationMs,
    /// The spec's health check, unmodified.
    pub health: Option<HealthCheck>,
}

impl Policy {
    /// Derives the policy from a spec.
    #[must_use]
    pub fn of(spec: &ServiceSpec) -> Self {
        let mut restart = spec.restart.clone().into_inner();
        let limit = spec.job.backoff_limit.filter(|_| spec.mode.is_job());
        if let Some(limit) = limit
            && restart.max_attempts.is_none_or(|own| own >= limit)
        {
            // Enforce the limit locally: the leader would learn of the final failure too late to prevent another
            // restart.
            restart.max_attempts = Some(limit);
            restart.window = DurationMs::ZERO;
        }
        Self {
            is_job: spec.mode.is_job(),
            counts_starts: limit.is_some(),
            restart,
            stop_grace: spec.template.first().spec.stop_grace(),
            health: spec.template.first().spec.healthcheck.as_deref().cloned(),
        }
    }
}

/// Returns the health check to run: the spec's if it has one, otherwise the image's with the spec's timings. Returns
/// `None` if the effective check is disabled. Zero values mean Docker's defaults, as in an image config.
#[must_use]
pub fn effective_health(spec: Option<HealthCheck>, image: Option<HealthCheck>) -> Option<HealthCheck> {
    let check = match spec {
        Some(times) if times.test == HealthTest::Image => with_fallback(times, image?),
        spec => spec.or(image)?,
    };
    if check.test == HealthTest::Disabled {
        return None;
    }
    Some(with_fallback(check, HealthCheck::with_defaults(HealthTest::Disabled)))
}

/// Fills the unset fields of `check` from `other`.
fn with_fallback(check: HealthCheck, other: HealthCheck) -> HealthCheck {
    let or = |value: DurationMs, other: DurationMs| if value == DurationMs::ZERO { other } else { value };
    HealthCheck {
        test: if check.test == HealthTest::Image {
            other.test
        } else {
            check.test
        },
        interval: or(check.interval, other.interval),
        timeout: or(check.timeout, other.timeout),
        retries: if check.retries == 0 {
            other.retries
        } else {
            check.retries
        },
        start_period: or(check.start_period, other.start_period),
        start_interval: or(check.start_interval, other.start_interval),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::spec::Mode;

    #[test]
    fn job_restarts_are_capped_by_the_backoff_limit() {
        let policy = |own, limit, mode| {
            let document = serde_json::json!({
                "mode": mode, "container": { "image": "app:1" }, "job": { "backoff_limit": limit },
                "restart": RestartPolicy { max_attempts: own, ..RestartPolicy::default() },
            });
            let spec: ServiceSpec = serde_json::from_value(document).expect("a valid spec");
            Policy::of(&spec).restart.max_attempts
        };
        let job = Mode::ReplicatedJob {
            completions: 1,
            parallelism: 1,
        };
        assert_eq!(policy(None, Some(0), job), Some(0));
        assert_eq!(policy(Some(1), Some(3), job), Some(1));
        assert_eq!(policy(Some(5), Some(3), job), Some(3));
        assert_eq!(policy(None, None, job), None);
        assert_eq!(policy(None, Some(3), Mode::Global), None);
    }

    #[test]
    fn timings_without_a_test_override_the_image_check() {
        let image = HealthCheck {
            retries: 7,
            timeout: DurationMs::ZERO,
            ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
        };
        let times = HealthCheck {
            interval: DurationMs(500),
            ..HealthCheck::inherit_from_image()
        };
        let expected = HealthCheck {
            interval: DurationMs(500),
            retries: 7,
            ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
        };
        assert_eq!(effective_health(Some(times.clone()), Some(image)), Some(expected));
        assert_eq!(effective_health(Some(times.clone()), None), None);
        let disabled = HealthCheck::with_defaults(HealthTest::Disabled);
        assert_eq!(effective_health(Some(times), Some(disabled)), None);
    }
}
