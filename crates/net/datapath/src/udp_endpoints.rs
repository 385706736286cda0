//! Tracks which replicas receive UDP traffic through a service. The conntrack table is scanned only when one of these
//! replicas is removed.
//!
//! The kernel adds them to a set as packets are sent to them (`gantry_netplan::UDP_ENDPOINTS_SET`). Flows that are older than the
//! set are looked up once in conntrack.
//!
//! **Invariant:** a replica that is not recorded here has no UDP flow that started before its removal.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_netplan::UDP_ENDPOINTS_SET;

use crate::flows::FlowTableState;
use crate::netfilter::Netfilter;
use crate::{NetworkError, nft_netlink};

/// The endpoints that may have UDP flows.
#[derive(Debug, Default)]
pub(crate) struct UdpEndpoints(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Whether the kernel maintains the set.
    has_set: bool,
    /// Endpoints of flows older than the set. `None` until they are known.
    older: Option<BTreeSet<Ipv4Addr>>,
}

impl UdpEndpoints {
    /// Records the state of the table that contains the set, which may have been recreated.
    pub(crate) fn set_table_state(&self, table_state: FlowTableState) {
        let mut state = self.state();
        state.has_set = table_state != FlowTableState::Unsupported;
        if table_state != FlowTableState::Unchanged {
            state.older = None;
        }
    }

    /// Returns whether the kernel supports the table that contains the set.
    pub(crate) fn has_set(&self) -> bool {
        self.state().has_set
    }

    /// Records all endpoints that had UDP flows at a time when the set already existed.
    pub(crate) fn set_existing(&self, all: BTreeSet<Ipv4Addr>) {
        let mut state = self.state();
        state.older = state.has_set.then_some(all);
    }

    /// Returns whether any of the addresses may have a UDP flow.
    pub(crate) async fn may_include_any(
        &self,
        (netfilter, table): (&Arc<Netfilter>, String),
        addresses: &BTreeSet<Ipv4Addr>,
    ) -> Result<bool, NetworkError> {
        let overlaps = |older: &BTreeSet<Ipv4Addr>| !older.is_disjoint(addresses);
        if self.state().older.as_ref().is_none_or(overlaps) {
            return Ok(true);
        }
        nft_netlink::has_any_address(netfilter, (table, UDP_ENDPOINTS_SET), addresses.clone()).await
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
