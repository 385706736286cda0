//! The sites that are in maintenance.
//!
//! **Invariant:** maintenance applies only to requests that a rule of its own namespace has matched, so it needs no claim to its host.

use std::sync::Arc;

use gantry_model::Name;
use gantry_model::assignment::RouteAssignment;
use gantry_model::spec::{HostPattern, Maintenance};
use hyper::header::RETRY_AFTER;
use hyper::{Response, StatusCode};
use imbl::OrdMap;

use crate::delivery::Delivery;
use crate::reply::{self, Cause};
use crate::response_body::ServerBody;
use crate::snapshot::{IngressSnapshot, SnapshotDelta};

/// The routes with a maintenance, by namespace and host. Their names follow from their hosts, so no two have the same key.
#[derive(Clone, Default)]
pub(crate) struct MaintenanceIndex(OrdMap<Name, OrdMap<HostPattern, Arc<RouteAssignment>>>);

impl MaintenanceIndex {
    /// Follows a change of the snapshot `before`.
    pub(crate) fn update(&mut self, before: &IngressSnapshot, delta: &SnapshotDelta) {
        if delta.is_full {
            self.0.clear();
        }
        let changed = delta.routes.iter().map(|route| &route.id).chain(&delta.removed_routes);
        for route in changed.filter_map(|id| before.routes.get(id)) {
            if let Some(maintenance) = &route.maintenance
                && let Some(hosts) = self.0.get_mut(&route.namespace)
            {
                hosts.remove(&maintenance.host);
                if hosts.is_empty() {
                    self.0.remove(&route.namespace);
                }
            }
        }
        for route in &delta.routes {
            if let Some(maintenance) = &route.maintenance {
                let hosts = self.0.entry(route.namespace.clone()).or_default();
                hosts.insert(maintenance.host.clone(), Arc::clone(route));
            }
        }
    }

    /// Returns the namespace's most specific maintenance for a host.
    pub(crate) fn find(&self, namespace: &Name, host: &str) -> Option<&Maintenance> {
        let hosts = self.0.get(namespace)?;
        let patterns = HostPattern::all_matching(host);
        let route = patterns.iter().find_map(|pattern| hosts.get(pattern))?;
        route.maintenance.as_ref()
    }
}

/// Returns the response for a visitor. It has the built-in page if the client's budget has no room for that of the site.
pub(crate) fn response(maintenance: &Maintenance, delivery: &Delivery) -> Response<ServerBody> {
    let cause = Cause {
        reason: format!("{} is in maintenance", maintenance.host),
        is_maintenance: true,
        has_custom_page: false,
    };
    let mut response = match &maintenance.html {
        Some(html) if delivery.grow(html.len() as u64) => reply::custom(StatusCode::SERVICE_UNAVAILABLE, cause, html),
        Some(_) | None => reply::built_in(StatusCode::SERVICE_UNAVAILABLE, cause),
    };
    let seconds = maintenance.retry_after.0.div_ceil(1000);
    response.headers_mut().insert(RETRY_AFTER, seconds.into());
    response
}
