//! Selects the tests for one kind of traffic, from the kind of the trial and the limits in the manifest.

use gantry_model::spec::TrialConfig;
use gantry_model::trial::latency_bucket;

/// The increase of the requests' failure rate that must be ruled out: from 0.1 % to 3 %.
const REQUEST_MARGIN: f64 = 0.029;

/// Likewise for connections. Clients open far fewer of them, and a program that resets any usually resets many.
const CONNECTION_MARGIN: f64 = 0.1;

/// What condemns or clears a revision.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Criteria {
    pub(crate) failures: FailureCriterion,
    pub(crate) latency: LatencyCriterion,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum FailureCriterion {
    /// They are drawn at random, and compared with those of the old revision. Clearing rules out an increase of the rate by `margin`.
    Compared { margin: f64 },
    /// Their rate must not be far above the old revision's usual one.
    NearUsual,
    /// Their rate, from 0 to 1, is limited by the manifest.
    Limited(f64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LatencyCriterion {
    /// Latencies and overdue requests are compared with those of the old revision.
    Compared,
    /// The manifest limits the 95th percentile to this bucket.
    Limited(usize),
    Ignored,
}

impl Criteria {
    pub(crate) fn for_requests(config: &TrialConfig, is_in_place: bool) -> Self {
        let latency = match config.max_latency {
            Some(limit) => LatencyCriterion::Limited(latency_bucket(limit.0.saturating_mul(1000))),
            // The new replicas have no old ones on their nodes, so a slower machine would count against them.
            None if is_in_place => LatencyCriterion::Ignored,
            None => LatencyCriterion::Compared,
        };
        Self {
            failures: FailureCriterion::select(config, is_in_place, REQUEST_MARGIN),
            latency,
        }
    }

    pub(crate) fn for_connections(config: &TrialConfig, is_in_place: bool) -> Self {
        Self {
            failures: FailureCriterion::select(config, is_in_place, CONNECTION_MARGIN),
            latency: LatencyCriterion::Ignored,
        }
    }
}

impl FailureCriterion {
    fn select(config: &TrialConfig, is_in_place: bool, margin: f64) -> Self {
        match config.max_error_permille {
            Some(permille) => Self::Limited(f64::from(permille) / 1000.0),
            None if is_in_place => Self::NearUsual,
            None => Self::Compared { margin },
        }
    }
}
