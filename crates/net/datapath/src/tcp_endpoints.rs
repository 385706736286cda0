//! Tracks the addresses that this node has recently passed a new TCP connection to. Removing any other endpoint needs no scan of the
//! conntrack table, and its replica no wait for late clients.
//!
//! The kernel adds them to a set (`gantry_netplan::TCP_ENDPOINTS_SET`). While the set is younger than its timeout, the addresses that
//! were in use before it existed also count.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_env::{Env, System};
use gantry_model::DurationMs;
use gantry_netplan::{Plan, TCP_ENDPOINT_TIMEOUT_S, TCP_ENDPOINTS_SET};

use crate::flows::FlowTableState;
use crate::netfilter::Netfilter;
use crate::{NetworkError, nft_netlink};

/// The addresses that may have had a recent TCP connection.
#[derive(Debug, Default)]
pub(crate) struct TcpEndpoints(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Whether the kernel maintains the set.
    has_set: bool,
    /// The addresses that are older than the set.
    older: BTreeSet<Ipv4Addr>,
    /// When the set covers those too, on the monotonic clock.
    complete_at: DurationMs,
}

impl TcpEndpoints {
    /// Records the state of the table that contains the set, which may have been recreated for `plan`.
    pub(crate) fn set_table_state(&self, table_state: FlowTableState, plan: &Plan) {
        let mut state = self.state();
        state.has_set = table_state != FlowTableState::Unsupported;
        if table_state == FlowTableState::Created {
            state.older = plan.endpoints();
            state.older.extend(plan.replicas.values());
            state.complete_at = System.monotonic() + DurationMs::secs(TCP_ENDPOINT_TIMEOUT_S);
        }
    }

    /// Returns whether any of the addresses may have had a recent connection.
    pub(crate) async fn may_include_any(
        &self,
        (netfilter, table): (&Arc<Netfilter>, String),
        addresses: &BTreeSet<Ipv4Addr>,
    ) -> Result<bool, NetworkError> {
        if !self.covers(addresses) {
            return Ok(true);
        }
        nft_netlink::has_any_address(netfilter, (table, TCP_ENDPOINTS_SET), addresses.clone()).await
    }

    fn covers(&self, addresses: &BTreeSet<Ipv4Addr>) -> bool {
        let state = self.state();
        state.has_set && (System.monotonic() >= state.complete_at || state.older.is_disjoint(addresses))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
