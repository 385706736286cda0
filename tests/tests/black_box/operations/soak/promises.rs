//! What the manual promises for a round, beyond a cluster that comes to rest and runs no exclusive service twice.
//!
//! # Example
//!
//! | Round | Rows | The database | Requests | Commands |
//! |---|---|---|---|---|
//! | `scale=6@0.0+drain:db@1.0` | all kept | may stop | all served | must succeed |
//! | `restart:db@0.0+stall:leader@1.0/12.0` | all kept | keeps running | all served | |
//! | `reboot:db@0.0/12.0+scale=6@1.0` | all kept | may stop | served by the other nodes | may fail |
//! | `reboot:db@0.0/12.0+power-cut:standby@1.0/3.0` | all kept | may stop | may fail | |
//! | `power-cut:db@0.0/12.0` | a promotion loses the newest | may stop | may fail | |

use super::rest::Layout;
use super::round::{Effect, Kind, Role, Round, Step};

/// Whether a promotion may lose the rows that `host` has acknowledged since the last standby copy. Only a failure of that node excuses
/// this: neither a planned stop does, nor any fault of another host.
pub fn may_lose_rows_of(round: &Round, layout: &Layout, host: &str) -> bool {
    let mut failures = round.steps.iter().filter(|step| step.kind.effect() == Effect::Failure);
    failures.any(|step| layout.is_affected(step, host))
}

/// Whether the database must not even restart. With automatic promotion, it stops when its node loses its lease.
pub fn keeps_database_running(round: &Round) -> bool {
    keeps_quorum(round) && !round.steps.iter().any(may_stop_database)
}

fn may_stop_database(step: &Step) -> bool {
    match step.kind {
        Kind::UpdateDatabase | Kind::KillDatabase | Kind::Move | Kind::RestoreServers | Kind::PowerCutOfAll => true,
        Kind::Drain => step.role == Some(Role::Database),
        // The leader may stay in office while it loses heartbeats.
        Kind::PacketLoss if step.disturbs_server() => true,
        _ => step.role == Some(Role::Database) && takes_node_down(step),
    }
}

/// Whether every request to the published port of `host` must succeed.
pub fn serves_every_request(round: &Round, layout: &Layout, host: &str) -> bool {
    let Some(outage) = round.steps.iter().find(|step| takes_node_down(step)) else {
        return true;
    };
    // A node that shuts down waits only briefly until the leader and the other nodes have stopped routing to it.
    outage.kind.effect() == Effect::Shutdown && disturbances(round) == 1 && !layout.is_affected(outage, host)
}

/// Whether the commands must succeed. Otherwise they may be refused, lose their server or time out.
pub fn completes_commands(round: &Round) -> bool {
    let placements = round.steps.iter().filter(|step| step.kind.changes_placement());
    let is_undisturbed = disturbances(round) == 0 && !round.has(Kind::KillDatabase) && !round.has(Kind::ClockStep);
    // The database's new replica waits until its node is activated.
    let blocks_update = round.has(Kind::UpdateDatabase) && round.has(Kind::DrainKeepingVolumes);
    round.steps.len() == 1 || (is_undisturbed && placements.count() <= 1 && !blocks_update)
}

fn takes_node_down(step: &Step) -> bool {
    matches!(step.effect_on_node(), Effect::Shutdown | Effect::Failure)
}

fn keeps_quorum(round: &Round) -> bool {
    round.steps.iter().filter(|step| step.disturbs_server()).count() <= 1
}

fn disturbances(round: &Round) -> usize {
    let steps = round.steps.iter();
    steps.filter(|step| step.kind.effect() != Effect::None).count()
}
