//! `gantry node machines`: lists the machine pools and their machines.

use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::Timestamp;
use gantry_proto::api::{Empty, MachinePool};
use serde_json::{Value, json};

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{Table, age};

/// Prints the pools of the leader.
pub async fn run(global: &Global, client: &Client) -> Outcome {
    let pools = client.cluster().list_machine_pools(&Empty {}).await?.pools;
    let json = Value::Array(pools.iter().map(pool_json).collect());
    global.print("machines", &json, || text(&pools, System.now()))
}

fn pool_json(pool: &MachinePool) -> Value {
    let machines = pool.machines.iter().map(|machine| {
        json!({ "name": machine.name, "phase": machine.phase, "since": machine.since_ms, "reason": machine.reason })
    });
    json!({ "name": pool.name, "min": pool.min, "max": pool.max, "problem": pool.problem, "machines": Vec::from_iter(machines) })
}

fn text(pools: &[MachinePool], now: Timestamp) -> String {
    if pools.is_empty() {
        return "no machine pools found; add `machine-pool` to the configuration file of every server\n".to_string();
    }
    let mut sizes = Table::new(&["POOL", "MACHINES", "MIN", "MAX", "PROBLEM"]);
    let mut machines = Table::new(&["MACHINE", "STATUS", "REASON"]);
    for pool in pools {
        let cells = [
            pool.name.clone(),
            pool.machines.len().to_string(),
            pool.min.to_string(),
            pool.max.to_string(),
            pool.problem.clone(),
        ];
        sizes.push(&pool.name, cells, Value::Null);
        for machine in &pool.machines {
            let status = format!("{} {}", machine.phase, age::since(now, Timestamp(machine.since_ms)));
            machines.push(&machine.name, [&machine.name, &status, &machine.reason], Value::Null);
        }
    }
    match pools.iter().all(|pool| pool.machines.is_empty()) {
        true => sizes.render(false),
        false => format!("{}\n{}", sizes.render(false), machines.render(false)),
    }
}
