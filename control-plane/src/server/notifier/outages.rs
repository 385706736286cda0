//! Turns the services that have no ready replica into alerts.

use gantry_model::notification::{Alert, AlertKind};
use gantry_model::object::Service;
use gantry_model::version::ClusterVersion;
use gantry_model::{ServiceId, Timestamp};
use gantry_reconcile::is_unavailable;
use gantry_state::State;

use super::tracker::{ALERTS_PER_KIND_MAX, Findings};
use crate::operations::health;

/// The services that were unavailable in one state.
#[derive(Default)]
pub struct Outages(Vec<ServiceId>);

impl Outages {
    pub fn of(state: &State) -> Self {
        let unavailable = state.services().filter(|service| is_unavailable(state, service));
        Self(unavailable.map(|service| service.id).collect())
    }

    /// Returns the alerts for that state. They change with the time, because a start may take too long and a copy ages.
    pub fn findings(&self, state: &State, now: Timestamp) -> Findings {
        let services = self.0.iter().filter_map(|id| state.service(*id));
        let alerts = services.clone().filter_map(|service| alert(state, service, now));
        Findings {
            // An explanation is costly, and a channel gets one entry for all further services.
            alerts: alerts.take(ALERTS_PER_KIND_MAX + 1).collect(),
            kinds: &[AlertKind::ServiceUnavailable],
            // An outage ends when the service serves, not when a replacement starts.
            unconfirmed: services.map(|service| (service.object(), Timestamp(0))).collect(),
            ..Findings::default()
        }
    }
}

fn alert(state: &State, service: &Service, now: Timestamp) -> Option<Alert> {
    let mut alert = health::unavailable(state, service, now)?.to_alert();
    // A server of the previous release could not read the kind in the channel's record.
    if state
        .cluster_version()
        .is_some_and(|version| version < ClusterVersion::TRIALS)
    {
        alert.kind = AlertKind::ServiceFailed;
    }
    Some(alert)
}
