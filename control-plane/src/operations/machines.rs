//! Lists the machine pools, and explains what they do for pending replicas. Only the leader knows both.

use std::collections::BTreeMap;

use gantry_model::object::MachinePhase;
use gantry_model::{ApiError, Name, ServiceId};
use gantry_proto::api::{Empty, ListMachinePoolsReply, MachinePool, PoolMachine};
use gantry_rpc::status::to_error;

use super::members;
use crate::context::Context;

/// Forwards [`list`] to the leader.
///
/// # Errors
/// Fails if there is no leader, or it does not respond.
pub async fn list_via_leader(context: &Context) -> Result<ListMachinePoolsReply, ApiError> {
    let Some(mut leader) = members::leader(context) else {
        return list(context);
    };
    let reply = tokio::time::timeout(members::LEADER_TIMEOUT, leader.list_machine_pools(Empty {})).await;
    let reply = reply
        .map_err(|_| no_leader())?
        .map_err(|status| to_error(&status, "leader"))?;
    Ok(reply.into_inner())
}

/// Returns the pools of this server's configuration, and those that only its machines name.
///
/// # Errors
/// Fails unless this server leads.
pub fn list(context: &Context) -> Result<ListMachinePoolsReply, ApiError> {
    let report = context.term.load_full().ok_or_else(no_leader)?.machines.load_full();
    let state = context.raft.shared_state();
    let mut pools: BTreeMap<&Name, MachinePool> = BTreeMap::new();
    for pool in &context.machine_pools {
        let listed = MachinePool {
            name: pool.name.to_string(),
            min: pool.min,
            max: pool.max,
            problem: report.pools.get(&pool.name).cloned().unwrap_or_default(),
            machines: Vec::new(),
        };
        pools.insert(&pool.name, listed);
    }
    for machine in state
        .machines()
        .filter(|machine| machine.phase != MachinePhase::Deleted)
    {
        let pool = pools.entry(&machine.pool).or_insert_with(|| MachinePool {
            name: machine.pool.to_string(),
            problem: "is not in the configuration of the leader, which leaves its machines as they are".to_string(),
            ..MachinePool::default()
        });
        pool.machines.push(PoolMachine {
            name: machine.name.clone(),
            phase: machine.phase.to_string(),
            since_ms: machine.since.0,
            reason: report.machines.get(&machine.id).cloned().unwrap_or_default(),
        });
    }
    let pools = pools.into_values().collect();
    Ok(ListMachinePoolsReply { pools })
}

/// Returns what the pools do for the pending replicas of a service.
pub(super) fn describe(context: &Context, service: ServiceId) -> Vec<String> {
    let Some(term) = context.term.load_full() else {
        return Vec::new();
    };
    let report = term.machines.load();
    report.services.get(&service).into_iter().flatten().cloned().collect()
}

fn no_leader() -> ApiError {
    ApiError::unavailable("machine pools", "the leader has not responded").hint("try again in a moment")
}
