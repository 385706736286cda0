//! The ingress configuration of a node: routes, gateways, the frontends that rules lead to, and the secrets that they refer to.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use gantry_dialer::AddressPolicy;
use gantry_model::assignment::{FrontendAssignment, GatewayAssignment, RouteAssignment};
use gantry_model::cluster_network::is_cluster_name;
use gantry_model::object::DataRecord;
use gantry_model::{DataId, ServiceId};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

/// The ingress configuration. Clones share its content.
#[derive(Debug, Clone, Default)]
pub struct IngressSnapshot {
    pub(crate) frontends: OrdMap<ServiceId, Arc<FrontendAssignment>>,
    pub(crate) routes: OrdMap<ServiceId, Arc<RouteAssignment>>,
    pub(crate) gateways: OrdMap<ServiceId, Arc<GatewayAssignment>>,
    pub(crate) secrets: OrdMap<DataId, Arc<DataRecord>>,
    pub(crate) host_ports: BTreeSet<u16>,
    pub(crate) address_policy: Option<AddressPolicy>,
    pub(crate) gateway_address: Option<IpAddr>,
}

/// An atomic change of the configuration. One changed route among thousands is cheap to send and to apply.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotDelta {
    /// Whether everything that it does not list is removed.
    pub is_full: bool,
    /// New and changed frontends that have rules, or that rules lead to.
    pub frontends: Vec<Arc<FrontendAssignment>>,
    /// Removed frontends.
    pub removed_frontends: Vec<ServiceId>,
    /// New and changed routes.
    pub routes: Vec<Arc<RouteAssignment>>,
    /// Removed routes.
    pub removed_routes: Vec<ServiceId>,
    /// New and changed gateways.
    pub gateways: Vec<Arc<GatewayAssignment>>,
    /// Removed gateways.
    pub removed_gateways: Vec<ServiceId>,
    /// New secrets that rules or gateways refer to.
    pub secrets: Vec<Arc<DataRecord>>,
    /// Removed secrets.
    pub removed_secrets: Vec<DataId>,
    /// All ports that belong to host programs. The ingress does not bind them, not even while the program restarts.
    pub host_ports: BTreeSet<u16>,
    /// Where names outside the cluster may lead. Without it, they lead nowhere.
    pub address_policy: Option<AddressPolicy>,
    /// The local address to which the node sends the connections for gateways.
    pub gateway_address: Option<IpAddr>,
}

impl IngressSnapshot {
    pub(crate) fn apply(&mut self, delta: SnapshotDelta) {
        if delta.is_full {
            *self = Self::default();
        }
        update(&mut self.frontends, &delta.removed_frontends, delta.frontends, |new| {
            new.id
        });
        update(&mut self.routes, &delta.removed_routes, delta.routes, |new| new.id);
        update(&mut self.gateways, &delta.removed_gateways, delta.gateways, |new| {
            new.id
        });
        update(&mut self.secrets, &delta.removed_secrets, delta.secrets, |new| new.id);
        self.host_ports = delta.host_ports;
        self.address_policy = delta.address_policy;
        self.gateway_address = delta.gateway_address;
    }
}

fn update<K: Ord + Clone, V>(map: &mut OrdMap<K, Arc<V>>, removed: &[K], changed: Vec<Arc<V>>, id: fn(&V) -> K) {
    for id in removed {
        map.remove(id);
    }
    for value in changed {
        map.insert(id(&value), value);
    }
}

/// Returns the host outside the cluster that a frontend stands for.
#[must_use]
pub fn external_name(frontend: &FrontendAssignment) -> Option<&str> {
    frontend.external_name.as_deref().filter(|name| !is_cluster_name(name))
}
